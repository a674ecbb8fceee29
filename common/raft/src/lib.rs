//! Raft support for the stores and the placement driver: openraft with Holdfast's
//! types, log storage and network transport.
//!
//! # Modules
//! * [`types`] configures openraft with Holdfast's IDs, entries and snapshots.
//! * [`log`] stores the Raft logs of all groups of a process, with group commit.
//! * [`network`] carries Raft messages and snapshots over the internal RPC.
//! * [`fortification`] lets a leader keep its lease without heartbeats for each group.
//! * [`rollback`] detects a disk that has returned to an earlier state.
//! * [`metrics`] declares the metrics of the log and the network.

#![forbid(unsafe_code)]

pub mod fortification;
pub mod log;
pub mod metrics;
pub mod network;
pub mod rollback;
pub mod types;
