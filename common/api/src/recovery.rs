//! Unsafe recovery of ranges that have permanently lost their quorum.

use serde::{Deserialize, Serialize};

use crate::key::Span;
use crate::operator::{LogPosition, Operator, OperatorState};

/// The body of `POST /v1/recover` and `POST /v1/ranges/{id}/recover`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RecoveryRequest {
    /// IDs of the stores that are permanently lost.
    pub lost_stores: Vec<u64>,
    /// Recreates ranges that have no surviving replica as empty ranges.
    #[serde(default)]
    pub create_empty: bool,
}

/// The plan of an unsafe recovery, and the operators that execute it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Recovery {
    /// The assessment of each affected range.
    pub items: Vec<RangeRecovery>,
    /// A description of the data that can be lost.
    pub warning: String,
    /// The started operators. Absent for a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operators: Option<Vec<Operator>>,
    /// The state of the first operator. Absent for a dry run and for `POST /v1/recover`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<OperatorState>,
}

/// The assessment of one range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RangeRecovery {
    /// The range.
    pub range_id: u64,
    /// Its bounds according to the range map.
    #[serde(flatten)]
    pub span: Span,
    /// The action to take.
    pub verdict: RecoveryVerdict,
    /// The explanation of any verdict but `recover`.
    pub reason: Option<String>,
    /// Its bounds after the recovery. Absent if it is not recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keeps: Option<Span>,
    /// The store on which it restarts.
    pub from_store: Option<u64>,
    /// Its surviving replicas, most up to date first.
    pub survivors: Vec<Survivor>,
    /// Number of entries by which the chosen survivor lagged in the lost leader's last report.
    pub last_known_lag_entries: Option<u64>,
    /// The operator that recovers it.
    pub operator_id: Option<u64>,
}

/// A surviving replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Survivor {
    /// Its store.
    pub store_id: u64,
    /// The replica ID.
    pub replica_id: u64,
    /// The last entry of its log.
    pub log_end: LogPosition,
}

named_enums! {
    /// The action that an unsafe recovery takes for a range.
    pub enum RecoveryVerdict {
        /// None, because the range still has a quorum.
        HasQuorum = "has_quorum",
        /// None, because the range cannot be recovered yet.
        Wait = "wait",
        /// None, because no replica survived.
        Gone = "gone",
        /// Restarts the range from a survivor.
        Recover = "recover",
        /// Recreates the range without data.
        RecreateEmpty = "recreate_empty",
    }
}
