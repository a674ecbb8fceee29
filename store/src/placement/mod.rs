//! The store's connection to the placement driver: registration, the range map and heartbeats.

pub(crate) mod client;
pub(crate) mod heartbeat;
pub(crate) mod utilization;
