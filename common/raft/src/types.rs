//! The openraft type configuration, shared by ranges and the placement driver.
//!
//! Commands are opaque bytes that only the owning state machine interprets. The proposer encodes a
//! command once, and it is copied unchanged into the log and to every follower. Apply results never
//! leave the process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{self, WriteOutcome};
use holdfast_common::types::ids::{ReplicaId, StoreId};
use openraft::RaftTypeConfig;
use openraft::errors::NodeNotFound;
use openraft::impls::{BoxedErrorSource, InlineBatch, TokioRuntime};
use openraft::raft::responder::Responder;
use openraft::storage::RaftStateMachine;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};

/// The [`RaftTypeConfig`] of all Raft groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

/// An encoded command.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Command(pub Bytes);

/// The result of a command and the time it took to apply. The duration is zero if it is not
/// measured.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TimedApplyResult(pub ApplyResult, pub Duration);

/// The result of applying a command, returned to its proposer.
#[derive(Clone, PartialEq, Eq)]
pub enum ApplyResult {
    /// An encoded result for the proposer to decode.
    Encoded(Bytes),
    /// The outcome of each write, in order. It is not encoded, because transaction reads can be
    /// large and should be in memory only once.
    Writes(Vec<Result<WriteOutcome, kv::Error>>),
}

impl ApplyResult {
    /// Returns the encoded result, or an empty slice for [`ApplyResult::Writes`].
    pub fn encoded(&self) -> &[u8] {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Writes(_) => &[],
        }
    }
}

impl Default for ApplyResult {
    fn default() -> Self {
        Self::Encoded(Bytes::new())
    }
}

/// The location of a replica. Addresses can change, so they are resolved from the store or member
/// ID instead of being stored here.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    /// The store ID, or the member ID in the placement driver's group.
    pub store: StoreId,
}

/// Identifies the leader of a term. `leader_id_std` allows one leader per term, as in the Raft
/// paper.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, ReplicaId>;
/// The part of a leader ID that is stored in log IDs: the term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// Term and index of an entry.
pub type LogId = openraft::LogId<CommittedLeaderId>;
/// A vote.
pub type Vote = openraft::Vote<LeaderId>;
/// The content of a log entry.
pub type Payload = openraft::EntryPayload<Command, Membership>;
/// A log entry.
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// The voters and learners of a group.
pub type Membership = openraft::Membership<ReplicaId, Node>;
/// A membership and the ID of the entry that introduced it.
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
    type R = TimedApplyResult;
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

/// A state machine that uses these types, so that the Raft transport can deliver messages to it.
pub trait StateMachine: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData> {}

impl<SM: RaftStateMachine<TypeConfig, SnapshotData = SnapshotData>> StateMachine for SM {}

/// The handle of a group whose state machine is `SM`.
pub type Raft<SM> = openraft::Raft<TypeConfig, SM>;
/// A snapshot's position and membership.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
/// A snapshot: its meta and its content.
pub type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, SnapshotData>;

/// A snapshot's content on the sender or the receiver. Neither side holds it in memory.
pub enum SnapshotData {
    /// On the sender: a source that produces the content when a follower needs it.
    Local(Arc<dyn SnapshotSource>),
    /// On the receiver: the complete file, with its checksum verified. The state machine removes it
    /// when it installs the snapshot.
    Staged(PathBuf),
}

/// The consecutive parts of a snapshot's content, of any size. A step may block on I/O.
pub type SnapshotParts = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// The state from which a snapshot's content is produced while it is sent.
pub trait SnapshotSource: Send + Sync + 'static {
    /// Returns exactly the state that the snapshot's metadata describes. It is called once the
    /// receiver has accepted the offer, and does not block.
    fn parts(self: Arc<Self>) -> SnapshotParts;
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(_) => f.write_str("Local"),
            Self::Staged(path) => write!(f, "Staged({})", path.display()),
        }
    }
}

/// An openraft responder that runs a closure with a proposal's result. The closure runs on the
/// apply task, which avoids a channel and a wake-up.
pub struct Callback<T> {
    callback: Box<dyn FnOnce(T, Option<Instant>) + Send>,
    committed_at: Option<Instant>,
}

impl<T> Callback<T> {
    /// Creates a responder that runs `callback` once with the result. It never runs if the Raft
    /// core stops first.
    pub fn new(callback: impl FnOnce(T) + Send + 'static) -> Self {
        Self::timed(move |result, _| callback(result))
    }

    /// Like [`new`](Self::new), but also passes the time at which this leader learned that the
    /// entry was committed, if it did.
    pub fn timed(callback: impl FnOnce(T, Option<Instant>) + Send + 'static) -> Self {
        Self {
            callback: Box::new(callback),
            committed_at: None,
        }
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Callback<T> {
    fn on_commit(&mut self, _: LogId) {
        self.committed_at = Some(clock::now());
    }

    fn on_complete(self, result: T) {
        (self.callback)(result, self.committed_at);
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

impl fmt::Debug for ApplyResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Encoded(bytes) => write!(f, "{} bytes", bytes.len()),
            Self::Writes(outcomes) => write!(f, "{} outcomes", outcomes.len()),
        }
    }
}
