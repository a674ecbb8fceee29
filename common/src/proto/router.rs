//! Requests from routers to the placement driver: membership, cluster health and `/leave`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::proto::placement::Capacity;
use crate::types::ids::StoreId;

/// Interval between the heartbeats of a router.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Stores that hold replicas and do not respond to this router.
    pub unreachable_stores: BTreeSet<StoreId>,
}

/// The response to a [`RouterHeartbeat`]. The router reports it to etcd clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// The address under which this router is registered.
    pub address: String,
    /// Addresses of the routers that are not down, sorted.
    pub routers: Vec<String>,
    /// Disk space that all stores use, in bytes.
    pub used_bytes: u64,
    /// True if a store rejects puts for lack of space.
    pub has_full_store: bool,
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
