//! Handle to the placement driver's own Raft group: proposals, linearizable reads and member
//! addresses.
//!
//! A member's *recorded* address is the one in the replicated state, and its *configured* address
//! the one on this process's command line. A member's *slot* is its position in the member list. A
//! member that replaces another has a new ID, but the same slot.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::{self};
use holdfast_common::rpc::Client;
use holdfast_common::types::ids::{MemberId, RangeId, ReplicaId, StoreId};
use holdfast_raft::log::LogEngine;
use holdfast_raft::network::{AddressResolver, InstallGuard, MessageLeader, RaftGroups};
use holdfast_raft::rollback::RollbackDetector;
use holdfast_raft::types::{
    Callback, Command as Encoded, CommittedLeaderId, Payload, Raft, TypeConfig,
};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::raft::{ClientWriteResponse, ClientWriteResult};
use parking_lot::RwLock;
use tokio::sync::{Mutex, oneshot};

use super::bootstrap;
use super::member_list::MemberList;
use crate::config::ConfiguredMembers;
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::member_slot::MemberSlot;
use crate::fsm::snapshot::StateSnapshot;
use crate::fsm::state_machine::{PlacementStateMachine, SharedState};

/// Range ID under which the group's messages and log are stored. No data range uses it.
pub const PLACEMENT_GROUP_ID: RangeId = RangeId(0);

/// Time after which a proposal or read fails as unavailable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between probes of a member whose configured and recorded addresses differ.
const ADDRESS_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a truncation of the log checks its progress.
const TRUNCATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Result of an openraft client write.
type RaftWriteResult =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// Handle to the placement Raft group.
#[derive(Clone)]
pub struct PlacementGroup {
    raft: Raft<PlacementStateMachine>,
    resolver: MemberResolver,
    /// Serializes calls to [`PlacementGroup::propose_serialized`].
    proposal_lock: Arc<Mutex<()>>,
}

impl PlacementGroup {
    /// Wraps a running Raft instance.
    pub fn new(raft: Raft<PlacementStateMachine>, resolver: MemberResolver) -> Self {
        Self {
            raft,
            resolver,
            proposal_lock: Arc::default(),
        }
    }

    /// Returns this member's applied state.
    pub fn shared(&self) -> &SharedState {
        &self.resolver.shared
    }

    /// Returns the openraft handle.
    pub fn raft(&self) -> &Raft<PlacementStateMachine> {
        &self.raft
    }

    /// Proposes a command and returns the result of applying it. After an error the outcome is
    /// unknown: the command may have been applied or may be applied later.
    ///
    /// # Errors
    /// [`Error::NotLeader`], or [`Error::Unavailable`] if no quorum responds in time.
    pub async fn propose(&self, command: &Command) -> Result<PlacementResult, Error> {
        let write = self.raft.client_write(Encoded(proto::LOG.encode(command)));
        decode_result(&self.await_write(write).await?)
    }

    /// Calls `make_command` on up-to-date state and proposes the command it returns.
    ///
    /// No other command proposed through this method can be applied in between, even across a
    /// leader change. Of two conflicting commands, the second therefore sees the effect of the
    /// first.
    ///
    /// # Errors
    /// The error from `make_command`, [`Error::NotProposed`], or as for [`Self::propose`].
    pub async fn propose_serialized<E: From<Error>>(
        &self,
        make_command: impl FnOnce() -> Result<Command, E>,
    ) -> Result<PlacementResult, E> {
        let guard = clock::timeout(REQUEST_TIMEOUT, self.proposal_lock.lock()).await;
        let _guard = guard.map_err(|_| Error::NotProposed)?;
        // The previous caller may have timed out with its command still in the log. That command is
        // applied before this blank entry.
        let barrier = self.await_write(self.raft.write_blank()).await;
        let barrier = barrier.map_err(|error| match error {
            Error::Unavailable(_) => Error::NotProposed,
            other => other,
        })?;
        let command = make_command()?;
        let write = self.write_in_term(barrier.log_id.leader_id, &command);
        let result = self.await_write(write).await?;
        decode_result(&result).map_err(E::from)
    }

    /// Proposes a command only if this member has been leader continuously since `term`. Otherwise
    /// another leader may have committed a conflicting command.
    async fn write_in_term(&self, term: CommittedLeaderId, command: &Command) -> RaftWriteResult {
        let (sender, receiver) = oneshot::channel();
        let callback = Callback::new(move |result: ClientWriteResult<TypeConfig>| {
            let _ = sender.send(result);
        });
        let write = self.raft.write(Encoded(proto::LOG.encode(command)));
        write.with_leader(term).responder(callback).await?;
        let result = receiver.await.map_err(|_| Fatal::Stopped)?;
        result.map_err(RaftError::APIError)
    }

