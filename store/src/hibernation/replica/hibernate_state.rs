//! Hibernation state of one replica and its transitions. The [store-wide
//! loops](crate::hibernation::loops) decide when they happen.
//!
//! A *hibernated* replica has its Raft timers stopped: no ticks, heartbeats or elections. It still
//! handles everything that needs no timer: reads, writes and messages from the leader it hibernated
//! under. Anything that needs timers [wakes](Replica::wake) it first, which costs one atomic load
//! if it is already active.
//!
//! Without heartbeats, the store's *failure detector* (`liveness`) watches the stores that a
//! hibernated replica depends on. A follower may also *fortify* its hibernated leader: it promises
//! not to vote against it, which keeps the leader's lease valid. The store is *overloaded* while it
//! has too many active replicas. See `docs/internals/hibernation.md`.
//!
//! **Ordering.** A replica must not stay hibernated during an operator step or a merge. A task that
//! hibernates a replica sets the `hibernated` flag and then checks for such changes. A task that
//! starts a change marks it as in progress and then checks the flag. So at least one of the two
//! sees the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::{ExpectedLeader, WakeRequest};
use holdfast_common::proto::raft::{self, Route};
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_raft::network::MessageLeader;
use holdfast_raft::types::LogId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::vote::RaftLeaderId;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;

use super::activity::{ActivitySample, ActivityTracker, LeaderAction};
use super::policy;
use super::policy::{FollowerView, HibernatePlan, HibernateState, LeaderView, MemberView};
use crate::fsm::state::MergeState;
use crate::hibernation::state::liveness::LivenessStatus;
use crate::hibernation::state::overload::{ActiveGuard, ActiveReplicas};
use crate::metrics::{HibernationRole, METRICS, WakeCause};
use crate::replica::read::lease::VoterStatus;
use crate::replica::{Replica, has_acked, voter_status};

/// Maximum backoff after a failed attempt to hibernate. Jitter adds up to the same amount again.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Minimum interval between wake requests to the leader.
const WAKE_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// Per-replica hibernation state.
pub(crate) struct ReplicaHibernation {
    /// True while the replica is hibernated.
    hibernated: AtomicBool,
    /// True if the replica might need periodic work, as of the last tick.
    recently_active: AtomicBool,
    inner: Mutex<HibernationInner>,
}

struct HibernationInner {
    phase: HibernatePhase,
    /// Time at which the replica last woke, became leader or started.
    active_since: Instant,
    activity: ActivityTracker,
    /// Number of consecutive failed attempts to hibernate.
    failed_attempts: u32,
    /// Time of the last failed attempt, and how long the leader waits before the next.
    backoff: (Instant, Duration),
    /// Time of the last wake request to the leader.
    last_wake_request: Option<Instant>,
}

/// The guard of the `Active` phase counts the replica among the store's active ones.
enum HibernatePhase {
    Active { _guard: ActiveGuard },
    Hibernated(Arc<HibernateState>),
}

impl HibernatePhase {
    fn active(active_replicas: &ActiveReplicas) -> Self {
        Self::Active {
            _guard: active_replicas.register(),
        }
    }
}

impl ReplicaHibernation {
    /// Creates the state of a replica that has just started.
    pub(crate) fn active(active_replicas: &ActiveReplicas) -> Self {
        let now = clock::now();
        Self {
            hibernated: AtomicBool::new(false),
            recently_active: AtomicBool::new(true),
            inner: Mutex::new(HibernationInner {
                phase: HibernatePhase::active(active_replicas),
                active_since: now,
                activity: ActivityTracker::new(now),
                failed_attempts: 0,
                backoff: (now, Duration::ZERO),
                last_wake_request: None,
            }),
        }
    }
}

impl HibernationInner {
    fn hibernate_state(&self) -> Option<&Arc<HibernateState>> {
        match &self.phase {
            HibernatePhase::Active { .. } => None,
            HibernatePhase::Hibernated(hibernate_state) => Some(hibernate_state),
        }
    }

    fn back_off(&mut self, now: Instant) {
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        let backoff = Duration::from_secs(1 << self.failed_attempts.min(6)).min(MAX_BACKOFF);
        self.backoff = (now, clock::jittered(backoff));
    }
}

