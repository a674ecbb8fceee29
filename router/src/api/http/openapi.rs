//! OpenAPI document of the router's HTTP API, generated from the request types and the table of
//! error codes. A test keeps `docs/reference/api/router.json` identical to it, and the router
//! embeds that file. This module is compiled only for tests.
//!
//! The stub functions and schema types here are never called or constructed. They only carry the
//! descriptions of operations and responses.
#![expect(dead_code, reason = "these items only carry OpenAPI descriptions")]

use std::collections::BTreeMap;

use http::Method;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn, PathItem};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, Required, ResponseBuilder};
use utoipa::{IntoParams, Modify, OpenApi, ToSchema};

use super::compat::{KeyBody, KeyValueBody, LeaveBody, ValueBody};
use super::v1::batch::BatchRequest;
use super::v1::ingest::IngestRequest;
use super::v1::leases::GrantRequest;
use super::v1::marks::MarkRequest;
use super::v1::revision::AdvanceRequest;
use super::v1::sse;
use super::v1::txn::TxnRequest;
use crate::problem::ProblemCode;

/// An error response (RFC 9457).
#[derive(ToSchema)]
#[schema(as = Problem)]
struct ProblemDocument {
    /// `urn:holdfast:problem:` followed by the code.
    r#type: String,
    title: String,
    status: u16,
    detail: String,
    /// Machine-readable error code from a closed list.
    code: String,
    /// True if the same request may succeed later.
    retryable: bool,
    request_id: String,
}

/// The bytes of a value, without any encoding.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
struct RawValue(Vec<u8>);

/// A row of a listing. A key or value that is not UTF-8 is returned in `key_base64` or
/// `value_base64`.
#[derive(ToSchema)]
struct Item {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// Revision of the record, as a decimal string.
    revision: String,
    /// Revision at which the key was created, as a decimal string.
    create_revision: String,
    /// Number of puts since the key was created, starting at 1.
    version: u64,
    /// Expiry time in milliseconds since the Unix epoch. Absent if the record has no TTL.
    expires_ms: Option<u64>,
    /// ID of the key's lease. Absent if it has none.
    lease: Option<String>,
}

/// One page of a listing. With `count=true`, it has `count` instead of `items`.
#[derive(ToSchema)]
struct Listing {
    items: Option<Vec<Item>>,
    count: Option<u64>,
    /// Revision of the snapshot, or null for a stale read.
    #[schema(required)]
    revision: Option<String>,
    /// Cursor for the next page, or null after the last page.
    #[schema(required)]
    next_cursor: Option<String>,
}

/// A key-value pair of the compatibility routes.
#[derive(ToSchema)]
struct Pair {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    revision: String,
    expires_ms: Option<u64>,
}

/// The range of readable revisions, as decimal strings.
#[derive(ToSchema)]
struct Revisions {
    /// The current revision.
    revision: String,
    /// The oldest readable revision.
    compact_revision: String,
}

/// A change to a key. A put has all the fields of an item.
#[derive(ToSchema)]
struct HistoryItem {
    /// `put`, `delete` or `expire`.
    r#type: String,
    key: Option<String>,
    key_base64: Option<String>,
    revision: String,
    value: Option<String>,
    value_base64: Option<String>,
    create_revision: Option<String>,
    version: Option<u64>,
    expires_ms: Option<u64>,
    lease: Option<String>,
}

/// One page of a key's history, newest first.
#[derive(ToSchema)]
struct History {
    items: Vec<HistoryItem>,
    /// Cursor for the next page, or null after the last page.
    #[schema(required)]
    next_cursor: Option<String>,
    /// Revision of the snapshot.
    revision: String,
    /// The oldest readable revision.
    compact_revision: String,
}

/// An open lease.
#[derive(ToSchema)]
struct Lease {
    /// The ID, as a decimal string.
    id: String,
    /// The granted TTL, in seconds.
    ttl: u64,
    /// Time until the lease expires unless it is renewed, in milliseconds.
    remaining_ms: u64,
    /// ID of the user who granted the lease, unless that is an admin.
    owner: Option<u64>,
    /// The attached keys that the client may read. Only in a read of one lease.
    keys: Option<Vec<LeaseKey>>,
}

/// A key that is attached to a lease.
#[derive(ToSchema)]
struct LeaseKey {
    key: Option<String>,
    key_base64: Option<String>,
}

/// One page of leases, in ID order.
#[derive(ToSchema)]
struct LeaseList {
    items: Vec<Lease>,
    /// Cursor for the next page, or null after the last page.
    #[schema(required)]
    next_cursor: Option<String>,
}

/// Query parameters that select a snapshot.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
struct SnapshotParameters {
    /// Read as of this revision; cannot be combined with at or a stale read
    #[param(minimum = 1)]
    revision: Option<u64>,
    /// Read as of this RFC 3339 time
    #[param(format = DateTime)]
    at: Option<String>,
}

