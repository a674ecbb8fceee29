//! The database on a real disk.
//!
//! fjall provides the WAL (its "journal"), memtables, SSTs, blob files, flushes and merges. This
//! module decides when a memtable is sealed (`database`), which level is compacted (`levels`) and
//! which files are rewritten to free space (`reclaim`), and serves reads from pinned versions
//! (`version`). `docs/internals/storage.md` describes the design, and `upstream.md` beside it the
//! library defects that shape it.

mod blob;
mod compaction;
mod database;
mod index;
mod keyspace;
mod level_locks;
mod levels;
mod output;
mod reclaim;
mod reservation;
mod scan;
#[cfg(test)]
mod tests;
mod version;
pub(crate) mod wal_files;

pub(crate) use self::compaction::is_disk_full;
pub(crate) use self::database::FjallDatabase;
pub use self::keyspace::STALL_RUNS;
pub use self::output::repeated_key_bytes;
pub(crate) use self::reservation::Reservations;

/// The key of a row that readers do not see, and that a batch adds to each keyspace that it writes.
///
/// fjall uses the newest row in a keyspace's SSTs to decide which WAL files to delete and where
/// replay starts. If compactions dropped that row, a restart would bring back older ones.
const SENTINEL: &[u8] = &[0xff];

/// Marks a step at which the model test (`tests/model`) injects its faults.
fn reached(_step: &str) {
    #[cfg(feature = "failpoints")]
    holdfast_common::testing::failpoint::fires(_step);
}
