//! The disk activity of one replica's log, to which the Raft transport adapts.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

/// Maximum pause between a vote and the next campaign, before jitter. It limits the effect of a
/// single long stall.
const MAX_ELECTION_PAUSE: Duration = Duration::from_secs(5);

/// Shared between a replica's log and its network. Clones share their state.
#[derive(Clone, Default)]
pub struct LogActivity {
    /// Replication reads that are waiting for the disk. Flow control uses them to distinguish a
    /// stream that is reading entries from one that has nothing to send.
    pub(crate) disk_reads: TaskTracker,
    election_ends: Arc<Mutex<Option<Instant>>>,
}

impl LogActivity {
    /// Records that a vote has become durable after `elapsed`.
    ///
    /// The other voters may need as long, and a new campaign would void their votes. The election
    /// therefore gets two to four times that time, which adds nothing on a fast disk.
    pub(super) fn record_vote(&self, elapsed: Duration) {
        let pause = clock::jittered(MAX_ELECTION_PAUSE.min(2 * elapsed));
        *self.election_ends.lock() = Some(clock::now() + pause);
    }

    /// Returns true if the replica should not campaign yet.
    pub(crate) fn election_may_be_running(&self) -> bool {
        self.election_ends
            .lock()
            .is_some_and(|end| clock::now() < end)
    }
}
