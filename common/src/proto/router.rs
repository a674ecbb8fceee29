//! Requests from routers to the placement driver: membership, cluster health and `/leave`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::proto::placement::Capacity;
use crate::proto::timing::StoreTiming;
use crate::types::ids::{RangeId, StoreId};
use crate::types::principal::PrincipalId;
use crate::types::version::{VersionReport, VersionState};

/// Interval between the heartbeats of a router.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of slow requests in a heartbeat.
pub const MAX_SLOW_REQUESTS: usize = 16;

/// A router's status report. It also registers the router, if necessary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterHeartbeat {
    /// HTTP address, as `host:port`. The placement driver replaces a wildcard host with the source
    /// address of the connection.
    pub address: String,
    /// Chosen at random at each process start.
    pub incarnation: u64,
    /// The reason why the router's `/ready` fails, if it does.
    pub not_ready: Option<String>,
    /// The version of the access rules in force. A change triggers a heartbeat.
    pub access_version: u64,
    /// Stores that hold replicas and do not respond to this router.
    pub unreachable_stores: BTreeSet<StoreId>,
    /// Slow requests since the last heartbeat, oldest first. At most [`MAX_SLOW_REQUESTS`].
    pub slow_requests: Vec<SlowRequest>,
    /// The router's release and versions.
    pub versions: VersionReport,
}

/// An entry of the slow-request log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Time of the response, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The `x-request-id` of the response.
    pub request_id: String,
    /// The trace ID in hexadecimal, if the request was sampled.
    pub trace_id: Option<String>,
    /// The principal to which the entry is charged.
    pub owner: PrincipalId,
    /// That principal's name.
    pub principal: String,
    /// The operation, such as `put`, or the gRPC method.
    pub op: String,
    /// The HTTP status or its gRPC equivalent, or 499 if the client disconnected.
    pub status: u16,
    /// The first key that the request accessed, possibly truncated.
    pub key: Vec<u8>,
    /// The latency and its parts.
    pub us: Latency,
    /// Number of calls to stores.
    pub calls: u64,
    /// Number of those calls that failed.
    pub failures: u64,
    /// The longest calls, in the order of their start.
    pub attempts: Vec<SlowCall>,
}

/// The latency of a request, in microseconds. The parts add up to the total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// Time from the request headers to the response headers.
    pub total: u64,
    /// Time without a call in flight.
    pub router: u64,
    /// Time in calls that no store accounts for.
    pub network: u64,
    /// Time on stores, including calls to the sequencer.
    pub store: u64,
}

/// A call that a [`SlowRequest`] made to a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowCall {
    /// The kind of call, such as `write`.
    pub name: String,
    /// The destination, or `None` for the system range.
    pub target: Option<(RangeId, StoreId)>,
    /// Start, in microseconds after the start of the request.
    pub start_us: u64,
    /// Duration, in microseconds.
    pub us: u64,
    /// The reason why the call failed, if it did.
    pub failed: Option<String>,
    /// The timing that the store reported.
    pub store: Option<StoreTiming>,
}

/// The response to a [`RouterHeartbeat`]. The router reports it to etcd clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// The address under which this router is registered.
    pub address: String,
    /// Addresses of the routers that are not down, sorted.
    pub routers: Vec<String>,
    /// Approximate bytes of the current keys and values, without history and replication.
    pub data_bytes: u64,
    /// Free disk space of all stores in bytes, divided by the number of replicas of a range.
    pub available_bytes: u64,
    /// True if a store rejects puts for lack of space.
    pub has_full_store: bool,
    /// The cluster version.
    pub version: VersionState,
}

/// A store, as the admin API lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSummary {
    /// The store.
    pub id: StoreId,
    /// Its name.
    pub name: String,
    /// Its RPC address.
    pub rpc_address: String,
    /// Its state, such as `up` or `decommissioning`.
    pub state: String,
    /// Number of replicas, without the sequencer's.
    pub replicas: u64,
    /// Number of ranges that it leads.
    pub leaders: u64,
    /// Its disk space.
    pub capacity: Capacity,
}

/// The placement leader's assessment of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthResponse {
    /// `ok`, `degraded` or `critical`.
    pub health: String,
    /// Reasons why the health is not `ok`, most severe first.
    pub reasons: Vec<String>,
}

/// Decommissions a store on behalf of a client. Not `Debug`, because it contains a secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct LeaveRequest {
    /// Name, ID or RPC address of the store.
    pub store: String,
    /// The client's `Authorization` header. The placement driver checks it, because a router has no
    /// admin rights of its own.
    pub authorization: Option<String>,
    /// ID of the client's request, for the audit log.
    pub request_id: String,
}

/// The response to a [`LeaveRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaveResponse {
    /// This store is being decommissioned.
    Accepted(StoreId),
    /// The request has no admin token.
    Denied,
    /// No store matches.
    NotFound,
    /// The cluster cannot do without the store, for this reason.
    Rejected(String),
}
