//! Error responses of the admin API, as `application/problem+json` (RFC 9457).

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl::AccessDenied;
use serde_json::json;

use crate::operator::PlanError;

/// An error response. It travels in the response extensions until the
/// [`assign_request_id`](super::assign_request_id) middleware renders it with the request ID.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    code: ProblemCode,
    detail: String,
}

const PROBLEM_JSON: &str = "application/problem+json";

/// The closed list of error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProblemCode {
    InvalidArgument,
    NotFound,
    UnknownPath,
    MethodNotAllowed,
    Conflict,
    TooLarge,
    TooManyOperators,
    NotBootstrapped,
    Unavailable,
    OutcomeUnknown,
    Forbidden,
    Unauthenticated,
}

/// Lists the codes and titles for an HTTP status, for the OpenAPI document.
pub(super) fn titles(status: u16) -> String {
    let codes = ProblemCode::ALL.into_iter().map(ProblemCode::describe);
    let titles = codes
        .filter(|(_, code_status, ..)| code_status.as_u16() == status)
        .map(|(name, _, title, _)| format!("`{name}`: {title}"));
    titles.collect::<Vec<_>>().join("; ")
}

impl ProblemCode {
    const ALL: [Self; 12] = [
        Self::InvalidArgument,
        Self::NotFound,
        Self::UnknownPath,
        Self::MethodNotAllowed,
        Self::Conflict,
        Self::TooLarge,
        Self::TooManyOperators,
        Self::NotBootstrapped,
        Self::Unavailable,
        Self::OutcomeUnknown,
        Self::Forbidden,
        Self::Unauthenticated,
    ];

    /// Returns the code's name, HTTP status and title, and whether a retry may succeed.
    fn describe(self) -> (&'static str, StatusCode, &'static str, bool) {
        match self {
            Self::InvalidArgument => (
                "invalid_argument",
                StatusCode::BAD_REQUEST,
                "Invalid request",
                false,
            ),
            Self::NotFound => (
                "not_found",
                StatusCode::NOT_FOUND,
                "Resource not found",
                false,
            ),
            Self::UnknownPath => ("unknown_path", StatusCode::NOT_FOUND, "Unknown path", false),
            Self::MethodNotAllowed => (
                "method_not_allowed",
                StatusCode::METHOD_NOT_ALLOWED,
                "Method not allowed",
                false,
            ),
            Self::Conflict => (
                "conflict",
                StatusCode::CONFLICT,
                "Request conflicts with the cluster state",
                false,
            ),
            Self::TooLarge => (
                "too_large",
                StatusCode::PAYLOAD_TOO_LARGE,
                "Request too large",
                false,
            ),
            Self::TooManyOperators => (
                "too_many_operators",
                StatusCode::TOO_MANY_REQUESTS,
                "Too many running operators",
                true,
            ),
            Self::NotBootstrapped => (
                "not_bootstrapped",
                StatusCode::SERVICE_UNAVAILABLE,
                "Cluster not bootstrapped",
                true,
            ),
            Self::Unavailable => (
                "unavailable",
                StatusCode::SERVICE_UNAVAILABLE,
                "Temporarily unavailable",
                true,
            ),
            Self::OutcomeUnknown => (
                "outcome_unknown",
                StatusCode::GATEWAY_TIMEOUT,
                "The request may or may not take effect",
                true,
            ),
            Self::Unauthenticated => (
                "unauthenticated",
                StatusCode::UNAUTHORIZED,
                "Authentication required",
                false,
            ),
            Self::Forbidden => (
                "forbidden",
                StatusCode::FORBIDDEN,
                "Permission denied",
                false,
            ),
        }
    }
}

impl Problem {
    /// Returns the human-readable description.
    pub(super) fn detail(&self) -> &str {
        &self.detail
    }

