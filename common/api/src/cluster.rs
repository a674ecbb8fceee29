//! Cluster status, placement members and routers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::backup::BackupStatus;
use crate::range::{CheckReport, RangeHealth, ReplicaRole};
use crate::store::StoreState;

/// The response of `GET /v1/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Cluster {
    /// The cluster ID, in decimal.
    pub id: String,
    /// The severity of the worst problem.
    pub health: HealthStatus,
    /// The `reason` of each problem.
    pub reasons: Vec<String>,
    /// The failed health checks, most severe first.
    pub problems: Vec<HealthProblem>,
    /// Risks that do not affect `health`, such as certificates that expire within 14 days.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Name of the placement leader.
    pub leader: String,
    /// Holdfast version of the placement leader.
    pub version: String,
    /// True if `holdfast up` started the cluster, so that `/api/control` is available.
    pub has_launcher: bool,
    /// The placement members.
    pub members: Vec<Member>,
    /// The registered routers.
    pub routers: Vec<Router>,
    /// The system range, or null until it is created.
    pub sequencer: Option<Sequencer>,
    /// Totals for the whole cluster.
    pub counts: Counts,
    /// Number of stores in each state that occurs.
    pub stores: BTreeMap<StoreState, usize>,
    /// Number of user ranges in each state that occurs.
    pub ranges: BTreeMap<RangeHealth, usize>,
    /// Number of user ranges that are known to have too few live voters.
    pub under_replicated_ranges: usize,
    /// Number of key spans for which no range is known.
    pub unknown_spans: usize,
    /// The ranges whose replicas failed a consistency check.
    pub divergent_ranges: Vec<CheckReport>,
    /// The setting of the same name.
    pub replication_factor: u8,
    /// The latest reported backup.
    pub backup: Option<BackupStatus>,
    /// True once the placement leader has the stores' reports and the sequencer's replicas are not
    /// changing.
    pub settled: bool,
    /// True while load is spread because a store is or was recently busy. Otherwise the leaders of
    /// written ranges gather on the store that leads the sequencer.
    pub spreading: bool,
}

/// A failed health check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HealthProblem {
    /// Name of the check, such as `store_not_up`.
    pub check: String,
    /// The health that this problem alone would cause.
    pub severity: HealthStatus,
    /// Description for administrators.
    pub reason: String,
}

/// Totals for a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Counts {
    /// Number of stores that have not been removed.
    pub stores: usize,
    /// Number of user ranges.
    pub ranges: usize,
    /// Number of replicas of user ranges.
    pub replicas: usize,
    /// Number of running operators.
    pub operators: usize,
}

/// A member of the placement driver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Member {
    /// The member ID.
    pub id: u64,
    /// The member's unique name.
    pub name: String,
    /// Its role in the placement driver's Raft group.
    pub role: MemberRole,
    /// True if it responds to the placement leader.
    pub reachable: bool,
    /// Its RPC address.
    pub rpc: String,
    /// Its HTTP address.
    pub http: String,
    /// True if it is part of a server, whose store and router have the same name.
    pub server: bool,
}

/// A process to scrape, in the format of Prometheus's HTTP service discovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScrapeTarget {
    /// One address, as `HOST:PORT`.
    pub targets: Vec<String>,
    /// `__scheme__`, and for relabeling `__meta_holdfast_name`, `__meta_holdfast_role` (`server`,
    /// `placement`, `store` or `router`) and `__meta_holdfast_zone`.
    pub labels: std::collections::BTreeMap<String, String>,
}

/// A registered router.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Router {
    /// Its name. Separate routers may share one.
    pub name: String,
    /// The address under which it is registered.
    pub address: String,
    /// Its liveness.
    pub state: RouterState,
}

/// The system range, which allocates revisions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sequencer {
    /// The range ID.
    pub range_id: u64,
    /// The store of its leader, if that store responds and the range has a quorum.
    pub leader_store: Option<u64>,
    /// Its replicas.
    pub replicas: Vec<SequencerReplica>,
    /// Current number of voters.
    pub voters: usize,
    /// Required number of voters.
    pub target_voters: usize,
    /// Its health.
    pub state: RangeHealth,
}

/// A replica of the system range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SequencerReplica {
    /// The replica ID.
    pub id: u64,
    /// Its store.
    pub store_id: u64,
    /// Its Raft role.
    pub role: ReplicaRole,
}

/// The body of `POST /v1/placement/transfer-leader`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TransferLeaderRequest {
    /// Name of the member that becomes leader.
    pub to: String,
}

/// The response of `POST /v1/placement/transfer-leader`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaderTransferred {
    /// Name of the new leader.
    pub leader: String,
    /// Always `done`.
    pub state: Outcome,
}

/// The body of `POST /v1/placement/add`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddMembersRequest {
    /// The new members as `NAME=RPC`. The resulting total must be 1, 3 or 5.
    pub members: Vec<String>,
}

