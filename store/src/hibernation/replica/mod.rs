//! Leadership of one replica: its Raft timers, and the mechanisms that replace them.
//!
//! openraft's heartbeat and election [`timers`] run only while they are needed. A hibernated
//! replica runs neither ([`hibernate_state`], [`activity`]), and a hibernated leader keeps its
//! lease through [`fortification`]. When a leader's store fails, its followers [`wake`] and
//! campaign in rank order ([`failover`]). A leader that has lost its quorum lets them do so
//! ([`check_quorum`]).
//!
//! The decisions are pure functions ([`policy`]). The store-wide loops that trigger them are in
//! [`loops`](super::loops).

pub(crate) mod activity;
pub(crate) mod check_quorum;
pub(crate) mod failover;
pub(crate) mod fortification;
pub(crate) mod hibernate_state;
pub(crate) mod policy;
pub(crate) mod timers;
pub(crate) mod wake;
