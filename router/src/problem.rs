//! Client-facing errors: `application/problem+json` (RFC 9457) with a code from a closed list.

use std::borrow::Cow;

use bytes::Bytes;
use holdfast_common::http::problem::RETRY_AFTER_SECONDS;
use holdfast_common::http::query::QueryError;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::types::revision::Revision;
use http::header::{ALLOW, ETAG, HeaderValue};
use http::{Response, StatusCode};

use crate::auth::authorizer::AuthError;

holdfast_common::problem_codes! {
    uri_prefix = Some("urn:holdfast:problem:");

    /// The key is empty or its percent-encoding is malformed.
    InvalidKey: 400, "invalid_key", "Invalid key";
    /// A query parameter is unknown, repeated, malformed or out of bounds.
    InvalidParameter: 400, "invalid_parameter", "Invalid query parameter";
    /// A header is malformed or not supported for this request.
    InvalidHeader: 400, "invalid_header", "Invalid header";
    /// The body is unreadable or malformed.
    InvalidBody: 400, "invalid_body", "Invalid request body";
    /// The key does not exist.
    NotFound: 404, "not_found", "Key not found";
    /// No route matches the path.
    UnknownPath: 404, "unknown_path", "Unknown path";
    /// The path does not support this method.
    MethodNotAllowed: 405, "method_not_allowed", "Method not allowed";
    /// The body did not arrive in time.
    RequestTimeout: 408, "request_timeout", "Request body timed out";
    /// The precondition failed; nothing changed.
    PreconditionFailed: 412, "precondition_failed", "Precondition failed";
    /// The value exceeds the size limit.
    ValueTooLarge: 413, "value_too_large", "Value too large";
    /// The key exceeds the length limit.
    KeyTooLong: 414, "key_too_long", "Key too long";
    /// Not applied: the router or a store is overloaded.
    Overloaded: 429, "overloaded", "Overloaded";
    /// Not applied: internal error.
    Internal: 500, "internal", "Internal error";
    /// The request needs a feature that this build lacks, and must not be served without it.
    NotImplemented: 501, "not_implemented", "Not implemented";
    /// Not applied: the range or the cluster is temporarily unavailable.
    Unavailable: 503, "unavailable", "Unavailable; nothing was applied";
    /// The write may or may not have been applied.
    OutcomeUnknown: 504, "outcome_unknown", "The write may or may not have been applied";
    /// Not applied: the disks are almost full.
    DiskFull: 507, "disk_full", "Disk almost full";
    /// Not applied: the `Idempotency-Key` was already used for a different write to this key.
    IdempotencyKeyReused: 422, "idempotency_key_reused",
        "Idempotency-Key reused for a different write";
    /// Not applied: the values read exceed the response size limit.
    ResponseTooLarge: 413, "response_too_large", "Response too large";
    /// The credential is missing or invalid.
    Unauthenticated: 401, "unauthenticated", "Authentication required";
    /// The principal is not allowed to perform this request.
    Forbidden: 403, "forbidden", "Permission denied";
    /// Not applied: the principal has exceeded a rate limit.
    LimitExceeded: 429, "limit_exceeded", "Rate limit exceeded";
    /// The requested revision is below the compact revision.
    Compacted: 410, "compacted", "Requested history has been compacted";
    /// The requested revision is above the current revision.
    FutureRevision: 400, "future_revision", "Revision is in the future";
    /// The lease has ended or was never granted.
    LeaseNotFound: 404, "lease_not_found", "Lease not found";
    /// Another lease has the requested ID.
    LeaseExists: 409, "lease_exists", "Lease ID in use";
    /// The principal has used its share of the leases.
    TooManyLeases: 429, "too_many_leases", "Too many leases";
    /// Not applied: the transaction's writes exceed a limit.
    TxnTooLarge: 413, "txn_too_large", "Transaction too large";
    /// Not applied: a key is under a prefix whose storage quota is exceeded.
    QuotaExceeded: 507, "quota_exceeded", "Storage quota exceeded";
}

