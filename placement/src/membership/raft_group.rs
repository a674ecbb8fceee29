//! The placement driver's own Raft group, as the rest of the process uses it.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::raft::SnapshotHeader;
use holdfast_common::proto::{self};
use holdfast_common::raft::log::LogEngine;
use holdfast_common::raft::network::{Groups, Leader, Resolve};
use holdfast_common::raft::types::{
    Callback, Command as Encoded, CommittedLeaderId, Payload, Raft, TypeConfig,
};
use holdfast_common::types::ids::{MemberId, RangeId, ReplicaId, StoreId};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::raft::{ClientWriteResponse, ClientWriteResult};
use tokio::sync::{Mutex, oneshot};

use super::member_list::Places;
use crate::fsm::command::{Command, Outcome};
use crate::fsm::snapshot::Image;
use crate::fsm::state_machine::{Machine, Shared};
use crate::server::config::Peers;

/// The range id under which the group's messages and log are kept: no range ever has it.
pub const GROUP: RangeId = RangeId(0);

/// How long a command or a read may take before the group counts as unavailable.
const PATIENCE: Duration = Duration::from_secs(5);

/// What openraft says of a write.
type Written = Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// The group.
#[derive(Clone)]
pub struct Group {
    raft: Raft<Machine>,
    addresses: Addresses,
    /// Whose turn it is to decide, see [`Group::decide`].
    turn: Arc<Mutex<()>>,
}

impl Group {
    /// The group that `raft` runs, whose members have these addresses.
    pub fn new(raft: Raft<Machine>, addresses: Addresses) -> Self {
        Self {
            raft,
            addresses,
            turn: Arc::default(),
        }
    }

    /// What this member has applied.
    pub fn shared(&self) -> &Shared {
        &self.addresses.shared
    }

    /// Openraft's handle.
    pub fn raft(&self) -> &Raft<Machine> {
        &self.raft
    }

    /// Has a command applied, and returns what became of it. After an error it may have been applied, or may still be.
    ///
    /// # Errors
    /// [`Error::NotLeader`], or [`Error::Unavailable`] when no majority answers in time.
    pub async fn propose(&self, command: &Command) -> Result<Outcome, Error> {
        let write = self.raft.client_write(Encoded(proto::encode(command)));
        outcome(&self.answered(write).await?)
    }

    /// Has a command applied that `choose` makes from the state as it is, unless it finds that there must be none. No other
    /// command that is decided so comes in between, whoever leads: of two that must not both be, the second finds the first done.
    ///
    /// # Errors
    /// What `choose` says, or as [`Group::propose`].
    pub async fn decide<E: From<Error>>(
        &self,
        choose: impl FnOnce() -> Result<Command, E>,
    ) -> Result<Outcome, E> {
        let turn = clock::timeout(PATIENCE, self.turn.lock()).await;
        let _turn = turn.map_err(|_| no_majority())?;
        // The last one may have given up waiting for a command that is in the log still: it is applied before this entry is.
        let settled = self.answered(self.raft.write_blank()).await?;
        let command = choose()?;
        let write = self.write_in(settled.log_id.leader_id, &command);
        let written = self.answered(write).await?;
        outcome(&written).map_err(E::from)
    }

    /// Writes a command, unless this member has ceased to lead since `term`, be it for a moment: another may have decided then.
    async fn write_in(&self, term: CommittedLeaderId, command: &Command) -> Written {
        let (tell, told) = oneshot::channel();
        let callback = Callback::new(move |written: ClientWriteResult<TypeConfig>| {
            let _ = tell.send(written);
        });
        let write = self.raft.write(Encoded(proto::encode(command)));
        write.with_leader(term).responder(callback).await?;
        let written = told.await.map_err(|_| Fatal::Stopped)?;
        written.map_err(RaftError::APIError)
    }

