//! Errors from an open Raft log.

use std::io;

use holdfast_lsm::wal;

use super::keys::GroupId;

/// Error from a Raft log operation. After [`Error::Failed`] no operation succeeds again, and the
/// process must exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A write, fsync or read failed. The state on disk is unknown until the log is reopened.
    #[error("Raft log failed: {0}")]
    Failed(String),

    /// The database returned corrupt data. Fatal like [`Error::Failed`]; in addition, the directory
    /// must not be used again.
    #[error("Raft log is corrupt: {0}")]
    CorruptDatabase(String),

    /// The log was closed.
    #[error("Raft log is closed")]
    Closed,

    /// A group's stored records are malformed or missing.
    #[error("Raft log of {group} is corrupt: {reason}")]
    CorruptGroup {
        /// The affected group.
        group: GroupId,
        /// Description of the corruption.
        reason: String,
    },

    /// The replica's log has been dropped or is being dropped.
    #[error("Raft log of {0} has been dropped")]
    Dropped(GroupId),

    /// The appended entries do not directly follow the end of the log.
    #[error(
        "out-of-order append to the Raft log of {group}: last index is {last:?}, got index {index}"
    )]
    OutOfOrder {
        /// The affected group.
        group: GroupId,
        /// The last index before the rejected entry.
        last: Option<u64>,
        /// The index of the rejected entry.
        index: u64,
    },

    /// The key of a local record is longer than
    /// [`MAX_LOCAL_KEY_BYTES`](super::MAX_LOCAL_KEY_BYTES).
    #[error("local record key is too long: {0} bytes")]
    LocalKeyTooLong(usize),
}

impl Error {
    pub(super) fn missing_entry(group: GroupId, index: u64) -> Self {
        let reason = format!("entry {index} is missing");
        Self::CorruptGroup { group, reason }
    }

    /// Returns true if the error indicates corrupt data on disk.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::CorruptDatabase(_) | Self::CorruptGroup { .. })
    }
}

impl From<fjall::Error> for Error {
    fn from(error: fjall::Error) -> Self {
        if wal::is_corruption(&error) {
            Self::CorruptDatabase(error.to_string())
        } else {
            Self::Failed(error.to_string())
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