impl ProblemCode {
    /// Returns the HTTP status.
    pub(crate) fn status(self) -> StatusCode {
        self.describe().status_code()
    }

    /// Returns the status in the request metrics. An exceeded quota is not a server error, so it
    /// must not trigger the error alert.
    pub(crate) fn metrics_status(self) -> StatusCode {
        match self {
            Self::QuotaExceeded => StatusCode::TOO_MANY_REQUESTS,
            _ => self.status(),
        }
    }
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    /// Error code.
    pub code: ProblemCode,
    /// Human-readable explanation for this request.
    pub detail: Cow<'static, str>,
    /// Methods that the path supports, for [`ProblemCode::MethodNotAllowed`].
    pub allow: Option<&'static str>,
    /// Current revision of the key, for [`ProblemCode::PreconditionFailed`].
    pub current_revision: Option<Revision>,
    /// Value of `Retry-After` in seconds, for the codes that carry it.
    pub retry_after_seconds: u64,
}

impl Problem {
    /// Creates a problem with the default `Retry-After`.
    pub(crate) fn new(code: ProblemCode, detail: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            detail: detail.into(),
            allow: None,
            current_revision: None,
            retry_after_seconds: RETRY_AFTER_SECONDS,
        }
    }

    /// Returns a 405 for a path that supports only the methods in `allow`.
    pub(crate) fn method_not_allowed(allow: &'static str) -> Self {
        Self {
            allow: Some(allow),
            ..Self::new(
                ProblemCode::MethodNotAllowed,
                format!("allowed methods: {allow}"),
            )
        }
    }

    /// Returns a 404 for a path without a route.
    pub(crate) fn unknown_path() -> Self {
        Self::new(ProblemCode::UnknownPath, "no endpoint matches this path")
    }

    /// Returns a 429 for a request that cannot wait any longer for memory.
    pub(crate) fn memory_exhausted() -> Self {
        Self::new(
            ProblemCode::Overloaded,
            "router memory for request and response bodies is exhausted \
             (limits.max_body_bytes_in_flight); retry later",
        )
    }

    /// Returns a 413 for a response that would not fit even on an idle router.
    pub(crate) fn exceeds_memory() -> Self {
        Self::new(
            ProblemCode::ResponseTooLarge,
            "the response can never fit in the router's memory: set a limit, stream the range, or \
             raise limits.max_body_bytes_in_flight",
        )
    }

    /// Reports a failure after a commit as an unknown outcome, because every other error means "not
    /// applied".
    pub(crate) fn results_lost(revision: Revision, reason: &str) -> Self {
        let detail = format!(
            "the transaction committed at revision {revision}, but reading its results failed: \
             {reason}"
        );
        Self::new(ProblemCode::OutcomeUnknown, detail)
    }

    /// Returns a 412 with the key's current revision, if known.
    pub(crate) fn precondition_failed(current_revision: Option<Revision>) -> Self {
        let detail = match current_revision {
            Some(revision) => {
                format!("precondition failed: the key's current revision is {revision}").into()
            }
            None => Cow::Borrowed(
                "precondition failed: the key does not exist or has a different revision",
            ),
        };
        Self {
            current_revision,
            ..Self::new(ProblemCode::PreconditionFailed, detail)
        }
    }

    /// Serializes the problem as a JSON object.
    pub(crate) fn to_json(&self, request_id: &str) -> Vec<u8> {
        self.code.describe().to_json(&self.detail, request_id)
    }

    /// Converts the problem into an HTTP response.
    pub(crate) fn into_response(self, request_id: &str) -> Response<Bytes> {
        let kind = self.code.describe();
        let mut response = kind.to_response(&self.detail, request_id, self.retry_after_seconds);
        let headers = response.headers_mut();
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, HeaderValue::from_static(allow));
        }
        if let Some(revision) = self.current_revision {
            let etag = HeaderValue::try_from(format!("\"{revision}\""));
            headers.extend(etag.ok().map(|etag| (ETAG, etag)));
        }
        response
    }
}

