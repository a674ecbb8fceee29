//! Handing a leadership over.
//!
//! openraft's transfer is fire and forget: the leader stops taking writes for the rest of its term, whether or not the
//! other is elected. So the other must be live, caught up and free to vote before it is started; and if it does not take
//! over all the same, because it was killed in that moment, this replica asks another, for as long as it leads. A
//! transfer's voters ignore the lease, so this replica gives its lease up first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::StepError;
use holdfast_common::raft::types::TypeConfig;
use holdfast_common::types::ids::ReplicaId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;

use crate::hibernate::policy;
use crate::replica::{Peer, Replica};

/// Most entries that the next leader may lack: it is sent them before it campaigns, while nobody takes writes.
const MAX_LAG: u64 = 256;

/// Heartbeat intervals in which it has to get what it lacks, while writes go on.
const CATCHES_UP_WITHIN: u32 = 3;

impl Replica {
    /// Hands the leadership to the voter `to`, and waits until it has left this replica.
    ///
    /// # Errors
    /// `to` can't take over, or did not.
    pub(crate) async fn hand_over(self: &Arc<Self>, to: ReplicaId) -> Result<(), StepError> {
        if to == self.id {
            return Ok(());
        }
        if !self.membership().voter_ids().any(|voter| voter == to) {
            return Err(StepError::Refused(format!(
                "replica {to} is not a voter of range {}",
                self.range
            )));
        }
        // An answer just now: one that was killed a moment ago still counts as live.
        let is_there = self.answers(to, self.site.dormitory.heartbeat).await;
        let peer = self.peers().into_iter().find(|peer| peer.id == to);
        if !is_there || !peer.is_some_and(|peer| self.can_take_over(&peer)) {
            return Err(StepError::Busy(format!(
                "replica {to} is not live, not caught up, was just started, is about to stop, has no room or a slow disk"
            )));
        }
        // Few entries may be long in coming: their follower takes turns with all that lack much at its store.
        // With a slow disk here, the core may wait for that and take note of no answer; and to stay is no better.
        let patience = CATCHES_UP_WITHIN * self.site.dormitory.heartbeat;
        if !self.site.slow_disks.is_here() && !self.wait_until_caught_up(to, patience).await {
            return Err(StepError::Busy(format!("replica {to} is still catching up")));
        }
        self.transfer(to).await
    }

    /// The voter that may best take over, other than those of `except`.
    pub(crate) fn successor(&self, except: &[ReplicaId]) -> Option<ReplicaId> {
        let membership = self.membership();
        // A voter of every configuration: one that is leaving must not be chosen.
        let stays = |id: &ReplicaId| {
            membership
                .get_joint_config()
                .iter()
                .all(|voters| voters.contains(id))
        };
        let fit = self
            .peers()
            .into_iter()
            .filter(|peer| self.can_take_over(peer) && stays(&peer.id));
        // Ranges differ in their heirs: all that a store leads does not go to one other.
        let voters: Vec<_> = membership.voter_ids().collect();
        fit.filter(|peer| !except.contains(&peer.id))
            .min_by_key(|peer| (peer.lag, policy::rank(self.range, peer.id, self.id, &voters)))
            .map(|peer| peer.id)
    }

    /// Who is to lead because the disk here is [slow](crate::health::slow_disk): nobody unless it has yet to take something of this range, and a majority does
    /// without it. Its vote would take as long as all else that it writes.
    pub(crate) fn faster_successor(&self) -> Option<ReplicaId> {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        if !self.serves() || self.matched(self.id) >= last {
            return None;
        }
        let (fast, slow): (Vec<_>, Vec<_>) = self
            .peers()
            .into_iter()
            .partition(|peer| self.can_take_over(peer) && !self.has_slow_disk(peer.id));
        let is_majority = |voters: &BTreeSet<ReplicaId>| {
            2 * fast.iter().filter(|peer| voters.contains(&peer.id)).count() > voters.len()
        };
        let does_without = self.membership().get_joint_config().iter().all(is_majority);
        let slow: Vec<_> = slow.iter().map(|peer| peer.id).collect();
        does_without.then(|| self.successor(&slow))?
    }

