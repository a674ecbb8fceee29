//! Errors of the data engine.

use std::io;
use std::sync::Arc;

use holdfast_lsm::wal;

use crate::storage::corruption::Corruption;

/// A failed engine operation. Every variant except [`Error::Closed`] is fatal: writes may or may
/// not be on disk, and only a restart that recovers from the disk and the Raft log resolves that.
/// The exception is an ingestion that runs out of space, which changes nothing.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The database failed.
    #[error("data engine: {0}")]
    Database(Arc<fjall::Error>),
    /// Stored bytes failed to decode.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// I/O on a file outside the database failed.
    #[error("{context}: {error}")]
    File {
        /// Description of the operation and the file.
        context: String,
        /// The I/O error.
        error: Arc<io::Error>,
    },
    /// The engine was closed.
    #[error("the engine is closed")]
    Closed,
}

impl Error {
    /// Returns true if the operation did not fit on the disk.
    pub(super) fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Database(error) if holdfast_lsm::is_out_of_space(error))
    }

    /// Returns true if the error indicates on-disk corruption.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Database(error) => wal::is_corruption(error),
            Self::Corrupt(_) => true,
            Self::File { .. } | Self::Closed => false,
        }
    }
}

impl From<fjall::Error> for Error {
    fn from(error: fjall::Error) -> Self {
        Self::Database(Arc::new(error))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Corrupt(_) => io::ErrorKind::InvalidData,
            Error::File { error, .. } => error.kind(),
            Error::Closed => io::ErrorKind::NotConnected,
            Error::Database(_) => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

impl OpenError {
    /// Returns true if the error indicates on-disk corruption.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Wal(error) => matches!(error, wal::OpenError::Corrupt { .. }),
            Self::Corrupt(_) => true,
            Self::Recovery(error) => error.is_corruption(),
            Self::Thread(_) => false,
        }
    }
}

/// A failure to open the database.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The database is in use, corrupt or inaccessible.
    #[error(transparent)]
    Wal(#[from] wal::OpenError),
    /// One of the engine's internal rows failed to decode.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// The cleanup after an interrupted ingestion failed.
    #[error(transparent)]
    Recovery(Error),
    /// The data thread could not be started.
    #[error("failed to start the data engine's commit thread: {0}")]
    Thread(io::Error),
}
