//! Brings every replica to the cluster's version after an upgrade (`docs/internals/upgrades.md`).
//!
//! Each log entry has a *stamp*: the cluster version under which it was proposed. A range changes
//! its version only when it applies an entry with a later stamp. An idle range would therefore keep
//! its old version and its old log entries forever, and no release could ever delete the old apply
//! rules.
//!
//! So once a version is active, each leader proposes a [`Command::Stamp`] unless a write comes
//! first. Each replica then truncates its log past the last entry of an earlier version. The store
//! reports the version as active only when no replica [is outdated](is_outdated), so finalizing
//! waits for that.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::version::ClusterVersion;

use crate::fsm::command::Command;
use crate::fsm::state::MergeState;
use crate::host::Host;
use crate::replica::Replica;

/// Pause between two rounds.
const INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of proposals in a round. Each wakes a range on all of its stores, and thousands
/// of active ranges would overload them. Three stores with 50,000 ranges need about five minutes.
const MAX_STAMPS: usize = 32;

/// Maximum number of logs that take a step in a round. Each stamp causes two steps on each replica.
/// The checkpoints of a round share their fsync.
const MAX_PURGES: usize = 8 * MAX_STAMPS;

/// Time after which a round stops waiting for a range without a quorum.
const STAMP_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between log lines about the progress.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The work that a replica has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remaining {
    /// The range must apply an entry with the active version's stamp.
    Stamp,
    /// The log must be purged up to this index.
    Purge(u64),
}

/// Returns true if `replica` has a row or a log entry of a version before `active`.
pub(crate) fn is_outdated(replica: &Replica, active: ClusterVersion) -> bool {
    remaining(replica, active).is_some()
}

fn remaining(replica: &Replica, active: ClusterVersion) -> Option<Remaining> {
    // Replicas of release 0.4 may still be running, and do not know the command.
    if active < ClusterVersion::V0_5 {
        return None;
    }
    let (version, index) = {
        let state = replica.shared.read();
        (state.version?, state.extension.version_index)
    };
    if version < active {
        Some(Remaining::Stamp)
    } else if index > 0 && replica.purged_index() < index {
        Some(Remaining::Purge(index))
    } else {
        None
    }
}

/// Keeps upgrading the outdated replicas.
pub(crate) async fn run(host: Arc<Host>) -> Infallible {
    let mut stamps = RoundRobin::default();
    let mut purges = RoundRobin::default();
    let mut log_at = clock::now();
    loop {
        clock::sleep(INTERVAL).await;
        let active = host.ctx.versions.active();
        let replicas = host.replicas();
        let outdated = replicas
            .iter()
            .filter_map(|it| Some((it, remaining(it, active)?)));
        let outdated = Vec::from_iter(outdated);
        if !outdated.is_empty() && clock::now() >= log_at {
            log_at = clock::now() + LOG_INTERVAL;
            tracing::info!(remaining = outdated.len(), version = %active, "upgrading replicas");
        }

        // A frozen range ignores stamps. Its merge soon ends, or is rolled back.
        let (mut to_stamp, mut to_purge) = (Vec::new(), Vec::new());
        for (replica, remaining) in outdated {
            let is_frozen = replica.shared.merge_state() != MergeState::Normal;
            match remaining {
                Remaining::Stamp if is_frozen || !replica.is_leader() => {}
                Remaining::Stamp => to_stamp.push((replica.range, replica)),
                Remaining::Purge(index) => to_purge.push((replica.range, (replica, index))),
            }
        }

        let stamping = stamps.take(to_stamp, MAX_STAMPS).map(|it| stamp(it));
        let purging = purges.take(to_purge, MAX_PURGES);
        let purging = purging.map(|(replica, index)| replica.purge_up_to(index));
        let (stamping, purging) = (join_all(stamping), join_all(purging));
        tokio::join!(stamping, purging);
    }
}

/// Proposes a stamp. If that fails, a later round tries again.
async fn stamp(replica: &Replica) {
    let proposal = replica.propose_in_term::<()>(replica.term(), &Command::Stamp, || {});
    let result = clock::timeout(STAMP_TIMEOUT, proposal).await;
    tracing::debug!(range = %replica.range, ?result, "proposed a stamp");
}

/// Takes the ranges in turn, so that those that cannot make progress do not block the others.
#[derive(Default)]
struct RoundRobin {
    last: Option<RangeId>,
}

impl RoundRobin {
    /// Returns up to `limit` of the items, starting after the range that was returned last.
    fn take<T>(
        &mut self,
        mut due: Vec<(RangeId, T)>,
        limit: usize,
    ) -> impl Iterator<Item = T> + use<T> {
        due.sort_by_key(|(range, _)| (Some(*range) <= self.last, *range));
        due.truncate(limit);
        self.last = due.last().map(|(range, _)| *range);
        due.into_iter().map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_ranges_do_not_block_the_others_and_rounds_are_bounded() {
        let mut turns = RoundRobin::default();
        let due = || Vec::from_iter([5, 1, 4, 2, 3].map(|id| (RangeId(id), id)));
        for expected in [[1, 2], [3, 4], [5, 1]] {
            assert_eq!(Vec::from_iter(turns.take(due(), 2)), expected);
        }
    }
}
