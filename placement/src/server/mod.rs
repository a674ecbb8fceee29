//! The placement driver process: startup and shutdown, the RPC service and the metrics scraper.

pub(crate) mod access_watch;
mod fencing;
mod links;
pub(crate) mod process;
mod routers;
pub(crate) mod scraper;
pub mod service;
pub mod survivor;
