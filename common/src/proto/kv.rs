//! Key-value requests and responses between a router and a range's leader.
//!
//! A revision is *allocated* once the sequencer has issued it. A *lease* is a client's lease, as in
//! etcd, unless it is called a leader lease. A *principal* is the user to which a request is
//! charged. A transaction across ranges uses two-phase commit (2PC), whose terms [`super::txn`]
//! defines. `docs/internals/write-path.md` describes how requests are served.

use std::cmp::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::lease::{Lease, LeaseNonces, LeaseRefusal};
use super::txn::{
    LockInfo, LockKeysResponse, PreparedTxn, SecondaryActions, TxnStep, TxnTimestamp,
};
use crate::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use crate::types::key::{Key, Span};
use crate::types::limits::MAX_LOCK_SPANS;
use crate::types::principal::PrincipalId;
use crate::types::range::Descriptor;
use crate::types::revision::Revision;

/// The range that the router expects to own the keys, and the version of its cached bounds. A store
/// whose range has different bounds returns [`Error::StaleEpoch`], so a range never serves keys
/// that it does not own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRange {
    /// The range.
    pub range: RangeId,
    /// Its bounds version: [`crate::types::range::Epoch::bounds`].
    pub bounds: u64,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// The read observes every write acknowledged before it started. Only for point reads.
    Linearizable,
    /// The read observes exactly the writes up to this revision. The sender must have learned from
    /// the sequencer that the revision is not in the future.
    Snapshot(Revision),
    /// The read observes whatever the replica has applied. Any replica can serve it.
    Stale,
    /// Like `Snapshot`, but needs no quorum: any replica serves the read if it has applied all
    /// changes to the keys up to this revision. Before cluster version 0.5, only for scans.
    Local(Revision),
    /// Like `Snapshot`, but the leader gets the current revision from the sequencer and returns it.
    /// Only for the RPC methods whose names end in `_LATEST`, because their responses include a
    /// revision.
    Current,
    /// Like `Local`, but the replica chooses a revision that it has reached and returns it. Only
    /// for the `_LATEST` methods.
    Recent {
        /// The lowest revision that the replica may choose.
        at_least: Revision,
        /// An allocated revision. A replica that has not reached `at_least` first catches up to
        /// this one.
        allocated: Revision,
    },
}

impl Consistency {
    /// Returns true if the store chooses the revision of the read.
    pub fn is_chosen_by_store(self) -> bool {
        matches!(self, Self::Current | Self::Recent { .. })
    }

    /// Returns the level of the further reads of a snapshot, once the store has chosen `revision`.
    pub fn at(self, revision: Revision) -> Self {
        match self {
            Self::Recent { .. } => Self::Local(revision),
            _ => Self::Snapshot(revision),
        }
    }
}

/// Reads one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRequest {
    /// The range expected to own the key.
    pub target: TargetRange,
    /// The consistency level.
    pub consistency: Consistency,
    /// The key.
    pub key: Key,
    /// If true, the value is omitted.
    pub keys_only: bool,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The revision of the write that stored it.
    pub revision: Revision,
    /// The revision of the write that created the key, after it was last absent.
    pub create_revision: Revision,
    /// Number of puts since the key was last absent, including this one.
    pub version: u64,
    /// Expiry time in milliseconds since the Unix epoch, or 0 if it never expires.
    pub expires_ms: u64,
    /// The lease that the key is attached to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// The value.
    pub value: Bytes,
}

/// The response to a [`GetRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetResponse {
    /// The record, or `None` if it is absent.
    pub record: Option<Record>,
    /// Upper bound, in milliseconds, on the time since the replica was last known to be up to date.
    /// 0 for a linearizable read.
    pub staleness_ms: u64,
}

/// Checks that a range can serve reads and writes, without reading or changing any key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeProbe {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// The keys that the router routes to the range.
    pub span: Span,
}

/// The precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The write is unconditional.
    None,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key's record has this revision.
    Revision(Revision),
    /// The key's record has this value.
    Value(Bytes),
    /// A field of the key's record has this relation to the operand. Only within a transaction.
    Compare(Relation, Operand),
    /// Only for [`Mutation::Txn`], as the 2PC commit point: the transaction has not been aborted,
    /// and its keys in other ranges are locked. The range stores the actions for those keys until
    /// they have been applied.
    Prepared(Box<PreparedTxn>),
}

