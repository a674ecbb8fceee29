//! Background jobs: the store tick, early log purges, space reclamation, history GC, expiry, lost
//! leases, recounts and the upgrade of replicas.

pub(crate) mod early_purge;
pub(crate) mod expiry;
pub(crate) mod history_gc;
pub(crate) mod lost_leases;
pub(crate) mod reclaim;
pub(crate) mod recount;
pub(crate) mod tick;
pub(crate) mod upgrade;
