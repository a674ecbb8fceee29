//! Raft integration: openraft with Holdfast's types, log storage and network transport.

pub mod fortification;
pub mod log;
pub mod metrics;
pub mod network;
pub mod rollback;
pub mod types;