    /// Whether it leads, and has not begun to hand that over with a slow disk. Its core would answer nobody then until it has written down who is next.
    pub(crate) fn serves(&self) -> bool {
        self.leads() && !(self.site.slow_disks.is_here() && self.standing().renounced_term >= self.term())
    }

    /// Begins a transfer, fit or not, and waits until the leadership has left this replica.
    ///
    /// # Errors
    /// It has not, for long. It is still to leave.
    pub(crate) async fn transfer(self: &Arc<Self>, to: ReplicaId) -> Result<(), StepError> {
        // If that takes long, the transfer will, too: there may be more reason for it than for the wait.
        self.wait_until_caught_up(to, self.site.dormitory.heartbeat).await;
        // It goes on when nobody waits any more.
        let seen_off = tokio::spawn(self.clone().see_off(to));
        match clock::timeout(2 * self.site.terms.lease, seen_off).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(_) => Err(StepError::Busy("the replica is stopping".to_owned())),
            Err(_) => Err(StepError::Busy(format!("replica {to} did not take over"))),
        }
    }

    /// Asks one after the other to take over until somebody has: a leader that has begun a transfer is of no more use.
    async fn see_off(self: Arc<Self>, to: ReplicaId) -> Result<(), Fatal<TypeConfig>> {
        let patience = 2 * self.site.dormitory.heartbeat;
        let mut asked = to;
        self.ask_to_lead(to).await?;
        while !self.leadership_leaves(patience).await {
            let Some(next) = self.successor(&[asked]).or_else(|| self.successor(&[])) else {
                continue;
            };
            tracing::info!(range = %self.range, %asked, %next, "a leadership was not taken over: another is asked");
            asked = next;
            self.ask_to_lead(next).await?;
        }
        Ok(())
    }

    /// Begins a transfer, and gives up the lease of the term in which it is: that may be a later one each time.
    async fn ask_to_lead(&self, to: ReplicaId) -> Result<(), Fatal<TypeConfig>> {
        self.renounce_leases();
        let started = self.raft.trigger().transfer_leader(to).await;
        // The core takes its messages in order: by now it has started the transfer, in this term or an earlier one.
        let term = self
            .raft
            .with_raft_state(|state| state.vote_ref().leader_id().term)
            .await;
        self.renounce_lease(*term.as_ref().unwrap_or(&u64::MAX));
        started.and(term).map(|_| ())
    }

    /// Waits until this replica leads no more; false when it still does after `patience`.
    async fn leadership_leaves(&self, patience: Duration) -> bool {
        let mut states = self.raft.server_metrics();
        let left = async {
            while states.borrow_watched().current_leader == Some(self.id) {
                if states.changed().await.is_err() {
                    return;
                }
            }
        };
        clock::timeout(patience, left).await.is_ok()
    }

    fn can_take_over(&self, peer: &Peer) -> bool {
        let fit = peer.live && peer.lag.is_some_and(|lag| lag <= MAX_LAG);
        let is_slower = self.has_slow_disk(peer.id) && !self.site.slow_disks.is_here();
        fit && !is_slower
            && !self.is_just_started(peer.id)
            && !self.leaves_alone(peer.id)
            && !self.is_leaving(peer.id)
    }

    fn is_leaving(&self, other: ReplicaId) -> bool {
        let leaving = self.site.leaving.known(clock::now());
        self.store_of(other).is_some_and(|store| leaving.contains(&store))
    }

    fn has_slow_disk(&self, other: ReplicaId) -> bool {
        self.store_of(other)
            .is_some_and(|store| self.site.slow_disks.is_at(store, clock::now()))
    }
}
