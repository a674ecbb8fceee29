//! The error type for on-disk data corruption.

use std::io;

/// Stored bytes that fail to decode, because of a disk or file system fault or a foreign file. The
/// store never guesses at the contents: the process stops and the store is rebuilt from its peers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("corrupt {object}: {reason}")]
pub struct Corruption {
    /// The kind of object being decoded, such as "record".
    pub object: &'static str,
    /// Description of the defect.
    pub reason: String,
}

impl Corruption {
    /// Creates a corruption error for `object`.
    pub fn new(object: &'static str, reason: impl Into<String>) -> Self {
        Self {
            object,
            reason: reason.into(),
        }
    }

    /// Creates the error for an `object` whose input ends too early.
    pub fn truncated(object: &'static str) -> Self {
        Self::new(object, "unexpected end of data")
    }
}

impl From<Corruption> for io::Error {
    fn from(corruption: Corruption) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, corruption)
    }
}