/// The operator of a [`Condition::Compare`], with the record's field on its left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
}

/// The field that a [`Condition::Compare`] tests, and the value to compare it with. As in etcd,
/// numbers are signed, and those of an absent key are 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// [`Record::revision`].
    Revision(i64),
    /// [`Record::create_revision`].
    CreateRevision(i64),
    /// [`Record::version`].
    Version(i64),
    /// [`Record::lease`].
    Lease(i64),
    /// [`Record::value`]. No relation holds for an absent key.
    Value(Bytes),
}

impl Relation {
    /// Returns true if the field of `record` has this relation to `operand`.
    pub fn holds(self, operand: &Operand, record: Option<&Record>) -> bool {
        let field = |get: fn(&Record) -> u64| record.map_or(0, get).cast_signed();
        let ordering = match (operand, record) {
            (Operand::Revision(other), _) => field(|record| record.revision.0).cmp(other),
            (Operand::CreateRevision(other), _) => {
                field(|record| record.create_revision.0).cmp(other)
            }
            (Operand::Version(other), _) => field(|record| record.version).cmp(other),
            (Operand::Lease(other), _) => field(|record| record.lease.0).cmp(other),
            (Operand::Value(other), Some(record)) => record.value.cmp(other),
            (Operand::Value(_), None) => return false,
        };
        match self {
            Self::Equal => ordering == Ordering::Equal,
            Self::NotEqual => ordering != Ordering::Equal,
            Self::Less => ordering == Ordering::Less,
            Self::Greater => ordering == Ordering::Greater,
        }
    }
}

/// The change that a write makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    /// Creates or replaces the record.
    Put {
        /// The value.
        value: Bytes,
        /// Time to live in milliseconds from the write, or 0 for no expiry.
        ttl_ms: u64,
        /// The key's lease, or [`LeaseId::NONE`].
        lease: LeaseId,
    },
    /// Removes the record.
    Delete,
    /// Removes the record if its expiry time has passed. The range's leader proposes it.
    Expire,
    /// Changes several keys atomically. [`WriteRequest::key`] is the anchor. With
    /// [`Condition::None`] all keys are in one range, and with [`Condition::Prepared`] they may
    /// span ranges. No other [`WriteRequest::condition`] is allowed.
    Txn(Box<Txn>),
    /// A 2PC step of a cross-range transaction.
    Step(TxnStep),
    /// Stores a record from a backup with its original metadata. Requires [`Condition::Absent`].
    /// The change has no history, so watches miss it and it appears in earlier snapshots.
    Ingest(Box<Record>),
}

impl Mutation {
    /// Returns each key that a write to `key` may attach to a lease, in any branch and any range.
    pub fn leased_keys<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = (LeaseId, &'a Key)> {
        let (lease, actions) = match self {
            Self::Put { lease, .. } => (*lease, None),
            Self::Ingest(record) => (record.lease, None),
            Self::Txn(txn) => (LeaseId::NONE, Some(txn.actions())),
            Self::Delete | Self::Expire | Self::Step(_) => (LeaseId::NONE, None),
        };
        let actions = actions.into_iter().flatten();
        let all = actions.map(|action| (action.kind.lease(), &action.key));
        all.chain([(lease, key)])
            .filter(|(lease, _)| lease.is_some())
    }
}

/// An atomic multi-key transaction, like etcd's `Txn`. It runs `then` if all conditions hold, and
/// `otherwise` if not.
///
/// A key occurs at most once in a branch, so the order of its actions matters only to watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions that select the branch.
    pub conditions: Vec<(Key, Condition)>,
    /// The actions to run if all conditions hold.
    pub then: Vec<Action>,
    /// The actions to run if any condition fails.
    pub otherwise: Vec<Action>,
}

impl Txn {
    /// Returns the keys of all conditions and actions, including duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let conditions = self.conditions.iter().map(|(key, _)| key);
        conditions.chain(self.actions().map(|action| &action.key))
    }

    /// Returns the actions of both branches.
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Returns the branch selected by the result of the conditions.
    pub fn branch(&self, conditions_met: bool) -> &[Action] {
        if conditions_met {
            &self.then
        } else {
            &self.otherwise
        }
    }
}