impl Replica {
    /// Returns true if the replica's timers are stopped.
    pub(crate) fn is_hibernated(&self) -> bool {
        self.hibernation.hibernated.load(Ordering::SeqCst)
    }

    /// Restarts the timers if they are stopped. Call this before any operation that needs them, and
    /// after marking that operation as in progress.
    pub(crate) fn wake(&self, cause: WakeCause) {
        if self.is_hibernated() {
            self.wake_unless(cause, |_| false);
        }
    }

    /// Handles an incoming Raft message. `leader` is set for appends and heartbeats. The replica
    /// wakes unless the message is from the leader it hibernated under.
    pub(crate) fn on_raft_message(&self, leader: Option<MessageLeader>) {
        if let Some(leader) = leader {
            // Record up to which index the leader has stopped keeping log entries for lagging
            // followers, and that the range has a leader.
            self.purge_watermark.release(leader.released);
            self.campaign_gate.on_leader_contact();
        }
        if self.is_hibernated() {
            let is_own_leader = |state: &HibernateState| {
                !state.is_leader
                    && leader.is_some_and(|it| it.replica == state.leader && it.term == state.term)
            };
            self.wake_unless(WakeCause::Message, is_own_leader);
        }
    }

    /// Wakes a hibernated replica, unless `stay_hibernated` returns true for its state or it is
    /// yielding its leadership (`is_yielding_leadership`).
    #[cold]
    fn wake_unless(&self, cause: WakeCause, stay_hibernated: impl Fn(&HibernateState) -> bool) {
        let mut inner = self.hibernation.inner.lock();
        let stays = |state: &HibernateState| {
            stay_hibernated(state) || (state.is_leader && self.is_yielding_leadership(cause))
        };
        let Some(state) = inner
            .hibernate_state()
            .filter(|state| !stays(state))
            .cloned()
        else {
            return;
        };
        self.wake_locked(&mut inner, cause);
        drop(inner);
        // From now on this follower campaigns unless it gets heartbeats, so the leader must wake
        // too.
        if !state.is_leader && matches!(cause, WakeCause::Message | WakeCause::Step) {
            self.send_wake_to_leader(&state);
        }
    }

    /// Returns true if a leader should stay hibernated despite a message from its group. Its log is
    /// stalled, the followers are about to elect a new leader, and its heartbeats would prevent
    /// that.
    fn is_yielding_leadership(&self, cause: WakeCause) -> bool {
        matches!(cause, WakeCause::Message | WakeCause::PeerRequest)
            && self.ctx.hibernation.is_log_stalled(clock::now())
    }

    fn wake_locked(&self, inner: &mut HibernationInner, cause: WakeCause) {
        let now = clock::now();
        self.withdraw_fortification();
        inner.phase = HibernatePhase::active(&self.ctx.hibernation.active_replicas);
        inner.active_since = now;
        if cause == WakeCause::HibernateRejected {
            inner.back_off(now);
        }
        self.heartbeat_gate.set_suppressed(false);
        self.update_timers(|timers| timers.is_hibernated = false);
        self.hibernation.hibernated.store(false, Ordering::SeqCst);
        METRICS.wakes[cause].increment(1);
    }

    /// Stops the timers. Returns false if the replica is already hibernated. After a success, the
    /// caller must check for changes that started earlier, because those did not see the flag.
    fn enter_hibernation(&self, hibernate_state: HibernateState) -> bool {
        let mut inner = self.hibernation.inner.lock();
        if inner.hibernate_state().is_some() {
            return false;
        }
        inner.phase = HibernatePhase::Hibernated(Arc::new(hibernate_state));
        self.update_timers(|timers| timers.is_hibernated = true);
        self.hibernation.hibernated.store(true, Ordering::SeqCst);
        self.heartbeat_gate.set_suppressed(false);
        true
    }

    /// Returns true if the replica is active, or might need periodic work as of the last
    /// [tick](Self::tick_hibernation).
    pub(crate) fn is_recently_active(&self) -> bool {
        !self.is_hibernated() || self.hibernation.recently_active.load(Ordering::Relaxed)
    }

