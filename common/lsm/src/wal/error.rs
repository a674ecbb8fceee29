//! Errors from opening a database.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_common::env::data_dir::{is_damage, is_damage_at};

/// Error from opening a database. Only [`OpenError::Locked`] is worth retrying.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process or handle has the directory open.
    #[error("{} is in use by another process", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
    },

    /// The directory holds a different kind of data, or a format version that this build cannot
    /// read.
    #[error("{} has an unsupported format: found {found}, expected {expected}", dir.display())]
    UnsupportedFormat {
        /// The directory.
        dir: PathBuf,
        /// The format found in the directory.
        found: String,
        /// The format that this build supports.
        expected: String,
    },

    /// Acknowledged data is corrupt or missing.
    #[error(
        "{} is corrupt at byte {offset}: {reason}. Acknowledged writes may be lost, so this \
         process must not vote again under its old identity: move the directory aside, keep it for \
         inspection, and rejoin the cluster as a new store",
        file.display()
    )]
    Corrupt {
        /// The corrupt file, or the directory if no single file can be identified.
        file: PathBuf,
        /// Byte offset at which the corruption starts.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },

    /// An I/O operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path that was being read or written.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl OpenError {
    /// Wraps an I/O error on `path`. One that shows [damage](is_damage_at) is corruption.
    pub fn io(path: &Path, source: io::Error) -> Self {
        if is_damage_at(path, &source) {
            return Self::corrupt(path, source.to_string());
        }
        Self::Io {
            path: path.to_owned(),
            source,
        }
    }

    /// Reports corruption of `file` that has no known offset.
    pub fn corrupt(file: &Path, reason: impl Into<String>) -> Self {
        Self::Corrupt {
            file: file.to_owned(),
            offset: 0,
            reason: reason.into(),
        }
    }

    /// Classifies an error that fjall returned when opening `dir`.
    pub fn from_fjall(dir: &Path, error: fjall::Error) -> Self {
        let dir = dir.to_owned();
        match error {
            fjall::Error::Locked => Self::Locked { dir },
            error if is_corruption(&error) => Self::corrupt(&dir, error.to_string()),
            fjall::Error::Io(source) | fjall::Error::Storage(fjall::LsmError::Io(source)) => {
                Self::io(&dir, source)
            }
            error => Self::io(&dir, io::Error::other(error)),
        }
    }
}

/// Returns true if a fjall error indicates corrupt data on disk rather than a failed I/O operation.
///
/// That includes an unknown format version in one of fjall's files. The data directory's `IDENTITY`
/// file has already shown that this build can read the directory, so such a version is damage.
pub fn is_corruption(error: &fjall::Error) -> bool {
    use fjall::{Error, LsmError};
    match error {
        Error::Io(error) | Error::Storage(LsmError::Io(error)) => is_damage(error),
        Error::Storage(_)
        | Error::JournalRecovery(_)
        | Error::Decompress(_)
        | Error::InvalidTrailer
        | Error::InvalidTag(_)
        | Error::Unrecoverable
        | Error::InvalidVersion(_) => true,
        _ => false,
    }
}
