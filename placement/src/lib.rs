//! The placement driver: owner of the range map and scheduler of the cluster, like TiKV's PD.
//!
//! It tracks the ranges and the locations of their replicas, and plans every change to them. Its
//! state is a Raft-replicated state machine on 1, 3 or 5 members. It is not on the data path.
//!
//! - **Decision logic**, which performs no I/O: [`fsm::access`] (access control), [`fsm::state`]
//!   and [`fsm::command`] (the replicated state and its transitions), [`fsm::range_map`],
//!   [`operator`] (planned changes), [`cluster::reports`], [`cluster::view`] and [`stats::heatmap`]
//!   (the leader's view of the cluster), [`schedule`] (schedulers) and
//!   [`coordinator::replica_checker`] (replica GC and re-creation).
//! - **The member process**: [`membership::identity`] and [`membership::bootstrap`] (data
//!   directory, bootstrap and join), [`fsm::state_machine`] and [`fsm::snapshot`] (the Raft state
//!   machine), [`membership::raft_group`], [`membership::member_list`] and
//!   [`membership::reconcile`] (the placement Raft group and its membership),
//!   [`coordinator::leader_state`] and [`coordinator::event_loop`] (the leader's volatile state and
//!   main loop).
//! - **Interfaces**: [`server::service`] (RPC), [`server::map_watch`] (the range map stream),
//!   [`api`] (HTTP), [`metrics`] and [`stats::scrape`] (cluster-wide statistics for the console).
//!
//! See `docs/internals/placement.md` for how they work together.
#![forbid(unsafe_code)]

pub mod api;
pub mod cluster;
pub mod coordinator;
pub mod fsm;
pub mod membership;
pub mod metrics;
pub mod operator;
pub mod recovery;
pub mod schedule;
pub mod server;
pub mod stats;

#[cfg(test)]
mod tests;

pub use self::server::config::Config;
pub use self::server::process::{Error, RenderMetrics, run};
