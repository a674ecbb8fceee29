//! Operators: planned changes to a range, each a sequence of steps (as in TiKV's PD). Performs no
//! I/O.
//!
//! The leader [plans](crate::plan) an operator and replicates its steps. Its IDs are allocated
//! atomically with its start, and a new placement leader resumes where the previous one stopped.
//! The leader [executes](crate::execution) one step at a time.
//!
//! # Example
//! A range has voters 11, 12 and 13 on stores 1, 2 and 3. `MoveReplica { from: 1, to: 4 }`
//! allocates replica ID 14 and plans five steps:
//!
//! ```text
//! step                  sent to   done when                         voters     learners
//! CreateReplica 14      store 4   store 4 reports the replica       11 12 13
//! AddLearner 14         leader    the map lists it                  11 12 13   14
//! CatchUp 14            -         the leader reports a small lag    11 12 13   14
//! ChangeVoters +14 -11  leader    the map shows the final voters    12 13 14
//! DestroyReplica 11     store 1   store 1 no longer reports it      12 13 14
//! ```
//!
//! The replica is created first because no Raft message creates one. It catches up as a learner so
//! that no quorum waits for its snapshot. One joint change swaps the voters, so the range never has
//! fewer than three. If replica 11 is the leader, `ChangeVoters` first transfers leadership.
//!
//! An operator that ends early is not undone. The repair scheduler removes a leftover learner, and
//! the replica checker completes a joint configuration and destroys orphan replicas.

pub mod step;

use std::collections::{BTreeMap, VecDeque};

use holdfast_api::key;
use holdfast_api::operator::{self as api, Change, ChangeKind, OperatorState};
use holdfast_common::proto::recovery::LogEnd;
use holdfast_common::types::ids::{OperatorId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use serde::{Deserialize, Serialize};

pub use self::step::OperatorStep;

/// ID of the first user range.
pub const FIRST_RANGE: RangeId = RangeId(1);

/// ID of the system range. Unsafe recovery recreates that range if all its replicas are lost, and
/// the new Raft group must count as a later *generation* of the same range, so that it supersedes
/// the old one. The ID is therefore fixed: it is the same even if the placement driver has lost its
/// state.
pub const SYSTEM_RANGE: RangeId = RangeId(3);

/// Number of finished operators retained.
pub const MAX_HISTORY: usize = 500;

/// The values of [`OperatorIntent::source`] that later decisions depend on.
pub(crate) mod source {
    pub(crate) const ADMIN: &str = "admin";
    /// A split that a client has requested as temporary.
    pub(crate) const PRESPLIT: &str = "presplit";
    pub(crate) const BALANCE: &str = "balance";
    pub(crate) const GATHER: &str = "gather_leaders";
    pub(crate) const REPAIR: &str = "repair";
    pub(crate) const EVACUATE: &str = "evacuate";
    pub(crate) const RULES: &str = "rules";
    pub(crate) const HOT: &str = "hot";
}

/// A planned change to a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// Operator ID; never reused.
    pub id: OperatorId,
    /// The requested change, its range and its reason.
    pub intent: OperatorIntent,
    /// The steps, in execution order.
    pub steps: Vec<OperatorStep>,
    /// Index of the current step. Equals the number of steps once all are done.
    pub current: usize,
    /// Running, or how the operator ended.
    pub status: OperatorStatus,
    /// Start time, in milliseconds since the Unix epoch. For display only.
    pub created_ms: u64,
    /// End time, in milliseconds since the Unix epoch, once the operator has ended.
    pub ended_ms: Option<u64>,
}

/// The goal of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorIntent {
    /// The range to change.
    pub range: RangeId,
    /// The change.
    pub kind: OperatorKind,
    /// The requester: `admin`, or the name of a scheduler.
    pub source: String,
    /// Human-readable reason for the change.
    pub reason: String,
}

impl OperatorIntent {
    /// Returns every range that the change affects.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> + use<> {
        let other = match self.kind {
            OperatorKind::Merge { into } => Some(into),
            _ => None,
        };
        std::iter::once(self.range).chain(other)
    }
}