    /// Samples the replica's activity. A hibernated leader still serves requests, so it then sends
    /// a heartbeat if necessary, or wakes if a request is stuck. Returns true if the replica might
    /// still need periodic work. Call periodically.
    pub(crate) fn tick_hibernation(&self, now: Instant) -> bool {
        let recently_active = self.check_activity(now);
        self.hibernation
            .recently_active
            .store(recently_active, Ordering::Relaxed);
        recently_active
    }

    fn check_activity(&self, now: Instant) -> bool {
        let sample = self.activity_sample();
        let mut inner = self.hibernation.inner.lock();
        inner.activity.record(sample, now);
        let Some(is_leader) = inner.hibernate_state().map(|state| state.is_leader) else {
            return true;
        };
        if is_leader {
            let stuck_timeout = self.ctx.hibernation.election_min;
            let all_acked_since = |since| self.all_acked_since(since);
            match inner
                .activity
                .next_action(stuck_timeout, now, all_acked_since)
            {
                LeaderAction::None => {}
                LeaderAction::Heartbeat => self.send_heartbeat(),
                LeaderAction::Wake => self.wake_locked(&mut inner, WakeCause::StalledRequest),
            }
        }
        inner.activity.is_recently_active(now)
    }

    fn activity_sample(&self) -> ActivitySample {
        let requests = self.load.totals();
        let has_pending = !self.writes.lock().is_idle() || !self.read_index_queue.is_idle();
        let metrics = self.metrics.borrow_watched();
        ActivitySample {
            reads: requests.reads,
            writes: requests.writes,
            last_index: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            quorum_ack_age: metrics
                .last_quorum_acked
                .map(|acked| acked.into_inner().elapsed()),
            has_pending,
        }
    }

    /// Returns true if every follower has the whole log and has acknowledged a message sent after
    /// `since`.
    fn all_acked_since(&self, since: Instant) -> bool {
        let metrics = self.metrics.borrow_watched();
        let Some(replication) = &metrics.replication else {
            return true;
        };
        let mut followers = replication.keys().filter(|id| **id != self.id);
        followers.all(|id| has_acked(&metrics, *id, metrics.last_log_index, since))
    }

    /// Sends a heartbeat if this is a hibernated leader and a third of its lease has passed.
    pub(crate) fn keep_lease(&self, now: Instant) {
        let status = self.leader_status();
        let lease = self.ctx.lease_config.duration;
        let has_followers = status.is_leader && status.voter_status == VoterStatus::OneOfMany;
        let age = status.quorum_ack_age.unwrap_or(lease);
        if !has_followers || !self.is_hibernated() || age < lease / 3 {
            return;
        }

        // Heartbeats keep the followers from voting. So send none if the log is stalled, or if the
        // lease has expired and a peer's store is not known to be alive, because this leader may be
        // unable to receive.
        if self.rejects_writes_for_log_stall() {
            return;
        }
        let is_alive = |store| self.is_store_alive(store, now);
        if age < lease || self.peer_stores().into_iter().all(is_alive) {
            self.send_heartbeat();
        }
    }

    /// Sends a heartbeat to all followers without waiting for the timer.
    pub(crate) fn send_heartbeat(&self) {
        let raft = self.raft.clone();
        // Ignore the error if the group has just stopped.
        tokio::spawn(async move { raft.trigger().heartbeat().await.ok() });
    }

    /// Returns true if this is an active leader that has been stable for `hibernate_after` and is
    /// not backing off. Overload skips the delay and shortens the backoff. The system range never
    /// hibernates.
    pub(crate) fn is_hibernate_candidate(&self, hibernate_after: Duration, now: Instant) -> bool {
        if self.is_hibernated() || !self.is_leader() || self.is_system() {
            return false;
        }
        let inner = self.hibernation.inner.lock();
        let hibernation = &self.ctx.hibernation;
        let (failed_at, backoff) = inner.backoff;
        let elapsed = now.saturating_duration_since(failed_at);
        if hibernation.active_replicas.is_overloaded() {
            return elapsed >= backoff.min(hibernation.election_min);
        }
        now.saturating_duration_since(inner.active_since) >= hibernate_after && elapsed >= backoff
    }

