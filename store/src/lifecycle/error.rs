//! Errors from starting, destroying and recovering replicas.

use std::io;

use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::types::TypeConfig;
use openraft::ConfigError;
use openraft::errors::RaftError;

use crate::fsm::state_machine::OpenError;
use crate::storage::corruption::Corruption;
use crate::storage::engine;

/// Failure to start, destroy or recover a replica. The process must exit; the next start resumes
/// from any recorded intent.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data lacks entries that were already purged from the Raft log.
    #[error(
        "range {range} (replica {replica}) has applied index {applied}, but its Raft log is purged \
         through index {purged}: the data engine lost synced writes; move the data directory aside \
         and start with an empty one to rejoin as a new store and rebuild the replicas from their \
         peers"
    )]
    DataBehindLog {
        /// ID of the range.
        range: RangeId,
        /// ID of the replica.
        replica: ReplicaId,
        /// Index of the last applied entry, or 0 if there is none.
        applied: u64,
        /// Index of the last purged entry.
        purged: u64,
    },
    /// Two ranges claim the same keys.
    #[error(
        "ranges {0} and {1} overlap in the data engine: move the data directory aside and start \
         with an empty one"
    )]
    Overlap(RangeId, RangeId),
    /// A row cannot be decoded.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// The data engine failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// The Raft log engine failed.
    #[error(transparent)]
    Log(#[from] holdfast_raft::log::Error),
    /// The state machine cannot be opened.
    #[error(transparent)]
    Machine(#[from] OpenError),
    /// The Raft group cannot be started.
    #[error("failed to start the Raft group of range {range}: {error}")]
    Group {
        /// ID of the range.
        range: RangeId,
        /// The underlying error.
        error: RaftError<TypeConfig, ConfigError>,
    },
    /// Unsafe recovery could not read or apply an entry of the survivor's log.
    #[error("failed to apply the survivor's log: {0}")]
    Apply(#[source] io::Error),
}

impl Error {
    /// Returns true if the error indicates on-disk corruption.
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            Self::DataBehindLog { .. } | Self::Overlap(..) | Self::Corrupt(_) => true,
            Self::Engine(error) => error.is_corruption(),
            Self::Log(error) => error.is_corruption(),
            Self::Machine(error) => error.is_corruption(),
            Self::Group { .. } | Self::Apply(_) => false,
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