/// The kind of change that an operator makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorKind {
    /// Creates the first user range or the system range.
    CreateFirst {
        /// The store that creates it.
        on: StoreId,
    },
    /// Splits the range at some keys, or at the middle of its data.
    Split {
        /// Ascending start keys of the new ranges, or none to split at the middle.
        at: Vec<Key>,
    },
    /// Replaces the voter on one store with a voter on another.
    MoveReplica {
        /// The source store.
        from: StoreId,
        /// The target store.
        to: StoreId,
    },
    /// Adds a voter.
    AddReplica {
        /// The target store.
        to: StoreId,
    },
    /// Removes a voter or a learner.
    RemoveReplica {
        /// The replica to remove.
        replica: ReplicaId,
    },
    /// Transfers leadership to the voter on another store.
    TransferLeader {
        /// The target store.
        to: StoreId,
    },
    /// Merges the range into its left neighbor, after moving its replicas to the neighbor's
    /// stores.
    Merge {
        /// The left neighbor.
        into: RangeId,
    },
    /// Unsafe recovery: restarts the range from a single survivor after permanent quorum loss.
    Recover(Box<RecoverySpec>),
    /// Moves voters to other stores, one at a time, and then transfers leadership.
    Scatter {
        /// The voter moves. Each store appears at most once.
        moves: Vec<ReplicaMove>,
        /// The store that leads the range at the end.
        leader: StoreId,
    },
}

/// The move of a voter between two stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMove {
    /// The source store.
    pub from: StoreId,
    /// The target store.
    pub to: StoreId,
}

/// Parameters of an unsafe recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverySpec {
    /// The most up-to-date survivor. It has no ID if no replica survived; the range is then
    /// recreated empty on the given store.
    pub survivor: Replica,
    /// End of the survivor's Raft log.
    pub log_end: LogEnd,
    /// The stores that are permanently lost.
    pub lost_stores: Vec<StoreId>,
    /// The part of its span that the range keeps.
    pub span: Span,
    /// The highest epoch of any survivor or of the range map. The recovered range gets a higher
    /// one.
    ///
    /// If the survivor's log ends at a higher bounds version than this, its store assumes an
    /// unreported split or merge, and ignores `span`. That log may still lack the split that
    /// created the next range, and both ranges would then own the same keys. So the bounds version
    /// here is at least that of the next range.
    pub max_epoch: Epoch,
}

impl OperatorKind {
    /// Returns true if the operator cannot be cancelled. These operators start a new Raft group,
    /// and the store may already have done so without having reported it yet.
    pub fn is_irrevocable(&self) -> bool {
        matches!(self, Self::CreateFirst { .. } | Self::Recover(_))
    }

    /// Returns the name used in the admin API and in metrics.
    pub fn name(&self) -> &'static str {
        self.change_kind().name()
    }

    /// Returns the kind without its parameters.
    pub fn change_kind(&self) -> ChangeKind {
        match self {
            Self::CreateFirst { .. } => ChangeKind::CreateFirst,
            Self::Split { .. } => ChangeKind::Split,
            Self::MoveReplica { .. } => ChangeKind::MoveReplica,
            Self::AddReplica { .. } => ChangeKind::AddReplica,
            Self::RemoveReplica { .. } => ChangeKind::RemoveReplica,
            Self::TransferLeader { .. } => ChangeKind::TransferLeader,
            Self::Merge { .. } => ChangeKind::Merge,
            Self::Recover(_) => ChangeKind::Recover,
            Self::Scatter { .. } => ChangeKind::Scatter,
        }
    }

    /// Returns the parameters as the admin API shows them.
    pub fn change(&self) -> Change {
        let mut change = Change::default();

        match self {
            Self::CreateFirst { on } => change.on_store = Some(on.0),
            Self::Split { at } => (change.key, change.key_base64) = split_key(at.first()),
            Self::MoveReplica { from, to } => {
                change.from_store = Some(from.0);
                change.to_store = Some(to.0);
            }
            Self::AddReplica { to } | Self::TransferLeader { to } => {
                change.to_store = Some(to.0);
            }
            Self::RemoveReplica { replica } => change.replica_id = Some(replica.0),
            Self::Merge { into } => change.into_range_id = Some(into.0),
            Self::Scatter { moves, leader } => {
                let moves = moves.iter().map(|relocation| api::ReplicaMove {
                    from_store: relocation.from.0,
                    to_store: relocation.to.0,
                });
                change.moves = Some(moves.collect());
                change.to_leader = Some(leader.0);
            }
            Self::Recover(recovery) => {
                change.from_store = Some(recovery.survivor.store.0);
                change.lost_stores = Some(recovery.lost_stores.iter().map(|id| id.0).collect());
            }
        }
        change
    }
}

