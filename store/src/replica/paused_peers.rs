//! Leader-side handling of followers whose stores [push back](crate::health), because their disks
//! are almost full or their compactions are far behind.
//!
//! If there is a quorum without them, replication to them is paused. They get neither entries nor
//! snapshots, and they catch up normally once they have recovered. If the quorum needs them,
//! replication continues and the leader instead rejects writes: for a full disk those that consume
//! space, and for a write stall those of all clients. A follower does not count toward the
//! quorum if it lags far behind or has stopped acknowledging entries, because nothing would commit
//! until it caught up.
//!
//! A pause takes a second or two to start. The follower's own
//! [disk budget](crate::storage::disk_budget) protects it meanwhile, and while the quorum needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::placement::PeerProgress;
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::types::ids::{ReplicaId, StoreId};

use super::Replica;
use crate::hibernation::state::liveness::LivenessStatus;

/// Maximum lag, in entries, of a follower that counts toward a quorum without the paused followers.
const MAX_LAG: u64 = 4_096;

/// Number of checks, one per second, after which a follower that is behind and acknowledges no
/// entry stops counting toward that quorum. A brief disk stall must not make the range reject puts,
/// and a full follower may refuse entries for many seconds while it reclaims space.
const MAX_CHECKS_WITHOUT_PROGRESS: u32 = 20;

/// Time for which a leader on a low disk expects a successor, in lease durations (12 s by default).
/// That covers a follower's vote embargo and several attempts at a transfer.
const SUCCESSOR_WAIT_LEASES: u32 = 10;

/// The followers that lack entries. For each: the index of the last entry that it has acknowledged,
/// and the number of checks that have found it at that index.
#[derive(Debug, Default)]
pub(super) struct LaggingFollowers(BTreeMap<ReplicaId, (u64, u32)>);

impl LaggingFollowers {
    /// Records the progress of `peers` at one check, and returns those that keep up. They lag by at
    /// most [`MAX_LAG`], and have made progress within [`MAX_CHECKS_WITHOUT_PROGRESS`].
    ///
    /// A small lag alone proves nothing. A replica on a live store may have stopped, or may wait
    /// for a snapshot. Its lag then hardly grows, because the range commits nothing without it.
    fn observe(
        &mut self,
        peers: &[PeerProgress],
        is_paused: impl Fn(ReplicaId) -> bool,
    ) -> BTreeSet<ReplicaId> {
        let previous = std::mem::take(&mut self.0);
        let mut keeping_up = BTreeSet::new();
        for peer in peers {
            // A paused follower cannot make progress, so its count stays as it is. If it were
            // reset, the leader would keep returning to a follower that has stopped.
            let checks = match previous.get(&peer.replica) {
                Some((index, checks)) if *index == peer.match_index => {
                    checks.saturating_add(u32::from(!is_paused(peer.replica)))
                }
                _ => 0,
            };
            if peer.lag_entries != Some(0) {
                self.0.insert(peer.replica, (peer.match_index, checks));
            }

            let is_near = peer.lag_entries.is_some_and(|lag| lag <= MAX_LAG);
            if is_near && checks < MAX_CHECKS_WITHOUT_PROGRESS {
                keeping_up.insert(peer.replica);
            }
        }
        keeping_up
    }
}

impl Replica {
    /// Returns true if writes that consume space must be rejected: the local disk is nearly full,
    /// or the quorum needs a store that is almost full.
    pub(crate) fn is_disk_full(&self) -> bool {
        // Use the store's published status, and not the disk guard, which is up to a tick ahead.
        // Leader transfers follow the status. With the guard, a put could fail with `DiskFull` just
        // before `expects_fitter_leader` would have made it retry.
        self.ctx.statuses.local().is_low || self.quorum_disk_full.load(Ordering::Relaxed)
    }