    async fn answered(
        &self,
        write: impl Future<Output = Written>,
    ) -> Result<ClientWriteResponse<TypeConfig>, Error> {
        let written = clock::timeout(PATIENCE, write).await.map_err(|_| no_majority())?;
        written.map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.not_leader(),
            other => Error::Unavailable(other.to_string()),
        })
    }

    /// Returns once the state holds everything that was acknowledged, by anyone, before the call, and this member led
    /// meanwhile.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub async fn catch_up(&self) -> Result<(), Error> {
        let read = async {
            let linearizer = self
                .raft
                .get_read_linearizer(ReadPolicy::ReadIndex)
                .await
                .map_err(|error| match error {
                    RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => self.not_leader(),
                    other => Error::Unavailable(other.to_string()),
                })?;
            linearizer
                .await_ready(&self.raft)
                .await
                .map_err(|error| Error::Unavailable(error.to_string()))
        };
        clock::timeout(PATIENCE, read)
            .await
            .map_err(|_| no_majority())?
            .map(drop)
    }

    /// The member that leads, as far as this one knows.
    pub fn leader(&self) -> Option<MemberId> {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        metrics.current_leader.map(|replica| MemberId(replica.0))
    }

    /// What to dial for a member.
    pub fn address(&self, member: MemberId) -> Option<Arc<str>> {
        self.addresses.of(member)
    }

    /// Who has which place among the members.
    pub fn places(&self) -> Places {
        Places::of(&self.addresses.given, &self.shared().state())
    }

    /// The answer of a member that does not lead.
    pub fn not_leader(&self) -> Error {
        let leader = self.leader().and_then(|leader| self.address(leader));
        Error::NotLeader {
            leader: leader.map(|address| address.to_string()),
        }
    }
}

fn outcome(written: &ClientWriteResponse<TypeConfig>) -> Result<Outcome, Error> {
    proto::decode(written.data.0.encoded()).map_err(|error| Error::Unavailable(error.to_string()))
}

fn no_majority() -> Error {
    Error::Unavailable("no majority of the placement members answers".to_owned())
}

/// Finds members by their configured addresses, and those that were added later by what has been told of them.
#[derive(Clone)]
pub struct Addresses {
    /// The configured ones.
    pub given: Arc<Peers>,
    /// What this member has applied.
    pub shared: Shared,
}

impl Addresses {
    fn of(&self, member: MemberId) -> Option<Arc<str>> {
        let given = self.given.address(member).map(Arc::from);
        given.or_else(|| self.shared.addresses().address(member))
    }
}

/// Looks through the log for members that `shared` has not been told of: this one may have to reach them before it can know that they were agreed
/// on. To be called before the group runs.
pub async fn foretell(log: &LogEngine, me: ReplicaId, shared: &Shared) {
    let (log, shared) = (log.clone(), shared.clone());
    let read = blocking::run(move || {
        log.read_entries(GROUP, me, |entry| {
            if let Payload::Normal(Encoded(bytes)) = &entry.payload
                && let Ok(command) = proto::decode(bytes)
            {
                shared.addresses().hear(&command);
            }
        })
    });
    if let Ok(Err(error)) = read.await {
        tracing::warn!(%error, "the log could not be looked through for members");
    }
}

impl Resolve for Addresses {
    fn address(&self, store: StoreId) -> Option<Arc<str>> {
        self.of(MemberId(store.0))
    }
}

/// The one group of this process, for the network: there once the member is admitted. Before, every message for it is
/// answered `Unreachable`, so that a directory that nobody has admitted has no vote.
#[derive(Clone, Default)]
pub struct Door(Arc<OnceLock<(ReplicaId, Arc<Raft<Machine>>)>>);

impl Door {
    /// Lets messages in.
    pub fn open(&self, replica: ReplicaId, raft: Raft<Machine>) {
        // Opened once: there is one group in a process.
        let _ = self.0.set((replica, Arc::new(raft)));
    }
}

impl Groups<Machine> for Door {
    fn raft(&self, range: RangeId, replica: ReplicaId, _: Option<Leader>) -> Option<Arc<Raft<Machine>>> {
        let (own, raft) = self.0.get()?;
        (range == GROUP && replica == *own).then(|| raft.clone())
    }

    fn may_vote(&self, _: RangeId, _: ReplicaId, _: Option<u64>) -> bool {
        // Reads ask a majority each time: there is no lease that a vote could break.
        true
    }

    fn accept_snapshot(&self, _: RangeId, _: ReplicaId, _: &SnapshotHeader) -> Result<(), String> {
        Ok(())
    }

    fn accept_file(&self, _: RangeId, _: ReplicaId, file: &Path) -> Result<(), String> {
        Image::read(file).map(drop).map_err(|error| error.to_string())
    }
}
