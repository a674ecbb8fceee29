//! The store process: configuration, identity, startup and shutdown, and the RPC and HTTP servers.

pub mod config;
pub mod fuzzing;
pub(crate) mod graceful_shutdown;
pub(crate) mod http;
pub mod identity;
pub(crate) mod memory;
pub(crate) mod node;
pub mod quarantine;
pub(crate) mod rebuild;
pub(crate) mod service;
pub mod verify;
