//! Error responses of the admin API, as `application/problem+json` (RFC 9457).

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_common::http::problem::{PROBLEM_JSON, RETRY_AFTER_SECONDS};
use holdfast_common::http::query::QueryError;
use holdfast_common::http::requested_port;
use holdfast_common::proto::access::AccessError;
use holdfast_common::proto::placement::Error;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::security::password::PasswordError;
use holdfast_common::security::rate_limit::LimitExceeded;
use holdfast_common::types::server_address::{DEFAULT_BASE_PORT, ServerPort};

use crate::operator::PlanError;

/// An error response. It travels in the response extensions until the
/// [`render_problem`](super::render_problem) middleware renders it with the request ID.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    code: ProblemCode,
    detail: String,
    retry_after_seconds: u64,
}

holdfast_common::problem_codes! {
    uri_prefix = None;

    InvalidArgument: 400, "invalid_argument", "Invalid request";
    NotFound: 404, "not_found", "Resource not found";
    UnknownPath: 404, "unknown_path", "Unknown path";
    MethodNotAllowed: 405, "method_not_allowed", "Method not allowed";
    Conflict: 409, "conflict", "Request conflicts with the cluster state";
    TooLarge: 413, "too_large", "Request too large";
    TooManyOperators: 429, "too_many_operators", "Too many running operators";
    TooManyLogins: 429, "too_many_logins", "Too many failed or pending logins";
    LimitExceeded: 429, "limit_exceeded", "Rate limit exceeded";
    NotBootstrapped: 503, "not_bootstrapped", "Cluster not bootstrapped";
    Unavailable: 503, "unavailable", "Temporarily unavailable";
    OutcomeUnknown: 504, "outcome_unknown", "The request may or may not take effect";
    Forbidden: 403, "forbidden", "Permission denied";
    Unauthenticated: 401, "unauthenticated", "Authentication required";
}

/// Lists the codes and titles for an HTTP status, for the OpenAPI document.
#[cfg(test)]
pub(super) fn titles(status: u16) -> String {
    let kinds = ProblemCode::ALL.iter().map(|code| code.describe());
    let titles = kinds
        .filter(|kind| kind.status == status)
        .map(|kind| format!("`{}`: {}", kind.code, kind.title));
    titles.collect::<Vec<_>>().join("; ")
}

impl From<AccessError> for Problem {
    fn from(error: AccessError) -> Self {
        let code = match error {
            AccessError::UserNotFound(_)
            | AccessError::RoleNotFound(_)
            | AccessError::CredentialNotFound(_) => ProblemCode::NotFound,
            AccessError::Invalid(_) => ProblemCode::InvalidArgument,
            _ => ProblemCode::Conflict,
        };
        Self::new(code, error.to_string())
    }
}

impl From<LimitExceeded> for Problem {
    fn from(exceeded: LimitExceeded) -> Self {
        Self {
            retry_after_seconds: exceeded.retry_after.as_secs().saturating_add(1),
            ..Self::new(ProblemCode::LimitExceeded, exceeded.to_string())
        }
    }
}

impl From<PasswordError> for Problem {
    fn from(error: PasswordError) -> Self {
        let code = match error {
            PasswordError::Wrong => ProblemCode::Unauthenticated,
            PasswordError::TooLong => ProblemCode::InvalidArgument,
            PasswordError::Busy => ProblemCode::TooManyLogins,
        };
        Self::new(code, error.to_string())
    }
}

impl Problem {
    fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self {
            code,
            detail,
            retry_after_seconds: RETRY_AFTER_SECONDS,
        }
    }

    /// Returns the human-readable description.
    pub(super) fn detail(&self) -> &str {
        &self.detail
    }

    /// A parameter or the body is invalid.
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::InvalidArgument, detail)
    }

    /// The body exceeds the size limit.
    pub(super) fn too_large() -> Self {
        Self::new(ProblemCode::TooLarge, "request body is too large")
    }

    /// The resource does not exist.
    pub(super) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::NotFound, detail)
    }

    /// The path does not exist. It has its own code so that a client that mistakes this member for
    /// a router does not read it as a missing key.
    pub(super) fn unknown_path<B>(request: &axum::http::Request<B>) -> Self {
        // A server's ports are fixed offsets from its client port, so derive that from the admin
        // port.
        let port = requested_port(request.headers(), request.uri());
        let client_port = port.and_then(|port| port.checked_sub(ServerPort::Admin as u16));
        let detail = format!(
            "unknown path on a placement member; keys are served by routers, usually on port {}",
            client_port.unwrap_or(DEFAULT_BASE_PORT)
        );
        Self::new(ProblemCode::UnknownPath, detail)
    }

    /// The cluster's current state does not allow the request.
    pub(super) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::Conflict, detail)
    }

    /// The request cannot be served now and had no effect.
    pub(super) fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::Unavailable, detail)
    }

    /// The request may or may not have taken effect.
    pub(super) fn outcome_unknown(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::OutcomeUnknown, detail)
    }

    /// The caller is not allowed to make the request.
    pub(super) fn forbidden(detail: impl Into<String>) -> Self {
        Self::new(ProblemCode::Forbidden, detail)
    }

    /// Authentication or authorization failed.
    pub(super) fn denied(denied: AccessDenied) -> Self {
        let code = if denied.is_unauthenticated() {
            ProblemCode::Unauthenticated
        } else {
            ProblemCode::Forbidden
        };
        Self::new(code, denied.to_string())
    }

    /// The path exists but does not support the method.
    pub(super) fn method_not_allowed() -> Self {
        Self::new(
            ProblemCode::MethodNotAllowed,
            "see /openapi.json for the methods this path supports",
        )
    }

    /// The cluster is not bootstrapped, or this member has not joined it yet.
    pub(super) fn not_bootstrapped() -> Self {
        Self::new(
            ProblemCode::NotBootstrapped,
            Error::NotBootstrapped.to_string(),
        )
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
            StatusCode::PAYLOAD_TOO_LARGE => Self::too_large(),
            status => Self::invalid(format!("malformed request: {status}")),
        })
    }

    /// Renders the problem document with `request_id`.
    pub(super) fn to_response(&self, request_id: &str) -> Response {
        let kind = self.code.describe();
        let response = kind.to_response(&self.detail, request_id, self.retry_after_seconds);
        response.map(Body::from)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.code.describe().status_code().into_response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<QueryError> for Problem {
    fn from(error: QueryError) -> Self {
        Self::invalid(error.0)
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
            | Error::CannotReplace { .. }
            | Error::ServerRemoved(_)
            | Error::MustRejoin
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
            PlanError::TooManyOperators(_) => Self::new(ProblemCode::TooManyOperators, detail),
        }
    }
}
