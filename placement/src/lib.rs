//! The placement driver: owner of the range map and scheduler of the cluster, like TiKV's PD.
//!
//! It tracks the ranges and the locations of their replicas, and plans every change to them. Its
//! state is a Raft-replicated state machine on 1, 3 or 5 members. It is not on the data path.
//!
//! # Modules
//! The modules form layers, listed from the bottom up. Each imports only modules listed before it.
//!
//! State and decisions:
//! * [`operator`] defines operators, which are planned changes to a range, and their steps.
//! * [`fsm`] holds the replicated state (range map, stores, members, operators, settings and access
//!   rules), the commands that change it, and the Raft state machine.
//! * [`plan`] turns requested changes into operator steps, on the leader.
//! * [`cluster`] is the leader's in-memory view of the cluster, built from store heartbeats.
//! * [`execution`] derives an operator's next command and its progress from that view.
//! * [`schedule`] holds the schedulers, which decide which operators to start.
//! * [`stats`] keeps the key heatmap and the cluster-wide statistics for the console.
//!
//! The member process:
//! * [`config`] is the startup configuration, and [`metrics`] defines the Prometheus metrics.
//! * [`membership`] runs the placement Raft group: member identity, bootstrap and joining.
//! * [`coordinator`] is the leader's main loop and its volatile state.
//! * [`recovery`] handles the loss of a range's quorum or of a store's data.
//! * [`api`] serves the admin HTTP API and the console.
//! * [`server`] starts and stops the process and serves the RPCs of stores and routers.
//!
//! See `docs/internals/placement.md` for how they work together.
#![forbid(unsafe_code)]

pub mod api;
pub mod cluster;
pub mod config;
pub mod coordinator;
pub mod execution;
pub mod fsm;
pub mod membership;
pub mod metrics;
pub mod operator;
pub mod plan;
pub mod recovery;
pub mod schedule;
pub mod server;
pub mod stats;

#[cfg(test)]
mod tests;

pub use self::config::Config;
pub use self::server::error::Error;
pub use self::server::process::run;