/// Result of a range delete.
#[derive(ToSchema)]
struct Deleted {
    deleted: u64,
    /// Cursor from which to continue, or null if the delete is complete.
    #[schema(required)]
    next_cursor: Option<String>,
}

/// Result of one operation.
#[derive(ToSchema)]
struct OperationResult {
    status: u16,
    revision: Option<String>,
    create_revision: Option<String>,
    version: Option<u64>,
    expires_ms: Option<u64>,
    lease: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[schema(value_type = Option<ProblemDocument>)]
    error: Option<ProblemDocument>,
}

#[derive(ToSchema)]
struct BatchResponse {
    /// One result per operation, in request order.
    results: Vec<OperationResult>,
}

#[derive(ToSchema)]
struct TxnResponse {
    /// True if all conditions held.
    succeeded: bool,
    /// Revision of all reads and writes of the transaction.
    revision: String,
    /// One result per operation of the executed branch.
    results: Vec<OperationResult>,
}

#[derive(ToSchema)]
struct Status {
    status: String,
    /// Only in `/health`, for etcd's probes: `true` if the router is ready, else `false`.
    health: Option<String>,
    /// Only in `/health`: the reason why the router is not ready.
    reason: Option<String>,
}

#[utoipa::path(
    get,
    path = "/v1/kv/{key}",
    tag = "Single key",
    summary = "Read a value",
    params(
        SnapshotParameters,
        (
            "key" = Option<String>,
            Query,
            description = "The key, if the path does not contain it. Use this for . and .., which \
                HTTP libraries remove from paths",
        ),
        ("consistency" = Option<String>, Query, description = "linearizable (default) or stale"),
        (
            "max_staleness" = Option<u64>,
            Query,
            maximum = 86_400_000,
            description = "Maximum staleness of a stale read, in milliseconds",
        ),
        (
            "explain" = Option<bool>,
            Query,
            description = "Describe the routing and timing of the read in the x-explain header",
        ),
        (
            "If-None-Match" = Option<String>,
            Header,
            description = "Revisions that the client already has, as entity tags",
        ),
    ),
    responses(
        (
            status = 200,
            description = "The value",
            body = inline(RawValue),
            headers(
                ("ETag" = String, description = "Revision of the record"),
                ("holdfast-create-revision" = u64, description = "Revision that created the key"),
                ("holdfast-version" = u64, description = "Number of puts since then"),
                ("holdfast-lease" = String, description = "ID of the key's lease, if it has one"),
                ("holdfast-revision" = u64, description = "Snapshot, if revision or at is given"),
            ),
            content_type = "application/octet-stream",
        ),
        (status = 304, description = "The record's revision matches If-None-Match"),
    ),
)]
fn get_key() {}

#[utoipa::path(head, path = "/v1/kv/{key}", tag = "Single key", summary = "Read a key's metadata \
    without its value", params(
    SnapshotParameters,
    ("key" = Option<String>, Query, description = "The key, if the path does not contain it. Use \
        this for . and .., which HTTP libraries remove from paths"),
    ("consistency" = Option<String>, Query, description = "linearizable (default) or stale"),
    ("max_staleness" = Option<u64>, Query, maximum = 86_400_000, description = "Maximum staleness \
        of a stale read, in milliseconds"),
    ("If-None-Match" = Option<String>, Header, description = "Revisions that the client already \
        has, as entity tags"),
), responses(
    (status = 200, description = "The record exists"),
    (status = 304, description = "The record's revision matches If-None-Match"),
))]
fn head_key() {}

#[utoipa::path(
    put,
    path = "/v1/kv/{key}",
    tag = "Single key",
    summary = "Write a value",
    params(
        (
            "key" = Option<String>,
            Query,
            description = "The key, if the path does not contain it. Use this for . and .., which \
                HTTP libraries remove from paths",
        ),
        (
            "ttl" = Option<u64>,
            Query,
            minimum = 1,
            maximum = 3_153_600_000_i64,
            description = "Time to live (TTL), in seconds",
        ),
        (
            "lease" = Option<String>,
            Query,
            description = "Attach the key to this lease; cannot be combined with ttl",
        ),
        (
            "explain" = Option<bool>,
            Query,
            description = "Describe the routing and timing of the write in the x-explain header",
        ),
        (
            "If-Match" = Option<String>,
            Header,
            description = "Required revision of the record, as an entity tag; * matches any \
                existing record",
        ),
        (
            "If-None-Match" = Option<String>,
            Header,
            description = "Set to * to write only if the key does not exist",
        ),
        (
            "Idempotency-Key" = Option<String>,
            Header,
            description = "Requests with the same idempotency key are applied at most once",
        ),
        (
            "Idempotency-Done" = Option<u64>,
            Header,
            description = "For an Idempotency-Key of the form PREFIX/NUMBER: the client will not \
                retry any number below this one",
        ),
        (
            "Idempotency-Window-Ms" = Option<u64>,
            Header,
            description = "Retention of the Idempotency-Key, at most the configured window",
        ),
    ),
    request_body(
        content = inline(RawValue),
        content_type = "application/octet-stream",
        description = "The value",
    ),
    responses(
        (status = 201, description = "The record was created; ETag contains its revision"),
        (status = 204, description = "The record was replaced; ETag contains its revision"),
    ),
)]
fn put_key() {}

