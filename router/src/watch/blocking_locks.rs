//! Detects cross-range transactions that keep watched keys locked, as reported in the change feed's
//! heartbeats. The pending writes of an abandoned transaction are not delivered until its locks are
//! resolved, and no other request may ever touch those keys. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::KEEPALIVE_INTERVAL;
use holdfast_common::proto::txn::{LockInfo, TxnId};

/// Time that a watch waits before resolving a lock: in effect, from one heartbeat to the next.
/// Point requests wait less, but watchers are numerous, and a transaction over many ranges needs
/// time to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);

const _: () = assert!(LOCK_TIMEOUT.as_millis() < KEEPALIVE_INTERVAL.as_millis());

/// Time at which each transaction in the last heartbeat was first seen.
#[derive(Debug, Default)]
pub(super) struct BlockingLocks(BTreeMap<TxnId, Instant>);

impl BlockingLocks {
    /// Records the lock holders in a heartbeat and returns those that have been present for too
    /// long.
    pub(super) fn update<'a>(
        &mut self,
        holders: &'a [LockInfo],
        now: Instant,
    ) -> Vec<&'a LockInfo> {
        if holders.is_empty() {
            return Vec::new(); // Not a heartbeat, or no locks remain.
        }
        let previous = std::mem::take(&mut self.0);
        let first_seen = |txn| previous.get(&txn).copied().unwrap_or(now);
        self.0 = holders
            .iter()
            .map(|holder| (holder.txn, first_seen(holder.txn)))
            .collect();
        let is_overdue = |holder: &&LockInfo| now - first_seen(holder.txn) >= LOCK_TIMEOUT;
        holders.iter().filter(is_overdue).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::revision::Revision;

    use super::*;

    #[test]
    fn holder_reported_past_timeout_is_overdue() {
        let to_holders = |txns: &[u64]| -> Vec<LockInfo> {
            let holder = |started_at: &u64| LockInfo {
                key: Key::new("k").expect("valid key"),
                txn: TxnId {
                    started_at: Revision(*started_at),
                    router: 1,
                },
                anchor: Key::new("a").expect("valid key"),
            };
            txns.iter().map(holder).collect()
        };
        let (mut locks, start) = (BlockingLocks::default(), clock::now());
        let mut overdue = |txns: &[u64], after: Duration| -> Vec<u64> {
            let txns = to_holders(txns);
            let overdue = locks.update(&txns, start + after);
            overdue
                .iter()
                .map(|holder| holder.txn.started_at.0)
                .collect()
        };
        assert!(overdue(&[1, 2], Duration::ZERO).is_empty());
        assert!(overdue(&[2, 3], Duration::from_millis(10)).is_empty());
        assert!(overdue(&[], KEEPALIVE_INTERVAL).is_empty());
        assert_eq!(overdue(&[2, 3, 4], KEEPALIVE_INTERVAL), [2, 3]);
        assert!(overdue(&[1, 4], KEEPALIVE_INTERVAL).is_empty());
    }
}
