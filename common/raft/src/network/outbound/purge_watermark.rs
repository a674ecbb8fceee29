//! Purge watermark: the leader may purge entries up to this index even if a lagging follower still
//! needs them. That follower then gets a snapshot.
//!
//! The same type holds the *released* index, up to which the leader no longer waits for lagging
//! followers before it requests a purge. Unlike the watermark, that index ends no replication
//! stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::types::LogId;

/// The index up to which a leader purges its log regardless of replication streams. Clones share
/// the value.
///
/// openraft does not purge entries that a replication stream may still read, and a stream lasts as
/// long as its follower responds. A follower that keeps responding but is slower than the write
/// rate would therefore pin the whole log. To prevent that, a stream that has yet to send entries
/// up to the watermark ends as if its follower were unreachable. openraft then purges the entries
/// and sends a snapshot.
#[derive(Clone, Debug, Default)]
pub struct PurgeWatermark(Arc<Indices>);

#[derive(Debug, Default)]
struct Indices {
    watermark: AtomicU64,
    released: AtomicU64,
}

impl PurgeWatermark {
    /// Records that the leader no longer keeps the entries up to `index` for lagging followers.
    ///
    /// Its appends carry this index, and each follower keeps the entries after it. A follower that
    /// becomes the leader then has the entries that the others still need.
    pub fn release(&self, index: u64) {
        self.0.released.fetch_max(index, Ordering::Relaxed);
    }

    /// Returns the highest index that was [released](Self::release).
    pub fn released(&self) -> u64 {
        self.0.released.load(Ordering::Relaxed)
    }

    /// Sets the watermark. openraft must already have been asked to purge up to `index`, or it
    /// would restart the same stream.
    pub fn set(&self, index: u64) {
        self.0.watermark.store(index, Ordering::Relaxed);
    }

    /// Returns true if a follower whose log ends at `matched` lacks entries at or below the
    /// watermark.
    pub(super) fn is_past(&self, matched: Option<LogId>) -> bool {
        matched.map_or(0, |matched| matched.index) < self.0.watermark.load(Ordering::Relaxed)
    }
}
