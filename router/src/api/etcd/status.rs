//! gRPC statuses with etcd's codes and texts.
//!
//! Clients recognize an error by its exact text, so Holdfast's own explanation goes into the
//! `holdfast-detail` trailer.

use holdfast_common::proto::access::AccessError;
use holdfast_common::security::acl::AccessDenied;
use holdfast_common::security::password::PasswordError;
use tonic::{Code, Status};

use crate::cluster::dispatch::sender::RequestError;
use crate::problem::{Problem, ProblemCode};

/// Metadata that carries Holdfast's explanation of an etcd error.
const DETAIL: &str = "holdfast-detail";

macro_rules! etcd_errors {
    ($($name:ident: $code:ident, $text:literal;)*) => {$(
        pub(super) fn $name() -> Status {
            Status::new(Code::$code, concat!("etcdserver: ", $text))
        }
    )*};
}

etcd_errors! {
    empty_key: InvalidArgument, "key is not provided";
    key_not_found: InvalidArgument, "key not found";
    value_provided: InvalidArgument, "value is provided";
    lease_provided: InvalidArgument, "lease is provided";
    duplicate_key: InvalidArgument, "duplicate key given in txn request";
    invalid_sort_option: InvalidArgument, "invalid sort option";
    request_too_large: InvalidArgument, "request is too large";
    compacted: OutOfRange, "mvcc: required revision has been compacted";
    future_revision: OutOfRange, "mvcc: required revision is a future revision";
    no_space: ResourceExhausted, "mvcc: database space exceeded";
    too_many_requests: ResourceExhausted, "too many requests";
    lease_not_found: NotFound, "requested lease not found";
    lease_exists: FailedPrecondition, "lease already exists";
    lease_ttl_too_large: OutOfRange, "too large lease TTL";
    user_empty: InvalidArgument, "user name is empty";
    role_empty: InvalidArgument, "role name is empty";
    permission_not_given: InvalidArgument, "permission not given";
    invalid_auth_management: InvalidArgument, "invalid auth management";
    auth_failed: InvalidArgument, "authentication failed, invalid user ID or password";
    auth_not_enabled: FailedPrecondition, "authentication is not enabled";
    invalid_auth_token: Unauthenticated, "invalid auth token";
    permission_denied: PermissionDenied, "permission denied";
    no_leader: Unavailable, "no leader";
    stopped: Unavailable, "server stopped";
    timed_out: Unavailable, "request timed out";
}

pub(super) fn too_many_ops() -> Status {
    let status = Status::invalid_argument("etcdserver: too many operations in txn request");
    with_detail(
        status,
        "divide the transaction, or raise limits.max_txn_ops on the routers",
    )
}

impl From<Problem> for Status {
    fn from(Problem { code, detail, .. }: Problem) -> Self {
        use ProblemCode as P;
        let status = match code {
            // In etcd too, a write that timed out may have been applied.
            P::OutcomeUnknown => timed_out(),
            P::Unavailable => no_leader(),
            P::Overloaded | P::LimitExceeded => too_many_requests(),
            P::DiskFull | P::QuotaExceeded => no_space(),
            P::ValueTooLarge | P::TxnTooLarge => request_too_large(),
            P::Compacted => compacted(),
            P::FutureRevision => future_revision(),
            P::LeaseNotFound => lease_not_found(),
            P::LeaseExists => lease_exists(),
            P::Unauthenticated if detail == AccessDenied::Missing.to_string() => user_empty(),
            P::Unauthenticated if detail == AccessDenied::NoGrant.to_string() => {
                permission_denied()
            }
            P::Unauthenticated if detail == AccessDenied::NoCertificate.to_string() => {
                return Self::unauthenticated(detail);
            }
            P::Unauthenticated => invalid_auth_token(),
            P::Forbidden => permission_denied(),
            // etcd has no counterparts of the other errors.
            P::InvalidKey
            | P::KeyTooLong
            | P::InvalidParameter
            | P::InvalidHeader
            | P::InvalidBody
            | P::IdempotencyKeyReused => return Self::invalid_argument(detail),
            P::ResponseTooLarge | P::TooManyLeases => {
                return Self::resource_exhausted(detail);
            }
            P::UnknownPath | P::MethodNotAllowed | P::NotImplemented => {
                return Self::unimplemented(detail);
            }
            P::NotFound => return Self::not_found(detail),
            P::PreconditionFailed => return Self::failed_precondition(detail),
            P::RequestTimeout => return Self::deadline_exceeded(detail),
            P::Internal => return Self::internal(detail),
        };
        with_detail(status, &detail)
    }
}

