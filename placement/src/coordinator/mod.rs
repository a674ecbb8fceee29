//! The leader's main loop, which processes heartbeats, advances operators and runs the schedulers.

pub mod event_loop;
pub mod leader_state;
pub mod member;
pub mod replica_checker;