/// An operation on one key within a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// The key.
    pub key: Key,
    /// The operation.
    pub kind: ActionKind,
}

impl Action {
    /// Returns the keys that the action covers.
    pub fn span(&self) -> Span {
        let span = match &self.kind {
            ActionKind::DeleteSpan { end, .. } => Span::new(self.key.clone(), end.clone()).ok(),
            _ => None,
        };
        span.unwrap_or_else(|| Span::single(&self.key))
    }

    /// Returns the size that counts toward [`crate::types::limits::MAX_TXN_BYTES`].
    pub fn size(&self) -> usize {
        let operand = match &self.kind {
            ActionKind::Put { value, .. } => value.len(),
            ActionKind::DeleteSpan { end, .. } => end.len(),
            ActionKind::Delete | ActionKind::Expire | ActionKind::Get => 0,
        };
        self.key.as_bytes().len() + operand
    }
}

/// The operation of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActionKind {
    /// Creates or replaces the record.
    Put {
        /// The value.
        value: Bytes,
        /// As in [`Mutation::Put`].
        ttl_ms: u64,
        /// As in [`Mutation::Put`].
        lease: LeaseId,
    },
    /// Removes the record, if there is one.
    Delete,
    /// Like `Delete`, but the history shows an expiry.
    Expire,
    /// Reads the record.
    Get,
    /// Removes the records from the action's key up to `end`. The transaction must have locked that
    /// whole span, and no other action may overlap it. After the commit, the router that finishes
    /// the transaction lists the keys and deletes them in chunks. Watches see all those deletes at
    /// this action's place in the transaction.
    DeleteSpan {
        /// The exclusive end, or empty for the end of the key space.
        end: Bytes,
        /// Unless this is [`LeaseId::NONE`], only the keys of this lease are removed.
        lease: LeaseId,
        /// If true, the history shows expiries.
        is_expiry: bool,
    },
}

impl ActionKind {
    /// Returns `Expire` if `is_expiry` is set, and otherwise `Delete`.
    pub fn removal(is_expiry: bool) -> Self {
        if is_expiry {
            Self::Expire
        } else {
            Self::Delete
        }
    }

    /// Returns the lease that the action attaches its key to, or [`LeaseId::NONE`].
    pub fn lease(&self) -> LeaseId {
        match self {
            Self::Put { lease, .. } => *lease,
            _ => LeaseId::NONE,
        }
    }

    /// Returns true for [`Self::DeleteSpan`].
    pub fn is_span_delete(&self) -> bool {
        matches!(self, Self::DeleteSpan { .. })
    }

    /// Returns true if the action can modify the key.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get)
    }
}

/// A client-supplied idempotency key. Within its window, the range applies the write at most once,
/// whichever router sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The idempotency key, 1 to [`crate::types::limits::MAX_IDEMPOTENCY_KEY_BYTES`] bytes. It is
    /// scoped to the write's key: the same bytes on another key identify a different write. The
    /// router prefixes it with its owner ([`crate::types::principal::PrincipalId::scope`]).
    pub bytes: Bytes,
    /// Time for which the range keeps the outcome, in milliseconds on the sequencer's clock. Since
    /// 0.4, a write with 0 is never applied. It returns the recorded outcome of an earlier write,
    /// or fails with [`Error::IdempotencyTableFull`] if there is none.
    pub window_ms: u64,
    /// For an idempotency key of the form `prefix/number`, the client's promise not to resend any
    /// write with that prefix and a number below this value. The range may discard those entries,
    /// and rejects late duplicates. At most this key's own number, and 0 if unset.
    pub done_below: u64,
}

/// Asks a range's leader whether it has recorded the outcome of a write with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyQuery {
    /// The range, as the router knows it.
    pub target: TargetRange,
    /// The key of the write, or the anchor of the transaction.
    pub key: Key,
    /// See [`IdempotencyKey::bytes`].
    pub idempotency_key: Bytes,
}

/// A [`WriteRequest`] with an idempotency key. The range returns the original outcome for a retry,
/// and rejects a different write under the same idempotency key with
/// [`Error::IdempotencyKeyReused`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotentWriteRequest {
    /// The write.
    pub write: WriteRequest,
    /// Its idempotency key.
    pub idempotency_key: IdempotencyKey,
}