/// Converts a rejected change to users or roles.
pub(super) fn access_error(error: AccessError) -> Status {
    let text = match error {
        AccessError::Denied => return permission_denied(),
        AccessError::UserExists(_) => "user name already exists",
        AccessError::UserNotFound(_) => "user name not found",
        AccessError::RoleExists(_) => "role name already exists",
        AccessError::RoleNotFound(_) => "role name not found",
        AccessError::RoleNotGranted => "role is not granted to the user",
        AccessError::PermissionNotGranted => "permission is not granted to the role",
        AccessError::NoRootUser => "root user does not exist",
        AccessError::NoRootRole => "root user does not have root role",
        _ => return with_detail(invalid_auth_management(), &error.to_string()),
    };
    Status::failed_precondition(format!("etcdserver: {text}"))
}

pub(super) fn password_error(error: PasswordError) -> Status {
    match error {
        PasswordError::Wrong => auth_failed(),
        PasswordError::TooLong => Status::invalid_argument(error.to_string()),
        PasswordError::Busy => with_detail(too_many_requests(), &error.to_string()),
    }
}

/// Adds Holdfast's explanation to one of etcd's errors.
fn with_detail(mut status: Status, detail: &str) -> Status {
    if let Ok(detail) = detail.parse() {
        status.metadata_mut().insert(DETAIL, detail);
    }
    status
}

/// Returns the error of a router that is starting. Only after this message does etcd's Go client
/// repeat a write on another endpoint.
pub(super) fn starting() -> Status {
    Status::unavailable("there is no connection available")
}

/// Converts a failed access check. Missing or stale access rules are not reported as "no leader",
/// after which Go clients would not resume their watches.
pub(super) fn not_admitted(problem: Problem) -> Status {
    match problem.code {
        ProblemCode::Unavailable => Status::unavailable(problem.detail),
        _ => problem.into(),
    }
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        Problem::from(error).into()
    }
}

/// Returns the name of `code` in etcd's metrics, and its HTTP status in the JSON gateway.
pub(super) fn describe(code: Code) -> (&'static str, http::StatusCode) {
    use http::StatusCode as Http;
    match code {
        Code::Ok => ("OK", Http::OK),
        Code::Cancelled => ("Canceled", Http::REQUEST_TIMEOUT),
        Code::Unknown => ("Unknown", Http::INTERNAL_SERVER_ERROR),
        Code::InvalidArgument => ("InvalidArgument", Http::BAD_REQUEST),
        Code::DeadlineExceeded => ("DeadlineExceeded", Http::GATEWAY_TIMEOUT),
        Code::NotFound => ("NotFound", Http::NOT_FOUND),
        Code::AlreadyExists => ("AlreadyExists", Http::CONFLICT),
        Code::PermissionDenied => ("PermissionDenied", Http::FORBIDDEN),
        Code::ResourceExhausted => ("ResourceExhausted", Http::TOO_MANY_REQUESTS),
        Code::FailedPrecondition => ("FailedPrecondition", Http::BAD_REQUEST),
        Code::Aborted => ("Aborted", Http::CONFLICT),
        Code::OutOfRange => ("OutOfRange", Http::BAD_REQUEST),
        Code::Unimplemented => ("Unimplemented", Http::NOT_IMPLEMENTED),
        Code::Internal => ("Internal", Http::INTERNAL_SERVER_ERROR),
        Code::Unavailable => ("Unavailable", Http::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("DataLoss", Http::INTERNAL_SERVER_ERROR),
        Code::Unauthenticated => ("Unauthenticated", Http::UNAUTHORIZED),
    }
}

/// Returns the HTTP status that stands for `code` in the request metrics, or `None` if the client
/// stopped waiting.
pub(super) fn for_metrics(code: Code) -> Option<http::StatusCode> {
    match code {
        // The router's own timeouts are `Unavailable`.
        Code::Cancelled | Code::DeadlineExceeded => None,
        // etcd uses this code for ordinary results, such as an election without a leader.
        Code::Unknown => Some(http::StatusCode::BAD_REQUEST),
        _ => Some(describe(code).1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::CODES;

    #[test]
    fn every_error_status_has_a_metric_label() {
        let calls = (0..=16).map(|code| describe(Code::from_i32(code)).1);
        for status in calls.chain(ProblemCode::ALL.iter().map(|code| code.status())) {
            assert!(CODES.contains(&status.as_str()), "{status}");
        }
    }

    #[test]
    fn unknown_outcome_differs_from_every_rejection() {
        for &code in ProblemCode::ALL {
            let status = Status::from(Problem::new(code, "detail"));
            let is_timeout = status.message() == timed_out().message();
            assert_eq!(is_timeout, code == ProblemCode::OutcomeUnknown, "{code:?}");
        }
    }
}
