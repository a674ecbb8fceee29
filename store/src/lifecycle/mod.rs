//! Crash-safe changes to the set of replicas on disk: startup recovery, destruction, merge cleanup
//! and unsafe recovery.

pub(crate) mod created_replicas;
pub mod destroy;
pub mod local_state;
pub mod startup;
pub(crate) mod subsume;
pub mod unsafe_recovery;
