//! Connection state and timeouts, and the bodies of requests and responses.

pub(crate) mod body;
pub(crate) mod gzip;
pub(crate) mod incoming_body;
pub(crate) mod timeout_io;
pub(crate) mod upload;

/// Maximum size in bytes of a request line plus headers; larger ones get a 431. A percent-encoded
/// key can take 3 x 4 KiB, a scan's bounds twice that, and its cursor as much again.
pub(crate) const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Reason why a connection ended early. Used only for logging.
pub(crate) type ConnError = Box<dyn std::error::Error + Send + Sync>;