    /// Returns true if a write that found the disk full is worth retrying, because the leadership
    /// will move to a store with space or has just moved.
    ///
    /// The voter on that store need not be able to take over yet. It may lag, or have just
    /// restarted. It also gets no heartbeats during a transfer, so this asks whether its store is
    /// alive. But the voter may never catch up, for example if it has no room for a snapshot. The
    /// wait is therefore limited, so that clients learn of the full disk instead of timing out.
    pub(crate) fn expects_fitter_leader(&self) -> bool {
        let now = clock::now();
        let is_waiting = self.ctx.statuses.low_since().is_some_and(|low_since| {
            let limit = SUCCESSOR_WAIT_LEASES * self.ctx.lease_config.duration;
            now < low_since.max(self.leader_since()) + limit
        });

        let has_space = |store: StoreId| {
            store != self.ctx.store
                && self.is_store_alive(store, now)
                && self.ctx.statuses.of(store).fitness() > Fitness::LowDisk
        };
        let membership = self.membership();
        let mut stores = membership.voter_ids().filter_map(|id| self.store_of(id));
        (is_waiting && stores.any(has_space)) || !self.is_serving_leader()
    }

    /// Returns true if the quorum needs a store that is in a write stall.
    pub(crate) fn is_quorum_stalled(&self) -> bool {
        self.quorum_stalled.load(Ordering::Relaxed)
    }

    /// Returns true if replication to `follower` is paused until its store has recovered.
    pub(crate) fn is_replication_paused(&self, follower: ReplicaId) -> bool {
        self.paused_followers.contains(follower)
    }

    /// Pauses or resumes replication to followers on `stores`. Call once a second while the set
    /// is not empty, and once more when it becomes empty.
    pub(crate) fn check_paused_peers(&self, stores: &BTreeSet<StoreId>, now: Instant) {
        // A newly elected leader does not know its followers' progress yet.
        let knows_progress = now.saturating_duration_since(self.leader_since())
            > 2 * self.ctx.hibernation.heartbeat_interval;
        // The system range writes little, and needs all its followers for a quick failover.
        let applies = self.is_leader() && knows_progress && !self.is_system();
        let peers = self.peers();
        let is_paused = |follower| self.is_replication_paused(follower);
        let keeping_up = self.lagging_followers.lock().observe(&peers, is_paused);
        let pause = |stores: &BTreeSet<StoreId>| {
            if applies {
                self.followers_to_pause(stores, &keeping_up, now)
            } else {
                Some(Vec::new())
            }
        };

        // Each of `stores` is almost full or in a write stall. Try to pause them all. If that
        // leaves no quorum, pause only the full ones, and reject writes for the stall. If that
        // leaves none either, pause no store, and reject the writes that consume space.
        let mut full = stores.clone();
        full.retain(|store| self.ctx.statuses.of(*store).is_almost_full);
        let all = pause(stores);
        let is_needed = all.is_none();
        let mut paused = all.or_else(|| pause(&full));
        self.quorum_disk_full
            .store(paused.is_none(), Ordering::Relaxed);
        self.quorum_stalled
            .store(is_needed && paused.is_some(), Ordering::Relaxed);

        // While the range rejects puts, its new entries are deletes, which free space on a full
        // follower. So do not start to pause a full follower now. One that is already paused stays
        // paused if the quorum allows it, because it would have to store all the puts that it has
        // missed before it got to the deletes.
        if self.is_disk_full() {
            let is_paused = |store: &StoreId| {
                let stored = self.stored_membership();
                let mut nodes = stored.membership().nodes();
                nodes.any(|(id, node)| node.store == *store && self.is_replication_paused(*id))
            };
            let mut kept = stores.clone();
            kept.retain(|store| !full.contains(store) || is_paused(store));
            paused = pause(&kept).or_else(|| pause(&(&kept & &full)));
        }

        let resumed = self.paused_followers.replace(paused.unwrap_or_default());
        if !resumed.is_empty() {
            let raft = self.raft.clone();
            // Resume replication immediately. Ignore the error if the group has just stopped.
            tokio::spawn(async move { raft.trigger().reset_backoff(resumed).await.ok() });
        }
    }

