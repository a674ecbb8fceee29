//! Key counts at a revision (`docs/internals/etcd-api.md`).
//!
//! Scanning a whole range for every count would be slow. So the replica keeps the results of
//! earlier scans as [counted spans](crate::fsm::key_counts), which apply keeps current. A count
//! adds those up, and scans the rest.
//!
//! The scan does not read large values, which are stored separately. It runs on a blocking thread
//! and stops at a work limit. A request makes at most one scan, and returns a resume key if it
//! needs more.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::env::table_limit;
use holdfast_common::proto::kv::{CountRequest, CountResponse, Error};
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_lsm::ScannedKey;

use super::history::{read_blocking, spawn_read};
use super::scan::deleted_keys;
use crate::fsm::key_counts::CountStep;
use crate::replica::Replica;
use crate::storage::history::{ReadError, RevisionCursor};

/// [Cost](ScannedKey::cost) at which a scan ends: this many small rows, or 16 MiB.
const MAX_COST: usize = 32_768;

/// Cost from which the result of a scan is kept as a counted span. If the request covers the whole
/// range, the result is kept at any cost.
const MIN_KEPT_COST: usize = 1_024;

/// Starts serving a count. The sender stops waiting at `deadline`.
pub(crate) fn start(replica: Arc<Replica>, request: CountRequest, deadline: Instant, reply: Reply) {
    spawn_read(
        reply,
        async move { count(&replica, request, deadline).await },
    );
}

pub(super) async fn count(
    replica: &Arc<Replica>,
    request: CountRequest,
    deadline: Instant,
) -> Result<CountResponse, Error> {
    let span = request.span;
    let revision = request.revision;
    // Wait until every change to the span up to the revision is applied.
    replica.resolve(request.target, &span, revision).await?;
    replica.load.record_read(span.start(), span.start(), 0);

    let gc_revision = replica.ctx.engine.gc_revision();
    if revision < gc_revision {
        return Err(Error::Compacted(gc_revision));
    }

    let is_whole_range = replica.descriptor().is_some_and(|range| range.span == span);
    let max_cost = table_limit(MAX_COST, 32);
    let mut response = CountResponse::default();
    let mut has_scanned = false;
    let mut rest = Some(span);
    // Take the span part by part, from its start.
    while let Some(span) = rest {
        let step = replica.shared.key_counts().first_step(&span, revision);
        let (part, max_cost) = match step {
            CountStep::Known(part, keys) => {
                response.count += keys;
                rest = span.after(&part);
                continue;
            }
            _ if has_scanned => {
                response.resume_key = Some(span.start().clone());
                break;
            }
            // The part is a counted span, but its count at this revision is unknown. Only a scan of
            // the whole part supplies it. The part may have grown since an earlier scan chose its
            // bounds, so allow more work.
            CountStep::Tracked(part) => (part, 2 * max_cost),
            CountStep::Untracked(part) => (part, max_cost),
        };

        let (scanned, cost) = scan(replica, &part, revision, max_cost, deadline).await?;
        // If the scan stopped at its limit, its count covers only the keys before that point.
        let before_resume = scanned.resume_key.and_then(|key| part.before(&key));
        let part = before_resume.unwrap_or(part);
        if is_whole_range || cost >= table_limit(MIN_KEPT_COST, 4) {
            replica
                .shared
                .key_counts()
                .insert(&part, revision, scanned.count);
        }
        has_scanned = true;
        response.count += scanned.count;
        rest = span.after(&part);
    }
    Ok(response)
}

/// Counts the start of `span` by reading its rows. Also returns their cost.
async fn scan(
    replica: &Arc<Replica>,
    span: &Span,
    revision: Revision,
    max_cost: usize,
    deadline: Instant,
) -> Result<(CountResponse, usize), Error> {
    let _permit = clock::timeout_at(deadline, replica.ctx.count_reads.acquire())
        .await
        .map_err(|_| Error::NotReady("too many counts are running".to_owned()))?;
    let reader = replica.clone();
    let keys = span.clone();
    read_blocking(replica, span, move |view| {
        match deleted_keys(&reader, view, &keys, revision) {
            Ok(deleted) => {
                let rows = RevisionCursor::new(view, &keys, false, revision, deleted)?;
                count_rows(rows, max_cost).map(Ok)
            }
            Err(error) => Ok(Err(error)),
        }
    })
    .await?
}

/// Counts the present keys among `rows` until their cost reaches `max_cost`. Also returns the cost.
fn count_rows(
    rows: impl Iterator<Item = Result<ScannedKey, ReadError>>,
    max_cost: usize,
) -> Result<(CountResponse, usize), ReadError> {
    let mut response = CountResponse::default();
    let mut cost = 0;
    for row in rows {
        let row = row?;
        if cost >= max_cost {
            response.resume_key = Some(row.key);
            break;
        }
        cost += row.cost;
        response.count += u64::from(row.value.is_some());
    }
    Ok((response, cost))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn absent_keys_count_only_toward_the_work_limit() {
        let rows = (0..10_u8).map(|number| {
            Ok(ScannedKey {
                key: vec![number].into(),
                value: (number != 1).then(Bytes::new),
                cost: MAX_COST / 4,
            })
        });
        let (response, _) = count_rows(rows, MAX_COST).unwrap();
        assert_eq!(response.count, 3);
        assert_eq!(response.resume_key, Some(vec![4].into()));
    }
}
