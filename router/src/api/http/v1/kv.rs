//! `/v1/kv/{key}`: single-key get, put and delete. The key is the percent-decoded rest of the raw
//! path, so it can contain any bytes.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::http::percent::{self, PlusSign};
use holdfast_common::proto::kv::{Consistency, Mutation, Record, WriteOutcome};
use holdfast_common::security::acl::AccessAction;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{self, Key};
use holdfast_common::types::revision::Revision;
use http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderName, HeaderValue, IF_MATCH, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, Method, Response, StatusCode, Uri};

use super::{explain, revision};
use crate::api::http::codec::idempotency::{self, IDEMPOTENCY_KEY};
use crate::api::http::codec::query::Query;
use crate::api::http::codec::{etag, query};
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::cluster::diagnostics::timeline;
use crate::cluster::dispatch::revisions::ReadPoint;
use crate::data::admission::Write;
use crate::data::kv::point::ReadConsistency;
use crate::problem::{Problem, ProblemCode};

/// Header with the record's expiry time in milliseconds since the Unix epoch. Absent if the record
/// has no TTL.
const EXPIRES: HeaderName = HeaderName::from_static("holdfast-expires-ms");

/// Header with the revision at which the key was created.
const CREATE_REVISION: HeaderName = HeaderName::from_static("holdfast-create-revision");

/// Header with the number of puts since the key was created.
const VERSION: HeaderName = HeaderName::from_static("holdfast-version");

/// Header with the ID of the key's lease, if it has one.
const LEASE: HeaderName = HeaderName::from_static("holdfast-lease");

/// Query parameters accepted by `GET` and `HEAD`.
const GET_PARAMETERS: [&str; 7] = [
    "key",
    "revision",
    "at",
    "consistency",
    "max_staleness",
    "timeout_ms",
    "explain",
];

/// Query parameters accepted by `PUT`.
pub(crate) const PUT_PARAMETERS: [&str; 5] = ["key", "ttl", "lease", "timeout_ms", "explain"];

/// The two names of the header that gives the maximum staleness of a stale read, in milliseconds.
const STALENESS: [HeaderName; 2] = [
    HeaderName::from_static("x-staleness-ms"),
    HeaderName::from_static("holdfast-staleness-ms"),
];

/// Maximum TTL: 100 years.
pub(crate) const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Handles a request for the key that starts at `key_offset` in the path.
pub(crate) async fn handle(
    ctx: &mut RequestContext<'_>,
    key_offset: usize,
) -> Result<Response<Body>, Problem> {
    match ctx.head.method {
        Method::PUT => put(ctx, key_offset).await,
        Method::DELETE => delete(ctx, key_offset).await,
        _ => get(ctx, key_offset).await,
    }
}

