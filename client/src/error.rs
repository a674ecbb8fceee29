//! What can go wrong.

use serde::Deserialize;

/// Why a request failed. But for [`Error::OutcomeUnknown`] nothing was applied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is not one.
    #[error("{0:?} is not the address of a router")]
    Address(String),
    /// The token or the certificates can't be used, or `https` is asked for and nobody is believed.
    #[error("{0}")]
    Credentials(String),
    /// The cluster refused, and repeating the request changes nothing.
    #[error("{0}")]
    Refused(Problem),
    /// No router answered in time, or none could serve.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A write may or may not have been applied: read before deciding.
    #[error("the outcome of the write is not known: {0}")]
    OutcomeUnknown(String),
    /// An answer can't be read: is this a router of this version?
    #[error("an answer that makes no sense: {0}")]
    Nonsense(String),
}

impl Error {
    /// Whether a condition did not hold.
    pub fn is_precondition(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.status == 412)
    }

    /// The same of a request that changes something. A good answer that can't be read tells that it was carried out, perhaps, and not that
    /// it was not.
    pub(crate) fn of_write(self) -> Self {
        match self {
            Self::Nonsense(why) => Self::OutcomeUnknown(format!("an answer that makes no sense: {why}")),
            other => other,
        }
    }

    /// Whether a watch can't go on without a gap, since what has changed after its token is forgotten: the keys are to be read anew.
    pub fn is_compacted(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.status == 410)
    }

    /// The revision that the key has, where a condition did not hold: what the next compare-and-set may go by. None if there is no
    /// such record, or if the condition was on a value.
    pub fn present_revision(&self) -> Option<u64> {
        match self {
            Self::Refused(problem) => problem.present_revision,
            _ => None,
        }
    }

    /// What is to be said where a condition did not hold, and no router says it.
    pub(crate) fn unmet(why: String) -> Self {
        Self::Refused(Problem {
            status: 412,
            code: "precondition_failed".to_owned(),
            detail: why,
            request_id: String::new(),
            present_revision: None,
        })
    }
}

/// What a router says of an error (RFC 9457).
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, thiserror::Error)]
#[error("{code}: {detail}")]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// What went wrong; a closed list (`docs/guide/http-api.md`).
    pub code: String,
    /// What went wrong with this request, for people.
    pub detail: String,
    /// By which the router's logs know the request.
    pub request_id: String,
    /// The revision that the key has, where a condition on its revision or existence did not hold and there is a record.
    #[serde(skip)]
    pub present_revision: Option<u64>,
}
