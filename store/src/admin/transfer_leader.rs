//! Leadership transfer (Raft thesis, section 3.10).
//!
//! openraft's transfer is fire-and-forget: the leader stops accepting writes for the rest of its
//! term, whether or not the target is elected. So the target must be live, caught up and free to
//! vote before the transfer starts. If it still fails to take over, for example because it was just
//! killed, this replica tries other voters for as long as it remains leader. Voters ignore the
//! lease during a transfer, so this replica revokes its lease first.
//!
//! A store's *fitness* ranks it as a place for a leader. It is lower while the store is stopping,
//! is low on disk space, has a slow disk or is reached through relays. The *core* is openraft's
//! task that runs the Raft protocol for a replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{PeerProgress, StepError};
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::types::ids::ReplicaId;
use holdfast_raft::types::TypeConfig;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;

use super::{busy, rejected};
use crate::hibernation::replica::policy;
use crate::replica::Replica;

/// Maximum lag of the target, in entries. It must receive them before it campaigns, while the range
/// accepts no writes.
const MAX_LAG: u64 = 256;

/// Number of heartbeat intervals that the target has to catch up while writes continue.
const CATCH_UP_HEARTBEATS: u32 = 3;

impl Replica {
    /// Transfers leadership to the voter `to` and waits until this replica has stepped down.
    ///
    /// # Errors
    /// Fails if `to` is not eligible or did not take over.
    pub(crate) async fn transfer_leader(self: &Arc<Self>, to: ReplicaId) -> Result<(), StepError> {
        if to == self.id {
            return Ok(());
        }
        if !self.membership().voter_ids().any(|voter| voter == to) {
            return Err(rejected(format!(
                "replica {to} is not a voter of range {}",
                self.range
            )));
        }

        // Require a fresh response, because a replica killed a moment ago still counts as live.
        let is_alive = self.ping(to, self.ctx.hibernation.heartbeat_interval).await;
        let peer = self.peers().into_iter().find(|peer| peer.replica == to);
        if !is_alive || !peer.is_some_and(|peer| self.can_take_over(&peer)) {
            return Err(busy(format!(
                "replica {to} cannot take over: it is not live, is lagging, has just restarted, or \
                 its store is unfit to lead"
            )));
        }

        // Even a few entries can take long, because the follower shares catch-up capacity with all
        // lagging replicas on its store. Skip the wait if the local disk is slow: the core may be
        // blocked on it and miss the responses, and staying leader is no better.
        let timeout = CATCH_UP_HEARTBEATS * self.ctx.hibernation.heartbeat_interval;
        if !self.ctx.statuses.local().is_slow && !self.wait_until_caught_up(to, timeout).await {
            return Err(busy(format!("replica {to} is still catching up")));
        }

        self.force_transfer_leader(to).await
    }

    /// Returns the best transfer target among the voters not in `except`.
    pub(crate) fn best_successor(&self, except: &[ReplicaId]) -> Option<ReplicaId> {
        let membership = self.membership();
        // Require a voter of every configuration, so that an outgoing one is not chosen.
        let stays = |id: &ReplicaId| {
            membership
                .get_joint_config()
                .iter()
                .all(|voters| voters.contains(id))
        };
        let eligible = self
            .peers()
            .into_iter()
            .filter(|peer| self.can_take_over(peer) && stays(&peer.replica));
        // Choose the voter with the least lag. Break ties by the order in which the voters would
        // campaign after a failure. It varies by range, so a store's leaders don't all move to one
        // peer.
        let voters: Vec<_> = membership.voter_ids().collect();
        eligible
            .filter(|peer| !except.contains(&peer.replica))
            .min_by_key(|peer| {
                (
                    peer.lag_entries,
                    policy::failover_rank(self.range, peer.replica, self.id, &voters),
                )
            })
            .map(|peer| peer.replica)
    }

    /// Returns a transfer target whose store is fitter to lead than this one.
    ///
    /// Brief disk stalls are common, so a slow disk gives up only a range that has entries waiting
    /// for it. The range must also have a quorum without slow disks, or it would gain nothing.
    pub(crate) fn fitter_successor(&self) -> Option<ReplicaId> {
        let own = self.ctx.statuses.local().fitness();
        let to = self
            .best_successor(&[])
            .filter(|to| self.fitness_of(*to) > own && self.is_serving_leader())?;
        if own != Fitness::SlowDisk {
            return Some(to);
        }

        let mut fast = self.peers();
        fast.retain(|peer| peer.live && self.fitness_of(peer.replica) > own);
        let is_quorum = |voters: &BTreeSet<ReplicaId>| {
            let fast = fast.iter().filter(|peer| voters.contains(&peer.replica));
            2 * fast.count() > voters.len()
        };
        let has_fast_quorum = self.membership().get_joint_config().iter().all(is_quorum);

        // Entries are waiting for the local disk if this replica has not synced its whole log.
        let last = self.raft.metrics().borrow_watched().last_log_index;
        (has_fast_quorum && self.match_index(self.id) < last).then_some(to)
    }