async fn get(ctx: &RequestContext<'_>, key_offset: usize) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let key = requested_key(&head.uri, key_offset)?;
    ctx.authorize_key(AccessAction::Read, key.as_bytes())?;
    let query = Query::parse(head.uri.query(), &GET_PARAMETERS)?;

    let mut read_consistency = query.read_consistency()?;
    let timeout = query.timeout()?;
    reject_headers(&head.headers, &[IF_MATCH])?;
    etag::validate_read_headers(&head.headers)?;
    let explain_requested = query.flag("explain")?;

    // If the client asks for a past `revision` or time (`at`), read the snapshot at that revision.
    // With `explain`, also record the attempts of the read, which a response header describes.
    let point = query.read_point(None)?;
    if point != ReadPoint::Latest {
        let sender = &ctx.service.sender;
        let deadline = ctx.started + timeout;
        let snapshot = Box::pin(sender.resolve_snapshot(point, deadline)).await?;
        read_consistency = ReadConsistency::snapshot(snapshot.revision);
    }
    let (result, attempts) = if explain_requested {
        let explained = Box::pin(timeline::explain(read(ctx, key, read_consistency, timeout)));
        let (result, attempts) = explained.await;
        (result, Some(attempts))
    } else {
        (read(ctx, key, read_consistency, timeout).await, None)
    };

    // A missing key is a result of the snapshot too, so the 404 reports the revision.
    let (record, staleness_ms) = match result {
        Err(problem) if problem.code == ProblemCode::NotFound => {
            let response = problem.into_response(ctx.id.as_str()).map(Body::full);
            return Ok(revision::with_header(response, read_consistency.revision()));
        }
        result => result?,
    };

    let not_modified = etag::is_not_modified(&head.headers, record.revision)?;
    let mut response = if not_modified {
        // The value is not sent, but it was read, so it counts toward the user's rate limit.
        ctx.charge_read(record.value.len());
        empty_response(StatusCode::NOT_MODIFIED)
    } else {
        value_response(ctx, record.value, "application/octet-stream")?
    };

    let headers = response.headers_mut();
    headers.insert(ETAG, etag::header(record.revision));
    headers.insert(CREATE_REVISION, record.create_revision.0.into());
    headers.insert(VERSION, record.version.into());
    if record.lease.is_some() {
        headers.insert(LEASE, record.lease.0.into());
    }
    if record.expires_ms != 0 {
        headers.insert(EXPIRES, record.expires_ms.into());
    }
    if read_consistency.consistency == Consistency::Stale {
        add_staleness_headers(&mut response, staleness_ms);
    }
    if let Some(attempts) = attempts {
        let explanation = explain::describe(ctx, &attempts, staleness_ms);
        explain::add_header(&mut response, explanation);
    }
    Ok(revision::with_header(response, read_consistency.revision()))
}

async fn put(ctx: &mut RequestContext<'_>, key_offset: usize) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let key = requested_key(&head.uri, key_offset)?;

    let query = Query::parse(head.uri.query(), &PUT_PARAMETERS)?;
    let ttl_ms = query.number_in("ttl", 1..=MAX_TTL_SECONDS)?.unwrap_or(0) * 1_000;
    let timeout = query.timeout()?;
    let idempotency_key = idempotency::key(ctx)?;
    let explain_requested = query.flag("explain")?;
    let lease = LeaseId(query.number_in("lease", 1..=u64::MAX)?.unwrap_or(0));
    if lease.is_some() && ttl_ms != 0 {
        return Err(query::invalid("lease cannot be combined with ttl"));
    }
    let condition = etag::put_condition(&head.headers)?;
    ctx.authorize_write(&key, &condition)?;
    // Reject a partial body, such as a resumed upload, because it would replace the whole value.
    if is_partial_upload(&head.headers) {
        reject_headers(&head.headers, &[CONTENT_RANGE])?;
    }

    // The body is read last, so that an invalid request takes none of the memory budget.
    let body = ctx.read_body().await?;
    let mutation = Mutation::Put {
        value: body.bytes,
        ttl_ms,
        lease,
    };
    let write = Write {
        key,
        condition,
        mutation,
        idempotency_key,
    };
    handle_write(ctx, write, explain_requested, timeout).await
}

async fn delete(ctx: &RequestContext<'_>, key_offset: usize) -> Result<Response<Body>, Problem> {
    let head = &ctx.head;
    let key = requested_key(&head.uri, key_offset)?;
    let query = Query::parse(head.uri.query(), &["key", "timeout_ms", "explain"])?;
    let timeout = query.timeout()?;
    let explain_requested = query.flag("explain")?;
    let idempotency_key = idempotency::key(ctx)?;
    let condition = etag::delete_condition(&head.headers)?;
    let write = Write {
        key,
        condition,
        mutation: Mutation::Delete,
        idempotency_key,
    };
    handle_write(ctx, write, explain_requested, timeout).await
}