/// A write of a client that may use only some leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteWithNoncesRequest {
    /// The write.
    pub write: WriteRequest,
    /// As in [`IdempotentWriteRequest`], if the client has sent one.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The leases that the router has checked. They are not part of the write's identity, so a
    /// retry may have others.
    pub nonces: LeaseNonces,
}

/// The mechanism by which a replica ensures a read's consistency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadPath {
    /// The leader lease.
    Lease,
    /// A ReadIndex round trip to a quorum.
    ReadIndex,
    /// None, for a stale read.
    Stale,
}

/// The source of a write. A store that is the bottleneck shares its capacity equally between users,
/// and then between each user's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A client's request.
    Client {
        /// The client's user.
        user: PrincipalId,
        /// A hash of the client's address and port.
        connection: u32,
    },
    /// Work that never waits for clients, such as the expiry of a lease. The sender bounds it.
    System,
}

impl Default for Origin {
    fn default() -> Self {
        Self::Client {
            user: PrincipalId::Anonymous,
            connection: 0,
        }
    }
}

/// A write within a session. It is identified by `(session, sequence)` and applied at most once,
/// however often it is sent.
///
/// A range keeps each write's outcome until the session declares it finished, as in RIFL (Lee et
/// al., "Implementing Linearizability at Large Scale and Low Latency", SOSP 2015).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The range expected to own the key.
    pub target: TargetRange,
    /// The source of the write. It affects only when the write is admitted.
    pub origin: Origin,
    /// The session of the sending process.
    pub session: SessionId,
    /// The sequence number, unique within the session.
    pub sequence: u64,
    /// All writes of the session with a lower sequence number are finished. The range may discard
    /// their outcomes, and must reject late duplicates.
    pub finished_below: u64,
    /// A revision that was allocated before the first attempt with this sequence number, so every
    /// attempt gets a higher one. `None` for a write that is safe to evaluate twice.
    ///
    /// A range forgets the outcomes of the sessions that it evicts, so a retry could look new. If
    /// no evicted session wrote after this revision, no attempt can have been forgotten. Otherwise
    /// a write without a recorded outcome fails with [`Error::SessionEvicted`].
    pub known_revision: Option<Revision>,
    /// The key.
    pub key: Key,
    /// The precondition.
    pub condition: Condition,
    /// The change to apply.
    pub mutation: Mutation,
}

/// Has a range's leader list some keys and delete them in one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteSpanRequest {
    /// A placeholder that deletes the first possible key of `span`. Its session and sequence number
    /// identify the request. The leader replaces its key and its mutation with those of the
    /// transaction that deletes the listed keys.
    pub write: WriteRequest,
    /// The keys to delete. `None` only settles an earlier attempt with the same sequence number:
    /// the leader proposes a transaction whose condition fails. That returns the earlier attempt's
    /// outcome, or keeps it from being applied later.
    pub span: Option<Span>,
    /// If set, only the keys of this lease are deleted. It must have ended.
    pub lease: Option<Lease>,
}

/// The response to a [`DeleteSpanRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteSpanResponse {
    /// The outcome of the transaction, or `WasAbsent` if a lease has no keys.
    pub outcome: WriteOutcome,
    /// The number of keys that this attempt has listed. An earlier one may have deleted others.
    pub keys: u32,
}

/// The result of a write that the range has evaluated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOutcome {
    /// A new record was created.
    Created(Revision),
    /// An existing record was replaced.
    Replaced(Revision),
    /// An existing record was deleted at this revision.
    Deleted(Revision),
    /// There was nothing to delete.
    WasAbsent,
    /// The condition failed and nothing changed. Carries the revision of the current record, if
    /// any.
    ConditionFailed(Option<Revision>),
    /// The transaction committed.
    Committed(Box<CommittedTxn>),
    /// The locks were acquired.
    Locked(Box<LockKeysResponse>),
    /// The pending actions of a committed transaction. `None` if it has finished, wrote nothing in
    /// other ranges, or will never commit.
    Decided(Option<Box<SecondaryActions>>),
}

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedTxn {
    /// True if all conditions held and the `then` branch ran.
    pub conditions_met: bool,
    /// The revision of all its reads and writes, in all ranges.
    pub revision: Revision,
    /// The results of the branch's [`ActionKind::Get`] actions, in order. `None` in the response to
    /// a duplicate, because the range does not store them. The router then reads at `revision`.
    pub reads: Option<Vec<Option<Record>>>,
    /// The keys of a cross-range transaction stay locked until the router writes them after the
    /// commit. These are the locked keys, from the first one on, that the commit itself has already
    /// written and released. `None` if there are none, and in the response to a duplicate.
    pub finished: Option<Span>,
}

