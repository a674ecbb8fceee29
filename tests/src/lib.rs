//! Test harness for clusters of real processes.
//!
//! [`Cluster`] runs servers on loopback addresses through the [`launcher`], and can kill them.
//! [`Client`] calls the router's HTTP API and [`Admin`] the placement driver's. [`Writers`]
//! generates write load and tracks the acknowledged writes.
//!
//! For Jepsen-style tests, [`netns_cluster::NetnsCluster`] runs each member in its own network
//! namespace. [`nemesis`] injects faults, [`workload::Workload`] records the clients' operations,
//! and [`history`] checks them for strict serializability. [`bank::Bank`] is a workload of
//! cross-range transfers whose total must never change. [`coordination`] covers leases, locks and
//! range operations.
#![forbid(unsafe_code)]

mod admin;
pub mod bank;
mod client;
mod cluster;
pub mod coordination;
mod dataset;
pub mod degraded;
pub mod disk_snapshot;
pub mod history;
pub mod launcher;
pub mod link_faults;
pub mod liveness;
pub mod machine;
pub mod metrics;
pub mod nemesis;
pub mod netns_cluster;
pub mod readiness;
pub mod replica_check;
mod tls_cluster;
mod transport;
mod watch;
pub mod workload;
mod writers;

pub use admin::{Admin, Range, check_tiling};
pub use client::{Client, HttpResponse};
pub use cluster::{Cluster, ClusterOptions, MemberInfo};
pub use dataset::{Dataset, unicode};
pub use launcher::MemberRole;
pub use tls_cluster::TlsCluster;
pub use transport::connect_grpc;
pub use watch::{SseBlock, WatchStream};
pub use writers::{WriteHistory, Writers};