/// Checks the client's rights and the storage quotas (`admit`), executes a write, and responds with
/// its outcome. The timeout starts now, after the whole body has arrived.
async fn handle_write(
    ctx: &RequestContext<'_>,
    write: Write,
    explain_requested: bool,
    timeout: Duration,
) -> Result<Response<Body>, Problem> {
    let deadline = clock::now() + timeout;
    let write = write.admit(&ctx.requester, deadline).await?;
    if !explain_requested {
        return write_response(write.send(deadline).await?);
    }

    let (outcome, attempts) = Box::pin(timeline::explain(write.send(deadline))).await;
    let mut response = write_response(outcome?)?;
    explain::add_header(&mut response, explain::describe(ctx, &attempts, 0));
    Ok(response)
}

/// Reads a key and returns its record and maximum staleness in milliseconds. A missing key is
/// a 404.
pub(crate) async fn read(
    ctx: &RequestContext<'_>,
    key: Key,
    read_consistency: ReadConsistency,
    timeout: Duration,
) -> Result<(Record, u64), Problem> {
    let sender = &ctx.service.sender;
    let deadline = ctx.started + timeout;
    let mut read = ctx.reads().get(key, read_consistency.consistency)?;
    let mut response = sender.send(&mut read, deadline).await?;

    // If a stale read lags by more than the client's `max_staleness`, repeat it on the leader.
    if read_consistency.is_exceeded_by(response.staleness_ms) {
        read.make_linearizable();
        response = sender.send(&mut read, deadline).await?;
    }
    let not_found = || Problem::new(ProblemCode::NotFound, "key not found");
    let record = response.record.ok_or_else(not_found)?;
    Ok((record, response.staleness_ms))
}

/// Adds the headers that give the maximum staleness of a read.
pub(crate) fn add_staleness_headers(response: &mut Response<Body>, staleness_ms: u64) {
    for name in STALENESS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from(staleness_ms));
    }
}

/// Returns the status of a put or delete, and the revision of the record that it wrote.
pub(super) fn write_status(
    outcome: WriteOutcome,
) -> Result<(StatusCode, Option<Revision>), Problem> {
    match outcome {
        WriteOutcome::Created(revision) => Ok((StatusCode::CREATED, Some(revision))),
        WriteOutcome::Replaced(revision) => Ok((StatusCode::NO_CONTENT, Some(revision))),
        WriteOutcome::ConditionFailed(current) => Err(Problem::precondition_failed(current)),
        // The other outcomes are those of a delete. An outcome of a transaction cannot reach this
        // point, because the request sender turns it into an error.
        _ => Ok((StatusCode::NO_CONTENT, None)),
    }
}

fn write_response(outcome: WriteOutcome) -> Result<Response<Body>, Problem> {
    if let WriteOutcome::Deleted(revision) = outcome {
        let response = empty_response(StatusCode::NO_CONTENT);
        return Ok(revision::with_header(response, Some(revision)));
    }

    let (status, revision) = write_status(outcome)?;
    let mut response = empty_response(status);
    if let Some(revision) = revision {
        response.headers_mut().insert(ETAG, etag::header(revision));
    }
    Ok(response)
}

/// Returns a response without a body.
pub(crate) fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = status;
    response
}