    /// Returns the followers on `stores`, or `None` if the quorum needs any of them. Of the other
    /// followers, only those in `keeping_up` count toward the quorum.
    fn followers_to_pause(
        &self,
        stores: &BTreeSet<StoreId>,
        keeping_up: &BTreeSet<ReplicaId>,
        now: Instant,
    ) -> Option<Vec<ReplicaId>> {
        let stored = self.stored_membership();
        let liveness = &self.ctx.hibernation.liveness;
        let membership = stored.membership();
        let mut followers = Vec::new();
        let mut unavailable = Vec::new();
        for (id, node) in membership.nodes().filter(|(id, _)| **id != self.id) {
            let is_suspected = matches!(
                liveness.status(node.store, now),
                LivenessStatus::Suspected(_)
            );
            if stores.contains(&node.store) {
                followers.push(*id);
            } else if is_suspected || !keeping_up.contains(id) {
                unavailable.push(*id);
            }
        }
        unless_needed(membership.get_joint_config(), followers, &unavailable)
    }
}

/// Returns `followers`, unless the quorum needs any of them. `configs` holds the voters of each
/// active configuration. `unavailable` lists other followers that are suspected or do not keep up.
fn unless_needed(
    configs: &[BTreeSet<ReplicaId>],
    followers: Vec<ReplicaId>,
    unavailable: &[ReplicaId],
) -> Option<Vec<ReplicaId>> {
    let is_missing = |voter: &&ReplicaId| followers.contains(voter) || unavailable.contains(voter);
    let has_quorum =
        |voters: &BTreeSet<ReplicaId>| 2 * voters.iter().filter(is_missing).count() < voters.len();
    (followers.is_empty() || configs.iter().all(has_quorum)).then_some(followers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    /// Returns the followers that the leader pauses, or `None` if the range rejects writes instead.
    fn paused(configs: &[&[u64]], full: &[u64], unavailable: &[u64]) -> Option<Vec<ReplicaId>> {
        let configs: Vec<BTreeSet<_>> = configs
            .iter()
            .map(|voters| ids(voters).into_iter().collect())
            .collect();
        unless_needed(&configs, ids(full), &ids(unavailable))
    }

    #[test]
    fn follower_keeps_up_while_it_is_near_and_makes_progress() {
        let mut lagging = LaggingFollowers::default();
        // Reports the same progress at several checks, and returns the result of the last.
        let mut keeps_up = |checks, match_index, lag_entries, is_paused| {
            let peers = [PeerProgress {
                replica: ReplicaId(2),
                lag_entries,
                match_index,
                live: true,
            }];
            (0..checks).fold(false, |_, _| {
                !lagging.observe(&peers, |_| is_paused).is_empty()
            })
        };
        let limit = MAX_CHECKS_WITHOUT_PROGRESS;

        assert!(!keeps_up(1, 0, None, false), "it has never responded");
        assert!(keeps_up(2 * limit, 10, Some(0), false), "it lacks nothing");
        assert!(keeps_up(limit, 10, Some(1), false));
        assert!(keeps_up(limit, 10, Some(1), true), "a pause does not count");
        assert!(!keeps_up(1, 10, Some(1), false), "it has made no progress");
        assert!(!keeps_up(1, 10, Some(1), true), "a pause resets nothing");
        assert!(keeps_up(limit, 11, Some(MAX_LAG), false));
        assert!(!keeps_up(1, 12, Some(MAX_LAG + 1), false));
    }

    #[test]
    fn full_follower_is_paused_unless_quorum_needs_it() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(paused(three, &[], &[2, 3]), Some(ids(&[])));
        assert_eq!(paused(three, &[3], &[]), Some(ids(&[3])));
        assert_eq!(paused(three, &[2, 3], &[]), None);
        assert_eq!(paused(three, &[3], &[2]), None, "the quorum needs it");
        assert_eq!(
            paused(three, &[4], &[2]),
            Some(ids(&[4])),
            "it is not a voter"
        );
        assert_eq!(
            paused(&[&[1, 2, 3, 4, 5]], &[2, 3], &[]),
            Some(ids(&[2, 3]))
        );
        assert_eq!(paused(&[&[1, 2]], &[2], &[]), None);
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert_eq!(paused(joint, &[3], &[]), Some(ids(&[3])));
        assert_eq!(paused(joint, &[3], &[4]), Some(ids(&[3])));
        assert_eq!(paused(joint, &[3], &[2]), None);
    }
}