/// The response of `POST /v1/placement/add`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MembersAdded {
    /// All members as `NAME=RPC`, in the order to use for `--members`.
    pub members: Vec<String>,
    /// Always `added`.
    pub state: Outcome,
}

/// The body of `POST /v1/placement/remove`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveMemberRequest {
    /// Name of the member.
    pub name: String,
}

/// The response of `POST /v1/placement/remove`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberRemoved {
    /// Name of the member.
    pub name: String,
    /// Always `removed`.
    pub state: Outcome,
}

/// The body of `POST /v1/routers/remove`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveRouterRequest {
    /// Address of the router.
    pub address: String,
}

/// The response of `POST /v1/routers/remove`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RouterRemoved {
    /// Address of the router.
    pub address: String,
    /// Always `removed`.
    pub state: Outcome,
}

/// The response of `GET /health` and `GET /ready`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Probe {
    /// `ok` or `ready`, or the reason why the member is not ready.
    pub status: String,
}

/// The response of `GET /v1/readiness`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Readiness {
    /// The processes that the responding member knows. Without a leader, the list may be outdated.
    pub processes: Vec<ProcessReadiness>,
    /// The problems that follow from `processes`, most severe first. Unless one is critical, the
    /// health of a cluster without a placement leader is unknown.
    #[serde(default)]
    pub problems: Vec<HealthProblem>,
}

impl Readiness {
    /// Maximum number of processes named in one reason. The rest are only counted.
    const MAX_LISTED: usize = 8;

    /// Derives the problems from the readiness of the processes.
    pub fn new(processes: Vec<ProcessReadiness>) -> Self {
        let mut problems = Vec::new();

        // A router that does not respond may still serve its clients.
        let routers = processes.iter().filter(|process| process.is_router());
        if routers.filter_map(|router| router.ready).max() == Some(false) {
            problems.push(HealthProblem {
                check: "no_router".to_owned(),
                severity: HealthStatus::Critical,
                reason: "requests fail on every router that responds".to_owned(),
            });
        }

        let unreachable = processes.iter().filter(|process| process.ready.is_none());
        let mut names = Vec::from_iter(unreachable.map(|it| format!("{} {}", it.role, it.name)));
        let count = names.len();
        if count > Self::MAX_LISTED {
            names.truncate(Self::MAX_LISTED);
            names.push(format!("and {} more", count - Self::MAX_LISTED));
        }
        if count > 0 {
            let them = if count == 1 { "it" } else { "them" };
            problems.push(HealthProblem {
                check: "process_unreachable".to_owned(),
                severity: HealthStatus::Degraded,
                reason: format!(
                    "cannot reach {}: start {them} or repair the network, and do not restart the \
                     others. If a majority is permanently lost, see \
                     docs/operations/unsafe-recovery.md",
                    names.join(", ")
                ),
            });
        }
        Self {
            processes,
            problems,
        }
    }
}

/// The result of requesting one process's `/ready`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProcessReadiness {
    /// `server`, `placement`, `store` or `router`.
    pub role: String,
    /// The name of the process, or the address of a router.
    pub name: String,
    /// True if it is ready, or null if it did not respond.
    pub ready: Option<bool>,
    /// The reason why it is not ready.
    pub reason: Option<String>,
}

impl ProcessReadiness {
    /// Returns true if the process serves clients.
    pub fn is_router(&self) -> bool {
        matches!(&*self.role, "router" | "server")
    }
}

named_enums! {
    /// Overall health, in increasing severity.
    #[derive(Default)]
    pub enum HealthStatus {
        /// There is no problem. Any one server may be stopped, or any one of three or more zones,
        /// unless the cluster is configured without that redundancy.
        #[default]
        Ok = "ok",
        /// No data is known to be unavailable, but there is a problem.
        Degraded = "degraded",
        /// Some data cannot be read or written, or is inconsistent.
        Critical = "critical",
    }

    /// The Raft role of a placement member.
    pub enum MemberRole {
        /// The leader.
        Leader = "leader",
        /// A voter other than the leader.
        Follower = "follower",
        /// Receives the log, but does not vote.
        Learner = "learner",
        /// Is being added or promoted.
        Joining = "joining",
        /// Is being removed.
        Leaving = "leaving",
    }

    /// The liveness of a router.
    pub enum RouterState {
        /// Serves requests.
        Up = "up",
        /// Is running, but rejects requests.
        NotReady = "not_ready",
        /// Has not sent a heartbeat to the new placement leader yet.
        Unknown = "unknown",
        /// Stopped sending heartbeats without deregistering.
        Down = "down",
    }

    /// The result of a change to the members or routers.
    pub enum Outcome {
        /// Leadership was transferred.
        Done = "done",
        /// The members were added.
        Added = "added",
        /// The member or router was removed.
        Removed = "removed",
    }
}