/// Reads one page of rows in key order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRequest {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// A snapshot or a stale read.
    pub consistency: Consistency,
    /// The keys to read. Must lie within the range.
    pub span: Span,
    /// If true, scans in descending key order.
    pub reverse: bool,
    /// If true, values are omitted.
    pub keys_only: bool,
    /// Maximum number of rows. The store caps it at [`crate::types::limits::MAX_SCAN_PAGE_ROWS`].
    pub limit: u32,
    /// Maximum bytes of keys and values, which the page exceeds by at most one row. The store caps
    /// it at [`crate::types::limits::MAX_SCAN_PAGE_BYTES`].
    pub max_bytes: u32,
    /// If true, an ascending snapshot scan that reaches `limit` also counts the rest of the span,
    /// which saves a round trip.
    pub count_rest: bool,
}

/// A row of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: Key,
    /// Its record. The value is empty in a keys-only scan.
    pub record: Record,
}

/// The response to a [`ScanRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanResponse {
    /// The rows, in the requested order.
    pub rows: Vec<Row>,
    /// Set if a limit truncated this page: the start key of the next page, or its exclusive end key
    /// for a reverse scan.
    pub resume_key: Option<Bytes>,
    /// As in [`GetResponse`].
    pub staleness_ms: u64,
    /// The count from `resume_key` on, if [`ScanRequest::count_rest`] applied and it succeeded.
    pub rest: Option<CountResponse>,
}

/// Counts the keys that existed at a revision, from the start of a span up to a work limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountRequest {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// As in [`Consistency::Snapshot`].
    pub revision: Revision,
    /// The keys to count. Must lie within the range.
    pub span: Span,
}

/// The response to a [`CountRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountResponse {
    /// The number of keys before `resume_key`.
    pub count: u64,
    /// Set if the store reached its work limit: the start of the part that it has not counted.
    pub resume_key: Option<Bytes>,
}

/// Measures a span by [child prefix](crate::types::du). The response lists children in key order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuRequest {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// The store waits for the writes up to this revision. It also counts later ones.
    pub revision: Revision,
    /// The keys to measure. Must lie within the range and under `prefix`.
    pub span: Span,
    /// The prefix whose children are listed.
    pub prefix: Bytes,
    /// The number of largest children to list, in addition to the first and the last child.
    pub limit: u64,
    /// The number of SST blocks above which the store reads only a sample.
    pub blocks: u32,
}

/// Lists one page of the keys that exist on a range's leader now. It needs no history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRequest {
    /// The range expected to own the span.
    pub target: TargetRange,
    /// The keys to list. Must lie within the range.
    pub span: Span,
    /// Unless this is [`LeaseId::NONE`], only the keys of this lease are listed.
    pub lease: LeaseId,
    /// An allocated revision. The leader first waits for the writes up to it that may attach a key
    /// to the lease or change a listed key. With `None`, it ignores all locks.
    pub wait_for: Option<Revision>,
}

/// The response to a [`KeysRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysResponse {
    /// The keys in order, with the revisions of their records. One log entry can delete them all.
    pub keys: Vec<(Key, Revision)>,
    /// Set if a limit truncated this page: the start key of the next page.
    pub resume_key: Option<Bytes>,
}

impl KeysResponse {
    /// Returns the span from the first key to the last, or `None` for an empty page.
    pub fn span(&self) -> Option<Span> {
        let (first, _) = self.keys.first()?;
        let (last, _) = self.keys.last()?;
        Some(Span::single(first).covering(&Span::single(last)))
    }

