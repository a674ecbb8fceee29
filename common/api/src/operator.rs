//! Operators, which change ranges step by step, and the scheduler decisions that start them.

use serde::{Deserialize, Serialize};

/// A running or recently finished change to a range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Operator {
    /// The operator ID.
    pub id: u64,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The parameters of the change.
    pub change: Change,
    /// The range.
    pub range_id: u64,
    /// `admin`, or the scheduler or job that started it.
    pub source: String,
    /// The motivation for the change.
    pub why: String,
    /// Its state.
    pub state: OperatorState,
    /// The reason why it failed, was cancelled or timed out.
    pub reason: Option<String>,
    /// The current step.
    pub step: Option<StepName>,
    /// All steps, in order.
    pub steps: Vec<Step>,
    /// The number of finished steps.
    pub progress: Progress,
    /// Start time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// End time, or null while it runs.
    pub ended_ms: Option<u64>,
}

/// The parameters of a change to a range. Its kind determines which fields it has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Change {
    /// The store that creates the range. Absent except for `create_first`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_store: Option<u64>,
    /// The split key. Absent except for a `split` at a given key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The exact split key. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The source store. Absent except for `move_replica` and `recover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_store: Option<u64>,
    /// The destination. Absent except for `move_replica`, `add_replica` and `transfer_leader`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_store: Option<u64>,
    /// The replica to remove. Absent except for `remove_replica`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_id: Option<u64>,
    /// The left neighbor. Absent except for `merge`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub into_range_id: Option<u64>,
    /// The voter moves. Absent except for `scatter`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moves: Option<Vec<ReplicaMove>>,
    /// The store that leads the range at the end. Absent except for `scatter`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_leader: Option<u64>,
    /// The stores that were declared lost. Absent except for `recover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_stores: Option<Vec<u64>>,
}

/// The move of a replica, and the body of `POST /v1/ranges/{id}/move`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplicaMove {
    /// The source store.
    pub from_store: u64,
    /// The destination store.
    pub to_store: u64,
}

/// A step of an operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Step {
    /// The kind of step.
    pub name: StepName,
    /// Its state.
    pub state: StepState,
    /// Its parameters.
    #[serde(flatten)]
    pub detail: StepDetail,
}

/// The parameters of a step. Its name determines which fields it has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepDetail {
    /// The replica that the step acts on. Absent for `change_voters`, `split` and `merge`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_id: Option<u64>,
    /// The store of that replica. Absent if `replica_id` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_id: Option<u64>,
    /// The learners to promote. Absent except for `change_voters`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promote: Option<Vec<u64>>,
    /// The replicas to remove. Absent except for `change_voters`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remove: Option<Vec<u64>>,
    /// The range ID of the right half. Absent except for `split`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub right_range_id: Option<u64>,
    /// The split key. Absent except for a `split` at a given key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The exact split key. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The surviving replica, or 0 if there is none. Absent except for `recover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_replica: Option<u64>,
    /// The end of the survivor's log. Absent except for `recover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_end: Option<LogPosition>,
}

/// The progress of an operator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Progress {
    /// Number of finished steps.
    pub done: usize,
    /// Number of steps.
    pub total: usize,
}

/// The position of a Raft log entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogPosition {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// A scheduler's proposal and its outcome, as `GET /v1/decisions` lists it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Decision {
    /// The decision ID, which increases monotonically.
    pub id: u64,
    /// Time at which the decision was last made, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Number of times that it was made.
    pub count: u64,
    /// Name of the scheduler.
    pub scheduler: String,
    /// The range.
    pub range_id: u64,
    /// The kind of the proposed change, or null if none was possible.
    pub kind: Option<ChangeKind>,
    /// The parameters of that change.
    pub change: Option<Change>,
    /// The motivation for the change.
    pub why: String,
    /// The store scores behind the choice, best first.
    pub scores: Vec<StoreScore>,
    /// The outcome.
    pub verdict: DecisionVerdict,
    /// The operator that was started.
    pub operator_id: Option<u64>,
    /// The reason for a rejection.
    pub reason: Option<String>,
}

/// A scheduler's score for a store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoreScore {
    /// The store.
    pub store_id: u64,
    /// Lower is better.
    pub score: f64,
}

named_enums! {
    /// The state of an operator. All states but `running` are final.
    pub enum OperatorState {
        /// A step is in progress.
        Running = "running",
        /// All steps succeeded.
        Done = "done",
        /// A step failed.
        Failed = "failed",
        /// It was cancelled.
        Cancelled = "cancelled",
        /// It did not finish in time.
        TimedOut = "timed_out",
    }

    /// The kind of a change to a range.
    pub enum ChangeKind {
        /// Creates the first user range or the system range.
        CreateFirst = "create_first",
        /// Splits the range.
        Split = "split",
        /// Replaces the voter on one store with a voter on another.
        MoveReplica = "move_replica",
        /// Adds a voter.
        AddReplica = "add_replica",
        /// Removes a voter or a learner.
        RemoveReplica = "remove_replica",
        /// Transfers leadership.
        TransferLeader = "transfer_leader",
        /// Merges the range into its left neighbor.
        Merge = "merge",
        /// Restarts the range from a single survivor (unsafe recovery).
        Recover = "recover",
        /// Moves the voters and the leader to random stores.
        Scatter = "scatter",
    }

    /// The kind of an operator step.
    pub enum StepName {
        /// Creates the first user range or the system range.
        CreateFirst = "create_first",
        /// Creates an empty replica on its store.
        CreateReplica = "create_replica",
        /// Adds the replica to the Raft group as a learner.
        AddLearner = "add_learner",
        /// Waits until the learner has nearly caught up with the leader.
        CatchUp = "catch_up",
        /// Promotes learners and removes other replicas in one joint consensus change.
        ChangeVoters = "change_voters",
        /// Transfers leadership.
        TransferLeader = "transfer_leader",
        /// Splits the range.
        Split = "split",
        /// Destroys a replica that was removed from the range.
        DestroyReplica = "destroy_replica",
        /// Merges the range into its left neighbor.
        Merge = "merge",
        /// Restarts the range from a single survivor.
        Recover = "recover",
    }

    /// The state of an operator step.
    pub enum StepState {
        /// It has finished.
        Done = "done",
        /// It is in progress.
        Running = "running",
        /// It has not started, or the operator ended before it finished.
        Pending = "pending",
    }

    /// The outcome of a scheduler's proposal.
    pub enum DecisionVerdict {
        /// An operator was started.
        Taken = "taken",
        /// No operator was started.
        Rejected = "rejected",
    }
}
