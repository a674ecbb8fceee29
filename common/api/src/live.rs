//! The server-sent events of `GET /v1/live`. The data of a `stats` event is a
//! [`StatsSample`](crate::stats::StatsSample).

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::operator::{Decision, Operator};
use crate::range::Range;
use crate::settings::Settings;
use crate::store::Store;

/// The data of a `state` event. A connection receives the full state first, and then changes. Empty
/// lists are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateUpdate {
    /// True for the first event of a connection.
    pub first: bool,
    /// True if the next event continues this update.
    pub more: bool,
    /// The server's time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The server. Absent after the first event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub about: Option<ServerInfo>,
    /// The cluster status. Absent if it is unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    /// The live settings. Absent if they are unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Settings>,
    /// New and changed stores.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<Store>,
    /// IDs of the stores that are no longer listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_stores: Vec<u64>,
    /// Up to 1,000 new and changed user ranges.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<Range>,
    /// IDs of the ranges that are no longer listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_ranges: Vec<u64>,
    /// New and changed operators.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operators: Vec<Operator>,
    /// IDs of the operators that are no longer listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_operators: Vec<u64>,
    /// New and changed decisions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub decisions: Vec<Decision>,
    /// IDs of the decisions that are no longer listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_decisions: Vec<u64>,
}

/// The placement member that sends the events.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServerInfo {
    /// Its Holdfast version.
    pub version: String,
    /// True if `holdfast up` started it, so that `/api/control` is available.
    pub has_launcher: bool,
}

/// The data of a `beat` event, which is a keepalive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Beat {
    /// The server's time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}
