//! The types that openraft runs on, the same for ranges and for the placement driver.
//!
//! A command is opaque bytes here: the state machine that owns it gives it meaning. So it is encoded once, by its proposer, and copied as it
//! is into the log and to every follower. Answers never leave the process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use openraft::RaftTypeConfig;
use openraft::errors::NodeNotFound;
use openraft::impls::{BoxedErrorSource, InlineBatch, TokioRuntime};
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};

use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::kv::{self, WriteOutcome};
use crate::types::ids::{ReplicaId, StoreId};

/// Openraft's type table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

/// An encoded command.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Command(pub Bytes);

/// The answer to a command, and how long applying it took; zero where nobody measures that.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Answer(pub Told, pub Duration);

/// What the proposer of a command is told.
#[derive(Clone, PartialEq, Eq)]
pub enum Told {
    /// Something that it can decode.
    Encoded(Bytes),
    /// What became of each write, in order. As it is, since what transactions have read may be large, and lies in memory once.
    Writes(Vec<Result<WriteOutcome, kv::Error>>),
}

impl Told {
    /// What is to be decoded; nothing if that is not so.
    pub fn encoded(&self) -> &[u8] {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Writes(_) => &[],
        }
    }
}

impl Default for Told {
    fn default() -> Self {
        Self::Encoded(Bytes::new())
    }
}

/// Where a replica lives. Addresses are not here: they change, and are resolved from the store (or member) id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    /// The store, or for the placement driver the member's number.
    pub store: StoreId,
}

/// Identifies the leader of a term; `leader_id_std` allows one a term, as the Raft paper does.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, ReplicaId>;
/// The part of a leader's identity that committed entries keep: its term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// Term and index of an entry.
pub type LogId = openraft::LogId<CommittedLeaderId>;
/// A vote.
pub type Vote = openraft::Vote<LeaderId>;
/// What an entry carries.
pub type Payload = openraft::EntryPayload<Command, Membership>;
/// A log entry.
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// A membership.
pub type Membership = openraft::Membership<ReplicaId, Node>;
/// A membership and the entry that made it.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;

/// A decoded membership that no group can have.
#[derive(Debug, thiserror::Error)]
pub enum InvalidMembership {
    /// A set of voters is empty, so it has no quorum.
    #[error("a set of voters is empty")]
    EmptyVoters,
    /// A voter is not among the nodes.
    #[error(transparent)]
    UnknownVoter(#[from] NodeNotFound<ReplicaId>),
}

/// Builds a membership from untrusted input. `configs` has the sets of voters; it is empty for an
/// uninitialized group. `nodes` has all voters and learners.
///
/// # Errors
/// A set of voters is empty, which [`Membership::new`] does not check, or a voter has no node.
pub fn checked_membership(
    configs: Vec<BTreeSet<ReplicaId>>,
    nodes: BTreeMap<ReplicaId, Node>,
) -> Result<Membership, InvalidMembership> {
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(InvalidMembership::EmptyVoters);
    }
    Ok(Membership::new(configs, nodes)?)
}

impl RaftTypeConfig for TypeConfig {
    type D = Command;
    type R = Answer;
    type NodeId = ReplicaId;
    type Node = Node;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<ReplicaId, Node>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = TokioRuntime;
    type Responder<T>
        = Callback<T>
    where
        T: Send + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// The handle of a group whose state machine is `SM`.
pub type Raft<SM> = openraft::Raft<TypeConfig, SM>;
/// A snapshot's position and membership.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
/// A snapshot: its meta and its content.
pub type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, SnapshotData>;

/// A snapshot's content, as the sender and as the receiver have it. Neither ever holds it in memory.
pub enum SnapshotData {
    /// On the sender: writes the content into a file when a follower needs it.
    Local(Arc<dyn Spool>),
    /// On the receiver: the complete file, its checksum verified. Whoever installs it removes it.
    Staged(PathBuf),
}

/// Something that can write a snapshot into a file.
pub trait Spool: Send + Sync + 'static {
    /// Writes the snapshot to a new file at `path`, synced, and returns its length in bytes. Blocks: call it where
    /// blocking is allowed. It must describe the very state that the snapshot's meta names.
    fn spool(&self, path: &Path) -> io::Result<u64>;
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(_) => f.write_str("Local"),
            Self::Staged(path) => write!(f, "Staged({})", path.display()),
        }
    }
}

/// Runs a closure with the outcome of a proposal, on the task that applied it: no channel and no wake-up.
pub struct Callback<T> {
    then: Box<dyn FnOnce(T, Option<Instant>) + Send>,
    committed: Option<Instant>,
}

impl<T> Callback<T> {
    /// Runs `then` once, with the outcome; never, when the Raft core stops before.
    pub fn new(then: impl FnOnce(T) + Send + 'static) -> Self {
        Self::timed(move |outcome, _| then(outcome))
    }

    /// As [`new`](Self::new), with when this leader learned that the entry was committed, if it did.
    pub fn timed(then: impl FnOnce(T, Option<Instant>) + Send + 'static) -> Self {
        Self {
            then: Box::new(then),
            committed: None,
        }
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Callback<T> {
    fn on_commit(&mut self, _: LogId) {
        self.committed = Some(clock::now());
    }

    fn on_complete(self, result: T) {
        (self.then)(result, self.committed);
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Encoded(bytes) => write!(f, "{} bytes", bytes.len()),
            Self::Writes(outcomes) => write!(f, "{} outcomes", outcomes.len()),
        }
    }
}
