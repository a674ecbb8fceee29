//! Store-wide state of [consistency checks](crate::consistency_check): concurrency limits,
//! recent checksums and known divergences.
//!
//! In a check, a range's replicas each hash an engine snapshot of their rows, and the leader
//! compares the checksums. A range in which they differ has *diverged*.

mod divergence;
mod results;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::divergence::Divergences;
use self::results::ChecksumResults;

/// Maximum number of engine snapshots held for checksumming, including the one being hashed. Each
/// pins memtables and SSTs.
pub(crate) const MAX_SNAPSHOTS: usize = 4;

/// Maximum number of concurrent checks that this store coordinates as leader.
const MAX_CONCURRENT_CHECKS: usize = 4;

/// Interval and rate limit of consistency checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsistencyCheckConfig {
    /// Interval between checks of a range. `None` disables periodic checks.
    pub(crate) interval: Option<Duration>,
    /// Maximum bytes of rows hashed per second.
    pub(crate) bytes_per_second: u64,
}

/// A store's running consistency checks and their results.
pub(crate) struct ConsistencyChecker {
    pub config: ConsistencyCheckConfig,
    /// Limits the number of engine snapshots held.
    pub snapshot_slots: Arc<Semaphore>,
    /// Allows one engine snapshot to be hashed at a time.
    pub hash_slot: Semaphore,
    /// Limits the number of checks that this store coordinates as leader.
    pub check_slots: Semaphore,
    pub results: Mutex<ChecksumResults>,
    pub divergences: Mutex<Divergences>,
    pub stopped: CancellationToken,
    pub tasks: TaskTracker,
}

impl ConsistencyChecker {
    pub(crate) fn new(config: ConsistencyCheckConfig) -> Self {
        Self {
            config,
            snapshot_slots: Arc::new(Semaphore::new(MAX_SNAPSHOTS)),
            hash_slot: Semaphore::new(1),
            check_slots: Semaphore::new(MAX_CONCURRENT_CHECKS),
            results: Mutex::default(),
            divergences: Mutex::default(),
            stopped: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Cancels running checks. All engine snapshots are released when this returns.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

pub(crate) fn stopping_reason() -> String {
    "the store is stopping".to_owned()
}
