//! Background jobs: the store tick, space reclamation, TTL GC, consistency checks and export
//! snapshots.

pub(crate) mod consistency_check;
pub(crate) mod export_snapshot;
pub(crate) mod full_compaction;
pub(crate) mod tick;
pub(crate) mod ttl_gc;
