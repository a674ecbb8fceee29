//! The errors that stop a placement member.

use std::path::PathBuf;

use holdfast_common::proto::placement::Error as Rejection;
use holdfast_common::security::tls;
use holdfast_common::types::version::VersionError;
use holdfast_raft::log::OpenError;
use holdfast_raft::rollback::DiskRollback;

use crate::config::ConfigError;
use crate::fsm::snapshot;
use crate::membership::{bootstrap, identity};

/// A fatal error of a placement member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The TLS files cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The member cannot bootstrap or join its cluster.
    #[error(transparent)]
    Bootstrap(#[from] bootstrap::Error),
    /// This binary does not support the cluster's version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The snapshot cannot be loaded.
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    /// A listen address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// An I/O operation on a directory failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Another member has seen a newer state of the data directory.
    #[error("{0}; restart the member, which then rejoins the group as a new member")]
    RolledBack(DiskRollback),
    /// The parts of the data directory disagree on the cluster.
    #[error(
        "the data directory has parts of different clusters: if `holdfast server recover` was \
         interrupted, run it again"
    )]
    MixedClusters,
    /// The Raft group or its log failed at run time.
    #[error("the placement group failed: {0}")]
    Group(String),
}

impl Error {
    /// Returns true if the data is corrupt, so the member must be rebuilt rather than restarted.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Identity(identity::Error::Quarantined { .. }))
    }

    /// Returns true if the server has found that its cluster continues without it. All of its roles
    /// must then stop serving at once.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Bootstrap(bootstrap::Error::Fenced(_)))
    }

    /// Returns true if the member joins under a new ID when it runs again.
    pub fn can_rejoin(&self) -> bool {
        use bootstrap::Error::Rejected;
        matches!(
            self,
            Self::RolledBack(_) | Self::Bootstrap(Rejected(Rejection::MustRejoin))
        )
    }
}

/// Returns the error for a failure of the Raft group or its log.
pub(super) fn group_error(error: impl ToString) -> Error {
    Error::Group(error.to_string())
}
