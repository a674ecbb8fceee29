//! Read path: lease reads, ReadIndex and stale reads. Reads bypass the Raft log.
//!
//! While the leader holds its [`lease`], a linearizable read is served from memory or disk directly
//! on the connection's task, with no spawn, channel or wake-up. Reads of one range that arrive
//! together share one lease check. Without a lease, the read joins the next [ReadIndex
//! round](read_index). Any replica can serve a stale read.
//!
//! The range's epoch, span and split gate are checked before responding and after any wait,
//! because a range whose bounds changed in between must not respond. Neither must a replica that
//! lost leadership.
//!
//! Except for stale reads, a read also [waits](wait) for writes that may already have a revision
//! but are not applied yet. Those are the transactions that hold locks, and the *sealed* batches,
//! which the leader has closed to new writes in order to get their revisions. A stale read of a
//! locked key succeeds and reports unknown staleness.

pub(crate) mod count;
pub(crate) mod du;
pub(crate) mod history;
pub(crate) mod idempotency;
pub(crate) mod key_list;
pub(crate) mod latest;
pub(crate) mod lease;
pub(crate) mod page;
pub(crate) mod point;
mod probe;
pub(crate) mod read_index;
pub(crate) mod scan;
pub(crate) mod stale;
mod wait;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Error;
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::types::revision::Revision;
use serde::Serialize;

use super::Replica;
use crate::metrics::{METRICS, ReadPath};

/// Returns the staleness bound for a stale read, in milliseconds.
pub(crate) async fn staleness_ms(replica: &Arc<Replica>) -> u64 {
    let arrived = clock::now();
    let staleness_ms = replica.staleness_ms().await;
    METRICS.read_duration[ReadPath::Stale].record(arrived.elapsed());
    staleness_ms
}

/// Encodes the result of a read. A router can leave the choice of the revision to the store (see
/// `latest`). A successful response then begins with the `chosen` revision.
fn encode_result<T: Serialize>(
    chosen: Option<Revision>,
    result: &Result<T, Error>,
    timing: StoreTiming,
) -> Bytes {
    match (chosen, result) {
        (Some(revision), Ok(response)) => {
            timing.encode_after(&Ok::<_, Error>((revision, response)))
        }
        _ => timing.encode_after(result),
    }
}
