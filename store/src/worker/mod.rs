//! Background jobs: the store tick, space reclamation, expiry, consistency checks and export
//! snapshots.

pub(crate) mod consistency_check;
pub(crate) mod expiry;
pub(crate) mod full_compaction;
pub(crate) mod history_gc;
pub(crate) mod tick;