    /// Returns the followers that must agree, if this leader can hibernate.
    pub(crate) fn plan_hibernation(&self) -> Option<HibernatePlan> {
        policy::plan_hibernation(&self.leader_view(clock::now())).ok()
    }

    /// Hibernates this leader after all followers in `plan` have agreed, provided that the plan is
    /// still current.
    pub(crate) fn hibernate_leader(&self, plan: &HibernatePlan, hibernate_state: HibernateState) {
        if !self.enter_hibernation(hibernate_state) {
            return;
        }
        if self.plan_hibernation().as_ref() == Some(plan) {
            self.hibernation.inner.lock().failed_attempts = 0;
            METRICS.hibernations[HibernationRole::Leader].increment(1);
        } else {
            self.wake(WakeCause::HibernateRejected);
        }
    }

    /// Backs off after a follower did not agree to hibernate.
    pub(crate) fn postpone_hibernation(&self) {
        self.hibernation.inner.lock().back_off(clock::now());
    }

    /// Replaces a hibernated leader's state with one that depends on fewer stores, if the state is
    /// still `expected`.
    pub(crate) fn replace_hibernate_state(
        &self,
        hibernate_state: HibernateState,
        expected: &Arc<HibernateState>,
    ) {
        if let HibernatePhase::Hibernated(current) = &mut self.hibernation.inner.lock().phase
            && Arc::ptr_eq(current, expected)
        {
            *current = Arc::new(hibernate_state);
        }
    }

    /// Hibernates this follower if the request comes from its current leader. `incarnation` is that
    /// of the leader's store. Returns true if the follower is hibernated.
    pub(crate) fn hibernate_follower(&self, expected: &ExpectedLeader, incarnation: u64) -> bool {
        let hibernation = &self.ctx.hibernation;
        let store = self.store_of(expected.route.from);
        let Some(store) = store.filter(|_| hibernation.hibernate_after.is_some()) else {
            return false;
        };

        // Without an election timer, only the failure detector can notice the loss of the leader.
        // If it knows nothing about that store yet, this request shows that it is alive.
        let now = clock::now();
        hibernation.liveness.watch(store, now);
        if hibernation.liveness.status(store, now) == LivenessStatus::Unknown {
            hibernation.liveness.record_alive(store, incarnation, now);
        }

        let agrees = || {
            policy::can_follower_hibernate(&self.follower_view(store, now), expected, incarnation)
        };
        if !agrees() {
            return false;
        }

        // A follower that is already hibernated agrees only if the term and the leader's process
        // are the same.
        if let Some(state) = self.hibernate_state() {
            return !state.is_leader
                && state.term == expected.term
                && state.depends_on == [(store, incarnation)];
        }
        let state = HibernateState {
            is_leader: false,
            term: expected.term,
            leader: expected.route.from,
            depends_on: vec![(store, incarnation)],
            unreachable: Vec::new(),
            rank: self.failover_rank(expected.route.from),
        };
        if !self.enter_hibernation(state) {
            return false;
        }

        // Check again now that the flag is set. A change that began earlier did not wake the
        // replica.
        if !agrees() {
            self.wake(WakeCause::HibernateRejected);
            return false;
        }
        METRICS.hibernations[HibernationRole::Follower].increment(1);
        true
    }

    /// Returns the hibernate state, or `None` if the replica is active.
    pub(crate) fn hibernate_state(&self) -> Option<Arc<HibernateState>> {
        if !self.is_hibernated() {
            return None;
        }
        self.hibernation.inner.lock().hibernate_state().cloned()
    }

    /// Runs `then` under the lock if the replica is still hibernated in the given state, and
    /// returns its result. Otherwise returns false.
    pub(crate) fn if_still_hibernated(
        &self,
        hibernate_state: &Arc<HibernateState>,
        then: impl FnOnce() -> bool,
    ) -> bool {
        let inner = self.hibernation.inner.lock();
        inner
            .hibernate_state()
            .is_some_and(|current| Arc::ptr_eq(current, hibernate_state))
            && then()
    }

    /// Wakes the replica if its term or leader has changed since it hibernated.
    pub(crate) fn wake_if_changed(&self) {
        if self.is_hibernated() {
            let current = (self.term(), self.leader());
            self.wake_unless(WakeCause::LeaderChanged, |state| {
                current == (state.term, Some(state.leader))
            });
        }
    }

