//! Raft: openraft bound to Holdfast's types, storage and wire.

pub mod fortification;
pub mod log;
pub mod metrics;
pub mod network;
pub mod types;
