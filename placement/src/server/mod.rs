//! The placement driver process: startup and shutdown, the RPC service and the background tasks.

pub(crate) mod access_watch;
pub(crate) mod error;
mod fencing;
mod links;
pub(crate) mod process;
mod routers;
pub mod service;
mod stats;
mod storage;
pub mod survivor;
mod tasks;
