//! A running placement member: the state shared by its RPC service, admin API and coordinator.
//!
//! Several methods protect access control while the replicated state may be incomplete:
//!
//! * A *rollback* is a restart from an older copy of the disk. A member that is the only voter can
//!   detect it only from the stores' heartbeats (`docs/internals/disk-rollback.md`).
//! * An *adoption* starts a new placement driver for existing stores (`fsm/adoption.rs`). The
//!   access rules are lost, but each store remembers whether authentication was on.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Client, Lane};
use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::leader_state::LeaderState;
use crate::cluster::health::{ClusterHealth, GroupStatus, MemberProblem};
use crate::cluster::view::{ClusterView, Millis};
use crate::fsm::command::Command;
use crate::fsm::map_watch::WatchHub;
use crate::fsm::state::ClusterState;
use crate::membership::bootstrap;
use crate::membership::raft_group::{PlacementGroup, replica_id};
use crate::stats::history::History;

/// Time without a leader after which the access rules are stale, as for a router by default.
const ACCESS_STALE_AFTER: Duration = Duration::from_secs(900);

/// Interval at which a member asks the leader to confirm that it is still in the member list.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);

/// A member that has not acknowledged a Raft heartbeat for this long may be down.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of log entries by which a healthy member may trail the leader.
const MAX_LAG: u64 = 1_000;

/// Time that a readiness check waits for the leader.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time after its start for which a sole member waits for the stores' heartbeats.
const ROLLBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A placement member that has joined its cluster.
pub struct Member {
    /// The member ID.
    pub id: MemberId,
    /// The member name.
    pub name: String,
    /// The cluster ID.
    pub cluster: ClusterId,
    /// The placement Raft group.
    pub group: PlacementGroup,
    /// RPC client for calls to stores and other members.
    pub client: Client,
    /// Serializes the start and the end of a restore from a backup, which each change two Raft
    /// groups.
    pub restore_lock: tokio::sync::Mutex<()>,
    /// Serializes the admin requests that read a rule or limits and write back a changed copy, so
    /// that none overwrites the change of another.
    pub edit_lock: tokio::sync::Mutex<()>,
    /// The console's statistics. No other lock is taken while this one is held.
    pub(crate) history: Mutex<History>,
    /// Cancelled once this member's state is known not to be rolled back.
    state_verified: CancellationToken,
    /// `Some(true)` if the stores report that authentication was on, and `None` while that is
    /// unknown. See [`Member::record_seen_auth`].
    seen_auth: RwLock<Option<bool>>,
    started_at: Instant,
    /// The last time at which a leader confirmed this member.
    confirmed_at: RwLock<Option<Instant>>,
    leader_state: RwLock<Option<Arc<LeaderState>>>,
}

impl Member {
    /// Creates a member without leader state.
    pub fn new(
        id: MemberId,
        name: String,
        cluster: ClusterId,
        group: PlacementGroup,
        client: Client,
    ) -> Self {
        Self {
            id,
            name,
            cluster,
            group,
            client,
            restore_lock: tokio::sync::Mutex::default(),
            edit_lock: tokio::sync::Mutex::default(),
            history: Mutex::default(),
            state_verified: CancellationToken::new(),
            seen_auth: RwLock::default(),
            started_at: clock::now(),
            confirmed_at: RwLock::default(),
            leader_state: RwLock::default(),
        }
    }

