//! The store process: configuration, identity, startup and shutdown, and the RPC and HTTP servers.

pub(crate) mod config;
pub(crate) mod graceful_shutdown;
pub(crate) mod http;
pub mod identity;
pub(crate) mod memory;
pub(crate) mod node;
pub mod quarantine;
pub(crate) mod rebuild;
pub(crate) mod run;
pub(crate) mod service;
#[cfg(feature = "testing")]
pub mod testing;
pub mod verify;

use holdfast_common::placement_client;
use holdfast_common::security::tls;
use holdfast_common::types::version::VersionError;
use holdfast_raft::rollback::DiskRollback;

/// Error that prevents a store from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] config::ConfigError),
    /// The data directory cannot be used by this store.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The HTTP address cannot be bound.
    #[error("cannot listen on http = {address:?}: {error}")]
    Http {
        /// The configured address.
        address: String,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The placement driver rejected the registration.
    #[error("the placement driver rejected this store: {0}")]
    Rejected(placement_client::Error),
    /// This binary does not support the cluster's version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// Startup failed.
    #[error(transparent)]
    Start(#[from] node::Error),
    /// The TLS files cannot be loaded.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The store hit a fatal error while running.
    #[error("fatal store error: {0}")]
    Failed(String),
    /// A disk rollback was detected while the store was running.
    #[error("{0}; restart the store, which then rebuilds its replicas from the other stores")]
    RolledBack(DiskRollback),
    /// The data on disk is corrupt.
    #[error(
        "store data is corrupt: {0}; the data directory is quarantined and must not be used again: \
         restart with --rebuild-corrupt to move its contents aside and join as a new store"
    )]
    Corrupt(String),
}

impl Error {
    /// Returns true if the data is corrupt, so the store must be rebuilt rather than restarted.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt(_) => true,
            Self::Identity(error) => error.is_corruption(),
            _ => false,
        }
    }
}
