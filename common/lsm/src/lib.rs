//! The LSM database under the Raft log and the store's data.
//!
//! [`open`] returns fjall (`disk`) or, inside a simulation, a database in memory. [`wal`] verifies
//! a database before fjall recovers it. No other crate may use the hidden API of fjall or lsm-tree.

#![forbid(unsafe_code)]

mod disk;
mod erase;
pub mod file;
mod interface;
#[cfg(feature = "simulation")]
mod simulated;

pub mod wal;

use std::path::Path;
use std::sync::Arc;

use fjall::Result;

pub use self::disk::{STALL_RUNS, repeated_key_bytes};
pub use self::erase::erase;
pub use self::interface::{
    BYTES_PER_COST, BlockBounds, Database, DiskNeeds, GarbageFilter, Ingestion, IoDelta, Iter,
    KeyRange, KeyspaceId, KeyspaceKind, KeyspaceWrite, Options, ReclaimMode, SEEK_COST, Scan,
    ScannedKey, Snapshot, Stats, WalFile,
};

/// Returns true if an operation failed because the disk is full, or would have filled it.
pub fn is_out_of_space(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => {
            disk::is_disk_full(error)
        }
        _ => false,
    }
}

/// Opens or creates the database in `dir`. Blocks while the WAL is replayed and flushed.
///
/// # Errors
/// Fails if the directory is locked or corrupt, or on an I/O error.
pub fn open(dir: &Path, options: &Options) -> Result<Arc<dyn Database>> {
    #[cfg(feature = "simulation")]
    if let Some(world) = holdfast_common::testing::simulation::current_world() {
        // Callers keep files of their own in the directory.
        std::fs::create_dir_all(dir)?;
        let volume = world.volumes().for_dir(dir);
        return Ok(Arc::new(simulated::SimulatedDatabase::new(volume, options)));
    }
    let reservations = disk::Reservations::of(dir)?;
    let database = disk::FjallDatabase::open(dir, options, reservations)?;
    Ok(Arc::new(database))
}