#[utoipa::path(delete, path = "/v1/kv/{key}", tag = "Single key", summary = "Delete a key", params(
    ("key" = Option<String>, Query, description = "The key, if the path does not contain it. Use \
        this for . and .., which HTTP libraries remove from paths"),
    ("explain" = Option<bool>, Query, description = "Describe the routing and timing of the write \
        in the x-explain header"),
    ("If-Match" = Option<String>, Header, description = "Required revision of the record, as an \
        entity tag; * matches any existing record"),
    ("Idempotency-Key" = Option<String>, Header, description = "Requests with the same idempotency \
        key are applied at most once"),
    ("Idempotency-Done" = Option<u64>, Header, description = "For an Idempotency-Key of the form \
        PREFIX/NUMBER: the client will not retry any number below this one"),
    ("Idempotency-Window-Ms" = Option<u64>, Header, description = "Retention of the \
        Idempotency-Key, at most the configured window"),
), responses((status = 204, description = "The key was deleted or did not exist. If it was \
    deleted, holdfast-revision contains the revision of the delete")))]
fn delete_key() {}

#[utoipa::path(
    get,
    path = "/v1/explain/{key}",
    tag = "Single key",
    summary = "Explain how a read of a key is executed",
    params(
        ("consistency" = Option<String>, Query, description = "linearizable (default) or stale"),
    ),
    responses(
        (
            status = 200,
            description = "Range, replicas, attempts and latency breakdown",
            body = Object,
        ),
    ),
)]
fn explain() {}

#[utoipa::path(
    get,
    path = "/v1/history/{key}",
    tag = "Single key",
    summary = "List the retained versions of a key",
    params(
        SnapshotParameters,
        ("key" = Option<String>, Query, description = "The key, if the path does not contain it"),
        (
            "limit" = Option<u64>,
            Query,
            minimum = 1,
            maximum = 1_000_000,
            description = "Maximum number of versions",
        ),
        ("cursor" = Option<String>, Query, description = "The next_cursor of the previous page"),
    ),
    responses((status = 200, description = "One page of versions, newest first", body = History)),
)]
fn history() {}

/// An amount of live keys and values, before replication.
#[derive(ToSchema)]
struct Usage {
    /// For a child, its full prefix or key. One that is not UTF-8 is in `name_base64`.
    name: Option<String>,
    name_base64: Option<String>,
    keys: u64,
    bytes: u64,
    /// True unless every key was counted.
    estimated: bool,
}

/// The children of a prefix, largest first, then all its other keys, and the sum.
#[derive(ToSchema)]
struct PrefixUsage {
    children: Vec<Usage>,
    other: Usage,
    total: Usage,
}

#[utoipa::path(
    get,
    path = "/v1/du",
    tag = "Key ranges",
    summary = "List keys and bytes by child prefix, split at the next separator",
    params(
        ("prefix" = Option<String>, Query, description = "The parent; all keys by default"),
        ("separator" = Option<String>, Query, description = "One byte; default /"),
        (
            "limit" = Option<u64>,
            Query,
            minimum = 1,
            maximum = 1_000,
            description = "Maximum number of children; default 100",
        ),
    ),
    responses((status = 200, description = "The largest children", body = PrefixUsage)),
)]
fn du() {}

#[utoipa::path(
    get,
    path = "/v1/revision",
    tag = "Key ranges",
    summary = "Get the current and compact revisions",
    params(("at" = Option<String>, Query, description = "Get the revision at this RFC 3339 time")),
    responses((status = 200, description = "The readable revisions", body = Revisions)),
)]
fn revision() {}

#[utoipa::path(
    post,
    path = "/v1/revision",
    tag = "Operations",
    summary = "Advance the current revision (admin only)",
    request_body = AdvanceRequest,
    responses((status = 200, description = "The readable revisions", body = Revisions)),
)]
fn advance_revision() {}

#[utoipa::path(
    put,
    path = "/v1/holds/{id}",
    tag = "Operations",
    summary = "Keep a revision readable beyond the retention time (admin only)",
    params(
        ("id" = String, Path, description = "A random decimal 64-bit number"),
        ("revision" = String, Query, description = "The oldest revision to keep"),
        ("ttl" = u32, Query, minimum = 1, maximum = 3_600, description = "Seconds until expiry"),
    ),
    responses((status = 204, description = "The hold was created or replaced")),
)]
fn put_hold() {}

#[utoipa::path(
    delete,
    path = "/v1/holds/{id}",
    tag = "Operations",
    summary = "Release a history hold (admin only)",
    params(("id" = String, Path, description = "ID of the hold")),
    responses((status = 204, description = "The hold no longer exists")),
)]
fn release_hold() {}

