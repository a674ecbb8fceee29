//! Followers to which a leader has paused replication because their store is low on disk space.

use std::sync::Arc;

use holdfast_common::types::ids::ReplicaId;
use parking_lot::Mutex;

/// The followers of one group that are sent neither entries nor snapshots. Heartbeats and votes
/// are still sent. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct PausedFollowers(Arc<Mutex<Vec<ReplicaId>>>);

impl PausedFollowers {
    /// Replaces the set and returns the followers that are no longer paused. The leader and the
    /// remaining followers must still form a quorum.
    pub fn replace(&self, followers: Vec<ReplicaId>) -> Vec<ReplicaId> {
        let mut paused = self.0.lock();
        let mut resumed = std::mem::replace(&mut *paused, followers);
        resumed.retain(|follower| !paused.contains(follower));
        resumed
    }

    /// Returns true if replication to `follower` is paused.
    pub fn contains(&self, follower: ReplicaId) -> bool {
        self.0.lock().contains(&follower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_returns_each_resumed_follower_once() {
        let paused = PausedFollowers::default();
        let [one, other] = [ReplicaId(2), ReplicaId(3)];
        assert!(paused.replace(vec![one, other]).is_empty());
        assert!(paused.contains(one) && paused.contains(other));
        assert_eq!(paused.replace(vec![other]), [one]);
        assert!(!paused.contains(one) && paused.contains(other));
        assert_eq!(paused.replace(Vec::new()), [other]);
        assert!(!paused.contains(other));
    }
}
