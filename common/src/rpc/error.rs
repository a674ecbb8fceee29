//! RPC errors, classified by whether the peer may have executed the request.
//!
//! Check [`Error::certainly_not_delivered`] before retrying. If it returns true, the request never
//! started and a retry cannot apply it twice. Otherwise the outcome is unknown.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::frame::FrameError;
use crate::types::ids::ClusterId;
use crate::types::version::VersionError;

const OTHER_BOOTSTRAP: &str = ": they were bootstrapped separately with the same \
    certificates; see HoldfastPlacementStateLost in docs/operations/runbook.md";

/// Maximum length of the message in an `Error` frame, in bytes.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The failure of a call or a stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Connecting failed. Also returned immediately during the reconnect backoff. Not delivered.
    #[error("{addr} is unreachable: {reason}")]
    Unreachable {
        /// The address dialed.
        addr: Arc<str>,
        /// The reason the last attempt failed.
        reason: Arc<str>,
    },
    /// The peer belongs to another cluster. Not delivered.
    #[error(
        "the peer belongs to cluster {theirs}, but this process belongs to cluster {ours}{}",
        if ours.shares_trust_domain(*theirs) { OTHER_BOOTSTRAP } else { "" }
    )]
    WrongCluster {
        /// This process's cluster.
        ours: ClusterId,
        /// The peer's cluster.
        theirs: ClusterId,
    },
    /// The peer rejected the handshake. Not delivered.
    #[error("{addr} rejected the connection: {message} ({code:?})")]
    Rejected {
        /// The address dialed.
        addr: Arc<str>,
        /// The error code.
        code: ErrorCode,
        /// A human-readable reason.
        message: Arc<str>,
    },
    /// The limit on pending calls or queued bytes for this peer is reached. Not delivered.
    #[error("send queue for {addr} is full")]
    QueueFull {
        /// The peer's address.
        addr: Arc<str>,
    },
    /// The body exceeds [`MAX_BODY_BYTES`](super::MAX_BODY_BYTES). Not delivered.
    #[error("body of {len} bytes exceeds the maximum frame size")]
    TooLarge {
        /// The body's length, in bytes.
        len: usize,
    },
    /// The client was closed before the call. Not delivered.
    #[error("the client is closed")]
    Closed,
    /// The deadline passed before a response arrived.
    #[error("deadline exceeded while waiting for a response")]
    DeadlineExceeded {
        /// True if the request had been queued on an open connection. If false, it was not and will
        /// not be delivered.
        sent: bool,
    },
    /// The connection closed after the request was queued on it. Outcome unknown.
    #[error("connection to {addr} lost: {reason}")]
    ConnectionLost {
        /// The peer's address.
        addr: Arc<str>,
        /// The reason the connection closed.
        reason: CloseReason,
    },
    /// The peer returned an error. If [`ErrorCode::is_rejection`] is true, it did not start the
    /// request.
    #[error("{message} ({code:?})")]
    Remote {
        /// The error code.
        code: ErrorCode,
        /// A human-readable description.
        message: Arc<str>,
    },
}

impl Error {
    /// Returns true if the peer's cluster accepts the same certificates as this one, but was
    /// bootstrapped separately. That happens if a placement driver loses its state and starts
    /// again.
    pub fn is_other_bootstrap(&self) -> bool {
        matches!(self, Self::WrongCluster { ours, theirs } if ours.shares_trust_domain(*theirs))
    }

    /// Returns true if the request definitely has not started and never will: either it never left
    /// this process, or the peer rejected it without executing it.
    pub fn certainly_not_delivered(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::WrongCluster { .. }
            | Self::Rejected { .. }
            | Self::QueueFull { .. }
            | Self::TooLarge { .. }
            | Self::Closed => true,
            Self::DeadlineExceeded { sent } => !sent,
            Self::ConnectionLost { .. } => false,
            Self::Remote { code, .. } => code.is_rejection(),
        }
    }
}

/// An error code returned by a peer. The set is closed and the numbers are part of the wire format.
/// An unknown number decodes as [`ErrorCode::Internal`], which guarantees nothing about the
/// outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::FromRepr)]
#[repr(u16)]
pub enum ErrorCode {
    /// The service failed, or dropped the request after possibly starting it.
    Internal = 1,
    /// The service dropped the request without responding.
    Abandoned = 2,
    /// Rejected: the service does not know the method.
    UnknownMethod = 3,
    /// Rejected: the service cannot decode the body.
    BadRequest = 4,
    /// Rejected: too many requests are in flight on this connection or in this process.
    Overloaded = 5,
    /// Rejected: the process is shutting down.
    ShuttingDown = 6,
    /// Rejected: the process is temporarily unable to serve the request.
    Unavailable = 7,
    /// Rejected: the request or hello came from another cluster.
    WrongCluster = 8,
    /// Rejected: the sender has no cluster ID yet, and this server requires one.
    UnknownCluster = 9,
    /// Rejected: the hello is malformed, or is from a release before 0.3.
    BadHello = 10,
    /// Rejected: the deadline passed before the service started the request.
    Expired = 11,
    /// Rejected: the peer's certificate does not match its claimed identity, or its role may not
    /// make this request.
    Forbidden = 12,
}