/// Returns the `key` and `key_base64` fields of a split in the admin API.
pub(crate) fn split_key(at: Option<&Key>) -> (Option<String>, Option<String>) {
    let (text, base64) = at.map(|at| key::encode(at.as_bytes())).unzip();
    (text, base64.flatten())
}

/// The reason why an operator was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The range is not in the range map.
    #[error("range {0} not found")]
    NoSuchRange(RangeId),
    /// The store is not a cluster member.
    #[error("store {0} not found")]
    NoSuchStore(StoreId),
    /// Another operator is running on the range.
    #[error("operator {1} is already running on range {0}")]
    RangeBusy(RangeId, OperatorId),
    /// The limit on running operators is reached.
    #[error("operator limit reached: {0} operators are running")]
    TooManyOperators(usize),
    /// The change does not apply to the system range.
    #[error("range {0} is the system range (the sequencer), which cannot be split or merged")]
    SystemRange(RangeId),
    /// The state of the range or store does not allow the change.
    #[error("{0}")]
    Conflict(String),
}

/// The status of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorStatus {
    /// The steps are being executed.
    Running,
    /// All steps are done.
    Done,
    /// A step cannot be completed.
    Failed(String),
    /// The operator was cancelled.
    Cancelled(String),
    /// A step timed out.
    TimedOut(String),
}

impl OperatorStatus {
    /// Returns the name used in the admin API and in metrics.
    pub fn name(&self) -> &'static str {
        self.state().name()
    }

    /// Returns the status without its reason.
    pub fn state(&self) -> OperatorState {
        match self {
            Self::Running => OperatorState::Running,
            Self::Done => OperatorState::Done,
            Self::Failed(_) => OperatorState::Failed,
            Self::Cancelled(_) => OperatorState::Cancelled,
            Self::TimedOut(_) => OperatorState::TimedOut,
        }
    }

    /// Returns the reason why the operator failed, was cancelled or timed out.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Running | Self::Done => None,
            Self::Failed(reason) | Self::Cancelled(reason) | Self::TimedOut(reason) => Some(reason),
        }
    }
}

impl Operator {
    /// Returns the current step, or `None` if the operator has ended.
    pub fn current_step(&self) -> Option<&OperatorStep> {
        self.steps
            .get(self.current)
            .filter(|_| self.status == OperatorStatus::Running)
    }

    /// Returns the range that the steps apply to.
    pub fn range(&self) -> RangeId {
        self.intent.range
    }

