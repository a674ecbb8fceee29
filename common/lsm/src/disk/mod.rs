//! The database on a real disk.
//!
//! fjall provides the WAL (its "journal"), memtables, SSTs and flushes. This module decides when a
//! memtable is sealed (`database`), runs compactions (`compaction`) and serves reads from pinned
//! versions (`version`). `docs/internals/upstream.md` lists the library defects that require this.

mod compaction;
mod database;
mod keyspace;
mod scan;
#[cfg(test)]
mod tests;
mod version;

pub(crate) use self::database::FjallDatabase;
