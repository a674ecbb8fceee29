//! `POST /v1/ingest`: loads records and leases from a backup with their original metadata
//! (`docs/operations/restore.md`). Only for admins.
//!
//! A request never replaces a record, so it is safe to repeat. Its records have no history, so
//! stores accept them only during a restore, whose end discards the cluster's history.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Condition, Mutation, Record, Row, WriteOutcome};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::limits::{MAX_BATCH_OPS, MAX_LEASE_TTL_SECONDS};
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use http::Response;
use serde::Deserialize;

use super::kv;
use super::operations::{self, at_most, decode_lease, invalid, validate_each};
use crate::api::http::codec::query::Query;
use crate::api::request::{RequestContext, Requester};
use crate::api::transport::body::Body;
use crate::data::admission::Write;
use crate::data::lease::Leases;
use crate::metrics::OperationKind;
use crate::problem::{Problem, ProblemCode};

/// Maximum number of in-flight writes per request.
const CONCURRENCY: usize = 256;

/// Records and leases from a backup.
/// The request is not atomic: after any error, some of them may be stored. It is safe to repeat.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct IngestRequest {
    /// Leases to create or update. They must include the lease of every item.
    #[serde(default, deserialize_with = "at_most::<MAX_BATCH_OPS, _, _>")]
    leases: Vec<IngestLease>,
    #[serde(default, deserialize_with = "at_most::<MAX_BATCH_OPS, _, _>")]
    items: Vec<IngestItem>,
}

/// A lease. Its TTL starts when the restore ends.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct IngestLease {
    /// The ID, as a decimal string.
    id: String,
    /// Time to live (TTL), in seconds.
    #[cfg_attr(test, schema(minimum = 1, maximum = 9_000_000_000_i64))]
    ttl: u64,
    /// ID of the user toward whose share the lease counts.
    owner: Option<u64>,
}

/// A record, as a scan returns it.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct IngestItem {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// At most the cluster's compact revision.
    revision: String,
    create_revision: String,
    version: u64,
    expires_ms: Option<u64>,
    lease: Option<String>,
}

/// A validated request.
#[derive(Default)]
pub(crate) struct Ingest {
    /// The owner and the TTL in seconds of each lease.
    leases: BTreeMap<LeaseId, (PrincipalId, u64)>,
    rows: Vec<Row>,
}

impl IngestRequest {
    /// Validates the request for a cluster with this compact revision.
    pub(crate) fn validate(self, compact: Revision) -> Result<Ingest, Problem> {
        let mut ingest = Ingest::default();
        validate_each("leases", self.leases, |lease| ingest.add_lease(lease))?;
        validate_each("items", self.items, |item| ingest.add_item(item, compact))?;
        Ok(ingest)
    }
}

impl Ingest {
    fn add_lease(&mut self, IngestLease { id, ttl, owner }: IngestLease) -> Result<(), Problem> {
        operations::check_ttl(ttl, MAX_LEASE_TTL_SECONDS)?;
        let owner = owner.map(PrincipalId::Tenant).unwrap_or_default();
        self.leases
            .insert(decode_lease("id", Some(id))?, (owner, ttl));
        Ok(())
    }

    fn add_item(&mut self, item: IngestItem, compact: Revision) -> Result<(), Problem> {
        let parse = |name: &str, text: &str, max: Revision| {
            let revision = text.parse::<Revision>().ok();
            revision
                .filter(|revision| (1..=max.0).contains(&revision.0))
                .ok_or_else(|| invalid(format!("{name} must be between 1 and {max}")))
        };

        let revision = parse("revision", &item.revision, compact)?;
        let key = operations::decode_key(item.key, item.key_base64)?;
        let value = operations::decode_bytes("value", item.value, item.value_base64)?
            .ok_or_else(|| invalid("value or value_base64 is missing"))?;
        let record = Record {
            revision,
            create_revision: parse("create_revision", &item.create_revision, revision)?,
            version: item.version,
            expires_ms: item.expires_ms.unwrap_or(0),
            lease: decode_lease("lease", item.lease)?,
            value: operations::check_value_size(value)?,
        };
        if record.version.cast_signed() < 1 {
            return Err(invalid("version must be positive and below 2^63"));
        }

        if record.lease.is_some() && !self.leases.contains_key(&record.lease) {
            return Err(invalid("the item's lease is not in `leases`"));
        }
        self.rows.push(Row { key, record });
        Ok(())
    }

