//! Background jobs: the store tick, full compaction, history GC, expiry, lost leases and
//! consistency checks.

pub(crate) mod consistency_check;
pub(crate) mod expiry;
pub(crate) mod full_compaction;
pub(crate) mod history_gc;
pub(crate) mod lost_leases;
pub(crate) mod tick;
