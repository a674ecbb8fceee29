//! The statistics that each process reports to the placement leader, for the console.
//!
//! All numbers are totals since the process started. A lost or repeated report is therefore
//! harmless, and the leader computes rates from the difference between two reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The upper bounds of the latency buckets, in seconds: 0.1 ms to 10 s in 16 steps.
pub const LATENCY_BOUNDS: [f64; 16] = [
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512,
    1.0, 3.2, 10.0,
];

/// The number of latency buckets. The last one has no upper bound.
pub const LATENCY_BUCKETS: usize = LATENCY_BOUNDS.len() + 1;

/// The totals of one process. A server reports those of all its roles together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessStats {
    /// Chosen at random at each process start. The totals then start at zero.
    pub incarnation: u64,
    /// The counters. A missing one is zero.
    pub counts: BTreeMap<Count, u64>,
    /// A router's request latencies.
    pub requests: BTreeMap<RequestClass, Latencies>,
    /// A store's latencies.
    pub stages: BTreeMap<Stage, Latencies>,
    /// A router's heaviest clients. A client's totals start at zero whenever it joins these.
    pub users: BTreeMap<UsageLabel, UserTotals>,
    /// The current resident memory, in bytes.
    pub memory_bytes: u64,
    /// The earliest expiry time of the process's certificates, in Unix milliseconds.
    pub certificate_expiry_ms: Option<u64>,
}

/// A counter.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::VariantArray,
)]
pub enum Count {
    /// Keys that clients have read.
    Reads,
    /// Keys that clients have written.
    Writes,
    /// Scans by clients.
    Scans,
    /// Operations that have failed with status 429 or 5xx.
    Failed,
    /// Bytes of the clients' request bodies.
    BytesIn,
    /// Bytes of the response bodies.
    BytesOut,
    /// Keys that a store has written as a leader.
    StoredKeys,
    /// CPU time, in microseconds.
    CpuMicros,
}

/// A class of client requests.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::VariantArray,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum RequestClass {
    /// A read of one key.
    Read,
    /// A put or delete of one key.
    Write,
    /// A batch or a transaction.
    Batch,
    /// A scan.
    Scan,
    /// Any other request.
    Other,
}

/// The stages of a write on a store, in pipeline order, followed by the totals.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::VariantArray,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Stage {
    /// The wait for a Raft entry.
    ProposeWait,
    /// A request for revisions.
    Sequencer,
    /// An append to the Raft log.
    LogAppend,
    /// An fsync of the WAL.
    Fsync,
    /// A follower's acknowledgement.
    FollowerAck,
    /// The commit of an entry. The leader records this once for each write entry.
    LogCommit,
    /// The wait between commit and apply.
    ApplyWait,
    /// The application of an entry.
    Apply,
    /// A whole write.
    Write,
    /// A whole point read.
    Read,
}

/// A latency histogram.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latencies {
    /// The observations in each bucket of [`LATENCY_BOUNDS`]. They are not cumulative.
    pub buckets: [u64; LATENCY_BUCKETS],
    /// The sum of all observations, in nanoseconds.
    pub sum_nanos: u64,
}

/// The clients whose usage a router counts together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UsageLabel {
    /// A user, or a certificate that has all rights without being a user.
    Id(u64),
    /// The clients without a credential.
    Anonymous,
    /// All clients that are not among the heaviest.
    Other,
}

/// The usage of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserTotals {
    /// Requests, counted as in rate limits.
    pub requests: u64,
    /// Bytes of request bodies.
    pub bytes_in: u64,
    /// Bytes of response bodies.
    pub bytes_out: u64,
    /// Time during which a rate limit has rejected or delayed requests, in microseconds.
    pub throttled_micros: u64,
}
