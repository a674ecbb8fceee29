//! Replica: the per-range state that a store keeps alongside each Raft group (like TiKV's
//! `Peer`).
//!
//! The request paths use a replica for three things: the applied state of the range
//! ([`SharedAppliedState`]), leadership checks (`leader_status`, `read_index`) and
//! [redirects](dispatch) to the leader. Writes go through the Raft log ([write
//! path](crate::replica::write)); reads bypass it ([read path](crate::replica::read)). Its Raft
//! timers are in [`crate::hibernation::replica`].
//!
//! Here, a *lease* is the leader's right to serve reads without a ReadIndex round, and not a
//! client's lease. It relies on followers not voting for another replica for a while after each
//! heartbeat. A restarted replica has forgotten those heartbeats, so it first observes a *vote
//! embargo*, in which it does not vote. A hibernated leader sends no heartbeats. Its followers
//! *fortify* it instead: they promise not to vote against it, and their stores keep renewing that
//! promise (`docs/internals/hibernation.md`).

pub(crate) mod admission;
mod dispatch;
mod epoch_check;
pub(crate) mod load;
pub(crate) mod log_retention;
mod monitor;
mod paused_peers;
pub(crate) mod read;
pub(crate) mod split_gate;
pub(crate) mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::hibernation::PingRequest;
use holdfast_common::proto::placement::PeerProgress;
use holdfast_common::proto::{kv, method};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::range::Descriptor;
use holdfast_raft::fortification::Fortification;
use holdfast_raft::network::{HeartbeatGate, PausedFollowers, PurgeWatermark};
use holdfast_raft::types::{Membership, Raft, StoredMembership, TypeConfig};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::vote::RaftLeaderId;
use openraft::{Instant as _, RaftMetrics, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::load::LoadMeter;
use self::log_retention::LogRetention;
use self::paused_peers::LaggingFollowers;
use self::read::latest::ResolvedRevision;
use self::read::lease;
use self::read::lease::{LeaderStatus, LeaseState, VoterStatus};
use self::read::read_index::ReadIndexQueue;
use self::read::stale::{FollowerReads, StalenessCache};
use self::split_gate::SplitGate;
use self::write::WriteState;
use self::write::stopping_error;
use crate::context::StoreContext;
use crate::fsm::applied_state::SharedAppliedState;
use crate::fsm::state_machine::RangeStateMachine;
use crate::hibernation::replica::failover::FailoverState;
use crate::hibernation::replica::fortification::Fortifiers;
use crate::hibernation::replica::hibernate_state::ReplicaHibernation;
use crate::hibernation::replica::timers::{CampaignGate, TimerState};
use crate::hibernation::state::decode_incarnation;
use crate::hibernation::state::liveness::LivenessStatus;
use crate::storage::engine;

/// Handles to a Raft group that was just started.
pub(crate) struct RaftGroup {
    /// The openraft instance.
    pub(crate) raft: Raft<RangeStateMachine>,
    /// Applied state published by the state machine.
    pub(crate) shared: SharedAppliedState,
    /// Tracks the state machine until it is dropped.
    pub(crate) machine_tracker: TaskTracker,
    /// Suppresses the group's heartbeats.
    pub(crate) heartbeat_gate: HeartbeatGate,
    /// Followers to which replication is paused.
    pub(crate) paused_followers: PausedFollowers,
    /// Makes followers learn of commits at once.
    pub(crate) follower_reads: FollowerReads,
    /// Index up to which entries are no longer sent to any follower.
    pub(crate) purge_watermark: PurgeWatermark,
    /// The fortification that this replica has given or received.
    pub(crate) fortification: Arc<Fortification>,
}

/// A running replica.
pub(crate) struct Replica {
    pub range: RangeId,
    pub id: ReplicaId,
    pub ctx: Arc<StoreContext>,
    /// In an `Arc` because every incoming Raft message needs a handle, and cloning `Raft` itself
    /// updates three reference counts.
    pub raft: Arc<Raft<RangeStateMachine>>,
    /// Applied state of the range.
    pub shared: SharedAppliedState,
    /// Blocks keys that a pending split moves away.
    pub split_gate: SplitGate,
    /// Reads waiting for a ReadIndex round.
    pub read_index_queue: ReadIndexQueue,
    /// Set while an operator step is executing.
    pub step_in_progress: AtomicBool,
    /// Set while a task is driving this range's merge.
    pub merge_in_progress: AtomicBool,
    /// Notified when the range may have entered or left a merge.
    pub merge_changed: Notify,
    vote_embargo_until: Option<Instant>,
    machine_tracker: TaskTracker,
    pub metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    pub writes: Mutex<WriteState>,
    /// Notified when a sealed batch (one that is closed to new writes) gets its revisions or ends,
    /// and when the leadership ends.
    write_progress: Notify,
    /// Last term whose lease this replica revoked for a leadership transfer. 0 means none.
    revoked_term: AtomicU64,
    /// Request counters and key sample.
    pub load: LoadMeter,
    /// The last time at which this replica was known to be up to date, for stale reads.
    freshness: StalenessCache,
    /// A revision up to which this replica is known to have every write of its range.
    resolved: Mutex<ResolvedRevision>,
    follower_reads: FollowerReads,
    /// Decides how far the Raft log is truncated.
    retention: Mutex<LogRetention>,
    pub hibernation: ReplicaHibernation,
    /// Suppresses the election timer while the store has too many active replicas.
    pub campaign_gate: CampaignGate,
    pub timers: Mutex<TimerState>,
    pub heartbeat_gate: HeartbeatGate,
    paused_followers: PausedFollowers,
    /// Shows which followers can form a quorum without the paused ones.
    lagging_followers: Mutex<LaggingFollowers>,
    /// True if the range has no quorum without stores whose disks are almost full.
    quorum_disk_full: AtomicBool,
    /// True if the quorum needs a follower whose store is in a write stall.
    quorum_stalled: AtomicBool,
    pub purge_watermark: PurgeWatermark,
    pub fortification: Arc<Fortification>,
    /// The followers that have fortified this leader.
    pub fortifiers: Fortifiers,
    /// The campaigns of this replica since its leader or term last changed.
    pub failover: Mutex<FailoverState>,
    /// Cancels the replica's background tasks.
    stopped: CancellationToken,
}

impl Replica {
    /// Wraps a running Raft group and spawns its monitor task. Until `vote_embargo_until`, the
    /// replica may be bound by a lease that it granted before a restart. Pass `None` if it has
    /// never run.
    pub(crate) fn start(
        ctx: Arc<StoreContext>,
        (range, id): (RangeId, ReplicaId),
        group: RaftGroup,
        vote_embargo_until: Option<Instant>,
    ) -> Arc<Self> {
        let replica = Arc::new(Self {
            range,
            id,
            metrics: group.raft.metrics(),
            raft: Arc::new(group.raft),
            shared: group.shared,
            machine_tracker: group.machine_tracker,
            vote_embargo_until,
            split_gate: SplitGate::default(),
            read_index_queue: ReadIndexQueue::default(),
            step_in_progress: AtomicBool::new(false),
            merge_in_progress: AtomicBool::new(false),
            merge_changed: Notify::new(),
            writes: Mutex::new(WriteState::new(ctx.queue_limits)),
            write_progress: Notify::new(),
            revoked_term: AtomicU64::new(0),
            load: LoadMeter::default(),
            resolved: Mutex::default(),
            freshness: StalenessCache::default(),
            follower_reads: group.follower_reads,
            retention: Mutex::default(),
            hibernation: ReplicaHibernation::active(&ctx.hibernation.active_replicas),
            campaign_gate: CampaignGate::default(),
            timers: Mutex::default(),
            heartbeat_gate: group.heartbeat_gate,
            paused_followers: group.paused_followers,
            lagging_followers: Mutex::default(),
            quorum_disk_full: AtomicBool::new(false),
            quorum_stalled: AtomicBool::new(false),
            purge_watermark: group.purge_watermark,
            fortification: group.fortification,
            fortifiers: Fortifiers::default(),
            failover: Mutex::new(FailoverState::new(clock::now())),
            stopped: CancellationToken::new(),
            ctx,
        });

        tokio::spawn(monitor::run(replica.clone()));
        replica
    }

    /// Stops the Raft group. Queued writes are rejected, and in-flight writes get an unknown
    /// outcome. Also waits for the state machine to finish its queued work and exit, which openraft
    /// does not do.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        // The store would keep renewing this replica's promise not to vote, but a restarted replica
        // would not remember it. So withdraw it.
        self.withdraw_fortification();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(range = %self.range, replica = %self.id, %error, "Raft group did not \
                shut down cleanly");
        }
        self.machine_tracker.close();
        self.machine_tracker.wait().await;
        self.reject_pending(&stopping_error());
    }

    /// Returns true if the replica may be bound by a lease that it granted before a restart.
    pub(crate) fn in_vote_embargo(&self, now: Instant) -> bool {
        self.vote_embargo_until.is_some_and(|until| now < until)
    }

    /// Returns true once the replica has been asked to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Waits until the replica is asked to stop.
    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// Returns the range descriptor, or `None` before the replica's first snapshot.
    pub(crate) fn descriptor(&self) -> Option<Arc<Descriptor>> {
        self.shared.descriptor()
    }

    /// Returns true for a replica of the sequencer's range.
    pub(crate) fn is_system(&self) -> bool {
        self.ctx.ranges.system() == Some(self.range)
    }

    /// Returns the current leadership status.
    pub(crate) fn leader_status(&self) -> LeaderStatus {
        let metrics = self.metrics.borrow_watched();
        let vote = &metrics.vote;
        LeaderStatus {
            term: vote.leader_id().term,
            is_leader: vote.is_committed()
                && vote.leader_id().node_id() == &self.id
                && metrics.state.is_leader(),
            voter_status: voter_status(metrics.membership_config.membership(), self.id),
            applied_term: metrics
                .last_applied
                .as_ref()
                .map(|log_id| log_id.committed_leader_id().term),
            // The monotonic clock may stop while the machine is suspended. The age is unknown after
            // that, so that an expired lease cannot look valid.
            quorum_ack_age: metrics
                .last_quorum_acked
                .and_then(|acked| clock::now().checked_sub(acked.into_inner().elapsed()))
                .and_then(|sent| self.ctx.hibernation.suspend.elapsed(sent)),
            revoked_term: self.revoked_term.load(Ordering::Acquire),
        }
    }

    /// Returns the lease state for linearizable reads that have already arrived.
    pub(crate) fn lease(&self) -> LeaseState {
        let mut status = self.leader_status();
        let lease_config = self.ctx.effective_lease_config();
        match lease::check(&status, &lease_config) {
            // A hibernated leader has no periodic heartbeats, and relies on fortification instead.
            LeaseState::Expired => {
                status.quorum_ack_age = self.fortified_ack_age(&status);
                lease::check(&status, &lease_config)
            }
            state => state,
        }
    }

    /// Performs a ReadIndex round: confirms leadership with a quorum, then waits until the commit
    /// index at that time is applied.
    pub(crate) async fn read_index(&self) -> Result<(), kv::Error> {
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let linearizer = linearizer.map_err(|error| self.quorum_error(error))?;

        match linearizer
            .try_await_ready(&self.raft, Some(self.ctx.lease_config.duration))
            .await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(kv::Error::NotReady(
                "the leader has not applied all committed entries yet".to_owned(),
            )),
            Err(_) => Err(stopping_error()),
        }
    }

    /// Converts the error of a round that should have confirmed the leadership.
    fn quorum_error(
        &self,
        error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>,
    ) -> kv::Error {
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => self.not_leader(),
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                kv::Error::NotReady("the range leader cannot reach a quorum".to_owned())
            }
            RaftError::Fatal(_) => stopping_error(),
        }
    }

    /// Revokes the lease in all terms. Call before starting a leadership transfer, whose target is
    /// elected without waiting for the lease to expire. Once the term of the transfer is known,
    /// [`revoke_lease`](Self::revoke_lease) narrows the revocation to it.
    pub(crate) fn revoke_all_leases(&self) {
        self.revoked_term.store(u64::MAX, Ordering::Release);
    }

    /// Revokes the lease of `term`, in which a transfer was started. Later terms are unaffected.
    pub(crate) fn revoke_lease(&self, term: u64) {
        self.revoked_term.store(term, Ordering::Release);
    }

    /// Returns true if this replica considers itself the leader.
    pub(crate) fn is_leader(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.state.is_leader() && metrics.current_leader == Some(self.id)
    }

    /// Returns the current Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.metrics.borrow_watched().current_term
    }

    /// Returns the term of the last applied entry.
    pub(crate) fn applied_term(&self) -> u64 {
        self.shared
            .read()
            .applied
            .map_or(0, |applied| applied.leader_id.term)
    }

    /// Returns the leader, if known.
    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.metrics.borrow_watched().current_leader
    }

    /// Returns the latest known membership.
    pub(crate) fn membership(&self) -> Membership {
        self.stored_membership().membership().clone()
    }

    /// Returns the latest known membership and its log ID.
    pub(crate) fn stored_membership(&self) -> Arc<StoredMembership> {
        self.metrics.borrow_watched().membership_config.clone()
    }

    /// Returns the progress of the other replicas. Empty unless this replica is the leader.
    ///
    /// A replica is live if it responded within the last election timeout, or if the group is
    /// hibernated and its store is alive.
    pub(crate) fn peers(&self) -> Vec<PeerProgress> {
        let metrics = self.metrics.borrow_watched();
        let (Some(replication), Some(heartbeat_acks)) = (&metrics.replication, &metrics.heartbeat)
        else {
            return Vec::new();
        };

        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let now = clock::now();
        let nodes = metrics.membership_config.membership();
        // A leader that has just woken has no heartbeat responses yet.
        let no_recent_heartbeats =
            self.is_hibernated() || self.active_for(now) < self.ctx.lease_config.duration;
        let is_store_alive = |id| {
            nodes
                .get_node(id)
                .is_some_and(|node| self.is_store_alive(node.store, now))
        };

        replication
            .iter()
            .filter(|(id, _)| **id != self.id)
            .map(|(id, matched)| PeerProgress {
                replica: *id,
                lag_entries: matched
                    .as_ref()
                    .map(|log_id| last.saturating_sub(log_id.index() + 1)),
                match_index: matched.as_ref().map_or(0, |log_id| log_id.index()),
                live: heartbeat_acks
                    .get(id)
                    .copied()
                    .flatten()
                    .is_some_and(|acked| acked.elapsed() < self.ctx.lease_config.duration)
                    || (no_recent_heartbeats && is_store_alive(id)),
            })
            .collect()
    }

    /// Returns true if the store of `other` is known to have restarted so recently that it does not
    /// vote yet.
    pub(crate) fn is_recently_restarted(&self, other: ReplicaId) -> bool {
        let liveness = &self.ctx.hibernation.liveness;
        let embargo = self.ctx.lease_config.vote_embargo();
        let now = clock::now();
        self.store_of(other)
            .is_some_and(|store| liveness.restarted_within(store, embargo, now))
    }

    /// Pings the store of `other` and returns true if it responds within `timeout`.
    pub(crate) async fn ping(&self, other: ReplicaId, timeout: Duration) -> bool {
        let Some(store) = self.store_of(other) else {
            return false;
        };
        let Some(peer) = self.ctx.peer(store) else {
            return false;
        };
        let sent_at = clock::now();
        let body = proto::encode(&PingRequest {});
        let response = peer.call(method::STORE_PING, body, sent_at + timeout).await;
        let incarnation = decode_incarnation(store, response);
        if let Some(incarnation) = incarnation {
            let liveness = &self.ctx.hibernation.liveness;
            liveness.watch(store, sent_at);
            liveness.record_alive(store, incarnation, sent_at);
        }
        incarnation.is_some()
    }

    /// Waits until `follower` has replicated the current end of the log. Returns false if it has
    /// not after `timeout`. The range accepts no writes during a leadership transfer, so the target
    /// should catch up before the transfer starts.
    pub(crate) async fn wait_until_caught_up(
        &self,
        follower: ReplicaId,
        timeout: Duration,
    ) -> bool {
        let mut metrics = self.metrics.clone();
        let last = metrics.borrow_watched().last_log_index;
        let caught_up = async {
            while self.match_index(follower) < last {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        clock::timeout(timeout, caught_up).await.is_ok()
    }

    /// Returns the index of the last entry known to be replicated to `follower`.
    pub(crate) fn match_index(&self, follower: ReplicaId) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        replication
            .get(&follower)?
            .as_ref()
            .map(|log_id| log_id.index)
    }

    /// Resets the replication backoff for the replica on `store`, which has returned, so that it
    /// catches up immediately.
    pub(crate) fn resume_replication_to(&self, store: StoreId) {
        let membership = self.stored_membership();
        let others = membership.nodes().filter(|(id, _)| **id != self.id);
        let targets: Vec<_> = others
            .filter(|(_, node)| node.store == store)
            .map(|(id, _)| *id)
            .collect();
        if targets.is_empty() || !self.is_leader() {
            return;
        }
        let raft = self.raft.clone();
        // Ignore the error if the group has just stopped.
        tokio::spawn(async move { raft.trigger().reset_backoff(targets).await.ok() });
    }

    /// Returns the stores of the group's other replicas.
    pub(crate) fn peer_stores(&self) -> Vec<StoreId> {
        let membership = self.stored_membership();
        let others = membership.nodes().filter(|(id, _)| **id != self.id);
        others.map(|(_, node)| node.store).collect()
    }

    /// Returns the leader's store, if known.
    pub(crate) fn leader_store(&self) -> Option<StoreId> {
        self.store_of(self.leader()?)
    }

    /// Returns the store of a member of the group.
    pub(crate) fn store_of(&self, replica: ReplicaId) -> Option<StoreId> {
        let membership = self.stored_membership();
        Some(membership.membership().get_node(&replica)?.store)
    }

    /// Returns true if the failure detector considers `store` alive.
    pub(crate) fn is_store_alive(&self, store: StoreId, now: Instant) -> bool {
        matches!(
            self.ctx.hibernation.liveness.status(store, now),
            LivenessStatus::Alive(_)
        )
    }

    /// Reports an engine failure as fatal, which stops the process, and returns the error for the
    /// client.
    pub(crate) fn engine_failed(&self, error: impl Into<engine::Error>) -> kv::Error {
        let error = self.ctx.engine.report_failure(error.into());
        self.ctx
            .fatal
            .raise(format!("failed to read range {}: {error}", self.range));
        kv::Error::NotReady("the store has failed".to_owned())
    }
}

/// Returns true if `follower` has the log up to `index`, and has acknowledged a message that its
/// leader sent after `since`.
pub(crate) fn has_acked(
    metrics: &RaftMetrics<TypeConfig>,
    follower: ReplicaId,
    index: Option<u64>,
    since: Instant,
) -> bool {
    let replication = metrics.replication.as_ref();
    let matched = replication.and_then(|matched| *matched.get(&follower)?);
    let heartbeats = metrics.heartbeat.as_ref();
    let acked = heartbeats.and_then(|acked| *acked.get(&follower)?);
    matched.map(|id| id.index) >= index
        && acked.is_some_and(|acked| acked.elapsed() < since.elapsed())
}

pub(crate) fn voter_status(membership: &Membership, own_id: ReplicaId) -> VoterStatus {
    match membership.get_joint_config().as_slice() {
        [voters] if voters.contains(&own_id) && voters.len() == 1 => VoterStatus::Sole,
        configs if configs.iter().any(|voters| voters.contains(&own_id)) => VoterStatus::OneOfMany,
        _ => VoterStatus::NonVoter,
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Replica({} of range {})", self.id, self.range)
    }
}