    /// A parameter or the body is invalid.
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::InvalidArgument,
            detail: detail.into(),
        }
    }

    /// The resource does not exist.
    pub(super) fn not_found(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::NotFound,
            detail: detail.into(),
        }
    }

    /// The path does not exist. It has its own code so that a client that mistakes this member for
    /// a router does not read it as a missing key.
    pub(super) fn unknown_path() -> Self {
        Self {
            code: ProblemCode::UnknownPath,
            detail: "unknown path on a placement member; keys are served by routers".to_owned(),
        }
    }

    /// The cluster's current state does not allow the request.
    pub(super) fn conflict(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::Conflict,
            detail: detail.into(),
        }
    }

    /// The request cannot be served now and had no effect.
    pub(super) fn unavailable(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::Unavailable,
            detail: detail.into(),
        }
    }

    /// The request may or may not have taken effect.
    pub(super) fn outcome_unknown(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::OutcomeUnknown,
            detail: detail.into(),
        }
    }

    /// The caller is not allowed to make the request.
    pub(super) fn forbidden(detail: impl Into<String>) -> Self {
        Self {
            code: ProblemCode::Forbidden,
            detail: detail.into(),
        }
    }

    /// Authentication or authorization failed.
    pub(super) fn denied(denied: AccessDenied) -> Self {
        let code = if denied.is_unauthenticated() {
            ProblemCode::Unauthenticated
        } else {
            ProblemCode::Forbidden
        };
        Self {
            code,
            detail: denied.to_string(),
        }
    }

    /// The path exists but does not support the method.
    pub(super) fn method_not_allowed() -> Self {
        Self {
            code: ProblemCode::MethodNotAllowed,
            detail: "see /openapi.json for the methods this path supports".to_owned(),
        }
    }

    /// The cluster is not bootstrapped, or this member has not joined it yet.
    pub(super) fn not_bootstrapped() -> Self {
        Self {
            code: ProblemCode::NotBootstrapped,
            detail: Error::NotBootstrapped.to_string(),
        }
    }

    /// Converts a 4xx response without a problem document, such as axum's rejection of a body or
    /// path, into a problem.
    pub(super) fn from_bare_rejection(response: &Response) -> Option<Self> {
        let content_type = response.headers().get(header::CONTENT_TYPE);
        if !response.status().is_client_error()
            || content_type.is_some_and(|content_type| content_type == PROBLEM_JSON)
        {
            return None;
        }
        Some(match response.status() {
            StatusCode::PAYLOAD_TOO_LARGE => Self {
                code: ProblemCode::TooLarge,
                detail: "request body is too large".to_owned(),
            },
            status => Self::invalid(format!("malformed request: {status}")),
        })
    }

    /// Renders the problem document with `request_id`.
    pub(super) fn to_response(&self, request_id: &str) -> Response {
        let (code, status, title, retryable) = self.code.describe();
        let body = json!({
            "type": "about:blank",
            "title": title,
            "status": status.as_u16(),
            "detail": self.detail,
            "code": code,
            "retryable": retryable,
            "request_id": request_id,
        });
        let mut response = (status, Json(body)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if self.code == ProblemCode::Unauthenticated {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if retryable {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.code.describe().1.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let detail = error.to_string();
        match error {
            Error::NotBootstrapped => Self::not_bootstrapped(),
            Error::NotLeader { .. } | Error::NotProposed => Self::unavailable(detail),
            // A command that timed out may still have been committed.
            Error::Unavailable(_) => Self::outcome_unknown(detail),
            Error::Invalid(_) => Self::invalid(detail),
            Error::WrongCluster { .. }
            | Error::NameTaken { .. }
            | Error::UnknownStore(_)
            | Error::MemberReplaced { .. }
            | Error::WouldLoseQuorum { .. }
            | Error::StateOutdated
            | Error::StateLost(_) => Self::conflict(detail),
        }
    }
}

impl From<PlanError> for Problem {
    fn from(error: PlanError) -> Self {
        let detail = error.to_string();
        match error {
            PlanError::NoSuchRange(_) | PlanError::NoSuchStore(_) => Self::not_found(detail),
            PlanError::RangeBusy(..) | PlanError::SystemRange(_) | PlanError::Conflict(_) => {
                Self::conflict(detail)
            }
            PlanError::TooManyOperators(_) => Self {
                code: ProblemCode::TooManyOperators,
                detail,
            },
        }
    }
}
