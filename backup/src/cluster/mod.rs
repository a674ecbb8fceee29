//! Copies data between a cluster and a backup location.

pub(crate) mod connection;
pub mod create;
mod join;
mod parallel;
pub mod restore;
mod scan;
pub(crate) mod source;
pub(crate) mod state;