    /// Read-locks the applied state. Hold the guard briefly, because it blocks apply.
    pub fn state(&self) -> impl std::ops::Deref<Target = ClusterState> + '_ {
        self.group.shared().state()
    }

    /// Returns the hub that notifies of changes to the state.
    pub fn hub(&self) -> &WatchHub {
        self.group.shared().hub()
    }

    /// Sends a request to the store or member at the address `to`.
    pub fn call(&self, to: &str, method: u16, request: &impl Serialize, timeout: Duration) -> Call {
        let body = proto::encode(request);
        let deadline = clock::now() + timeout;
        self.client.call(to, Lane::Fast, method, body, deadline)
    }

    /// Returns true if this member is the only voter. Only the stores can then reveal a rollback of
    /// its disk.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.group.raft().voter_ids().eq([replica_id(&self.id)])
    }

    /// Waits until a sole voter that has just started has compared its state with a majority of the
    /// stores, for at most [`ROLLBACK_CHECK_TIMEOUT`]. Until then it might allocate a used ID or
    /// have authentication off.
    pub async fn wait_for_rollback_check(&self) {
        if self.is_sole_voter() {
            let deadline = self.started_at + ROLLBACK_CHECK_TIMEOUT;
            let _ = clock::timeout_at(deadline, self.state_verified.cancelled()).await;
        }
    }

    /// Fails while a sole voter cannot rule out that a rollback has lost access rules. A change to
    /// them would raise their version, and so hide the rollback.
    pub(crate) fn check_not_rolled_back(&self) -> Result<(), Error> {
        if self.state_verified.is_cancelled() || !self.is_sole_voter() {
            return Ok(());
        }
        let reason = "too few stores have confirmed the access rules since the only placement \
            member started: start the stores, or recover the ranges of those that are lost";
        Err(Error::Unavailable(reason.to_owned()))
    }

    /// Ends [`Member::wait_for_rollback_check`] if most stores or a quorum of every range have
    /// reported, or there are no stores.
    pub fn update_rollback_check(&self, view: &ClusterView<'_>) {
        if self.state_verified.is_cancelled() {
            return;
        }
        let stores = view.state.live_stores().count();

        // After an adoption, an empty store list only means that no store has registered yet.
        if (stores == 0 && !view.state.is_adopted())
            || 2 * view.reports.stores().count() > stores
            || has_reports_from_every_range(view)
        {
            self.state_verified.cancel();
        }
    }

    /// Returns the *fitness* of the store that runs in the same server as member `id`: how suitable
    /// that store is as a leader, for example not at all if it is stopping. Only the placement
    /// leader has the reports for that. Without them, or without such a store, the result is `Fit`.
    pub(crate) fn fitness_of(&self, id: MemberId) -> Fitness {
        let of_store = |view: &ClusterView<'_>| {
            let member = view.state.members.get(&id).filter(|it| it.is_server)?;
            Some(view.fitness(view.state.store_named(&member.name)?.id))
        };
        let leader = self.leader_state().ok();
        leader
            .and_then(|leader| self.with_view(&leader, of_store))
            .unwrap_or(Fitness::Fit)
    }

    /// Records a store's report of whether authentication was on. One "on" outweighs every "off".
    /// A store may have missed the change, so "off" counts only once every range has reported.
    pub(crate) fn record_seen_auth(&self, required: Option<bool>, view: &ClusterView<'_>) {
        let mut seen = self.seen_auth.write();
        if required == Some(true) || (seen.is_none() && has_reports_from_every_range(view)) {
            *seen = required;
        }
    }

    /// Returns true if this leader must require credentials although its rules do not. After an
    /// adoption the rules are empty, but authentication may have been on. So it counts as on unless
    /// the stores report that it was off. Followers leave the decision to the leader.
    pub(crate) fn is_locked_by_adoption(&self) -> bool {
        let has_lost_rules = self.state().awaits_access_rules();
        has_lost_rules
            && *self.seen_auth.read() != Some(false)
            && self.group.leader() == Some(self.id)
    }

    /// Returns true if this leader cannot tell which certificates are revoked, because an adoption
    /// has lost that list and too few stores have sent their copies. Only meaningful with TLS.
    pub(crate) fn awaits_revocations(&self) -> bool {
        let has_lost_rules = self.state().awaits_access_rules();
        has_lost_rules
            && self
                .leader_state()
                .is_ok_and(|leader| !leader.reports.lock().tls.has_store_revocations)
    }

    /// Returns true if routers must require credentials, or `None` if that is unknown after an
    /// adoption. Only an administrator can then decide on "off": the store list is lost, so every
    /// reporting store may have been down when authentication was turned on.
    pub(crate) fn is_auth_required(&self, view: &ClusterView<'_>) -> Option<bool> {
        let state = view.state;
        if !state.awaits_access_rules() {
            return Some(state.access.rules.auth_required);
        }
        self.seen_auth.read().filter(|was_on| *was_on)
    }

    /// Returns the member's monotonic clock, used for heartbeat timeouts and delays.
    pub fn now(&self) -> Millis {
        u64::try_from(clock::now().duration_since(self.started_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns this member and, if it is the leader, the members that recently acknowledged a
    /// heartbeat.
    pub fn responsive_members(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.group.raft().metrics();
        let current = metrics.borrow_watched();
        let acked = current.heartbeat.iter().flatten();
        acked
            .filter(|(_, acked)| {
                acked.is_some_and(|acked| acked.into_inner().elapsed() < ACK_TIMEOUT)
            })
            .map(|(id, _)| *id)
            .chain([replica_id(&self.id)])
            .collect()
    }

    /// Lists the voters, and describes each member that is not a responsive, up-to-date voter.
    /// Valid only on the leader.
    pub(crate) fn group_status(&self) -> GroupStatus {
        let list = self.group.member_list();
        let responsive = self.responsive_members();
        let metrics = self.group.raft().metrics().borrow_watched().clone();

        let applied = self.group.shared().membership();
        let voter_sets = VoterSets::new(
            applied.membership().get_joint_config(),
            metrics.membership_config.membership().get_joint_config(),
        );
        let lag = |id| {
            let matched = metrics.replication.as_ref()?.get(&id)?.as_ref();
            metrics
                .last_log_index?
                .checked_sub(matched.map_or(0, |matched| matched.index))
        };

        let state = self.state();
        let is_voter = |id| voter_sets.is_voter(id);
        let voters = state.members.keys().filter(|id| is_voter(replica_id(id)));
        let voters = voters.count();

        // The members of servers beyond three stay learners. So a server that does not vote is a
        // problem only while the group has fewer than three voters and could have them.
        let lacks_voters = voters < 3 && state.members.len() >= 3;
        let admitted = state.members.iter().filter_map(|(id, member)| {
            let problem = match replica_id(id) {
                id if !responsive.contains(&id) => "is unreachable",
                id if !is_voter(id) && (!member.is_server || lacks_voters) => "is not a voter yet",
                id if lag(id) > Some(MAX_LAG) => "lags behind the leader",
                _ => return None,
            };
            Some((member.name.as_str(), problem))
        });

        let count = state.members.len();
        // Separate members are deployed in odd numbers, so an even count after a removal means that
        // a replacement is missing. A cluster of servers may have any size, because only some of
        // them vote. With servers, this is reported only if two members are left and both vote.
        let is_incomplete = count.is_multiple_of(2)
            && !state.removed_members.is_empty()
            && ((count, voters) == (2, 2) || !state.members.values().any(|it| it.is_server));
        let vacancy = is_incomplete.then(|| {
            format!("the placement driver has only {count} members: replace the removed one")
        });

        let problems = admitted
            .chain(
                list.never_joined(&state)
                    .map(|name| (name, "has not joined yet")),
            )
            .map(|(name, problem)| MemberProblem {
                name: Some(name.to_owned()),
                reason: format!("placement member {name} {problem}"),
            })
            .chain(vacancy.map(|reason| MemberProblem { name: None, reason }));
        let names = |voters: &BTreeSet<ReplicaId>| {
            let members = state.members.iter();
            let members = members.filter(|(id, _)| voters.contains(&replica_id(id)));
            members.map(|(_, member)| member.name.clone()).collect()
        };
        GroupStatus {
            voters: voter_sets.0.iter().map(names).collect(),
            problems: problems.collect(),
        }
    }

    /// Evaluates the health of the cluster.
    pub(crate) fn health(&self, leader_state: &LeaderState) -> ClusterHealth {
        let group = self.group_status();
        self.with_view(leader_state, |view| ClusterHealth::evaluate(view, group))
    }

    /// Returns whether this member is in the leader's member list, or `None` if no acting leader
    /// responds. The local Raft state is not enough: it names the last leader even after that
    /// leader has failed or has removed this member.
    pub(crate) async fn confirm_membership(&self) -> Option<bool> {
        if let Ok(leader) = self.leader_state() {
            let report = (self.now(), self.client.versions().report());
            leader.reports.lock().members.insert(self.id, report);
            return Some(true);
        }
        let leader = self.group.address(self.group.leader()?)?;
        let method = method::PLACEMENT_IS_MEMBER;
        let request = (self.id, self.client.versions().report());
        let call = self.call(&leader, method, &request, READINESS_TIMEOUT);
        let response: Result<bool, Error> = proto::decode(&call.await.ok()?).ok()?;
        response.ok()
    }

    /// Keeps passing the cluster version from the applied state to the rest of the process, which
    /// makes it durable and then reports it to the leader.
    ///
    /// The log is truncated before a new active version is passed on. Once every member reports
    /// that version, none can replay an entry from before it.
    pub(crate) async fn follow_cluster_version(self: Arc<Self>) -> Infallible {
        let versions = self.client.versions();
        loop {
            let applied = {
                let state = self.state();
                state.cluster.map(|_| state.version)
            };
            if let Some(version) = applied {
                if version.active > versions.active() {
                    self.group.truncate_log().await;
                }
                versions.learn(version);
            }
            clock::sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// Keeps recording the last contact with a leader.
    pub(crate) async fn track_leader_contact(self: Arc<Self>) -> Infallible {
        loop {
            if self.confirm_membership().await == Some(true) {
                *self.confirmed_at.write() = Some(clock::now());
            }
            clock::sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// Returns true if no leader has confirmed this member in the last two attempts.
    pub(crate) fn is_cut_off(&self) -> bool {
        let confirmed_at = *self.confirmed_at.read();
        confirmed_at.is_none_or(|at| at.elapsed() > 3 * CONFIRM_INTERVAL)
    }

    /// Returns true if this member may have missed changes to the access rules, and no leader
    /// confirms its membership now.
    ///
    /// The rules count as current for `ACCESS_STALE_AFTER` after a confirmation. For a client that
    /// they admit without credentials (`is_anonymous`), they do not expire, and one confirmation
    /// since the start is enough. A router does the same.
    pub(crate) async fn has_stale_access_rules(&self, is_anonymous: bool) -> bool {
        let confirmed_at = *self.confirmed_at.read();
        confirmed_at.is_none_or(|at| !is_anonymous && clock::now() - at > ACCESS_STALE_AFTER)
            && self.confirm_membership().await != Some(true)
    }

    /// Probes another member and returns true if it responds now. Raft's metrics still show a
    /// member as live for a while after it fails.
    pub async fn is_reachable(&self, other: MemberId) -> bool {
        let Some(address) = self.group.address(other) else {
            return false;
        };
        let status = bootstrap::probe(&self.client, &address).await;
        status.is_some_and(|status| status.member == Some(other))
    }

    /// Removes the member `id`, which must not be voting. The removal then commits only if the
    /// others have a quorum. Succeeds if it was removed earlier.
    pub(crate) async fn remove_member(&self, id: MemberId) -> Result<(), Error> {
        self.leader_state()?;
        let make_command = || match self.state().members.get(&id) {
            Some(removed) if id != self.id => {
                let name = removed.name.clone();
                tracing::info!(name, member = %id, "removing a placement member");
                Ok(Command::RemoveMember { name })
            }
            _ => Err(Error::Invalid(format!(
                "member {id} is unknown or is the leader"
            ))),
        };
        let result = self.group.propose_serialized(make_command).await;
        if self.state().removed_members.contains(&id) {
            return Ok(());
        }
        result.map(drop)
    }

    /// Returns the leader state.
    ///
    /// # Errors
    /// [`Error::NotLeader`] on a follower, or [`Error::Unavailable`] on a new leader that is not
    /// ready.
    pub fn leader_state(&self) -> Result<Arc<LeaderState>, Error> {
        match &*self.leader_state.read() {
            Some(leader_state) => Ok(leader_state.clone()),
            None => Err(self.not_leader()),
        }
    }

    /// Returns the error for a request that needs the leader. A new leader that is not ready must
    /// not redirect to itself, or the caller would retry in a tight loop.
    fn not_leader(&self) -> Error {
        match self.group.leader() {
            Some(leader) if leader == self.id => {
                Error::Unavailable("the new placement leader is not ready yet".to_owned())
            }
            _ => self.group.not_leader(),
        }
    }

    /// Installs or clears the leader state, and ends the previous one.
    pub fn set_leader_state(&self, leader_state: Option<Arc<LeaderState>>) {
        let previous = std::mem::replace(&mut *self.leader_state.write(), leader_state);
        if let Some(previous) = previous {
            previous.ended.cancel();
        }
    }

    /// Calls `f` with a view of the current state and reports. Keep it short, because it blocks
    /// apply.
    pub fn with_view<T>(
        &self,
        leader_state: &LeaderState,
        f: impl FnOnce(&ClusterView<'_>) -> T,
    ) -> T {
        let state = self.state();
        let reports = leader_state.reports.lock();
        let view = ClusterView::new(&state, &reports, self.now(), leader_state.since);
        f(&view)
    }
}

/// The sets of voters in which an election may need a quorum.
struct VoterSets(Vec<BTreeSet<ReplicaId>>);

impl VoterSets {
    /// Combines the applied and the latest membership. A joint membership has two sets.
    ///
    /// The leader uses a new membership as soon as it is in its log. If the leader stopped now, the
    /// others might still use the previous one, so both count.
    fn new(applied: &[BTreeSet<ReplicaId>], latest: &[BTreeSet<ReplicaId>]) -> Self {
        Self([applied, latest].concat())
    }

    /// Returns true if `id` can vote whichever membership the others use.
    fn is_voter(&self, id: ReplicaId) -> bool {
        self.0.iter().all(|voters| voters.contains(&id))
    }
}

/// Returns true if the ranges cover all keys, and the stores that have sent a heartbeat include a
/// quorum of each. They then include a store that ran whenever the cluster was available.
fn has_reports_from_every_range(view: &ClusterView<'_>) -> bool {
    let map = &view.state.map;
    map.iter_with_system().all(|range| {
        let reporting = range.voters().filter_map(|it| view.reports.store(it.store));
        2 * reporting.count() > range.voters().count()
    }) && map.holes().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the members, out of 1 to 3, that count as voters.
    fn voters(applied: &[&[u64]], latest: &[&[u64]]) -> Vec<u64> {
        let sets = |membership: &[&[u64]]| {
            let set = |ids: &&[u64]| ids.iter().copied().map(ReplicaId).collect();
            Vec::from_iter(membership.iter().map(set))
        };
        let sets = VoterSets::new(&sets(applied), &sets(latest));
        (1..=3).filter(|id| sets.is_voter(ReplicaId(*id))).collect()
    }

    /// Regression test: health was `ok` just before a promotion committed.
    #[test]
    fn promoted_member_is_a_voter_only_once_the_change_is_applied() {
        let (old, new): (&[u64], &[u64]) = (&[1], &[1, 2, 3]);
        assert_eq!(voters(&[old], &[old, new]), old);
        assert_eq!(voters(&[old, new], &[new]), old);
        assert_eq!(voters(&[new], &[new]), new);
    }

    #[test]
    fn demoted_member_is_no_voter_once_the_change_is_in_the_log() {
        let (old, new): (&[u64], &[u64]) = (&[1, 2, 3], &[1, 2]);
        assert_eq!(voters(&[old], &[old, new]), new);
    }
}
