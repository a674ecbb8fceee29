//! The rules of rollback detection. Performs no I/O.
//!
//! A peer remembers the number of a WAL batch that this process has synced. Comparing that number
//! with the end of the local WAL is not enough: after a rollback the process writes the same
//! numbers again, and soon passes the recorded one. So a *position* also names the *incarnation*
//! that wrote the batch, which is a random number that a process chooses at each start.
//!
//! ```text
//! incarnation 7:  1 ── … ── 50 ── … ── 80      a peer records (7, 80)
//! incarnation 9:            └─ 51 ── … ── 90   started from a copy of the disk at batch 50
//! ```
//!
//! The local batch 80 is from incarnation 9, so the WAL lacks the position (7, 80).

use holdfast_common::proto::raft::{WalPosition, WalPositionReport};
use serde::{Deserialize, Serialize};

/// Number of process starts that a history retains.
const MAX_INCARNATIONS: usize = 1_024;

/// The first WAL batch that each incarnation of a process wrote, oldest first.
/// Incarnations are like timelines in PostgreSQL.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WalHistory(Vec<WalPosition>);

impl WalHistory {
    /// Records the first batch of a new incarnation.
    pub(super) fn push(&mut self, first: WalPosition) {
        if self.0.len() >= MAX_INCARNATIONS {
            self.0.remove(0);
        }
        self.0.push(first);
    }

    /// Returns true if a WAL that ends at batch `last` lacks the batch at `position`. A position
    /// from before the oldest retained incarnation counts as present.
    pub(super) fn lacks(&self, position: WalPosition, last: u64) -> bool {
        let writer = self.0.iter().rfind(|first| first.batch <= position.batch);
        position.batch > last
            || writer.is_some_and(|writer| writer.incarnation != position.incarnation)
    }
}

/// Returns true if `report` may replace the position recorded for its sender.
///
/// The record is the only evidence of a rollback, and the first report of a process that was rolled
/// back would overwrite it. So a new incarnation must first confirm that it has the recorded batch.
pub(super) fn supersedes(report: &WalPositionReport, recorded: WalPosition) -> bool {
    let current = report.position;
    report.verified == Some(recorded)
        || (current.incarnation == recorded.incarnation && current.batch > recorded.batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(incarnation: u64, batch: u64) -> WalPosition {
        WalPosition { incarnation, batch }
    }

    #[test]
    fn history_lacks_exactly_the_batches_written_after_the_snapshot() {
        // The snapshot ends at batch 50 of incarnation 7. Incarnation 9 started from it.
        let history = WalHistory(vec![at(7, 1), at(9, 51)]);
        for present in [at(7, 1), at(7, 50), at(9, 51), at(9, 400)] {
            assert!(!history.lacks(present, 400), "{present:?}");
        }
        for lost in [at(7, 51), at(8, 51), at(8, 300), at(9, 401)] {
            assert!(history.lacks(lost, 400), "{lost:?}");
        }
    }

    #[test]
    fn position_older_than_the_history_is_not_a_rollback() {
        let mut history = WalHistory::default();
        (1..=2_000).for_each(|start| history.push(at(start, start)));
        assert_eq!(history.0.len(), MAX_INCARNATIONS);
        assert!(!history.lacks(at(5, 5), 2_000));
    }

    #[test]
    fn new_incarnation_replaces_a_record_only_after_verifying_it() {
        let recorded = at(7, 50);
        let replaces = |position, verified| {
            let report = WalPositionReport {
                node: 1,
                position,
                verified,
                member_address: None,
            };
            supersedes(&report, recorded)
        };
        assert!(replaces(at(7, 51), None));
        assert!(!replaces(at(7, 49), None));
        assert!(!replaces(at(9, 90), None));
        assert!(!replaces(at(9, 90), Some(at(7, 40))));
        assert!(replaces(at(9, 90), Some(recorded)));
    }
}
