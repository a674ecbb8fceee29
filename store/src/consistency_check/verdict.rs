//! Derives the verdict of a consistency check from the replicas' checksums. Performs no I/O.

use holdfast_common::proto::consistency_check::{
    CheckOutcome, ReplicaCheckResult, ReplicaChecksum,
};
use holdfast_common::types::ids::ReplicaId;

/// Compares the checksums of all replicas of a range at one log entry.
///
/// A replica may have no checksum, for example because it is unreachable. If the others agree, the
/// check is then inconclusive. If any two checksums differ, the range has diverged. The *suspects*
/// are the replicas that disagree with a majority of all replicas, counting those without a
/// checksum. If there is no such majority, no replica is a suspect.
pub(crate) fn compare_checksums(replicas: &[ReplicaCheckResult]) -> CheckOutcome {
    let checksums: Vec<(ReplicaId, ReplicaChecksum)> = replicas
        .iter()
        .filter_map(|member| Some((member.replica, *member.checksum.as_ref().ok()?)))
        .collect();
    let count_equal =
        |sum: &ReplicaChecksum| checksums.iter().filter(|(_, other)| other == sum).count();
    if checksums
        .iter()
        .all(|(_, sum)| count_equal(sum) == checksums.len())
    {
        return if !checksums.is_empty() && checksums.len() == replicas.len() {
            CheckOutcome::Consistent
        } else {
            CheckOutcome::Inconclusive
        };
    }
    let majority = checksums
        .iter()
        .map(|(_, sum)| *sum)
        .find(|sum| 2 * count_equal(sum) > replicas.len());
    let others = checksums.iter().filter(|(_, sum)| Some(*sum) != majority);
    CheckOutcome::Diverged {
        suspects: match majority {
            Some(_) => others.map(|(replica, _)| *replica).collect(),
            None => Vec::new(),
        },
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::raft::LogId;
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::range::Epoch;

    use super::*;

    fn members(sums: &[Option<u128>]) -> Vec<ReplicaCheckResult> {
        let member = |(index, sum): (usize, &Option<u128>)| ReplicaCheckResult {
            replica: ReplicaId(index as u64 + 1),
            store: StoreId(index as u64 + 1),
            checksum: sum
                .map(|checksum| ReplicaChecksum {
                    applied: LogId { term: 1, index: 9 },
                    epoch: Epoch::default(),
                    rows: 1,
                    bytes: 1,
                    checksum,
                })
                .ok_or_else(|| "unreachable".to_owned()),
        };
        sums.iter().enumerate().map(member).collect()
    }

    fn suspects(ids: &[u64]) -> CheckOutcome {
        CheckOutcome::Diverged {
            suspects: ids.iter().copied().map(ReplicaId).collect(),
        }
    }

    #[test]
    fn majority_is_of_all_replicas_including_unknown_ones() {
        let (a, b, c) = (Some(1), Some(2), Some(3));
        for (sums, expected) in [
            (&[a, a, a][..], CheckOutcome::Consistent),
            (&[a], CheckOutcome::Consistent),
            (&[], CheckOutcome::Inconclusive),
            (&[None, None, None], CheckOutcome::Inconclusive),
            (&[a, a, None], CheckOutcome::Inconclusive),
            (&[a, None, None], CheckOutcome::Inconclusive),
            (&[a, a, b], suspects(&[3])),
            (&[b, a, a], suspects(&[1])),
            (&[a, b, c], suspects(&[])),
            (&[a, b, None], suspects(&[])),
            (&[a, b], suspects(&[])),
            (&[a, a, b, None, None], suspects(&[])),
            (&[a, a, a, b, None], suspects(&[4])),
            (&[a, a, a, b, c], suspects(&[4, 5])),
        ] {
            assert_eq!(compare_checksums(&members(sums)), expected, "{sums:?}");
        }
    }

    #[test]
    fn different_row_count_or_log_id_is_a_divergence() {
        let mut replicas = members(&[Some(1), Some(1), Some(1)]);
        if let Ok(sum) = &mut replicas[1].checksum {
            sum.rows += 1;
        }
        assert_eq!(compare_checksums(&replicas), suspects(&[2]));
        let mut replicas = members(&[Some(1), Some(1), Some(1)]);
        if let Ok(sum) = &mut replicas[2].checksum {
            sum.applied.term += 1;
        }
        assert_eq!(compare_checksums(&replicas), suspects(&[3]));
    }
}