/// A new mark in the cluster's history.
#[derive(ToSchema)]
struct Marked {
    /// An opaque ID.
    mark: String,
    /// The relation to `previous`. `uninterrupted`: no rollback has happened since. `extends`: the
    /// history includes it. Otherwise `rolled_back` or `unknown`.
    continuity: String,
}

#[utoipa::path(
    post,
    path = "/v1/marks",
    tag = "Operations",
    summary = "Mark the history, and check for a rollback since an earlier mark (admin only)",
    request_body = MarkRequest,
    responses((status = 200, description = "The new mark", body = Marked)),
)]
fn create_mark() {}

/// The result of an ingest.
#[derive(ToSchema)]
struct Ingested {
    /// Number of keys that exist with another revision, and were left unchanged.
    conflicts: u64,
}

#[utoipa::path(
    post,
    path = "/v1/ingest",
    tag = "Operations",
    summary = "Load records and leases during a restore, without history (admin only)",
    request_body = IngestRequest,
    responses((status = 200, description = "All keys and leases exist", body = Ingested)),
)]
fn ingest() {}

#[utoipa::path(
    post,
    path = "/v1/leases",
    tag = "Leases",
    summary = "Grant a lease",
    request_body = GrantRequest,
    responses((status = 201, description = "The lease", body = Lease)),
)]
fn grant_lease() {}

#[utoipa::path(
    get,
    path = "/v1/leases",
    tag = "Leases",
    summary = "List the leases that the client may use",
    params(
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 10_000, description = "Page size"),
        ("cursor" = Option<String>, Query, description = "The next_cursor of the previous page"),
    ),
    responses((status = 200, description = "One page of leases", body = LeaseList)),
)]
fn list_leases() {}

#[utoipa::path(
    get,
    path = "/v1/leases/{id}",
    tag = "Leases",
    summary = "Get a lease's remaining time and keys",
    params(
        ("id" = String, Path, description = "The lease ID"),
        ("keys" = Option<bool>, Query, description = "Set to false to omit the keys"),
    ),
    responses((status = 200, description = "The lease", body = Lease)),
)]
fn get_lease() {}

#[utoipa::path(
    post,
    path = "/v1/leases/{id}/keepalive",
    tag = "Leases",
    summary = "Restart a lease's TTL",
    params(("id" = String, Path, description = "The lease ID")),
    responses((status = 200, description = "The lease", body = Lease)),
)]
fn keep_lease_alive() {}

#[utoipa::path(
    delete,
    path = "/v1/leases/{id}",
    tag = "Leases",
    summary = "Revoke a lease",
    params(("id" = String, Path, description = "The lease ID")),
    responses((status = 204, description = "The lease's keys were deleted at one revision")),
)]
fn revoke_lease() {}

#[utoipa::path(get, path = "/v1/kv", tag = "Key ranges", summary = "List or count keys in \
    order", params(
    SnapshotParameters,
    ("prefix" = Option<String>, Query, description = "Key prefix; cannot be combined with start or \
        end"),
    ("start" = Option<String>, Query, description = "Start key (inclusive)"),
    ("end" = Option<String>, Query, description = "End key (exclusive)"),
    ("limit" = Option<u64>, Query, minimum = 1, maximum = 1_000_000, description = "Maximum number \
        of rows"),
    ("reverse" = Option<bool>, Query, description = "Scan in descending key order"),
    ("keys_only" = Option<bool>, Query, description = "Omit the values"),
    ("count" = Option<bool>, Query, description = "Return only the number of keys"),
    ("cursor" = Option<String>, Query, description = "The next_cursor of the previous page"),
    ("consistency" = Option<String>, Query, description = "linearizable (default) or stale"),
    ("max_staleness" = Option<u64>, Query, maximum = 86_400_000, description = "Maximum staleness \
        of a stale read, in milliseconds"),
), responses((status = 200, description = "One page of items. With Accept: application/x-ndjson, a \
    stream of items whose last line is {\"next_cursor\",\"revision\"} or {\"error\"}",
    content((Listing = "application/json"), (String = "application/x-ndjson")))))]
fn list() {}

#[utoipa::path(delete, path = "/v1/kv", tag = "Key ranges", summary = "Delete a range of \
    keys", params(
    ("prefix" = Option<String>, Query, description = "Key prefix; cannot be combined with start or \
        end"),
    ("start" = Option<String>, Query, description = "Start key (inclusive)"),
    ("end" = Option<String>, Query, description = "End key (exclusive)"),
    ("limit" = Option<u64>, Query, minimum = 1, maximum = 1_000_000, description = "Maximum number \
        of rows"),
    ("cursor" = Option<String>, Query, description = "The next_cursor of the previous request"),
), responses((status = 200, description = "Number of keys deleted. With Accept: \
    application/x-ndjson, a stream with a progress line after each page",
    content((Deleted = "application/json"), (String = "application/x-ndjson")))))]
fn delete_many() {}

