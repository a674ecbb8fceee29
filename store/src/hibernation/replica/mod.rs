//! Leadership of one replica: its Raft timers, and the mechanisms that replace them.
//!
//! openraft's heartbeat and election [`timers`] run only while they are needed. A replica
//! hibernates when it is idle ([`activity`]), and then runs neither ([`hibernate_state`]). These
//! mechanisms do the work of the timers (`docs/internals/hibernation.md`):
//!
//! * A hibernated leader keeps its lease through [`fortification`]: its followers promise not to
//!   vote against it, and their stores renew that promise for all ranges at once.
//! * When a leader's store fails, its followers [`wake`] and campaign one after another, in an
//!   order that differs from range to range ([`failover`]).
//! * A leader that has lost its quorum pauses its heartbeats, so that the followers that still hear
//!   it can elect another ([`check_quorum`]).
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
