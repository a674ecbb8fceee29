//! The placement driver process: configuration, startup and shutdown, and the RPC service.

pub(crate) mod access_watch;
pub mod config;
pub mod map_watch;
pub(crate) mod process;
pub mod service;