    async fn await_write(
        &self,
        write: impl Future<Output = RaftWriteResult>,
    ) -> Result<ClientWriteResponse<TypeConfig>, Error> {
        let result = clock::timeout(REQUEST_TIMEOUT, write)
            .await
            .map_err(|_| no_quorum())?;
        result.map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_leader(),
            other => Error::Unavailable(other.to_string()),
        })
    }

    /// Performs a ReadIndex: confirms leadership with a quorum and waits until every command
    /// acknowledged before the call is applied.
    ///
    /// # Errors
    /// As for [`PlacementGroup::propose`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        let read = async {
            let linearizer = self
                .raft
                .get_read_linearizer(ReadPolicy::ReadIndex)
                .await
                .map_err(|error| match error {
                    RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => {
                        self.not_leader()
                    }
                    other => Error::Unavailable(other.to_string()),
                })?;
            linearizer
                .await_ready(&self.raft)
                .await
                .map_err(|error| Error::Unavailable(error.to_string()))
        };
        clock::timeout(REQUEST_TIMEOUT, read)
            .await
            .map_err(|_| no_quorum())?
            .map(drop)
    }

    /// Saves a snapshot, and purges the applied entries from the log. Also returns if Raft stops.
    pub(crate) async fn truncate_log(&self) {
        let Some(applied) = self.shared().applied() else {
            return;
        };
        loop {
            let metrics = self.raft.metrics().borrow_watched().clone();
            let triggered = if metrics.purged >= Some(applied) {
                return;
            } else if metrics.snapshot >= Some(applied) {
                self.raft.trigger().purge_log(applied.index).await
            } else {
                self.raft.trigger().snapshot().await
            };
            if triggered.is_err() {
                return;
            }
            clock::sleep(TRUNCATION_POLL_INTERVAL).await;
        }
    }

    /// Returns the last known leader.
    pub fn leader(&self) -> Option<MemberId> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        metrics.current_leader.map(|replica| MemberId(replica.0))
    }

    /// Returns a member's RPC address.
    pub fn address(&self, member: MemberId) -> Option<Arc<str>> {
        self.resolver.lookup(member)
    }

    /// Finds the members that have moved: they respond at one of the configured addresses, `seeds`,
    /// but not at their recorded one. Messages to them then go to the seed. Searches while
    /// `is_cut_off` returns true, and for as long as any member counts as moved.
    ///
    /// Either source of addresses can be outdated: the configuration after another member has
    /// moved, and the replicated state after so many have moved that no quorum can record it.
    pub async fn probe_addresses(
        &self,
        client: &Client,
        seeds: Vec<String>,
        is_cut_off: impl Fn() -> bool,
    ) -> Infallible {
        // The handshake rejects the members of other clusters.
        let find_moved = async |seed: String| {
            let id = bootstrap::probe(client, &seed).await?.member?;
            let recorded = self.shared().addresses().address(id)?;
            let at_recorded = bootstrap::probe(client, &recorded).await;
            (at_recorded.and_then(|it| it.member) != Some(id)).then(|| (id, seed.into()))
        };
        loop {
            if is_cut_off() || !self.resolver.moved.read().is_empty() {
                let mut probes = Vec::new();
                for seed in &seeds {
                    probes.push(find_moved(seed.clone()));
                }
                let moved = join_all(probes).await;
                *self.resolver.moved.write() = moved.into_iter().flatten().collect();
            }
            clock::sleep(ADDRESS_PROBE_INTERVAL).await;
        }
    }

    /// See [`MemberResolver::peers_of`].
    pub fn peers_of(&self, local: MemberId) -> Vec<Arc<str>> {
        self.resolver.peers_of(local)
    }

    /// Returns the RPC addresses of all members.
    pub fn addresses(&self) -> Vec<String> {
        let addresses = self.resolver.peers_of(MemberId::NONE);
        addresses.iter().map(ToString::to_string).collect()
    }

    /// Returns the names in this member's `--members`.
    pub fn configured_names(&self) -> Vec<String> {
        self.resolver.configured.names()
    }

    /// Returns the members in slot order.
    pub fn member_list(&self) -> MemberList {
        MemberList::new(&self.resolver.configured, &self.shared().state())
    }

    /// Returns a `NotLeader` error with the leader's address, if known.
    pub fn not_leader(&self) -> Error {
        let leader = self.leader().and_then(|leader| self.address(leader));
        Error::NotLeader {
            leader: leader.map(|address| address.to_string()),
        }
    }
}

fn decode_result(response: &ClientWriteResponse<TypeConfig>) -> Result<PlacementResult, Error> {
    proto::decode(response.data.0.encoded()).map_err(|error| Error::Unavailable(error.to_string()))
}

fn no_quorum() -> Error {
    Error::Unavailable("no quorum of placement members is reachable".to_owned())
}

/// Resolves member IDs to addresses: from the replicated state and the log first, then from
/// `--members`.
#[derive(Clone)]
pub struct MemberResolver {
    configured: Arc<ConfiguredMembers>,
    shared: SharedState,
    /// Members whose recorded address is outdated. See [`PlacementGroup::probe_addresses`].
    moved: Arc<RwLock<BTreeMap<MemberId, Arc<str>>>>,
}

impl MemberResolver {
    /// Creates a resolver from `--members` and this member's applied state.
    pub fn new(configured: Arc<ConfiguredMembers>, shared: SharedState) -> Self {
        Self {
            configured,
            shared,
            moved: Arc::default(),
        }
    }

