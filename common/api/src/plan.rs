//! Dry runs of the schedulers with other rules or stores.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::operator::{Change, ChangeKind};
use crate::rule::RuleSpec;

/// The body of `POST /v1/plan`: the scenario to simulate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PlanRequest {
    /// Number of stores to add.
    pub add_stores: u64,
    /// Labels of the added stores.
    pub labels: BTreeMap<String, String>,
    /// IDs of the stores to decommission.
    pub remove_stores: Vec<u64>,
    /// Stores to fail: `store=3`, or a label such as `zone=b`.
    pub fail: Vec<String>,
    /// Rules to set, by name.
    pub set_rules: BTreeMap<String, RuleSpec>,
    /// Names of the rules to delete.
    pub delete_rules: Vec<String>,
    /// Copy rate of replica moves. Defaults to `move_bytes_per_second`.
    pub bytes_per_second: Option<u64>,
}

/// The response of `POST /v1/plan`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Plan {
    /// True if scheduling converged within the limits of the simulation.
    pub converged: bool,
    /// Number of rounds simulated.
    pub rounds: usize,
    /// Stores whose decommissioning would be rejected.
    pub refused: Vec<RejectedRemoval>,
    /// Reasons why placement rules cannot be satisfied at the end.
    pub rule_problems: Vec<String>,
    /// Number of changes.
    pub changes_total: usize,
    /// Number of those that move replicas.
    pub moves_total: usize,
    /// The first 1,000 changes, in order.
    pub changes: Vec<PlannedChange>,
    /// Approximate size of the data to copy.
    pub size_bytes: u64,
    /// The assumed copy rate.
    pub bytes_per_second: u64,
    /// Estimated duration of the moves.
    pub seconds: f64,
    /// The contents of each store.
    pub stores: Vec<PlannedStore>,
    /// Violations right after the scenario, before any scheduling.
    pub initial_violations: Violations,
    /// Violations that remain at the end.
    pub violations: Violations,
    /// Up to 1,000 problems that the schedulers could not fix in the last round.
    pub stuck: Vec<String>,
}

/// A store whose decommissioning would be rejected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RejectedRemoval {
    /// The store.
    pub store_id: u64,
    /// The reasons for the rejection.
    pub problems: Vec<String>,
}

/// A change that a scheduler would make.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedChange {
    /// Round in which the change is made, starting at 1.
    pub round: usize,
    /// Name of the scheduler.
    pub scheduler: String,
    /// The range.
    pub range_id: u64,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The parameters of the change.
    pub change: Change,
    /// Approximate size of the data to copy.
    pub size_bytes: u64,
    /// The motivation for the change.
    pub why: String,
}

/// The effect of a plan on a store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlannedStore {
    /// The store ID.
    pub id: u64,
    /// Its contents before the scenario, or null if the scenario adds it.
    pub before: Option<StoreSummary>,
    /// Its contents at the end, if it remains.
    pub after: Option<StoreSummary>,
}

/// The contents of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoreSummary {
    /// Number of replicas of user ranges.
    pub replicas: usize,
    /// Number of leaders.
    pub leaders: usize,
    /// True if the store has a replica of the system range.
    pub sequencer_replica: bool,
    /// Approximate size of the replicas.
    pub size_bytes: u64,
}

/// Violations of the placement constraints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Violations {
    /// Number of violations.
    pub total: usize,
    /// The first 1,000 of them.
    pub items: Vec<Violation>,
}

/// A violation of a placement constraint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Violation {
    /// The constraint.
    pub rule: ViolationKind,
    /// The affected range, if any.
    pub range_id: Option<u64>,
    /// The affected store, if any.
    pub store_id: Option<u64>,
}

named_enums! {
    /// The kind of a violation.
    pub enum ViolationKind {
        /// The range has no quorum.
        NoQuorum = "no_quorum",
        /// The range has fewer live voters than it requires.
        UnderReplicated = "under_replicated",
        /// The range has two voters in one zone, although another zone is available.
        SharedZone = "shared_zone",
        /// The range crosses the bound of a placement rule, or has a voter on an excluded store.
        PlacementRule = "placement_rule",
        /// The store is low on disk space.
        DiskNearlyFull = "disk_nearly_full",
        /// There are fewer stores than the replication factor.
        TooFewStores = "too_few_stores",
    }
}