#[utoipa::path(get, path = "/v1/export", tag = "Key ranges", summary = "Export a consistent \
    snapshot", params(
    SnapshotParameters,
    ("prefix" = Option<String>, Query, description = "Key prefix; cannot be combined with start or \
        end"),
    ("start" = Option<String>, Query, description = "Start key (inclusive)"),
    ("end" = Option<String>, Query, description = "End key (exclusive)"),
), responses((status = 200, description = "One item per line, in key order and without revisions. \
    A leased key has a lease field. \
    If the export fails midway, the connection is aborted. To resume, pass the holdfast-revision \
    header as revision, and set start",
    body = String, content_type = "application/x-ndjson")))]
fn export() {}

#[utoipa::path(
    post,
    path = "/v1/batch",
    tag = "Batches and transactions",
    summary = "Execute independent operations",
    params(
        (
            "Idempotency-Key" = Option<String>,
            Header,
            description = "Across requests with the same idempotency key, each operation is \
                applied at most once",
        ),
        (
            "Idempotency-Done" = Option<u64>,
            Header,
            description = "For an Idempotency-Key of the form PREFIX/NUMBER: the client will not \
                retry any number below this one",
        ),
        (
            "Idempotency-Window-Ms" = Option<u64>,
            Header,
            description = "Retention of the Idempotency-Key, at most the configured window",
        ),
    ),
    request_body = BatchRequest,
    responses((status = 200, description = "The result of each operation", body = BatchResponse)),
)]
fn batch() {}

#[utoipa::path(
    post,
    path = "/v1/txn",
    tag = "Batches and transactions",
    summary = "Read and write several keys atomically",
    params(
        (
            "Idempotency-Key" = Option<String>,
            Header,
            description = "Requests with the same idempotency key are executed at most once",
        ),
        (
            "Idempotency-Done" = Option<u64>,
            Header,
            description = "For an Idempotency-Key of the form PREFIX/NUMBER: the client will not \
                retry any number below this one",
        ),
        (
            "Idempotency-Window-Ms" = Option<u64>,
            Header,
            description = "Retention of the Idempotency-Key, at most the configured window",
        ),
    ),
    request_body = TxnRequest,
    responses((status = 200, description = "The result of the transaction", body = TxnResponse)),
)]
fn txn() {}

#[utoipa::path(get, path = "/v1/watch", tag = "Key ranges", summary = "Watch keys for \
    changes", params(
    ("key" = Option<String>, Query, description = "A single key; cannot be combined with prefix, \
        start or end"),
    ("prefix" = Option<String>, Query, description = "Key prefix; cannot be combined with start or \
        end"),
    ("start" = Option<String>, Query, description = "Start key (inclusive)"),
    ("end" = Option<String>, Query, description = "End key (exclusive)"),
    ("keys_only" = Option<bool>, Query, description = "Omit the values"),
    ("prev" = Option<bool>, Query, description = "Add the key's previous item, or null, as prev"),
    ("from_revision" = Option<u64>, Query, minimum = 1, description = "First revision to deliver, \
        from the compact revision to the current revision plus one, which is the default"),
    ("Last-Event-ID" = Option<String>, Header, description = "Resume after this revision; takes \
        precedence over from_revision"),
), responses((status = 200, description = "An unbounded stream of put, delete, expire and \
    progress events in revision order. The last event of each revision has that revision as its \
    ID. If the watch cannot continue, a final end event carries a Problem",
    body = String, content_type = "text/event-stream", example = json!(sse::EXAMPLE))))]
fn watch() {}

#[utoipa::path(
    get,
    path = "/livez",
    tag = "Operations",
    summary = "Liveness probe",
    responses((status = 200, description = "The process is running", body = String,
        content_type = "text/plain")),
)]
fn live() {}

#[utoipa::path(
    get,
    path = "/health",
    tag = "Operations",
    summary = "Readiness probe in etcd's format",
    responses(
        (status = 200, description = "The router can serve requests", body = Status),
        (status = 503, description = "The router is not ready", body = Status),
    ),
)]
fn health() {}

#[utoipa::path(
    get,
    path = "/ready",
    tag = "Operations",
    summary = "Readiness probe",
    responses((status = 200, description = "The router can serve requests", body = Status)),
)]
fn ready() {}

#[utoipa::path(
    get,
    path = "/metrics",
    tag = "Operations",
    summary = "Prometheus metrics",
    responses((status = 200, description = "Metrics", body = String, content_type = "text/plain")),
)]
fn metrics() {}

#[utoipa::path(
    get,
    path = "/openapi.json",
    tag = "Operations",
    summary = "This document",
    responses((status = 200, description = "The OpenAPI document", body = Object)),
)]
fn document() {}

#[utoipa::path(
    get,
    path = "/kv/{key}",
    tag = "Compatibility",
    responses((status = 200, description = "The key-value pair", body = Pair)),
)]
fn compat_get() {}