    /// Resets the active time, since a quorum has just elected this replica.
    pub(crate) fn on_became_leader(&self) {
        self.hibernation.inner.lock().active_since = clock::now();
    }

    /// Returns the time since the replica last woke, became leader or started.
    pub(crate) fn active_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.hibernation.inner.lock().active_since)
    }

    /// Asks the leader to wake, if its store is alive and this follower has not just asked.
    fn send_wake_to_leader(&self, hibernate_state: &HibernateState) {
        let now = clock::now();
        {
            let mut inner = self.hibernation.inner.lock();
            if inner
                .last_wake_request
                .is_some_and(|last_request| now - last_request < WAKE_REQUEST_INTERVAL)
            {
                return;
            }
            inner.last_wake_request = Some(now);
        }

        let store = hibernate_state.depends_on.first().map(|(store, _)| *store);
        let store = store.filter(|store| self.is_store_alive(*store, now));
        let Some(peer) = store.and_then(|store| self.ctx.peer(store)) else {
            return;
        };

        let route = Route {
            range: self.range,
            from: self.id,
            to: hibernate_state.leader,
        };
        // If the message is lost, a later request sends it again.
        let deadline = now + WAKE_REQUEST_INTERVAL;
        peer.call_with(
            method::STORE_WAKE,
            proto::encode(&WakeRequest { route }),
            deadline,
            drop,
        );
    }

    /// Returns the number of replicas that campaign before this one if `leader` fails.
    pub(crate) fn failover_rank(&self, leader: ReplicaId) -> u32 {
        let voters: Vec<_> = self.membership().voter_ids().collect();
        policy::failover_rank(self.range, self.id, leader, &voters)
    }

    fn leader_view(&self, now: Instant) -> LeaderView {
        let is_busy = self.is_busy();
        let liveness = &self.ctx.hibernation.liveness;
        let metrics = self.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.get_joint_config();

        let others = membership.nodes().filter(|(id, _)| **id != self.id);
        let others = others.map(|(id, node)| {
            liveness.watch(node.store, now);
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|replication| *replication.get(id)?);
            let acked = metrics.heartbeat.as_ref().and_then(|acked| *acked.get(id)?);
            MemberView {
                id: *id,
                store: node.store,
                is_voter: voters.iter().any(|voters| voters.contains(id)),
                matched: matched.map(|id| to_proto_log_id(&id)),
                has_responded: acked.is_some(),
                is_suspected: matches!(
                    liveness.status(node.store, now),
                    LivenessStatus::Suspected(_)
                ),
                is_paused: self.is_replication_paused(*id),
            }
        });
        let others = others.collect();

        LeaderView {
            is_leader: metrics.state.is_leader() && metrics.current_leader == Some(self.id),
            term: metrics.current_term,
            applied: metrics.last_applied.as_ref().map(to_proto_log_id),
            has_stable_config: voters.len() == 1
                && voter_status(membership, self.id) != VoterStatus::NonVoter,
            is_busy,
            is_overloaded: self.ctx.hibernation.active_replicas.is_overloaded(),
            others,
        }
    }

    fn follower_view(&self, leader_store: StoreId, now: Instant) -> FollowerView {
        let is_busy = self.is_busy();
        let metrics = self.metrics.borrow_watched();
        FollowerView {
            vote: raft::Vote {
                term: metrics.vote.leader_id().term,
                replica: *metrics.vote.leader_id().node_id(),
                committed: metrics.vote.is_committed(),
            },
            is_candidate: !matches!(metrics.state, ServerState::Follower | ServerState::Learner),
            is_busy,
            leader_store: self.ctx.hibernation.liveness.status(leader_store, now),
        }
    }

    /// Returns true during an operator step or a merge, which prevent hibernation.
    fn is_busy(&self) -> bool {
        self.step_in_progress.load(Ordering::SeqCst)
            || self.merge_in_progress.load(Ordering::SeqCst)
            || self.shared.merge_state() != MergeState::Normal
    }
}

fn to_proto_log_id(id: &LogId) -> raft::LogId {
    raft::LogId {
        term: id.committed_leader_id().term,
        index: id.index,
    }
}
