//! The LSM database that everything on disk lies in: fjall, by the names that this code calls it.
//!
//! With the feature `simulation`, the same names stand for either fjall or a simulated disk, whichever there is where a database is
//! opened; see [`crate::simulation`]. That is a feature of tests: a release has fjall alone.

mod memtable;
#[cfg(not(feature = "simulation"))]
mod real;
mod respite;
#[cfg(feature = "simulation")]
mod switch;
#[cfg(test)]
mod workers_test;

pub use self::memtable::{MemtableBound, bounded_elsewhere, replace_memtable};
#[cfg(not(feature = "simulation"))]
pub use self::real::*;
pub use self::respite::{Respite, Respites};
#[cfg(feature = "simulation")]
pub use self::switch::*;

use std::path::Path;

/// A database's threads in the background: one writes memtables out, and one merges tables. A merge may take as long as many memtables take to
/// fill, and commits stop while four of those wait.
pub const WORKERS: usize = 2;

/// How a database is opened.
pub type Builder = fjall::DatabaseBuilder<fjall::Database>;

/// Opens or creates the database in `dir`.
///
/// # Errors
/// Fjall refuses.
pub fn open(dir: &Path, configure: impl FnOnce(Builder) -> Builder) -> fjall::Result<Database> {
    open_with(dir, configure)
}