#[utoipa::path(
    put,
    path = "/kv/{key}",
    tag = "Compatibility",
    request_body = ValueBody,
    responses((status = 200, description = "The key-value pair", body = Pair)),
)]
fn compat_put() {}

#[utoipa::path(
    delete,
    path = "/kv/{key}",
    tag = "Compatibility",
    responses((status = 200, description = "`deleted` is true if the key existed", body = Object)),
)]
fn compat_delete_key() {}

#[utoipa::path(
    get,
    path = "/kv",
    tag = "Compatibility",
    responses(
        (
            status = 200,
            description = "All key-value pairs, streamed. If the scan fails midway, \"error\" \
                replaces the cursor",
            body = Listing,
        ),
    ),
)]
fn compat_all() {}

#[utoipa::path(
    post,
    path = "/set",
    tag = "Compatibility",
    request_body = KeyValueBody,
    responses((status = 200, description = "The key-value pair", body = Pair)),
)]
fn compat_set() {}

#[utoipa::path(
    get,
    path = "/get",
    tag = "Compatibility",
    params(("key" = String, Query, description = "The key")),
    responses(
        (status = 200, description = "The raw value", body = String, content_type = "text/plain"),
    ),
)]
fn compat_read() {}

#[utoipa::path(
    post,
    path = "/delete",
    tag = "Compatibility",
    request_body = KeyBody,
    responses((status = 200, description = "`deleted` is true if the key existed", body = Object)),
)]
fn compat_delete() {}

#[utoipa::path(
    get,
    path = "/status",
    tag = "Compatibility",
    responses((status = 200, description = "This router's view of the cluster", body = Object)),
)]
fn compat_status() {}

#[utoipa::path(
    get,
    path = "/join",
    tag = "Compatibility",
    params(("peerAddress" = String, Query, description = "Address of the joining node")),
    responses((status = 200, description = "Instructions for adding a store", body = Object)),
)]
fn compat_join() {}

#[utoipa::path(
    post,
    path = "/leave",
    tag = "Compatibility",
    summary = "Decommission a store (admin only)",
    request_body = LeaveBody,
    responses((status = 200, description = "The store is being decommissioned", body = Object)),
)]
fn compat_leave() {}

#[derive(OpenApi)]
#[openapi(
    info(title = "Holdfast", version = "1", description = "The data API served by Holdfast \
        routers. Errors are application/problem+json. 503 means that the request was not applied; \
        504 means that a write may or may not have been applied."),
    paths(
        get_key, head_key, put_key, delete_key, explain, list, delete_many, export, watch, batch,
        txn, history, du, revision, live, health, ready, metrics, document,
        put_hold, release_hold,
        create_mark,
        advance_revision, grant_lease, list_leases, get_lease, keep_lease_alive, revoke_lease,
        ingest, compat_get, compat_put, compat_delete_key, compat_all, compat_set,
        compat_read, compat_delete, compat_status, compat_join,
        compat_leave
    ),
    components(schemas(ProblemDocument)),
    modifiers(&CommonFields)
)]
struct Document;