impl ErrorCode {
    /// Returns true if the request definitely did not start. A service must return such a code only
    /// in that case.
    pub fn is_rejection(self) -> bool {
        !matches!(self, Self::Internal | Self::Abandoned)
    }

    /// Encodes the body of an `Error` frame, truncating a long message.
    pub fn encode(self, message: &str) -> Bytes {
        let message = &message.as_bytes()[..message.len().min(MAX_MESSAGE_BYTES)];
        let mut body = BytesMut::with_capacity(2 + message.len());
        body.put_u16(self as u16);
        body.put_slice(message);
        body.freeze()
    }

    /// Decodes the body of an `Error` frame. A malformed body decodes as [`ErrorCode::Internal`].
    pub fn decode(mut body: &[u8]) -> (Self, Arc<str>) {
        let code = body.try_get_u16().ok().and_then(Self::from_repr);
        let code = code.unwrap_or(Self::Internal);
        let message = &body[..body.len().min(MAX_MESSAGE_BYTES)];
        (code, String::from_utf8_lossy(message).into())
    }
}

/// The reason a connection closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The peer closed the connection.
    #[error("closed by the peer")]
    ClosedByPeer,
    /// The socket failed.
    #[error("{0}")]
    Io(Arc<str>),
    /// The peer sent nothing for too long, not even a response to pings.
    #[error("keepalive timeout: the peer is not responding")]
    KeepAliveTimeout,
    /// The peer is not reading, and the send buffer reached its limit.
    #[error("the peer is not reading: {buffered} bytes are buffered for it")]
    NotReading {
        /// Bytes in the send buffer when the connection was closed.
        buffered: usize,
    },
    /// The peer sent an invalid frame.
    #[error("protocol violation: {0}")]
    Frame(#[from] FrameError),
    /// The peer sent a frame that is not allowed in this state.
    #[error("protocol violation: {0}")]
    Unexpected(&'static str),
    /// A connection to the same address over another path has taken over.
    #[error("replaced by a connection over another path")]
    Replaced,
    /// The cluster's version was raised to one that the peer does not support.
    #[error("the peer cannot run in this cluster: {0}")]
    Version(VersionError),
    /// This process closed the connection.
    #[error("closed by this process")]
    Local,
}

impl CloseReason {
    /// Returns true if the peer violated the protocol or its limits, as opposed to disconnecting or
    /// failing.
    pub(super) fn is_violation(&self) -> bool {
        matches!(
            self,
            Self::Frame(_) | Self::Unexpected(_) | Self::NotReading { .. }
        )
    }
}

impl From<std::io::Error> for CloseReason {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error.to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_bodies_round_trip() {
        for number in 1..=12 {
            let code = ErrorCode::decode(&u16::to_be_bytes(number)).0;
            assert_eq!(code as u16, number);
            assert_eq!(ErrorCode::decode(&code.encode("why")), (code, "why".into()));
        }
    }

    #[test]
    fn malformed_error_decodes_as_internal() {
        for body in [&[][..], &[0], &[255, 255], &[0, 0, b'x']] {
            assert_eq!(ErrorCode::decode(body).0, ErrorCode::Internal);
        }
        assert!(!ErrorCode::Internal.is_rejection());
    }

    #[test]
    fn only_unstarted_requests_are_certainly_not_delivered() {
        let addr: Arc<str> = "a:1".into();
        assert!(Error::QueueFull { addr: addr.clone() }.certainly_not_delivered());
        assert!(Error::DeadlineExceeded { sent: false }.certainly_not_delivered());
        assert!(!Error::DeadlineExceeded { sent: true }.certainly_not_delivered());
        assert!(
            !Error::ConnectionLost {
                addr,
                reason: CloseReason::ClosedByPeer
            }
            .certainly_not_delivered()
        );
        let remote = |code| Error::Remote {
            code,
            message: "".into(),
        };
        assert!(remote(ErrorCode::Overloaded).certainly_not_delivered());
        assert!(!remote(ErrorCode::Abandoned).certainly_not_delivered());
    }
}
