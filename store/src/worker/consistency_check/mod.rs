//! Consistency check: compares the checksums of a range's replicas, like TiKV's `ComputeHash` and
//! CockroachDB's `ComputeChecksum`.
//!
//! Replicas must be identical, because they apply the same entries deterministically. If a bug, a
//! bit flip or a stray write changes one replica, no response shows it until that replica becomes
//! leader. Each store therefore checks the ranges that it leads, one at a time ([`scheduler`]), and
//! operators can request a check ([`coordinator`]).
//!
//! The leader proposes [`Command::Check`](crate::fsm::command::Command::Check), which changes no
//! data. A replica that applies it takes an engine snapshot before applying anything else, so the
//! snapshot reflects exactly the entries up to that one. The checksum ([`crate::host::checksum::hasher`]) is computed in
//! the background, one range at a time and under a rate limit, and kept in memory until the leader
//! requests it. A missing checksum proves nothing: the replica may have been down, skipped the
//! entry through a Raft snapshot, or had too many checksums queued. Replicas that return different
//! checksums have diverged ([`verdict`]).
//!
//! A divergence is reported for as long as it lasts ([`crate::context::consistency_check::divergence`]) and never repaired
//! automatically. An operator has to decide which replica is right and what clients have seen
//! (`docs/operations/runbook.md`).

mod coordinator;
pub(crate) mod scheduler;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::context::consistency_check::divergence::Divergences;
use crate::context::consistency_check::results::ChecksumResults;
pub(crate) use crate::host::checksum::{mark_pending, start_checksum};

/// Maximum number of engine snapshots held for checksumming, including the one being hashed. Each
/// pins memtables and SSTs.
const MAX_SNAPSHOTS: usize = 4;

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

/// A store's running consistency checks and their results. Cheap to clone; clones share the state.
#[derive(Clone)]
pub(crate) struct ConsistencyChecker(Arc<Inner>);

struct Inner {
    config: ConsistencyCheckConfig,
    /// Limits the number of engine snapshots held.
    snapshot_slots: Arc<Semaphore>,
    /// Allows one engine snapshot to be hashed at a time.
    hash_slot: Semaphore,
    check_slots: Semaphore,
    results: Mutex<ChecksumResults>,
    divergences: Mutex<Divergences>,
    stopped: CancellationToken,
    tasks: TaskTracker,
}

impl ConsistencyChecker {
    pub(crate) fn new(config: ConsistencyCheckConfig) -> Self {
        Self(Arc::new(Inner {
            config,
            snapshot_slots: Arc::new(Semaphore::new(MAX_SNAPSHOTS)),
            hash_slot: Semaphore::new(1),
            check_slots: Semaphore::new(MAX_CONCURRENT_CHECKS),
            results: Mutex::default(),
            divergences: Mutex::default(),
            stopped: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Returns the interval between checks of a range.
    pub(crate) fn interval(&self) -> Option<Duration> {
        self.0.config.interval
    }

    /// Cancels running checks. All engine snapshots are released when this returns.
    pub(crate) async fn stop(&self) {
        self.0.stopped.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }
}

fn stopping_reason() -> String {
    "the store is stopping".to_owned()
}
