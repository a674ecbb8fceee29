//! Crash-safe changes to the set of replicas on disk: startup recovery, destruction, merge cleanup
//! and unsafe recovery.

pub(crate) mod created_replicas;
pub(crate) mod databases;
pub(crate) mod destroy;
pub(crate) mod error;
pub(crate) mod local_state;
pub(crate) mod startup;
pub(crate) mod subsume;
pub(crate) mod unsafe_recovery;