/// Example request bodies by path. Each is valid as it stands.
const EXAMPLES: [(&str, &str); 10] = [
    (
        "/v1/batch",
        r#"{"ops": [
            {"put": {"key": "a", "value": "1", "ttl": 60}},
            {"put": {"key": "b", "value": "2", "if": {"exists": false}}},
            {"delete": {"key": "c"}},
            {"get": {"key": "a"}}
        ]}"#,
    ),
    (
        "/v1/txn",
        r#"{
            "if": [{"key": "acc/1", "value_equals": "10"}, {"key": "acc/2", "exists": false}],
            "then": [
                {"put": {"key": "acc/1", "value": "0"}},
                {"put": {"key": "acc/2", "value": "10"}}
            ],
            "else": [{"get": {"key": "acc/1"}}]
        }"#,
    ),
    (
        "/v1/ingest",
        r#"{"items": [
            {"key": "a", "value": "1", "revision": "1", "create_revision": "1", "version": 1}
        ]}"#,
    ),
    ("/v1/marks", r#"{"previous": "5577006791947779410-42"}"#),
    ("/v1/leases", r#"{"ttl": 10}"#),
    ("/v1/revision", r#"{"advance_to": "1000000"}"#),
    ("/kv/{key}", r#"{"value": "hello"}"#),
    ("/set", r#"{"key": "greeting", "value": "hello"}"#),
    ("/delete", r#"{"key": "greeting"}"#),
    ("/leave", r#"{"node_id": "store-4"}"#),
];

/// Adds the parts that operations share (the path key, `timeout_ms`, authentication and the error
/// responses) and the examples.
struct CommonFields;

impl Modify for CommonFields {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        // The empty requirement makes the token optional: a cluster may need none, or the client
        // may have a certificate.
        let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        let components = document.components.get_or_insert_default();
        components.add_security_scheme("token", bearer);
        let token = SecurityRequirement::new("token", [""; 0]);
        document.security = Some(vec![token, SecurityRequirement::default()]);

        for (path, item) in &mut document.paths.paths {
            for (method, operation) in operations(item) {
                add_common_fields(path, &method, operation);
                add_example(path, operation);
            }
        }
    }
}

fn add_example(path: &str, operation: &mut Operation) {
    let example = EXAMPLES
        .iter()
        .find(|(example_path, _)| *example_path == path);
    if let (Some((_, example)), Some(body)) = (example, &mut operation.request_body) {
        for content in body.content.values_mut() {
            content.example = serde_json::from_str(example).ok();
        }
    }
}

fn operations(item: &mut PathItem) -> impl Iterator<Item = (Method, &mut Operation)> {
    let PathItem {
        get,
        put,
        post,
        delete,
        head,
        ..
    } = item;
    [
        (Method::GET, get),
        (Method::PUT, put),
        (Method::POST, post),
        (Method::DELETE, delete),
        (Method::HEAD, head),
    ]
    .into_iter()
    .filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

/// Adds the key in the path, `timeout_ms` and the error responses, where they apply to `operation`.
fn add_common_fields(path: &str, method: &Method, operation: &mut Operation) {
    let parameters = operation.parameters.get_or_insert_default();
    let string_schema = || {
        RefOr::T(
            utoipa::openapi::ObjectBuilder::new()
                .schema_type(utoipa::openapi::Type::String)
                .into(),
        )
    };
    if path.ends_with("{key}") {
        let key = ParameterBuilder::new()
            .name("key")
            .parameter_in(ParameterIn::Path)
            .required(Required::True)
            .description(Some(
                "Arbitrary bytes, percent-encoded; slashes need no encoding",
            ))
            .schema(Some(string_schema()));
        parameters.insert(0, key.build());
    }
    if path.starts_with("/v1/") {
        let number = utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::Type::Integer)
            .minimum(Some(1))
            .maximum(Some(60_000));
        let timeout = ParameterBuilder::new()
            .name("timeout_ms")
            .parameter_in(ParameterIn::Query)
            .required(Required::False)
            .description(Some(
                "Request timeout in milliseconds, including retries; default 10,000",
            ))
            .schema(Some(number));
        parameters.push(timeout.build());
    }

    // OpenAPI allows one response for each status, so its description lists all codes with that
    // status.
    let mut by_status: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    for code in ProblemCode::ALL
        .iter()
        .copied()
        .filter(|code| may_return(path, method, *code))
    {
        let line = format!("`{}`: {}", code.describe().code, code.describe().title);
        by_status
            .entry(code.status().as_u16())
            .or_default()
            .push(line);
    }
    for (status, codes) in by_status {
        let mut response = ResponseBuilder::new().description(codes.join("; "));
        if method != Method::HEAD {
            let content = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem")));
            response = response.content("application/problem+json", content.build());
        }
        operation
            .responses
            .responses
            .insert(status.to_string(), RefOr::T(response.build()));
    }
}

/// Returns true if the document lists `code` among the errors of an operation. The first arm that
/// matches decides, so the exceptions for single paths precede the general rule for their code.
fn may_return(path: &str, method: &Method, code: ProblemCode) -> bool {
    // These paths report on the router itself, and read or write no keys.
    let is_operational = matches!(
        path,
        "/livez" | "/health" | "/ready" | "/metrics" | "/openapi.json" | "/status"
    );
    let has_key_in_path = path.ends_with("{key}");
    let is_hold = path == "/v1/holds/{id}";
    let has_body = matches!(*method, Method::PUT | Method::POST) && !is_hold;
    let is_write = matches!(*method, Method::PUT | Method::POST | Method::DELETE);
    let is_batch = path == "/v1/batch";
    let is_grant = path == "/v1/leases" && is_write;
    // These operations can attach a key to a lease.
    let can_attach = path == "/v1/txn" || (path == "/v1/kv/{key}" && has_body);
    match code {
        ProblemCode::MethodNotAllowed | ProblemCode::UnknownPath | ProblemCode::TxnTooLarge => {
            false
        }
        ProblemCode::LeaseNotFound | ProblemCode::TooManyLeases if path == "/v1/ingest" => true,
        ProblemCode::LeaseNotFound => can_attach || path.starts_with("/v1/leases/"),
        ProblemCode::PreconditionFailed if path == "/v1/ingest" => true,
        ProblemCode::LeaseExists | ProblemCode::TooManyLeases => is_grant,
        ProblemCode::NotImplemented if is_grant => true,
        ProblemCode::InvalidKey | ProblemCode::KeyTooLong | ProblemCode::IdempotencyKeyReused
            if path.starts_with("/v1/leases") || matches!(path, "/v1/revision" | "/v1/marks") =>
        {
            false
        }
        ProblemCode::Unavailable => !is_operational || path == "/ready",
        ProblemCode::InvalidParameter => {
            !matches!(path, "/livez" | "/health" | "/ready" | "/metrics")
        }
        _ if is_operational => false,
        ProblemCode::NotFound | ProblemCode::PreconditionFailed if path == "/leave" => true,
        ProblemCode::InvalidKey | ProblemCode::KeyTooLong => {
            has_key_in_path || has_body || path == "/get"
        }
        ProblemCode::InvalidHeader => true,
        ProblemCode::InvalidBody | ProblemCode::RequestTimeout | ProblemCode::ValueTooLarge => {
            has_body
        }
        ProblemCode::NotFound if path == "/v1/history/{key}" => false,
        ProblemCode::NotFound => {
            matches!(*method, Method::GET | Method::HEAD) && (has_key_in_path || path == "/get")
        }
        ProblemCode::PreconditionFailed => has_key_in_path && is_write && path.starts_with("/v1"),
        ProblemCode::Overloaded | ProblemCode::Internal => true,
        ProblemCode::Unauthenticated | ProblemCode::LimitExceeded => !is_operational,
        ProblemCode::Forbidden => !is_operational && path != "/status" && path != "/join",
        ProblemCode::NotImplemented => {
            (path == "/v1/kv" && is_write) || matches!(path, "/v1/export" | "/v1/watch" | "/v1/txn")
        }
        ProblemCode::IdempotencyKeyReused | ProblemCode::DiskFull if is_hold => false,
        ProblemCode::Compacted | ProblemCode::FutureRevision
            if is_hold || path == "/v1/revision" =>
        {
            matches!(*method, Method::GET | Method::PUT)
        }
        ProblemCode::Compacted | ProblemCode::FutureRevision => {
            !is_write
                && matches!(
                    path,
                    "/v1/kv/{key}" | "/v1/history/{key}" | "/v1/kv" | "/v1/export" | "/v1/watch"
                )
        }
        ProblemCode::QuotaExceeded => {
            (has_key_in_path && *method == Method::PUT) || matches!(path, "/v1/txn" | "/set")
        }
        // A batch reports these errors in the result of each operation, and not as its status.
        ProblemCode::OutcomeUnknown | ProblemCode::DiskFull => is_write && !is_batch,
        ProblemCode::IdempotencyKeyReused => is_write && path != "/v1/kv" && !is_batch,
        ProblemCode::ResponseTooLarge => path == "/v1/txn",
    }
}

/// Returns the document as pretty-printed JSON.
pub(crate) fn json() -> String {
    // Serializing strings, numbers and maps cannot fail.
    Document::openapi().to_pretty_json().unwrap_or_default() + "\n"
}

mod tests {
    use super::*;
    use crate::api::http::v1::{operations, txn};

    const COMMITTED_PATH: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/api/router.json"
    );

    #[test]
    fn committed_document_is_up_to_date() {
        if std::env::var_os("HOLDFAST_BLESS").is_some() {
            std::fs::create_dir_all(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../docs/reference/api"
            ))
            .expect("create the directory");
            std::fs::write(COMMITTED_PATH, json()).expect("write the document");
        }
        let committed = std::fs::read_to_string(COMMITTED_PATH).unwrap_or_default();
        assert!(
            committed == json(),
            "docs/reference/api/router.json is out of date: run `just reference` and commit it"
        );
    }

    #[test]
    fn examples_are_valid_requests() {
        let document: serde_json::Value = serde_json::from_str(&json()).expect("valid JSON");
        let example = |method: &str, path: &str| {
            let body = &document["paths"][path][method]["requestBody"];
            body["content"]["application/json"]["example"].to_string()
        };
        let batch = operations::parse::<BatchRequest>(example("post", "/v1/batch").as_bytes());
        assert_eq!(
            batch.and_then(BatchRequest::validate).map(|ops| ops.len()),
            Ok(4)
        );
        let txn = operations::parse::<TxnRequest>(example("post", "/v1/txn").as_bytes());
        assert_eq!(
            txn.and_then(txn::validate).map(|txn| txn.conditions.len()),
            Ok(2)
        );
        assert!(serde_json::from_str::<ValueBody>(&example("put", "/kv/{key}")).is_ok());
        assert!(serde_json::from_str::<KeyValueBody>(&example("post", "/set")).is_ok());
        assert!(serde_json::from_str::<KeyBody>(&example("post", "/delete")).is_ok());
    }

    #[test]
    fn every_operation_has_success_and_error_responses() {
        let document: serde_json::Value = serde_json::from_str(&json()).expect("valid JSON");
        assert_eq!(document["openapi"], "3.1.0");
        let paths = document["paths"].as_object().expect("paths");
        for (path, item) in paths {
            for (method, operation) in item.as_object().expect("operations") {
                let responses = operation["responses"].as_object().expect("responses");
                assert!(
                    responses.keys().any(|status| status.starts_with('2')),
                    "{method} {path}"
                );
                let has_problem = responses.keys().any(|status| status.as_str() >= "400");
                assert!(
                    has_problem || path == "/livez" || path == "/metrics",
                    "{method} {path}"
                );
            }
        }
    }
}
