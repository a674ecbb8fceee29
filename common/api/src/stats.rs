//! Traffic and latency statistics, the heatmap and the slow-request log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::key::{Key, Span};

/// A sample of `GET /v1/stats` or `GET /v1/stats/recent`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StatsSample {
    /// End of the interval, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The statistics of the interval.
    #[serde(flatten)]
    pub interval: IntervalStats,
    /// The statistics of the last minute. Absent except in the newest of the recent samples.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_minute: Option<IntervalStats>,
}

/// Rates and latencies over an interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IntervalStats {
    /// Length of the interval.
    pub seconds: f64,
    /// Number of routers that have reported.
    pub routers: usize,
    /// Client traffic through all routers.
    pub traffic: Traffic,
    /// Request latency by class: `read`, `write`, `batch`, `scan` and `other`.
    pub latency: BTreeMap<String, Latency>,
    /// Latency on all stores by stage, such as `fsync`.
    pub stages: BTreeMap<String, Latency>,
    /// Share of the Raft entries, 0 to 1, whose leader was outside the sequencer's zone. A store
    /// without a zone label is a zone of its own. Null if there were no entries.
    #[serde(default)]
    pub cross_zone_share: Option<f64>,
    /// The statistics of each store.
    pub stores: Vec<StoreStats>,
    /// The resource usage of each process.
    pub processes: Vec<ProcessUsage>,
}

/// Client traffic, per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Traffic {
    /// Reads.
    pub reads: f64,
    /// Writes.
    pub writes: f64,
    /// Scans.
    pub scans: f64,
    /// Failed operations.
    pub failed: f64,
    /// Request bytes.
    pub bytes_in: f64,
    /// Response bytes.
    pub bytes_out: f64,
}

/// The load of one user, per second and summed over the routers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserUsage {
    /// Requests, counted as in rate limits. Includes rejected ones.
    pub requests: f64,
    /// Request bytes.
    pub bytes_in: f64,
    /// Response bytes.
    pub bytes_out: f64,
    /// Share of the time, 0 to 1, with rejected or delayed requests on the most throttled router.
    pub throttled: f64,
}

/// A latency distribution, or null if nothing was measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Latency(pub Option<LatencySummary>);

/// A latency distribution, in seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LatencySummary {
    /// Number of measurements.
    pub count: f64,
    /// The mean.
    pub mean: f64,
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
}

/// The statistics of one store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoreStats {
    /// The store ID.
    pub id: u64,
    /// Keys written per second.
    pub writes: f64,
    /// Latency by stage.
    pub stages: BTreeMap<String, Latency>,
}

/// The resource usage of one process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProcessUsage {
    /// The process.
    #[serde(flatten)]
    pub process: Process,
    /// Mean CPU usage.
    pub cpu_cores: f64,
    /// The largest resident set size in the interval.
    pub memory_bytes: u64,
}

/// A process of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(tag = "role", content = "id", rename_all = "snake_case")]
pub enum Process {
    /// A router, by address.
    Router(String),
    /// A store, by ID.
    Store(u64),
    /// A placement member, by name.
    Placement(String),
    /// A server, by name. Its three roles are not listed separately.
    Server(String),
}

/// The response of `GET /v1/heatmap`: load by key range and time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Heatmap {
    /// The measured rate.
    pub metric: HeatmapMetric,
    /// `operations_per_second` or `bytes_per_second`.
    pub unit: String,
    /// The bounds of each bucket, in key order.
    pub buckets: Vec<Span>,
    /// Start of each column, in seconds since the Unix epoch.
    pub times: Vec<u64>,
    /// Length of each column.
    pub seconds: Vec<u64>,
    /// Mean rate, indexed by column and then by bucket.
    pub values: Vec<Vec<f64>>,
}

/// An entry of `GET /v1/slow-requests`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlowRequest {
    /// The entry's ID, which increases monotonically.
    pub id: u64,
    /// Time of the response, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Address of the router.
    pub router: String,
    /// The `x-request-id` of the response.
    pub request_id: String,
    /// The trace ID in hexadecimal, if the request was sampled.
    pub trace_id: Option<String>,
    /// The client's name.
    pub principal: String,
    /// The operation, such as `put`, or the gRPC method.
    pub op: String,
    /// The HTTP status or its gRPC equivalent, or 499 if the client disconnected.
    pub status: u16,
    /// The first key that the request accessed, possibly truncated.
    #[serde(flatten)]
    pub key: Key,
    /// The latency and its parts.
    pub us: RequestLatency,
    /// Number of calls to stores.
    pub calls: u64,
    /// Number of those calls that failed.
    pub failures: u64,
    /// The longest calls, in the order of their start.
    pub attempts: Vec<SlowCall>,
}

/// The latency of a request, in microseconds. The parts add up to the total.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RequestLatency {
    /// Time from the request headers to the response headers.
    pub total: u64,
    /// Time without a call in flight.
    pub router: u64,
    /// Time in calls that no store accounts for.
    pub network: u64,
    /// Time on stores, including calls to the sequencer.
    pub store: u64,
}

/// A call that a slow request made to a store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlowCall {
    /// The kind of call, such as `write`.
    pub call: String,
    /// The range, or null for the system range.
    pub range_id: Option<u64>,
    /// The store, or null for the system range.
    pub store_id: Option<u64>,
    /// Start, in microseconds after the start of the request.
    pub start_us: u64,
    /// Duration, in microseconds.
    pub us: u64,
    /// The reason why the call failed, if it did.
    pub failed: Option<String>,
    /// The duration of each stage on the store, such as `wait_us`.
    pub store: BTreeMap<String, u64>,
}

named_enums! {
    /// A rate that the heatmap records.
    pub enum HeatmapMetric {
        /// Reads per second.
        Reads = "reads",
        /// Writes per second.
        Writes = "writes",
        /// Bytes read per second.
        ReadBytes = "read_bytes",
        /// Bytes written per second.
        WrittenBytes = "written_bytes",
    }
}
