//! What a leader does about followers whose stores run short of room ([`shortage`](crate::health::disk_status)).
//!
//! As long as a majority does without them they are left alone: sent neither entries nor snapshots, so that what their stores have on disk
//! grows no more. Once they have room they catch up, like any follower that was away. Where there is no majority without them they are sent
//! what there is, as ever, and what takes space is refused instead. So what comes then is what makes room: keys that are removed, and
//! replicas that leave. Nor is there a majority while another follower is far behind: nothing would be committed until it has caught up.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::{ReplicaId, StoreId};

use super::Replica;
use crate::hibernate::liveness::Contact;

/// Maximum lag, in entries, of a follower that counts toward a quorum without the paused followers.
const MAX_LAG: u64 = 4_096;

impl Replica {
    /// Whether what takes space is refused: the disk here is nearly full, or the range has no majority without stores that run short.
    pub(crate) fn lacks_room(&self) -> bool {
        self.site.disk.refuses_puts() || self.is_cramped.load(Ordering::Relaxed)
    }

    /// Whether a follower is sent nothing until its store has room.
    pub(crate) fn leaves_alone(&self, follower: ReplicaId) -> bool {
        self.paused.contains(follower)
    }

    /// Looks at who of the others lies on a store that runs `short`. To be called regularly as long as there are such stores, and once more
    /// when there are none.
    pub(crate) fn mind_room(&self, short: &BTreeSet<StoreId>, now: Instant) {
        // Who was just elected does not know yet what the others have.
        let is_settled =
            now.saturating_duration_since(self.leader_since()) > 2 * self.site.dormitory.heartbeat;
        let means = if self.leads() && is_settled {
            self.judge_room(short, now)
        } else {
            Means::default()
        };
        self.is_cramped.store(means.is_cramped, Ordering::Relaxed);
        let again = self.paused.replace(means.left_alone);
        if !again.is_empty() {
            let raft = self.raft.clone();
            // What they lack is sent at once. A group that has just ended has nothing to send.
            tokio::spawn(async move { raft.trigger().reset_backoff(again).await.ok() });
        }
    }

    fn judge_room(&self, short: &BTreeSet<StoreId>, now: Instant) -> Means {
        let (stored, liveness) = (self.stored_membership(), &self.site.dormitory.liveness);
        let (membership, peers) = (stored.membership(), self.peers());
        let keeps_up = |id: ReplicaId| {
            let peer = peers.iter().find(|peer| peer.id == id);
            peer.and_then(|peer| peer.lag).is_some_and(|lag| lag <= MAX_LAG)
        };
        let (mut cramped, mut gone) = (Vec::new(), Vec::new());
        for (id, node) in membership.nodes().filter(|(id, _)| **id != self.id) {
            let is_lost = matches!(liveness.contact(node.store, now), Contact::Suspected(_));
            if short.contains(&node.store) {
                cramped.push(*id);
            } else if is_lost || !keeps_up(*id) {
                gone.push(*id);
            }
        }
        judge(membership.get_joint_config(), cramped, &gone)
    }
}

/// What followers without room mean for a range.
#[derive(Debug, Default, PartialEq, Eq)]
struct Means {
    /// Who is sent nothing.
    left_alone: Vec<ReplicaId>,
    /// Whether what takes space is refused.
    is_cramped: bool,
}

/// `configs`: the voters, in each configuration that counts. `gone`: others whose stores do not answer, or that are far behind.
fn judge(configs: &[BTreeSet<ReplicaId>], cramped: Vec<ReplicaId>, gone: &[ReplicaId]) -> Means {
    let is_missing = |voter: &&ReplicaId| cramped.contains(voter) || gone.contains(voter);
    let does_without =
        |voters: &BTreeSet<ReplicaId>| 2 * voters.iter().filter(is_missing).count() < voters.len();
    if cramped.is_empty() {
        Means::default()
    } else if configs.iter().all(does_without) {
        Means {
            left_alone: cramped,
            is_cramped: false,
        }
    } else {
        Means {
            left_alone: Vec::new(),
            is_cramped: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    /// Who is left alone by the first of these voters, or none if the range lacks room.
    fn left_alone(configs: &[&[u64]], cramped: &[u64], gone: &[u64]) -> Option<Vec<ReplicaId>> {
        let configs: Vec<BTreeSet<_>> = configs
            .iter()
            .map(|voters| ids(voters).into_iter().collect())
            .collect();
        let means = judge(&configs, ids(cramped), &ids(gone));
        (!means.is_cramped).then_some(means.left_alone)
    }

    #[test]
    fn a_follower_without_room_is_left_alone_as_long_as_a_majority_does_without_it() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(left_alone(three, &[], &[2, 3]), Some(ids(&[])));
        assert_eq!(left_alone(three, &[3], &[]), Some(ids(&[3])));
        assert_eq!(left_alone(three, &[2, 3], &[]), None);
        assert_eq!(left_alone(three, &[3], &[2]), None, "it is needed");
        assert_eq!(left_alone(three, &[4], &[2]), Some(ids(&[4])), "it has no vote");
        assert_eq!(left_alone(&[&[1, 2, 3, 4, 5]], &[2, 3], &[]), Some(ids(&[2, 3])));
        assert_eq!(left_alone(&[&[1, 2]], &[2], &[]), None);
        let moving: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert_eq!(left_alone(moving, &[3], &[]), Some(ids(&[3])));
        assert_eq!(left_alone(moving, &[3], &[4]), Some(ids(&[3])));
        assert_eq!(left_alone(moving, &[3], &[2]), None);
    }
}
