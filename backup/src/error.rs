//! Backup errors.

/// Result of a backup operation.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// The reason why a backup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An option, an address or the location's URL is invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// The location does not exist or has no manifest.
    #[error("the location has no completed backup")]
    NoBackup,
    /// The backup has none of the requested keys.
    #[error("{0}")]
    NotFound(String),
    /// The state of the location or the cluster does not allow the operation.
    #[error("{0}")]
    PreconditionFailed(String),
    /// The object store or a range is temporarily unavailable.
    #[error("{0}")]
    Unavailable(String),
    /// The sequencer's leader changed while the backup was reading. The cluster then cannot rule
    /// out that a rollback has lost writes that were already read, so the backup must read again.
    #[error("the sequencer's leader changed during the backup")]
    TimelineChanged,
    /// A file is missing or damaged.
    #[error("{0}")]
    Corrupt(String),
    /// The caller stopped a backup or a restore before it was complete.
    #[error("interrupted: run the command again to resume")]
    Interrupted,
    /// The restore of this revision failed after its first write. Repeating it resumes it.
    #[error("{1}; the restore of revision {0} is unfinished")]
    Unfinished(u64, Box<Error>),
    /// The first request to the placement driver failed.
    #[error("placement driver: {0}")]
    Placement(holdfast_client::Error),
    /// Any other request to the cluster failed.
    #[error(transparent)]
    Client(#[from] holdfast_client::Error),
    /// A local I/O operation failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Any other failure.
    #[error("{0:#}")]
    Other(#[from] anyhow::Error),
}

impl Error {
    /// Returns true if a running operation should be retried.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Client(error) => error.is_transient(),
            other => matches!(other, Self::Unavailable(_) | Self::TimelineChanged),
        }
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        let message = format!("backup storage: {error}");
        match error {
            object_store::Error::Generic { store: "S3", .. } => Self::Unavailable(message),
            _ => Self::Other(anyhow::Error::msg(message)),
        }
    }
}
