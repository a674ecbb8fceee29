//! Client errors.

use serde::Deserialize;

/// Error returned by a request. Except for [`Error::OutcomeUnknown`], the request was not applied.
/// The [`admin`](crate::admin#errors) client has further exceptions.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server address is missing or is not an HTTP URL.
    #[error("invalid server address {0:?}: expected a URL such as http://127.0.0.1:7400")]
    InvalidAddress(String),
    /// The token or the certificates are invalid, or `https` is used without a trusted CA.
    #[error("{0}")]
    InvalidCredentials(String),
    /// The cluster rejected the request. Retrying will not help.
    #[error("{0}")]
    Rejected(Problem),
    /// No router responded in time or was able to serve the request.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The write may or may not have been applied. Read the key to find out.
    #[error("write outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The response could not be parsed. The server may not be a router of a compatible version.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
}

impl Error {
    /// Returns true if a condition of the request did not hold (412).
    pub fn is_precondition_failed(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.status == 412)
    }

    /// Returns true if an admin request conflicts with the state of the cluster (409).
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.status == 409)
    }

    /// Returns true if an admin request names an object that does not exist (404).
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.code == "not_found")
    }

    /// Returns true if the request may succeed later. It may also have been applied already.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Rejected(problem) => matches!(problem.status, 429 | 502..=504 | 507),
            other => matches!(other, Self::Unavailable(_) | Self::OutcomeUnknown(_)),
        }
    }

    /// Adjusts the error for a write. After an unparsable 2xx response, the write may have been
    /// applied, so the error becomes [`Error::OutcomeUnknown`].
    pub(crate) fn for_write(self) -> Self {
        match self {
            Self::InvalidResponse(reason) => {
                Self::OutcomeUnknown(format!("invalid response: {reason}"))
            }
            other => other,
        }
    }

    /// Returns true if the request needs a revision below the compact revision (410). The caller
    /// must read the keys again at a newer revision.
    pub fn is_compacted(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.status == 410)
    }

    /// Returns true if the request names a revision that the cluster has not reached (400).
    pub fn is_future_revision(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.code == "future_revision")
    }

    /// Returns true if the request names a lease that has ended or never existed (404).
    pub fn is_lease_not_found(&self) -> bool {
        matches!(self, Self::Rejected(problem) if problem.code == "lease_not_found")
    }

    /// Returns the key's current revision after a failed condition, for use in the next
    /// compare-and-set. Returns `None` if the key does not exist or the condition was on its value.
    pub fn current_revision(&self) -> Option<u64> {
        match self {
            Self::Rejected(problem) => problem.current_revision,
            _ => None,
        }
    }

    /// Builds a 412 error for a failed condition that the client detected itself.
    pub(crate) fn precondition_failed(reason: String) -> Self {
        Self::Rejected(Problem::new(412, "precondition_failed", reason))
    }
}

/// An error response from a server (RFC 9457 problem details).
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, thiserror::Error)]
#[error("{code}: {detail}")]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// Machine-readable error code, from the fixed list in `docs/guide/http-api.md`.
    pub code: String,
    /// Human-readable description of the error.
    pub detail: String,
    /// ID of the request in the router's logs.
    pub request_id: String,
    /// The key's current revision, if the key exists and a revision or existence condition failed.
    #[serde(skip)]
    pub current_revision: Option<u64>,
}

impl Problem {
    /// Creates a problem for which no server has sent a document.
    pub(crate) fn new(status: u16, code: &str, detail: String) -> Self {
        Self {
            status,
            code: code.to_owned(),
            detail,
            request_id: String::new(),
            current_revision: None,
        }
    }
}
