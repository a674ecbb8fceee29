//! Errors of a whole run, and failures of single operations.

use std::io;

/// An error that prevents a run from producing a report.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The workload's parameters are inconsistent or out of bounds.
    #[error("{0}")]
    InvalidWorkload(&'static str),
    /// The target's address is invalid.
    #[error("invalid target {target:?}: {reason}")]
    InvalidTarget {
        /// The address as specified.
        target: String,
        /// The reason the address is invalid.
        reason: String,
    },
    /// A client could not connect before the load started.
    #[error("cannot connect to {target}: {failure}")]
    Connect {
        /// The address that was dialed.
        target: String,
        /// The cause of the failure.
        failure: Failure,
    },
    /// Loading the keys or preparing the run failed.
    #[error(transparent)]
    Setup(#[from] anyhow::Error),
}

/// The reason an operation failed. Reports group failures by this value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// An unexpected HTTP status.
    #[error("status {0}")]
    Status(u16),
    /// A gRPC status code other than OK.
    #[error("grpc code {0}")]
    Grpc(i32),
    /// No response within the workload's timeout.
    #[error("timeout")]
    Timeout,
    /// Connecting failed, for example because the connection was refused.
    #[error("connect: {0}")]
    Connect(io::ErrorKind),
    /// The target closed the connection before responding.
    #[error("connection closed")]
    Closed,
    /// A socket error.
    #[error("socket: {0}")]
    Io(io::ErrorKind),
    /// The response could not be parsed.
    #[error("malformed response")]
    Malformed,
}

impl From<h2::Error> for Failure {
    fn from(error: h2::Error) -> Self {
        match error.get_io() {
            Some(cause) => Self::Io(cause.kind()),
            None if error.is_go_away() => Self::Closed,
            None => Self::Malformed,
        }
    }
}

impl From<hyper::Error> for Failure {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() {
            Self::Malformed
        } else {
            Self::Closed
        }
    }
}
