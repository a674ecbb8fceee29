//! Placement rules: the replica count, allowed stores, leader preference and quota of a key prefix.

use serde::{Deserialize, Serialize};

/// The body of `PUT /v1/rules/{name}`. Labels have the form `name=value`. An absent field keeps the
/// value that the rule has, and null or an empty list removes it. The server ignores `name` and
/// `status`, so that a response can be sent back as a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RuleSpec {
    /// The key prefix. The rule with the longest matching prefix applies to a key.
    pub prefix: Option<String>,
    /// The exact prefix, which overrides `prefix`. Absent from a response if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// Number of replicas, 1 to 7. Defaults to `replication_factor`.
    pub replicas: Option<u8>,
    /// Labels that a store needs. Labels with the same name are alternatives.
    pub require: Vec<String>,
    /// Labels that exclude a store.
    pub forbid: Vec<String>,
    /// Labels of the leader's store, most preferred first. Defaults to the setting.
    pub leader_preference: Vec<String>,
    /// The quota on the live keys and values under the prefix, before replication. A rule that has
    /// only a quota does not affect placement. Absent without a quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

/// A placement rule and its status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Rule {
    /// The rule's unique name.
    pub name: String,
    /// Its definition.
    #[serde(flatten)]
    pub spec: RuleSpec,
    /// The extent to which the cluster follows it.
    pub status: RuleStatus,
}

/// The extent to which the cluster follows a rule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RuleStatus {
    /// The summary.
    pub state: RuleState,
    /// Required number of voters per range.
    pub replicas: usize,
    /// The allowed stores that are not leaving the cluster.
    pub stores: Vec<u64>,
    /// Number of ranges, once they are split at the rules' bounds. Includes the system range if it
    /// follows this rule.
    pub ranges: usize,
    /// Number of those that need a split, a replica change or a leader transfer.
    pub pending_ranges: usize,
    /// Reasons why the rule cannot be satisfied.
    pub problems: Vec<String>,
    /// Conditions that need attention, but do not make the rule unsatisfiable.
    pub warnings: Vec<String>,
    /// The bytes that count toward `max_bytes`. Absent without a quota, or while unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
}

/// The response of `DELETE /v1/rules/{name}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RuleDeleted {
    /// Name of the rule.
    pub name: String,
}

named_enums! {
    /// The state of a placement rule.
    pub enum RuleState {
        /// All ranges follow the rule.
        Satisfied = "satisfied",
        /// The schedulers are changing some ranges.
        Converging = "converging",
        /// The schedulers cannot fix a range now.
        Blocked = "blocked",
        /// The current stores cannot satisfy the rule.
        Unsatisfiable = "unsatisfiable",
    }
}
