//! The leader's main loop, which processes heartbeats, advances operators, runs the schedulers and
//! reconciles the placement group's membership.

pub(crate) mod access;
pub mod event_loop;
pub mod leader_state;
pub mod member;
mod message_cache;
pub(crate) mod observe;
mod pacing;
pub mod reconcile;
pub mod replica_checker;
