//! The placement driver: owner of the map of the key space.
//!
//! It knows which ranges there are, where their replicas live, and plans every change to that. Its state is a replicated
//! state machine of its own, on 1, 3 or 5 members; data is read and written without it.
//!
//! - **Pure**, in which everything is decided: [`fsm::access`] (who may do what), [`fsm::state`] and [`fsm::command`] (what all members agree on and how it changes),
//!   [`fsm::range_map`], [`operator`] (planned changes), [`cluster::reports`], [`cluster::view`] and [`stats::heatmap`] (what the leading member sees), [`schedule`]
//!   (what it would change), [`coordinator::replica_checker`] (what it puts right).
//! - **The member**: [`membership::identity`] and [`membership::bootstrap`] (who it is, how it comes in), [`fsm::state_machine`] and [`fsm::snapshot`] (the state
//!   under Raft), [`membership::raft_group`], [`membership::member_list`] and [`membership::reconcile`] (the members of the group itself), [`coordinator::leader_state`] and [`coordinator::event_loop`] (what the
//!   leading member has and does).
//! - **The outside**: [`server::service`] (RPC), [`server::map_watch`] (the stream of changes), [`api`] (HTTP), [`metrics`], [`stats::scrape`]
//!   (the metrics of the others, for the console).
//!
//! `docs/internals/placement.md` tells how these work together.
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
pub use self::server::process::{Error, Render, run};
