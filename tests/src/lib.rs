//! Clusters of real processes under test.
//!
//! [`Cluster`] is `holdfast up` in a temporary directory on free ports, with its members' pids to kill; [`Client`] speaks the
//! router's HTTP API, [`Admin`] the placement driver's; [`Writers`] put load on and remember what was acknowledged.
//!
//! [`netns_cluster::Site`] is a cluster whose every member has a network of its own; [`nemesis`] breaks it, while [`workload::Load`] records what
//! clients are told, and [`history`] holds that to the promises. [`bank::Bank`] does both for transactions over several ranges.
#![forbid(unsafe_code)]

mod admin;
pub mod bank;
mod client;
mod cluster;
mod dataset;
pub mod history;
pub mod liveness;
pub mod nemesis;
pub mod netns_cluster;
pub mod replica_check;
mod tls_cluster;
mod transport;
mod watch;
pub mod workload;
mod writers;

pub use admin::{Admin, Range, check_tiling};
pub use client::{Answer, Client};
pub use cluster::{Cluster, Member, Options};
pub use dataset::{Dataset, unicode};
pub use tls_cluster::Secured;
pub use watch::{Block, Watching};
pub use writers::{History, Writers};
