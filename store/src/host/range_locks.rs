//! Range locks, which serialize the starting and stopping of each range's replicas.
//!
//! A lock exists only while a task holds it or waits for it, so a range that leaves the store
//! leaves no entry behind.

use std::sync::Arc;

use dashmap::DashMap;
use holdfast_common::types::ids::RangeId;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The range locks that are in use.
#[derive(Clone, Default)]
pub(super) struct RangeLocks(Arc<DashMap<RangeId, Arc<Mutex<()>>>>);

/// Guard of a range lock, which is required to start or stop a replica of the range.
pub(super) struct RangeGuard {
    locks: RangeLocks,
    range: RangeId,
    held: Option<OwnedMutexGuard<()>>,
}

impl RangeLocks {
    /// Acquires the lock of `range`.
    pub(super) async fn lock(&self, range: RangeId) -> RangeGuard {
        // Create the guard first, so that a canceled waiter also removes an unused lock.
        let mut guard = RangeGuard {
            locks: self.clone(),
            range,
            held: None,
        };
        let lock = self.0.entry(range).or_default().clone();
        guard.held = Some(lock.lock_owned().await);
        guard
    }
}

impl Drop for RangeGuard {
    fn drop(&mut self) {
        drop(self.held.take());

        // Each holder and waiter has a reference. References are cloned and counted under the map's
        // own lock, so a range never has two mutexes in use.
        self.locks
            .0
            .remove_if(&self.range, |_, lock| Arc::strong_count(lock) == 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    const RANGE: RangeId = RangeId(7);

    #[tokio::test]
    async fn lock_is_removed_only_after_its_last_holder() {
        let locks = RangeLocks::default();
        let first = locks.lock(RANGE).await;
        let mut waiter = Box::pin(locks.lock(RANGE));
        assert!(poll!(&mut waiter).is_pending());

        drop(first);
        let second = waiter.await;
        let mut waiter = Box::pin(locks.lock(RANGE));
        assert!(poll!(&mut waiter).is_pending());

        drop(second);
        drop(waiter.await);
        assert!(locks.0.is_empty());
    }

    #[tokio::test]
    async fn canceled_waiter_leaves_no_lock() {
        let locks = RangeLocks::default();
        let holder = locks.lock(RANGE).await;
        let mut waiter = Box::pin(locks.lock(RANGE));
        assert!(poll!(&mut waiter).is_pending());

        drop(holder);
        drop(waiter);
        assert!(locks.0.is_empty());
    }
}
