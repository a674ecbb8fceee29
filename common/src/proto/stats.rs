//! The statistics for the console. Every process reports its totals to the placement leader, which
//! keeps a *history* of samples and events. The other placement members copy that history.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::stats::ProcessStats;

/// Interval between the reports of a process, and between the leader's samples.
pub const STATS_INTERVAL: Duration = Duration::from_secs(2);

/// A process's periodic report. The response is the time until the next one, in milliseconds. The
/// leader chooses that time so that all processes report together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatsReport {
    /// The address under which a router registers. The handshake identifies the other roles.
    pub router: Option<String>,
    /// The totals.
    pub stats: ProcessStats,
}

/// A list in the history that the placement members keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HistorySeries {
    /// A sample for each [`STATS_INTERVAL`].
    Recent,
    /// A sample for each minute.
    Minutes,
    /// A sample for every five minutes.
    FiveMinutes,
    /// The events of the cluster.
    Events,
}

/// A follower's request for the items that it lacks: the time of its newest item in each series.
pub type HistoryRequest = BTreeMap<HistorySeries, u64>;

/// An item of the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryItem {
    /// The series that it belongs to.
    pub series: HistorySeries,
    /// Its time, in Unix milliseconds. It is unique within the series.
    pub at_ms: u64,
    /// The item. A sample is stored as the admin API returns it.
    pub json: Bytes,
}
