//! What all feeds of a store share: memory, and word of those that begin, end, or go from one range to another.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Kept;

/// Most that a feed remembers, bytes, but for its last entry.
const MOST_BYTES: usize = 8 << 20;

/// See the module.
pub(crate) struct Feeds {
    room: Arc<Room>,
    /// Ranges whose feeds other replicas may not have heard of.
    to_announce: Mutex<Vec<RangeId>>,
    news: Notify,
    /// What ranges remember whose replica here has ended, or is yet to begin.
    left: Mutex<HashMap<RangeId, Kept, IdHash>>,
    /// Those who are told.
    streams: TaskTracker,
    /// The store stops: nobody is told any more.
    stopped: CancellationToken,
}

/// Half of it is for whoever changes a lot. Of the other half each feed has an equal part for itself.
struct Room {
    most: usize,
    bytes: AtomicUsize,
    feeds: AtomicUsize,
}

impl Feeds {
    /// Feeds that may take `most` bytes together.
    pub(crate) fn new(most: usize) -> Self {
        let room = Room {
            most,
            bytes: AtomicUsize::new(0),
            feeds: AtomicUsize::new(0),
        };
        Self {
            room: Arc::new(room),
            to_announce: Mutex::default(),
            news: Notify::new(),
            left: Mutex::default(),
            streams: TaskTracker::new(),
            stopped: CancellationToken::new(),
        }
    }

    /// What they take, bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.room.bytes.load(Ordering::Relaxed)
    }

    /// How many are told.
    pub(crate) fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Ends all streams, and returns when each reader was sent how far he has come.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        self.streams.close();
        self.streams.wait().await;
    }

    /// Waits until the store stops.
    pub(super) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// Keeps what is remembered of a range until it is [asked](Self::take) for.
    pub(crate) fn leave(&self, range: RangeId, feed: Kept) {
        self.left.lock().insert(range, feed);
    }

    /// What was left of a range.
    pub(crate) fn take(&self, range: RangeId) -> Option<Kept> {
        self.left.lock().remove(&range)
    }

    /// A part of the room for one more.
    pub(super) fn share(&self) -> Share {
        Share::of(&self.room)
    }

    /// Runs a task that tells somebody.
    pub(super) fn tell(&self, stream: impl Future<Output = ()> + Send + 'static) {
        self.streams.spawn(stream);
    }

    /// The other replicas of a range are to hear at once that its changes are to be remembered.
    pub(super) fn announce(&self, range: RangeId) {
        self.to_announce.lock().push(range);
        self.news.notify_one();
    }

    /// Waits until there is something to announce: the ranges.
    pub(super) async fn to_announce(&self) -> Vec<RangeId> {
        self.news.notified().await;
        std::mem::take(&mut *self.to_announce.lock())
    }
}

/// One feed's part of the room, given back when dropped.
pub(super) struct Share {
    room: Arc<Room>,
    bytes: usize,
}

impl Share {
    fn of(room: &Arc<Room>) -> Self {
        room.feeds.fetch_add(1, Ordering::Relaxed);
        Self {
            room: room.clone(),
            bytes: 0,
        }
    }

    /// One for another feed.
    pub(super) fn another(&self) -> Self {
        Self::of(&self.room)
    }

    /// The feed takes so many bytes now.
    pub(super) fn set(&mut self, bytes: usize) {
        self.room.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.room.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// How much the feed may take, bytes: no more than it does when the common half is used up.
    pub(super) fn most(&self) -> usize {
        self.room_beside(self.bytes)
    }

    /// How much it may keep of that, bytes: half of what it has beyond its own part goes to others when the common half is used up.
    pub(super) fn to_keep(&self) -> usize {
        self.room_beside(self.bytes / 2)
    }

    fn room_beside(&self, had: usize) -> usize {
        let (half, taken) = (self.room.most / 2, self.room.bytes.load(Ordering::Relaxed));
        if taken < half {
            return MOST_BYTES;
        }
        let own = half / self.room.feeds.load(Ordering::Relaxed).max(1);
        own.max(had).min(MOST_BYTES)
    }

    /// Whether the others leave anything for it.
    pub(super) fn has_room(&self) -> bool {
        let all = self.room.bytes.load(Ordering::Relaxed);
        all.saturating_sub(self.bytes) < self.room.most
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.room.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.room.feeds.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feed_takes_what_it_needs_until_others_need_it_too() {
        let feeds = Feeds::new(4 * MOST_BYTES);
        let mut shares: Vec<_> = (0..8).map(|_| feeds.share()).collect();
        shares[0].set(MOST_BYTES);
        assert_eq!(shares[1].most(), MOST_BYTES);
        shares[1].set(MOST_BYTES);
        // Of the other half an eighth belongs to each.
        assert_eq!((shares[0].most(), shares[2].most()), (MOST_BYTES, MOST_BYTES / 4));
        assert_eq!(shares[0].to_keep(), MOST_BYTES / 2);
        shares[0].set(MOST_BYTES / 2);
        assert_eq!(shares[2].most(), MOST_BYTES);
    }

    #[test]
    fn what_others_take_is_not_there_until_they_give_it_back() {
        let feeds = Feeds::new(100);
        let (mut one, mut other) = (feeds.share(), feeds.share());
        one.set(500);
        assert!(one.has_room() && !other.has_room(), "its own does not count");
        one.set(60);
        other.set(30);
        assert!(other.has_room());
        assert_eq!(feeds.bytes(), 90);
        drop((one, other));
        assert_eq!(feeds.bytes(), 0);
    }
}