    /// Returns true if this replica is the leader and can be expected to respond.
    ///
    /// A replica that has started a transfer may still appear to lead while its core waits to
    /// persist the new leader's term. On a slow disk that takes long, so it does not count.
    pub(crate) fn is_serving_leader(&self) -> bool {
        self.is_leader()
            && !(self.ctx.statuses.local().is_slow
                && self.leader_status().revoked_term >= self.term())
    }

    /// Starts a transfer without checking that the target is eligible, and waits until this replica
    /// has stepped down.
    ///
    /// # Errors
    /// Fails on timeout. The transfer then continues in the background.
    pub(crate) async fn force_transfer_leader(
        self: &Arc<Self>,
        to: ReplicaId,
    ) -> Result<(), StepError> {
        // The range accepts no writes while the target catches up during the transfer, so let it
        // catch up first. Wait only briefly, because the transfer may be urgent.
        self.wait_until_caught_up(to, self.ctx.hibernation.heartbeat_interval)
            .await;
        // Spawn the transfer so that it continues if the caller stops waiting.
        let task = tokio::spawn(self.clone().drive_transfer(to));
        match clock::timeout(2 * self.ctx.lease_config.duration, task).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(_) => Err(busy("the replica is stopping")),
            Err(_) => Err(busy(format!("replica {to} did not take over"))),
        }
    }

    /// Tries one target after another until one takes over, because a leader that has started a
    /// transfer can no longer serve.
    async fn drive_transfer(self: Arc<Self>, to: ReplicaId) -> Result<(), Fatal<TypeConfig>> {
        let mut timeout = 2 * self.ctx.hibernation.heartbeat_interval;
        let mut candidate = to;
        self.start_transfer(to).await?;
        while !self.wait_leadership_lost(timeout).await {
            let Some(next) = self
                .best_successor(&[candidate])
                .or_else(|| self.best_successor(&[]))
            else {
                continue;
            };
            tracing::info!(range = %self.range, %candidate, %next, "leadership transfer target did \
                not take over, trying another");
            candidate = next;
            // The targets may only be slow to persist their votes.
            timeout = (2 * timeout).min(8 * self.ctx.lease_config.duration);
            self.start_transfer(next).await?;
        }
        Ok(())
    }

    /// Starts a transfer, and revokes the lease of the term in which it started.
    ///
    /// That term is known only afterwards, because this replica may be elected again at any time.
    /// So the lease is first revoked in all terms, and the revocation is then narrowed to that one.
    async fn start_transfer(&self, to: ReplicaId) -> Result<(), Fatal<TypeConfig>> {
        self.revoke_all_leases();
        let started = self.raft.trigger().transfer_leader(to).await;
        // The core processes messages in order, so it has started the transfer by now, in this term
        // or an earlier one.
        let term = self
            .raft
            .with_raft_state(|state| state.vote_ref().leader_id().term)
            .await;
        self.revoke_lease(*term.as_ref().unwrap_or(&u64::MAX));
        started.and(term).map(|_| ())
    }

    /// Waits until this replica is no longer the leader. Returns false on timeout.
    async fn wait_leadership_lost(&self, timeout: Duration) -> bool {
        let mut states = self.raft.server_metrics();
        let stepped_down = async {
            while states.borrow_watched().current_leader == Some(self.id) {
                if states.changed().await.is_err() {
                    return;
                }
            }
        };
        clock::timeout(timeout, stepped_down).await.is_ok()
    }

    /// Returns true if `peer` is live, nearly caught up and on one of the fittest stores. Also
    /// excluded are a peer that has just restarted, which does not vote until any lease that it
    /// granted has expired, and one whose replication is paused because its store is almost full or
    /// in a write stall.
    fn can_take_over(&self, peer: &PeerProgress) -> bool {
        let is_healthy = peer.live && peer.lag_entries.is_some_and(|lag| lag <= MAX_LAG);

        is_healthy
            && self.fitness_of(peer.replica) >= self.best_fitness()
            && !self.is_recently_restarted(peer.replica)
            && !self.is_replication_paused(peer.replica)
    }

    /// Returns the best fitness among this replica and the live voters that stay in the range.
    fn best_fitness(&self) -> Fitness {
        let stored = self.stored_membership();
        let configs = stored.membership().get_joint_config();
        let live = self.peers().into_iter().filter(|peer| peer.live);
        live.map(|peer| peer.replica)
            .chain([self.id])
            .filter(|id| configs.iter().all(|voters| voters.contains(id)))
            .map(|id| self.fitness_of(id))
            .fold(Fitness::LowDisk, Ord::max)
    }

    fn fitness_of(&self, replica: ReplicaId) -> Fitness {
        let status = match self.store_of(replica) {
            Some(store) if replica != self.id => self.ctx.statuses.of(store),
            _ => self.ctx.statuses.local(),
        };
        status.fitness()
    }
}
