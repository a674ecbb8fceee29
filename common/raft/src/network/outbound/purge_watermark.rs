//! Purge watermark: the leader may purge entries up to this index even if a lagging follower still
//! needs them. That follower then gets a snapshot.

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
pub struct PurgeWatermark(Arc<AtomicU64>);

impl PurgeWatermark {
    /// Sets the watermark. openraft must already have been asked to purge up to `index`, or it
    /// would restart the same stream.
    pub fn set(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }

    /// Returns true if a follower whose log ends at `matched` lacks entries at or below the
    /// watermark.
    pub(super) fn is_past(&self, matched: Option<LogId>) -> bool {
        matched.map_or(0, |matched| matched.index) < self.0.load(Ordering::Relaxed)
    }
}