    /// Returns every range that the operator locks against other operators.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.intent.ranges()
    }

    /// Returns true if any step may add or remove this replica.
    pub fn involves_replica(&self, replica: ReplicaId) -> bool {
        self.steps.iter().any(|step| step.involves_replica(replica))
    }

    /// Returns the range's descriptor after the operator: with the replicas that it creates, as
    /// voters, and without those that it destroys.
    pub fn resulting_descriptor(&self, range: &Descriptor) -> Descriptor {
        let mut range = range.clone();
        let steps = self.steps.iter().filter(|_| self.range() == range.id);
        for step in steps {
            match *step {
                OperatorStep::CreateReplica { replica } => {
                    range.replicas.retain(|existing| existing.id != replica.id);
                    let role = Role::Voter;
                    range.replicas.push(Replica { role, ..replica });
                }
                OperatorStep::DestroyReplica { replica } => {
                    range.replicas.retain(|existing| existing.id != replica.id)
                }
                _ => {}
            }
        }
        range
    }

    /// Returns the store and epoch that a recovery operator has chosen.
    pub(crate) fn chosen_survivor(&self) -> Option<(StoreId, Epoch)> {
        self.steps.iter().find_map(|step| match step {
            OperatorStep::Recover { store, request } => Some((*store, request.epoch)),
            _ => None,
        })
    }

    /// Returns the store, replica and epoch with which the operator creates an empty range.
    pub(crate) fn first_replica(&self) -> Option<(StoreId, ReplicaId, Epoch)> {
        match self.steps.first()? {
            OperatorStep::CreateFirst { replica } => {
                Some((replica.store, replica.id, Epoch::default()))
            }
            OperatorStep::Recover { store, request } if !request.from.is_some() => {
                Some((*store, request.to, request.epoch))
            }
            _ => None,
        }
    }

    /// Returns the store to which the operator transfers leadership, if that is its purpose.
    pub(crate) fn next_leader(&self) -> Option<StoreId> {
        match self.intent.kind {
            OperatorKind::TransferLeader { to } => Some(to),
            OperatorKind::Scatter { leader, .. } => Some(leader),
            _ => None,
        }
    }

    /// Returns the stores that the operator moves data to or from.
    pub fn affected_stores(&self) -> impl Iterator<Item = StoreId> {
        self.steps.iter().filter_map(|step| match step {
            OperatorStep::CreateReplica { replica } | OperatorStep::DestroyReplica { replica } => {
                Some(replica.store)
            }
            _ => None,
        })
    }
}

/// The running operators and the most recently finished ones.
///
/// A range has at most one running operator. A merge counts for both of its ranges.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Operators {
    running: BTreeMap<OperatorId, Operator>,
    /// In the order in which they finished; at most [`MAX_HISTORY`].
    finished: VecDeque<Operator>,
}

impl Operators {
    /// Returns the running operators, oldest first.
    pub fn running(&self) -> impl Iterator<Item = &Operator> {
        self.running.values()
    }

    /// Returns the number of running operators.
    pub fn running_len(&self) -> usize {
        self.running.len()
    }

    /// Returns the number of running operators that count against `max_operators`. Irrevocable
    /// operators do not count, or one unresponsive store could block all scheduling.
    pub fn len_for_limit(&self) -> usize {
        let limited = self
            .running()
            .filter(|operator| !operator.intent.kind.is_irrevocable());
        limited.count()
    }

    /// Returns the recently finished operators, latest first.
    pub fn finished(&self) -> impl Iterator<Item = &Operator> {
        self.finished.iter().rev()
    }

    /// Returns a running or recently finished operator.
    pub fn get(&self, id: OperatorId) -> Option<&Operator> {
        self.running
            .get(&id)
            .or_else(|| self.finished().find(|finished| finished.id == id))
    }

    /// Returns an operator if it is running.
    pub fn get_running(&self, id: OperatorId) -> Option<&Operator> {
        self.running.get(&id)
    }

    /// Returns the operator running on a range.
    pub fn on_range(&self, range: RangeId) -> Option<&Operator> {
        self.running()
            .find(|operator| operator.ranges().any(|changed| changed == range))
    }

    /// Adds a planned operator.
    pub fn start(&mut self, operator: Operator) {
        self.running.insert(operator.id, operator);
    }

    /// Marks step `step` as done, and finishes the operator if it was the last. Idempotent: returns
    /// false if that is not the current step of a running operator.
    pub fn advance(&mut self, id: OperatorId, step: usize, now_ms: u64) -> bool {
        let Some(operator) = self
            .running
            .get_mut(&id)
            .filter(|operator| operator.current == step)
        else {
            return false;
        };
        operator.current += 1;
        if operator.current >= operator.steps.len() {
            return self.end(id, OperatorStatus::Done, now_ms);
        }
        true
    }

    /// Ends an operator. Idempotent: returns false if it is not running.
    pub fn end(&mut self, id: OperatorId, status: OperatorStatus, now_ms: u64) -> bool {
        let Some(mut operator) = self.running.remove(&id) else {
            return false;
        };
        (operator.status, operator.ended_ms) = (status, Some(now_ms));
        self.finished.push_back(operator);
        if self.finished.len() > MAX_HISTORY {
            self.finished.pop_front();
        }
        true
    }
}
