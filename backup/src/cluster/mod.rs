//! Copies data between a cluster and a backup location.
//!
//! `create` takes backups and `restore` loads them. The *location* is the storage that holds a
//! backup's files.

pub(crate) mod connection;
pub mod create;
mod join;
mod parallel;
pub mod restore;
mod scan;
pub(crate) mod source;
pub(crate) mod state;
