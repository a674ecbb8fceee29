//! Hibernation (quiescence): all replicas of a range stop their Raft timers together and keep
//! serving requests.
//!
//! A Raft group ticks and sends heartbeats for two reasons: to renew the leader's read lease and to
//! detect leader failure. A quorum can confirm leadership on demand instead. Leader failure can be
//! detected per *store*, with one ping for all the ranges that two stores share.
//! `docs/internals/hibernation.md` describes the protocol and its failure modes. In short:
//!
//! - A leader that has been stable for a while asks its followers to stop their timers
//!   (`loops::quiesce`) and stops its own once all agree. Replicas on unreachable stores are
//!   skipped.
//! - Hibernated replicas handle reads, writes and their own leader's messages without waking. Any
//!   other request or Raft message wakes them (`Replica::wake`), and so do requests that make no
//!   progress ([`replica::activity`]).
//! - Hibernated leaders serve lease reads based on support from their followers' stores
//!   ([fortification](replica::fortification)). A few also keep the lease for writes
//!   (`loops::lease_renewal`).
//! - Each store pings the stores that its hibernated replicas depend on, and wakes those whose
//!   leader's store failed or restarted (`loops::failure_detector`, [`state::liveness`],
//!   `loops::wake_queue`), unless this store itself may be stalled (`loops::stall_guard`). The same
//!   detector triggers fast failover for active replicas.
//! - With too many active replicas, these rules change to reduce their number
//!   ([`state::overload`]).
//!
//! The decisions are pure functions ([`replica::policy`]). Only fortification affects safety:
//! hibernation changes no term, log or lease, and leases expire by the clock whether or not a
//! replica hibernates.
//!
//! The three parts belong to different layers of the crate, and each imports only the earlier ones:
//!
//! 1. [`state`]: the store-wide state, which `StoreContext` holds.
//! 2. [`replica`]: the state and the transitions of one replica, as methods of `Replica`.
//! 3. [`loops`]: the store's background loops and RPC handlers, which trigger the transitions.

pub(crate) mod loops;
pub(crate) mod replica;
pub(crate) mod state;
