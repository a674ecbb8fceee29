//! The placement driver process: startup and shutdown, the RPC service and the metrics scraper.

pub(crate) mod access_watch;
pub(crate) mod error;
mod fencing;
mod links;
pub(crate) mod process;
mod routers;
pub(crate) mod scraper;
pub mod service;
mod storage;
pub mod survivor;
mod tasks;
