//! The store's background jobs.
//!
//! * `tick` does the periodic housekeeping of all replicas.
//! * `early_purge` purges the Raft logs before their memtable is flushed.
//! * `reclaim` frees the disk space of dead data, and `history_gc` removes old MVCC history.
//! * `expiry` deletes the records whose TTL has passed.
//! * `lost_leases` reports leased keys after an unsafe recovery, which may have lost their leases.
//! * `recount` corrects a range's size and key count, which a split only estimates.
//! * `upgrade` brings every replica to the cluster's version.

pub(crate) mod early_purge;
pub(crate) mod expiry;
pub(crate) mod history_gc;
pub(crate) mod lost_leases;
pub(crate) mod reclaim;
pub(crate) mod recount;
pub(crate) mod tick;
pub(crate) mod upgrade;