    /// Returns the RPC addresses of the members in all slots but that of `local`. Unlike the
    /// applied state, they are complete after a restart even before a leader is reachable.
    pub fn peers_of(&self, local: MemberId) -> Vec<Arc<str>> {
        let state = self.shared.state();
        let others = MemberSlot::all().filter(|slot| *slot != MemberSlot::of(local));
        let address = |slot| match self.shared.addresses().occupant(slot) {
            Some(id) if !state.removed_members.contains(&id) => self.lookup(id),
            _ => self.configured.address(slot.member_id(0)).map(Arc::from),
        };
        others.filter_map(address).collect()
    }

    fn lookup(&self, member: MemberId) -> Option<Arc<str>> {
        let moved = self.moved.read().get(&member).cloned();
        moved
            .or_else(|| self.shared.addresses().address(member))
            .or_else(|| self.configured.address(member).map(Arc::from))
    }
}

/// Scans the Raft log for the addresses of members that are not in the applied state yet.
///
/// This member may need to reach them before it can learn that their entries are committed. Must be
/// called before Raft starts.
///
/// Returns true if the log ends with this member as the only voter. Its disk may then have been
/// restored to a time before the others joined, which the caller has to check.
pub async fn scan_log(log: &LogEngine, me: ReplicaId, shared: &SharedState) -> bool {
    let log = log.clone();
    let shared = shared.clone();
    let read = blocking::run(move || {
        let applied = shared.membership();
        let mut is_sole_voter = applied.voter_ids().eq([me]);
        let scanned = log.read_entries(PLACEMENT_GROUP_ID, me, |entry| {
            if let Payload::Membership(membership) = &entry.payload
                && Some(entry.log_id) > *applied.log_id()
            {
                is_sole_voter = membership.voter_ids().eq([me]);
            }
            if let Payload::Normal(Encoded(bytes)) = &entry.payload
                && let Ok(command) = proto::LOG.decode(bytes)
            {
                shared.addresses().update_from_command(&command);
            }
        });
        if let Err(error) = scanned {
            tracing::warn!(%error, "failed to scan the Raft log for member addresses");
        }
        is_sole_voter
    });
    read.await.unwrap_or(true)
}

/// Applies the rest of the log to `machine`, and blocks meanwhile. That includes uncommitted
/// entries, so Raft must never use this `machine`.
pub(crate) fn replay_log(
    log: &LogEngine,
    me: ReplicaId,
    machine: &PlacementStateMachine,
) -> io::Result<()> {
    let mut entries = Vec::new();
    log.read_entries(PLACEMENT_GROUP_ID, me, |entry| entries.push(entry.clone()))
        .map_err(io::Error::other)?;
    for entry in entries {
        if Some(entry.log_id) > machine.shared().applied() {
            machine.apply_entry(entry.log_id, entry.payload)?;
        }
    }
    Ok(())
}

impl AddressResolver for MemberResolver {
    fn address(&self, store: StoreId) -> Option<Arc<str>> {
        self.lookup(MemberId(store.0))
    }
}

/// Gives the Raft transport access to this process's only group.
///
/// It is empty until the member has joined. Until then every message is rejected, so a data
/// directory that was never admitted cannot vote.
#[derive(Clone, Default)]
pub struct GroupSlot(Arc<OnceLock<LocalReplica>>);

struct LocalReplica {
    id: ReplicaId,
    raft: Arc<Raft<PlacementStateMachine>>,
    detector: Arc<RollbackDetector>,
}

impl GroupSlot {
    /// Starts delivering messages to `raft`.
    pub fn set(
        &self,
        id: ReplicaId,
        raft: Raft<PlacementStateMachine>,
        detector: Arc<RollbackDetector>,
    ) {
        // Called only once: a process has one group.
        let _ = self.0.set(LocalReplica {
            id,
            raft: Arc::new(raft),
            detector,
        });
    }
}

impl RaftGroups<PlacementStateMachine> for GroupSlot {
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        _: Option<MessageLeader>,
    ) -> Option<Arc<Raft<PlacementStateMachine>>> {
        let local = self.0.get()?;
        (range == PLACEMENT_GROUP_ID && replica == local.id).then(|| local.raft.clone())
    }

    fn rollback_detector(&self) -> Option<Arc<RollbackDetector>> {
        Some(self.0.get()?.detector.clone())
    }

    fn may_vote(&self, _: RangeId, _: ReplicaId, _: Option<u64>) -> bool {
        // Every read uses ReadIndex, so there is no lease that a vote could violate.
        true
    }

    fn accept_snapshot(&self, _: RangeId, _: ReplicaId, _: u64) -> Result<(), String> {
        Ok(())
    }

    fn accept_file(&self, _: RangeId, _: ReplicaId, file: &Path) -> Result<InstallGuard, String> {
        StateSnapshot::read(file).map_err(|error| error.to_string())?;
        Ok(Box::new(()))
    }
}

/// Returns a member's replica ID in the group, which equals its member ID.
pub fn replica_id(member: &MemberId) -> ReplicaId {
    ReplicaId(member.0)
}
