//! A switch that suppresses a replica's outgoing heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Drops the heartbeats of one replica while suppression is on. Clones share the state.
///
/// A leader that has lost its quorum must pause its heartbeats periodically, so that followers that
/// can still hear it are able to elect another. openraft can do this itself, timed from the last
/// quorum acknowledgement. After hibernation that acknowledgement is old, so the pause would start
/// just when a request wakes the range. The decision is therefore left to the replica's owner,
/// which knows about hibernation.
#[derive(Clone, Debug, Default)]
pub struct HeartbeatGate(Arc<AtomicBool>);

impl HeartbeatGate {
    /// Starts or stops suppressing heartbeats.
    pub fn set_suppressed(&self, suppressed: bool) {
        self.0.store(suppressed, Ordering::Relaxed);
    }

    /// Returns true if heartbeats are suppressed.
    pub fn is_suppressed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
