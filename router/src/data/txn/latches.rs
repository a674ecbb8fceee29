//! Latches for compare-and-swap transactions that need locks, like those of TiKV's scheduler.
//!
//! Such a transaction first evaluates its conditions on a snapshot, and takes no lock if they fail.
//! Without latches, all contenders would pass that check together, and all but one would then lock
//! in vain. Latches affect only the order of a router's transactions, never their results.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::types::key::Key;
use parking_lot::Mutex;
use tokio::sync::{Mutex as Latch, OwnedMutexGuard};

/// Maximum number of latches per transaction.
const MAX_KEYS: usize = 8;

/// Maximum wait. The holder may be waiting for a range that the other transaction does not need.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The latches of one router, by key. Each is granted in arrival order.
#[derive(Default)]
pub(crate) struct Latches(Mutex<HashMap<Key, Weak<Latch<()>>>>);

impl Latches {
    /// Acquires the latches of the first `keys`, or those that are granted in time. Dropping the
    /// result releases them.
    pub(crate) async fn acquire(
        &self,
        keys: BTreeSet<Key>,
        deadline: Instant,
    ) -> Vec<OwnedMutexGuard<()>> {
        let now = clock::now();
        let wait_until = now + MAX_WAIT.min(deadline.saturating_duration_since(now) / 4);
        let mut held = Vec::new();
        for key in keys.into_iter().take(MAX_KEYS) {
            held.extend(clock::timeout_at(wait_until, self.get(&key).lock_owned()).await);
        }
        held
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