    /// Restores the leases and writes the records. Returns the number of keys that already exist
    /// with another revision.
    async fn execute(self, requester: &Requester, deadline: Instant) -> Result<usize, Problem> {
        let sender = &requester.service.sender;
        // Restoring a lease that has ended first deletes its keys. So restore the leases before
        // writing the records, which could otherwise be deleted too.
        let restore = move |(id, (caller, ttl))| {
            Leases {
                sender,
                caller,
                deadline,
            }
            .restore(id, ttl)
        };
        run_all(self.leases.into_iter().map(restore)).await?;
        let write = move |row| write_row(requester, row, deadline);
        let stored = run_all(self.rows.into_iter().map(write)).await?;
        Ok(stored.into_iter().filter(|is_stored| !is_stored).count())
    }
}

/// Writes a record if its key is absent. Returns false if the key exists with another revision.
async fn write_row(requester: &Requester, row: Row, deadline: Instant) -> Result<bool, Problem> {
    let revision = row.record.revision;
    let mutation = Mutation::Ingest(Box::new(row.record));
    let write = Write {
        condition: Condition::Absent,
        ..Write::new(row.key, mutation)
    };
    let outcome = write
        .admit(requester, deadline)
        .await?
        .send(deadline)
        .await?;
    requester
        .service
        .metrics
        .record_operations(OperationKind::Write, 200, 1);
    Ok(match outcome {
        WriteOutcome::ConditionFailed(existing) => existing == Some(revision),
        _ => true,
    })
}

async fn run_all<T, E>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
) -> Result<Vec<T>, E> {
    stream::iter(calls)
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
}

/// Handles an ingest request.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    ctx.authorize_admin()?;
    let timeout = Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let (request, _reservation): (IngestRequest, _) = operations::read_json_body(ctx).await?;
    let sender = &ctx.service.sender;
    let deadline = clock::now() + timeout;
    let bounds = sender.revision_bounds(deadline).await?;
    if !bounds.is_restoring {
        return Err(no_restore());
    }

    let result = request
        .validate(bounds.compact)?
        .execute(&ctx.requester, deadline)
        .await;
    // The stores reject the remaining writes if the restore ends during the request.
    if result.is_err()
        && let Ok(bounds) = sender.revision_bounds(deadline).await
        && !bounds.is_restoring
    {
        return Err(no_restore());
    }
    let conflicts = result.map_err(|mut error| {
        // These two codes mean "not applied", but other writes of the request may have been
        // applied. Codes that name a cause for an administrator to fix, such as a full disk, are
        // kept and documented as an exception.
        if matches!(
            error.code,
            ProblemCode::Unavailable | ProblemCode::Overloaded
        ) {
            error.code = ProblemCode::OutcomeUnknown;
        }
        error
    })?;
    let json = format!("{{\"conflicts\":{conflicts}}}\n");
    kv::value_response(ctx, json.into(), "application/json")
}

fn no_restore() -> Problem {
    let detail = "no restore is in progress: use `holdfast backup restore` or `holdfast kv import`";
    Problem::new(ProblemCode::PreconditionFailed, detail)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn items_must_be_old_and_bring_their_lease() {
        for (field, value, is_valid) in [
            ("revision", json!("9"), true),
            ("revision", json!("10"), false),
            ("create_revision", json!("6"), false),
            ("create_revision", json!("0"), false),
            ("version", json!(0), false),
            ("value", json!(null), false),
            ("lease", json!("7"), true),
            ("lease", json!("8"), false),
        ] {
            let mut item = json!({
                "key": "k", "value": "", "revision": "5", "create_revision": "2", "version": 2,
            });
            item[field] = value;
            let body = json!({"items": [item], "leases": [{"id": "7", "ttl": 1}]});
            let request = IngestRequest::deserialize(&body).unwrap();
            assert_eq!(request.validate(Revision(9)).is_ok(), is_valid, "{body}");
        }
    }
}
