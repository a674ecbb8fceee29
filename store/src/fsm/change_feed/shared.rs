//! Store-wide change feed state: the memory budget, watch streams, announcements to followers and
//! buffer handovers between ranges.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::FeedBuffer;

/// Maximum size of one feed's buffer, not counting its last entry.
const MAX_FEED_BYTES: usize = 8 << 20;

/// State shared by all change feeds of a store.
pub(crate) struct FeedManager {
    budget: Arc<FeedBudget>,
    /// Ranges whose followers may not know yet that they should buffer changes.
    to_announce: Mutex<Vec<RangeId>>,
    announce_notify: Notify,
    /// Buffers of ranges whose local replica has stopped or has not started yet.
    handovers: Mutex<HashMap<RangeId, FeedBuffer, IdHash>>,
    /// The running watch streams.
    streams: TaskTracker,
    /// Cancelled when the store stops, which ends all streams.
    stopped: CancellationToken,
}

/// Memory budget of all feeds. One half is a common pool for busy feeds, and the other is divided
/// equally among all feeds.
struct FeedBudget {
    max_bytes: usize,
    bytes: AtomicUsize,
    feeds: AtomicUsize,
}

impl FeedManager {
    /// Creates a manager whose feeds may use `max_bytes` in total.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let budget = FeedBudget {
            max_bytes,
            bytes: AtomicUsize::new(0),
            feeds: AtomicUsize::new(0),
        };
        Self {
            budget: Arc::new(budget),
            to_announce: Mutex::default(),
            announce_notify: Notify::new(),
            handovers: Mutex::default(),
            streams: TaskTracker::new(),
            stopped: CancellationToken::new(),
        }
    }

    /// Returns the memory used by all feeds, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.budget.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of running watch streams.
    pub(crate) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Ends all streams and waits until each watcher has been sent its final progress notification.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        self.streams.close();
        self.streams.wait().await;
    }

    /// Waits until the store stops.
    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// Keeps a range's buffer until it is [taken](Self::take_handover).
    pub(crate) fn put_handover(&self, range: RangeId, buffer: FeedBuffer) {
        self.handovers.lock().insert(range, buffer);
    }

    /// Takes the buffer that was handed over for a range.
    pub(crate) fn take_handover(&self, range: RangeId) -> Option<FeedBuffer> {
        self.handovers.lock().remove(&range)
    }

    /// Returns a share of the budget for a new feed.
    pub(super) fn share(&self) -> FeedMemoryShare {
        FeedMemoryShare::new(&self.budget)
    }

    /// Spawns the task of a watch stream.
    pub(crate) fn spawn_stream(&self, stream: impl Future<Output = ()> + Send + 'static) {
        self.streams.spawn(stream);
    }

    /// Schedules an immediate request to a range's followers to buffer its changes.
    pub(crate) fn announce(&self, range: RangeId) {
        self.to_announce.lock().push(range);
        self.announce_notify.notify_one();
    }

    /// Waits for ranges to announce and returns them.
    pub(crate) async fn next_announcements(&self) -> Vec<RangeId> {
        self.announce_notify.notified().await;
        std::mem::take(&mut *self.to_announce.lock())
    }
}

/// One feed's share of the memory budget, released on drop.
pub(super) struct FeedMemoryShare {
    budget: Arc<FeedBudget>,
    bytes: usize,
}

impl FeedMemoryShare {
    fn new(budget: &Arc<FeedBudget>) -> Self {
        budget.feeds.fetch_add(1, Ordering::Relaxed);
        Self {
            budget: budget.clone(),
            bytes: 0,
        }
    }

    /// Returns a share of the same budget for another feed.
    pub(super) fn sibling(&self) -> Self {
        Self::new(&self.budget)
    }

    /// Sets the feed's current memory usage.
    pub(super) fn set(&mut self, bytes: usize) {
        self.budget.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// Returns the feed's size limit. Once the common pool is exhausted, a feed above its fair
    /// share cannot grow.
    pub(super) fn max_bytes(&self) -> usize {
        self.allowance(self.bytes)
    }

    /// Returns the size that the feed should shrink to. Once the common pool is exhausted, that is
    /// half its current size, but at least its fair share.
    pub(super) fn shrink_target(&self) -> usize {
        self.allowance(self.bytes / 2)
    }

    fn allowance(&self, retained: usize) -> usize {
        let (half, used) = (
            self.budget.max_bytes / 2,
            self.budget.bytes.load(Ordering::Relaxed),
        );
        if used < half {
            return MAX_FEED_BYTES;
        }
        let fair_share = half / self.budget.feeds.load(Ordering::Relaxed).max(1);
        fair_share.max(retained).min(MAX_FEED_BYTES)
    }

    /// Returns true if the other feeds have not used up the whole budget.
    pub(super) fn has_capacity(&self) -> bool {
        let total = self.budget.bytes.load(Ordering::Relaxed);
        total.saturating_sub(self.bytes) < self.budget.max_bytes
    }
}

impl Drop for FeedMemoryShare {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.budget.feeds.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feed_grows_until_others_need_the_memory() {
        let feeds = FeedManager::new(4 * MAX_FEED_BYTES);
        let mut shares: Vec<_> = (0..8).map(|_| feeds.share()).collect();
        shares[0].set(MAX_FEED_BYTES);
        assert_eq!(shares[1].max_bytes(), MAX_FEED_BYTES);
        shares[1].set(MAX_FEED_BYTES);
        // Each feed gets an eighth of the reserved half.
        assert_eq!(
            (shares[0].max_bytes(), shares[2].max_bytes()),
            (MAX_FEED_BYTES, MAX_FEED_BYTES / 4)
        );
        assert_eq!(shares[0].shrink_target(), MAX_FEED_BYTES / 2);
        shares[0].set(MAX_FEED_BYTES / 2);
        assert_eq!(shares[2].max_bytes(), MAX_FEED_BYTES);
    }

    #[test]
    fn memory_is_unavailable_until_released() {
        let feeds = FeedManager::new(100);
        let (mut one, mut other) = (feeds.share(), feeds.share());
        one.set(500);
        assert!(
            one.has_capacity() && !other.has_capacity(),
            "a feed's own usage does not count"
        );
        one.set(60);
        other.set(30);
        assert!(other.has_capacity());
        assert_eq!(feeds.bytes(), 90);
        drop((one, other));
        assert_eq!(feeds.bytes(), 0);
    }
}
