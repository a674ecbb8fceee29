//! Latches for compare-and-swap transactions that use two-phase commit, like those of TiKV's
//! scheduler. A *latch* is a mutex in this router's memory, for a key that a transaction both tests
//! and writes. A *lock* is the replicated lock of two-phase commit.
//!
//! A transaction is likely to fail if one of its latches was contended, or if the router's
//! [`FailureRate`] is high. It then first evaluates its conditions on a snapshot, and takes no lock
//! if they fail. Without latches, all contenders would pass that check together, and all but one
//! would then lock in vain. Latches affect only the order of a router's transactions, never their
//! results.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::types::key::Key;
use parking_lot::Mutex;
use tokio::sync::{Mutex as Latch, OwnedMutexGuard};

/// Maximum number of latches per transaction.
const MAX_KEYS: usize = 8;

/// Maximum wait for latches, after which a transaction proceeds without them. Their holder may be
/// stuck on a range that the waiting transaction does not need.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The value of a [`FailureRate`] at which all conditions fail.
const ALL_FAILED: u32 = 1 << 16;

/// The newest transaction counts for one part in this many of a [`FailureRate`].
const FAILURE_WINDOW: u32 = 16;

/// The latches that a transaction holds. Dropping this releases them.
pub(crate) struct HeldLatches {
    _guards: Vec<OwnedMutexGuard<()>>,
    /// True if another transaction held one of them, and has probably changed its key.
    pub were_contended: bool,
}

/// A moving average of the share of a router's transactions whose conditions have failed.
#[derive(Default)]
pub(super) struct FailureRate(AtomicU32);

impl FailureRate {
    /// Adds a transaction. A concurrent update may be lost, which does not matter for an estimate.
    pub(super) fn record(&self, has_failed: bool) {
        let rate = self.0.load(Ordering::Relaxed);
        let sample = if has_failed { ALL_FAILED } else { 0 };
        let rate = (rate * (FAILURE_WINDOW - 1) + sample) / FAILURE_WINDOW;
        self.0.store(rate, Ordering::Relaxed);
    }

    /// Returns true if more than a tenth have failed recently.
    pub(super) fn is_high(&self) -> bool {
        self.0.load(Ordering::Relaxed) > ALL_FAILED / 10
    }
}

/// The latches of one router, by key. Each is granted in arrival order.
#[derive(Default)]
pub(crate) struct Latches(Mutex<HashMap<Key, Weak<Latch<()>>>>);

impl Latches {
    /// Acquires the latches of the first [`MAX_KEYS`] of `keys`, in key order. Waits for at most
    /// [`MAX_WAIT`] or a quarter of the time until `deadline`, and skips those not granted by then.
    pub(crate) async fn acquire(&self, keys: BTreeSet<Key>, deadline: Instant) -> HeldLatches {
        let now = clock::now();
        let wait_until = now + MAX_WAIT.min(deadline.saturating_duration_since(now) / 4);
        let mut guards = Vec::new();
        let mut were_contended = false;
        for key in keys.into_iter().take(MAX_KEYS) {
            let latch = self.get(&key);
            were_contended |= Arc::strong_count(&latch) > 1;
            guards.extend(clock::timeout_at(wait_until, latch.lock_owned()).await);
        }
        HeldLatches {
            _guards: guards,
            were_contended,
        }
    }

    fn get(&self, key: &Key) -> Arc<Latch<()>> {
        let mut latches = self.0.lock();
        if let Some(latch) = latches.get(key).and_then(Weak::upgrade) {
            return latch;
        }

        // Unused latches are removed in amortized constant time.
        if latches.len() == latches.capacity() {
            latches.retain(|_, latch| latch.strong_count() > 0);
            let used = latches.len();
            latches.reserve(used);
        }
        let latch = Arc::default();
        latches.insert(key.copied(), Arc::downgrade(&latch));
        latch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_rate_is_high_only_while_failures_are_frequent() {
        let rate = FailureRate::default();
        rate.record(true);
        assert!(!rate.is_high());
        (0..8).for_each(|_| rate.record(true));
        assert!(rate.is_high());
        (0..32).for_each(|_| rate.record(false));
        assert!(!rate.is_high());
    }
}