/// Returns a response with a value, marked `nosniff`. Otherwise any web page could make a browser
/// run the value as a script and observe its effects.
pub(crate) fn value_response(
    ctx: &RequestContext<'_>,
    value: Bytes,
    content_type: &'static str,
) -> Result<Response<Body>, Problem> {
    let mut response = value_body(ctx, value)?.respond(content_type);
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

/// Returns a body for a value. A large one is charged to the memory budget until the client has
/// read it.
pub(crate) fn value_body(ctx: &RequestContext<'_>, value: Bytes) -> Result<Body, Problem> {
    ctx.response_memory.cover(value.len())?;
    Ok(Body::full(value))
}

/// Returns the key of a request: the raw path from `key_offset` on or, if that is empty, the `key`
/// parameter. The parameter exists because many HTTP libraries normalize `.` and `..` out of paths.
pub(crate) fn requested_key(uri: &Uri, key_offset: usize) -> Result<Key, Problem> {
    match (
        &uri.path()[key_offset..],
        query::raw_value(uri.query(), "key"),
    ) {
        ("", Some(raw)) => decode_key(raw, PlusSign::Space),
        (_, Some(_)) => Err(query::invalid(
            "the key parameter cannot be combined with a key in the path",
        )),
        (raw, None) => key_from_path(raw),
    }
}

/// Percent-decodes and validates a key from the raw path.
pub(crate) fn key_from_path(raw: &str) -> Result<Key, Problem> {
    decode_key(raw, PlusSign::Literal)
}

fn decode_key(raw: &str, plus: PlusSign) -> Result<Key, Problem> {
    let decoded = percent::decode(raw.as_bytes(), plus)
        .map_err(|error| Problem::new(ProblemCode::InvalidKey, error.to_string()))?;
    key_from_bytes(Bytes::copy_from_slice(&decoded))
}

/// Validates `bytes` as a key.
pub(crate) fn key_from_bytes(bytes: Bytes) -> Result<Key, Problem> {
    Key::new(bytes).map_err(|error| {
        let code = if matches!(error, key::Error::TooLong(_)) {
            ProblemCode::KeyTooLong
        } else {
            ProblemCode::InvalidKey
        };
        Problem::new(code, error.to_string())
    })
}

/// Rejects an `Idempotency-Key` where it cannot be honored. The client relies on the key, so
/// ignoring it would be unsafe.
pub(crate) fn reject_idempotency_key(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Problem::new(
            ProblemCode::NotImplemented,
            "Idempotency-Key is not supported here; nothing was applied",
        ));
    }
    Ok(())
}

/// Rejects unsupported headers that would change the meaning of the request.
pub(crate) fn reject_headers(headers: &HeaderMap, names: &[HeaderName]) -> Result<(), Problem> {
    match names.iter().find(|name| headers.contains_key(*name)) {
        Some(name) => {
            let detail =
                format!("{name}: header is not supported for this request; nothing was applied");
            Err(Problem::new(ProblemCode::InvalidHeader, detail))
        }
        None => Ok(()),
    }
}

/// Returns true if `Content-Range` covers less than a whole value. `curl -C - -T FILE` also sends
/// the header for a whole file, as `0--1/0` for an empty one.
fn is_partial_upload(headers: &HeaderMap) -> bool {
    let Some(content_range) = headers.get(CONTENT_RANGE) else {
        return false;
    };
    let length = headers
        .get(CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok());
    let length = length.and_then(|length| length.parse::<i64>().ok());
    length.is_none_or(|length| {
        *content_range != format!("bytes 0-{}/{length}", length.saturating_sub(1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_decodes_to_arbitrary_key_bytes() {
        let cases: [(&str, &[u8]); 8] = [
            ("a", b"a"),
            ("a/b//c/", b"a/b//c/"),
            ("%2F", b"/"),
            ("%00%FF", b"\0\xff"),
            ("../..", b"../.."),
            ("a+b", b"a+b"),
            ("%25", b"%"),
            ("%E2%82%AC", "€".as_bytes()),
        ];
        for (raw, key) in cases {
            assert_eq!(
                key_from_path(raw).expect("valid key").as_bytes(),
                key,
                "{raw}"
            );
        }
    }

    #[test]
    fn invalid_keys_are_rejected() {
        let code = |raw: &str| key_from_path(raw).expect_err("expected an error").code;
        assert_eq!(code(""), ProblemCode::InvalidKey);
        assert_eq!(code("%"), ProblemCode::InvalidKey);
        assert_eq!(code("a%zz"), ProblemCode::InvalidKey);
        assert_eq!(code(&"a".repeat(4097)), ProblemCode::KeyTooLong);
        assert_eq!(code(&"%00".repeat(4097)), ProblemCode::KeyTooLong);
        assert!(
            key_from_path(&"%00".repeat(4096)).is_ok(),
            "the limit applies to the decoded key"
        );
    }
}
