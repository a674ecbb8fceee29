//! Bounded in-memory cache of the local replicas' latest checksums. It is lost on restart. Performs
//! no I/O.

use std::collections::{HashMap, VecDeque};

use holdfast_common::proto::consistency_check::ChecksumStatus;
use holdfast_common::types::ids::ReplicaId;

/// Maximum number of replicas with a cached result.
const MAX_RESULTS: usize = 1_024;

/// The ID and status of each replica's latest check.
#[derive(Debug, Default)]
pub(crate) struct ChecksumResults {
    last: HashMap<ReplicaId, (u64, ChecksumStatus)>,
    /// Replicas in order of first insertion, for eviction.
    order: VecDeque<ReplicaId>,
}

impl ChecksumResults {
    /// Sets a replica's status for a check, replacing the result of any earlier check.
    pub(crate) fn insert(&mut self, replica: ReplicaId, check: u64, status: ChecksumStatus) {
        if self.last.insert(replica, (check, status)).is_some() {
            return;
        }
        self.order.push_back(replica);
        if self.order.len() > MAX_RESULTS
            && let Some(oldest) = self.order.pop_front()
        {
            self.last.remove(&oldest);
        }
    }

    /// Records the final status of a check, unless another check has started since.
    pub(crate) fn finish(&mut self, replica: ReplicaId, check: u64, status: ChecksumStatus) {
        if let Some(entry) = self.last.get_mut(&replica).filter(|entry| entry.0 == check) {
            entry.1 = status;
        }
    }

    /// Returns a replica's status for a check, if it is still cached.
    pub(crate) fn get(&self, replica: ReplicaId, check: u64) -> Option<ChecksumStatus> {
        let (last_check, status) = self.last.get(&replica)?;
        (*last_check == check).then(|| status.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable(reason: &str) -> ChecksumStatus {
        ChecksumStatus::Unavailable(reason.to_owned())
    }

    #[test]
    fn only_the_latest_check_of_a_replica_is_kept() {
        let mut results = ChecksumResults::default();
        let replica = ReplicaId(7);
        results.insert(replica, 1, ChecksumStatus::Pending);
        results.insert(replica, 2, ChecksumStatus::Pending);
        results.finish(replica, 1, unavailable("late"));
        assert_eq!(results.get(replica, 1), None);
        assert_eq!(results.get(replica, 2), Some(ChecksumStatus::Pending));
        results.finish(replica, 2, unavailable("done"));
        assert_eq!(results.get(replica, 2), Some(unavailable("done")));
        assert_eq!(results.get(ReplicaId(8), 2), None);
    }

    #[test]
    fn cache_is_bounded() {
        let mut results = ChecksumResults::default();
        for replica in 0..=MAX_RESULTS as u64 {
            results.insert(ReplicaId(replica), 1, ChecksumStatus::Pending);
        }
        assert_eq!(
            (results.last.len(), results.order.len()),
            (MAX_RESULTS, MAX_RESULTS)
        );
        assert_eq!(results.get(ReplicaId(0), 1), None, "the oldest is evicted");
        assert!(results.get(ReplicaId(MAX_RESULTS as u64), 1).is_some());
    }
}
