//! Up to where a leader's log is kept for nobody any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::raft::types::LogId;

/// The entry up to which a leader's log goes, whoever still reads it. Clones are the same.
///
/// openraft purges nothing that a stream of entries may yet read, and a stream lasts for as long as its follower answers. So one that
/// takes entries all the time, but fewer than are written, would have the whole log kept. A stream that has yet to send entries from
/// before the horizon therefore ends as if its follower could not be reached: openraft purges them, and sends a snapshot next.
#[derive(Clone, Debug, Default)]
pub struct Horizon(Arc<AtomicU64>);

impl Horizon {
    /// Says where it is. openraft has to have been told to purge up to `last`, or it would begin the same stream again.
    pub fn set(&self, last: u64) {
        self.0.store(last, Ordering::Relaxed);
    }

    /// Whether a follower whose log ends with `matched` lacks entries from before it.
    pub(super) fn is_past(&self, matched: Option<LogId>) -> bool {
        matched.map_or(0, |matched| matched.index) < self.0.load(Ordering::Relaxed)
    }
}
