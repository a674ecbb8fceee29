//! The ranges that this store knows to have diverged replicas. Performs no I/O.
//!
//! An entry stays until a later check finds all replicas consistent, or until the diverged replicas
//! have left the range. Replica IDs are never reused, so a replacement is never mistaken for the
//! diverged replica.

use std::collections::BTreeMap;

use holdfast_common::proto::consistency_check::{
    CheckOutcome, CheckReport, MAX_DIVERGED_RANGES, ReplicaCheckResult,
};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::range::Descriptor;

/// The latest divergence report of each range. Holds at most [`MAX_DIVERGED_RANGES`]; the highest
/// range IDs are dropped first.
#[derive(Debug, Default)]
pub(crate) struct Divergences {
    reports: BTreeMap<RangeId, CheckReport>,
}

impl Divergences {
    /// Records a check's report. Returns true if it is a divergence report not seen before.
    pub(crate) fn record(&mut self, report: &CheckReport) -> bool {
        let previous = self.reports.get(&report.range);
        if previous.is_some_and(|previous| previous.index > report.index) {
            return false;
        }
        match &report.outcome {
            CheckOutcome::Consistent => {
                self.reports.remove(&report.range);
                false
            }
            CheckOutcome::Inconclusive => false,
            CheckOutcome::Diverged { .. } => {
                let is_new = previous.is_none_or(|previous| previous.check_id != report.check_id);
                self.reports.insert(report.range, report.clone());
                if self.reports.len() > MAX_DIVERGED_RANGES {
                    self.reports.pop_last();
                }
                is_new
            }
        }
    }

    /// Returns true if the range is recorded as diverged.
    pub(crate) fn contains(&self, range: RangeId) -> bool {
        self.reports.contains_key(&range)
    }

    /// Drops obsolete reports. `descriptor_of` returns the current descriptor of a range that has a
    /// local replica.
    pub(crate) fn retain(
        &mut self,
        descriptor_of: impl Fn(RangeId) -> Option<std::sync::Arc<Descriptor>>,
    ) {
        self.reports.retain(|id, report| {
            descriptor_of(*id).is_some_and(|descriptor| is_still_diverged(report, &descriptor))
        });
    }

    /// Returns all reports.
    pub(crate) fn to_vec(&self) -> Vec<CheckReport> {
        self.reports.values().cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.reports.len()
    }
}

/// Returns true if the range still has the replicas that diverged.
fn is_still_diverged(report: &CheckReport, descriptor: &Descriptor) -> bool {
    let is_member = |replica: ReplicaId| descriptor.replica(replica).is_some();
    match &report.outcome {
        CheckOutcome::Diverged { suspects } if !suspects.is_empty() => {
            suspects.iter().any(|suspect| is_member(*suspect))
        }
        CheckOutcome::Diverged { .. } => {
            let remaining = report
                .replicas
                .iter()
                .filter(|member| is_member(member.replica));
            let mut sums =
                remaining.filter_map(|ReplicaCheckResult { checksum, .. }| checksum.as_ref().ok());
            let first = sums.next();
            sums.any(|sum| Some(sum) != first)
        }
        CheckOutcome::Consistent | CheckOutcome::Inconclusive => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_common::proto::consistency_check::ReplicaChecksum;
    use holdfast_common::proto::raft::LogId;
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::range::{Epoch, Replica, Role};

    use super::*;
    use crate::consistency_check::verdict::compare_checksums;

    fn report(index: u64, sums: &[u128]) -> CheckReport {
        let member = |(position, checksum): (usize, &u128)| ReplicaCheckResult {
            replica: ReplicaId(position as u64 + 1),
            store: StoreId(position as u64 + 1),
            checksum: Ok(ReplicaChecksum {
                applied: LogId { term: 1, index },
                epoch: Epoch::default(),
                rows: 1,
                bytes: 1,
                checksum: *checksum,
            }),
        };
        let replicas: Vec<_> = sums.iter().enumerate().map(member).collect();
        CheckReport {
            range: RangeId(1),
            check_id: index,
            index,
            outcome: compare_checksums(&replicas),
            replicas,
        }
    }

    fn range(replicas: &[u64]) -> Option<Arc<Descriptor>> {
        let replica = |id: &u64| Replica {
            id: ReplicaId(*id),
            store: StoreId(*id),
            role: Role::Voter,
        };
        Some(Arc::new(Descriptor {
            replicas: replicas.iter().map(replica).collect(),
            ..Descriptor::unknown(RangeId(1))
        }))
    }

    #[test]
    fn divergence_is_cleared_by_a_later_consistent_check() {
        let mut divergences = Divergences::default();
        assert!(divergences.record(&report(5, &[1, 1, 2])));
        assert!(
            !divergences.record(&report(5, &[1, 1, 2])),
            "duplicate report"
        );
        assert!(!divergences.record(&report(4, &[1, 1, 1])));
        assert!(
            divergences.contains(RangeId(1)),
            "an older check must not clear it"
        );
        assert!(
            divergences.record(&report(6, &[1, 1, 2])),
            "detected by a new check"
        );
        divergences.record(&report(7, &[1, 1, 1]));
        assert!(!divergences.contains(RangeId(1)));
    }

    #[test]
    fn divergence_is_cleared_when_its_replicas_leave() {
        for (sums, members, is_kept) in [
            (&[1, 1, 2][..], &[1, 2, 3][..], true),
            (&[1, 1, 2], &[1, 3, 4], true),
            (&[1, 1, 2], &[1, 2, 4], false),
            (&[1, 2, 3], &[1, 2, 3], true),
            (&[1, 2, 3], &[2, 3, 4], true),
            (&[1, 2, 3], &[3, 4, 5], false),
            (&[1, 2], &[2, 4], false),
        ] {
            let mut divergences = Divergences::default();
            divergences.record(&report(5, sums));
            divergences.retain(|_| range(members));
            assert_eq!(
                divergences.contains(RangeId(1)),
                is_kept,
                "{sums:?}, {members:?}"
            );
        }
        let mut divergences = Divergences::default();
        divergences.record(&report(5, &[1, 2]));
        divergences.retain(|_| None);
        assert_eq!(divergences.len(), 0, "the range has no local replica");
    }
}
