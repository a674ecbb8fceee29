//! Limits on pending writes: the capacity of each queue and the store-wide memory quota.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Capacity limits of one replica's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimits {
    /// Maximum number of items.
    pub items: usize,
    /// Maximum total size in bytes.
    pub bytes: usize,
}

impl QueueLimits {
    /// The limits of the write queue and of the read queue at a range's leader.
    pub(crate) const PER_RANGE: Self = Self {
        items: 65_536,
        bytes: 64 << 20,
    };
}

/// Memory quota for writes that the store has accepted and not yet responded to, across all ranges.
/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct MemoryQuota(Arc<QuotaState>);

#[derive(Debug)]
struct QuotaState {
    bytes: AtomicUsize,
    limit: usize,
}

/// Bytes acquired from a [`MemoryQuota`], released on drop.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    quota: MemoryQuota,
    bytes: usize,
}

impl MemoryQuota {
    /// Creates a quota of `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        let bytes = AtomicUsize::new(0);
        Self(Arc::new(QuotaState { bytes, limit }))
    }

    /// Acquires `bytes`, or returns `None` if that would exceed the limit. A request of any size
    /// succeeds while the quota is unused.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<MemoryPermit> {
        let before = self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = MemoryPermit {
            quota: self.clone(),
            bytes,
        };
        (before == 0 || before.saturating_add(bytes) <= self.0.limit).then_some(permit)
    }
}

impl MemoryPermit {
    /// Acquires `bytes` more. Returns false, leaving the permit unchanged, if that would exceed the
    /// limit.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let extra = self.quota.try_acquire(bytes);
        if let Some(mut extra) = extra {
            self.bytes += std::mem::take(&mut extra.bytes);
            return true;
        }
        false
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.quota.0.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_grows_within_the_quota() {
        let quota = MemoryQuota::new(100);
        let mut permit = quota.try_acquire(40).expect("quota is available");
        assert!(permit.try_grow(50) && !permit.try_grow(20));
        assert!(quota.try_acquire(10).is_some() && quota.try_acquire(11).is_none());
        drop(permit);
        assert!(quota.try_acquire(100).is_some());
    }

    #[test]
    fn permit_holds_quota_until_dropped() {
        let quota = MemoryQuota::new(100);
        let first = quota.try_acquire(60).expect("quota is available");
        assert!(quota.try_acquire(41).is_none());
        let second = quota
            .try_acquire(40)
            .expect("a rejected request holds no quota");
        drop((first, second));
        assert!(
            quota.try_acquire(1_000).is_some(),
            "any size fits an unused quota"
        );
    }
}