    /// Returns the spans that a transaction locks to delete the keys.
    pub fn lock_spans(&self) -> Vec<Span> {
        match self.keys.len() {
            ..=MAX_LOCK_SPANS => self.keys.iter().map(|(key, _)| Span::single(key)).collect(),
            _ => Vec::from_iter(self.span()),
        }
    }
}

/// The last known location of a range's leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderHint {
    /// The leader replica.
    pub replica: ReplicaId,
    /// Its store.
    pub store: StoreId,
    /// The store's RPC address, if the responding store knows it.
    pub address: Option<String>,
}

/// An error from a store. Except for [`Error::OutcomeUnknown`], the request was not applied and
/// never will be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The store's replica is not the leader.
    #[error("not the leader of the range")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderHint>,
        /// This replica's range descriptor.
        descriptor: Box<Descriptor>,
    },
    /// The range's bounds differ from those the sender has cached.
    #[error("stale epoch: the range bounds have changed")]
    StaleEpoch {
        /// The store's descriptors for the part of the key space that the sender addressed.
        current: Vec<Descriptor>,
    },
    /// This store has no replica of the range.
    #[error("no such range on this store")]
    NoSuchRange,
    /// Backpressure: too many requests are pending.
    #[error("overloaded, retry in {retry_after_ms} ms")]
    Busy {
        /// Suggested delay before a retry, in milliseconds.
        retry_after_ms: u32,
    },
    /// The store is low on disk space, and rejects writes that need more.
    #[error("the store's disk is nearly full")]
    DiskFull,
    /// The range is temporarily unable to serve: it is electing a leader, recovering or shutting
    /// down.
    #[error("not ready: {0}")]
    NotReady(String),
    /// The write was proposed, and may or may not have been applied.
    #[error("write outcome is unknown")]
    OutcomeUnknown,
    /// The sequence number is below the session's `finished_below`. The write has not been applied
    /// under this number since, and never will be. To retry it, the sender must use a new number.
    #[error("the write's sequence number has been retired")]
    SequenceRetired,
    /// The request is invalid, which indicates a bug in the sender.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The [`IdempotencyKey`] was already used for a different write to the same key.
    #[error("idempotency key was already used for a different write")]
    IdempotencyKeyReused,
    /// The transaction's keys are not all in one range.
    #[error("transaction keys span multiple ranges")]
    CrossRange,
    /// The values that the transaction reads or compares exceed a size limit.
    #[error("the values that the transaction reads or compares are too large")]
    ResponseTooLarge,
    /// The key is locked by an unfinished transaction.
    #[error("key is locked by an unfinished transaction")]
    Locked(Box<LockInfo>),
    /// The transaction started at or before the range's [abort floor](super::txn), usually because
    /// it or a later transaction was aborted for blocking other requests. It can restart with a
    /// start time above `floor`.
    #[error("transaction aborted to unblock other requests")]
    TxnAborted {
        /// No transaction that started at or before this time can commit any more.
        floor: TxnTimestamp,
    },
    /// The store no longer has the history that the read needs.
    #[error("the revision is compacted: the oldest readable revision is {0}")]
    Compacted(Revision),
    /// The write must go in a later entry, because these keys are past their expiry time or because
    /// the entry's rows are too large. Apply returns this to the leader, which proposes the keys'
    /// deletion and then the write again.
    #[error("the write was deferred to a later log entry")]
    Deferred(Vec<Key>),
    /// The range has evicted a session that wrote after [`WriteRequest::known_revision`], so the
    /// outcome of any other attempt is unknown. If none can have been applied, the sender may retry
    /// with a new sequence number and this revision.
    #[error("the range may have discarded the outcome of an earlier attempt")]
    SessionEvicted(Revision),
    /// The principal's share of the range's idempotency table is full. Not applied.
    #[error("the range has no room for another idempotency key")]
    IdempotencyTableFull,
    /// The write would attach a key to a lease that does not accept it.
    #[error("cannot attach a key to lease {0}: {1}")]
    LeaseRefused(LeaseId, LeaseRefusal),
    /// One entry cannot serve a [`DeleteSpanRequest`], because the span has too many keys, extends
    /// beyond the range, or is being written.
    #[error("the keys must be locked before they are deleted")]
    NeedsSpanLocks,
}