impl From<AuthError> for Problem {
    fn from(error: AuthError) -> Self {
        let detail = error.to_string();
        match error {
            AuthError::Denied(denied) if denied.is_unauthenticated() => {
                Self::new(ProblemCode::Unauthenticated, detail)
            }
            AuthError::Denied(AccessDenied::Forbidden) => Self::new(ProblemCode::Forbidden, detail),
            // The remaining denial means that the client lost some rights during the request.
            // Return a retryable error, so that it resumes its streams with the rights that it
            // still has.
            AuthError::Denied(_) | AuthError::RulesNotLoaded | AuthError::RulesStale => {
                Self::new(ProblemCode::Unavailable, detail)
            }
            AuthError::LimitExceeded(exceeded) => Self {
                retry_after_seconds: exceeded.retry_after.as_secs().saturating_add(1),
                ..Self::new(ProblemCode::LimitExceeded, detail)
            },
        }
    }
}

impl From<QueryError> for Problem {
    fn from(error: QueryError) -> Self {
        Self::new(ProblemCode::InvalidParameter, error.0)
    }
}

/// Rejects a value that is longer than `limit` bytes.
pub(crate) fn check_value_limit(value: &[u8], limit: usize) -> Result<(), Problem> {
    if value.len() > limit {
        let detail = format!("value exceeds the limit of {limit} bytes");
        return Err(Problem::new(ProblemCode::ValueTooLarge, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use http::header::{CONTENT_TYPE, RETRY_AFTER};

    use super::*;
    use crate::cluster::dispatch::retry::AttemptFailure;
    use crate::cluster::dispatch::sender::RequestError;

    #[test]
    fn names_are_distinct_and_statuses_are_valid() {
        let mut names: Vec<_> = ProblemCode::ALL
            .iter()
            .map(|code| code.describe().code)
            .collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ProblemCode::ALL.len());
        for code in ProblemCode::ALL {
            assert_eq!(code.status().as_u16(), code.describe().status);
        }
    }

    #[test]
    fn unavailable_and_outcome_unknown_are_distinct() {
        let problem = |code| Problem::from(RequestError::new(code, AttemptFailure::NotReady));
        let unavailable = problem(ProblemCode::Unavailable).into_response("r-1");
        assert_eq!(unavailable.status(), 503);
        assert_eq!(unavailable.headers()[RETRY_AFTER], "1");
        let unknown = problem(ProblemCode::OutcomeUnknown).into_response("r-1");
        assert_eq!(unknown.status(), 504);
        assert!(!unknown.headers().contains_key(RETRY_AFTER));
        assert_eq!(problem(ProblemCode::Overloaded).code.status(), 429);
        assert_eq!(problem(ProblemCode::DiskFull).code.status(), 507);
        assert_eq!(problem(ProblemCode::Internal).code.status(), 500);
    }

    #[test]
    fn json_has_rfc_9457_and_extension_members() {
        let json = Problem::new(ProblemCode::InvalidKey, "a \"quoted\" word").to_json("r-1");
        let json: serde_json::Value = serde_json::from_slice(&json).expect("valid JSON");
        let expected = serde_json::json!({
            "type": "urn:holdfast:problem:invalid_key",
            "title": "Invalid key",
            "status": 400,
            "detail": "a \"quoted\" word",
            "code": "invalid_key",
            "retryable": false,
            "request_id": "r-1",
        });
        assert_eq!(json, expected);
    }

    #[test]
    fn responses_carry_status_specific_headers() {
        let id = "r-1";
        let not_allowed = Problem::method_not_allowed("GET, PUT").into_response(id);
        assert_eq!(not_allowed.headers()[ALLOW], "GET, PUT");
        assert_eq!(
            not_allowed.headers()[CONTENT_TYPE],
            "application/problem+json"
        );
        let failed = Problem::precondition_failed(Some(Revision(7))).into_response(id);
        assert_eq!(
            (failed.status().as_u16(), &failed.headers()[ETAG]),
            (412, &HeaderValue::from_static("\"7\""))
        );
    }
}
