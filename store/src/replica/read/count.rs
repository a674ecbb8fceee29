//! Key counts at a revision (`docs/internals/etcd-api.md`).
//!
//! Values are stored with their keys, so a count reads as much as a scan. It therefore runs on a
//! blocking thread, stops at a work limit, and is cached until the range changes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{CountRequest, CountResponse, Error};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_raft::storage::lsm::ScannedKey;

use super::history::read_blocking;
use super::scan::deleted_keys;
use crate::metrics::{METRICS, Op, OpResult};
use crate::replica::Replica;
use crate::storage::history::{ReadError, RevisionCursor};

/// [Cost](ScannedKey::cost) at which a request ends: this many small rows, or 16 MiB.
const MAX_COST: usize = 32_768;

/// Cheaper counts are not cached, so that they do not evict expensive ones.
const MIN_CACHED_COST: usize = 1_024;

/// Approximate memory limit of one replica's cache.
const MAX_CACHE_BYTES: usize = 32 * 1024;

/// Starts serving a count. The sender stops waiting at `deadline`.
pub(crate) fn start(replica: Arc<Replica>, request: CountRequest, deadline: Instant, reply: Reply) {
    tokio::spawn(async move {
        let result = count(&replica, request, deadline).await;
        let outcome = result
            .as_ref()
            .map_or_else(OpResult::from_error, |_| OpResult::Ok);
        METRICS.ops[Op::Scan][outcome].increment(1);
        let timing = StoreTiming::scan(reply.arrived());
        reply.send(timing.encode_after(&result));
    });
}

pub(super) async fn count(
    replica: &Arc<Replica>,
    request: CountRequest,
    deadline: Instant,
) -> Result<CountResponse, Error> {
    let (span, revision) = (request.span, request.revision);
    replica.resolve(request.target, &span, revision).await?;
    replica.load.record_read(span.start(), span.start(), 0);

    // All changes up to `revision` are applied, so the span has the same keys at `unchanged_since`.
    // With that as the cache key, later counts hit until the range changes.
    let unchanged_since = replica.shared.read().last_revision.min(revision);
    if let Some(response) = replica.counts.lock().get(&span, unchanged_since) {
        return Ok(response);
    }

    let _permit = clock::timeout_at(deadline, replica.ctx.count_reads.acquire())
        .await
        .map_err(|_| Error::NotReady("too many counts are running".to_owned()))?;
    let (reader, keys) = (replica.clone(), span.clone());
    let (response, cost) = read_blocking(replica, &span, move |view| {
        match deleted_keys(&reader, view, &keys, revision) {
            Ok(deleted) => {
                count_rows(RevisionCursor::new(view, &keys, false, revision, deleted)?).map(Ok)
            }
            Err(error) => Ok(Err(error)),
        }
    })
    .await??;

    if cost >= MIN_CACHED_COST {
        let mut cache = replica.counts.lock();
        cache.insert(span, unchanged_since, response.clone());
    }
    Ok(response)
}

/// Counts the present keys among `rows` up to the work limit. Also returns the cost.
fn count_rows(
    rows: impl Iterator<Item = Result<ScannedKey, ReadError>>,
) -> Result<(CountResponse, usize), ReadError> {
    let (mut response, mut cost) = (CountResponse::default(), 0);
    for row in rows {
        let row = row?;
        if cost >= MAX_COST {
            // Copied, because a cached slice would keep its whole block in memory.
            response.resume_key = Some(Bytes::copy_from_slice(&row.key));
            break;
        }
        cost += row.cost;
        response.count += u32::from(row.value.is_some());
    }
    Ok((response, cost))
}

/// A replica's latest counts, newest first. A snapshot never changes, so entries stay correct.
#[derive(Debug, Default)]
pub(crate) struct CountCache(VecDeque<(Span, Revision, CountResponse)>);

impl CountCache {
    fn get(&self, span: &Span, revision: Revision) -> Option<CountResponse> {
        let mut entries = self.0.iter();
        let (.., response) = entries.find(|(keys, at, _)| *at == revision && keys == span)?;
        Some(response.clone())
    }

    fn insert(&mut self, span: Span, revision: Revision, response: CountResponse) {
        self.0.push_front((span, revision, response));
        let mut bytes = 0;
        self.0.retain(|entry @ (span, _, response)| {
            bytes += size_of_val(entry) + span.start().len() + span.end().len();
            bytes += response.resume_key.as_ref().map_or(0, Bytes::len);
            bytes <= MAX_CACHE_BYTES
        });
    }
}

#[cfg(test)]
mod tests {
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
        let (response, _) = count_rows(rows).unwrap();
        assert_eq!(response.count, 3);
        assert_eq!(response.resume_key, Some(vec![4].into()));
    }

    #[test]
    fn cache_keeps_the_latest_counts_by_span_and_revision() {
        let (mut cache, span) = (CountCache::default(), Span::prefix(vec![1; 4_000]));
        for revision in 1..=10 {
            cache.insert(span.clone(), Revision(revision), CountResponse::default());
        }
        let cached = (1..=11).filter(|revision| cache.get(&span, Revision(*revision)).is_some());
        assert_eq!(Vec::from_iter(cached), [7, 8, 9, 10]);
        assert_eq!(cache.get(&Span::everything(), Revision(10)), None);
    }
}
