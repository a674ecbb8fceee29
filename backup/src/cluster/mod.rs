//! Copies data between a cluster and a backup location.

pub(crate) mod connection;
pub mod create;
mod join;
pub mod restore;
pub(crate) mod source;
pub(crate) mod state;
