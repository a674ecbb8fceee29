//! Per-request authorization checks and the audit log. Each decision is made here, before anything
//! is sent to a store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::env::clock;
use holdfast_common::security::acl::{
    AccessAction, AccessDenied, AccessTarget, Principal, key_tag,
};
use holdfast_common::security::csrf;
use holdfast_common::types::key::Span;
use http::header::AUTHORIZATION;
use metrics::counter;

use super::codec::query;
use super::codec::request_id::RequestId;
use super::problem::{Problem, ProblemCode};
use super::transport::timeout_io::ConnState;
use super::{HttpService, RequestContext};
use crate::auth::authorizer::AuthError;

/// Rate limit for denials in the audit log. Further denials in the same second are only counted.
const MAX_AUDIT_LINES_PER_SECOND: u64 = 100;

/// The second of the latest denial (upper 48 bits) and the number of lines logged in it (lower 16
/// bits).
static AUDIT_RATE_LIMIT: AtomicU64 = AtomicU64::new(0);

impl RequestContext<'_> {
    /// Authenticates the request and applies its quotas. A router that has just started waits for
    /// the access rules, as for the range map, within the request's timeout.
    pub(super) async fn admit(&mut self, conn_state: &ConnState) -> Result<(), Problem> {
        if !self.service.authorizer.is_ready() {
            let timeout = query::admission_timeout(self.head.uri.query());
            self.service.authorizer.wait_until_ready(timeout).await;
        }
        let header = self.head.headers.get(AUTHORIZATION);
        let header = header.map(|value| value.to_str().unwrap_or_default());
        let identity = conn_state.client().identity.as_ref();
        let admitted = self.service.authorizer.admit(header, identity);
        if let Some(recording) = &mut self.recording {
            recording.is_authenticated =
                matches!(admitted, Ok(_) | Err(AuthError::QuotaExceeded(_)));
        }
        match admitted {
            Ok((principal, quota_guard)) => {
                if let Err(exceeded) = conn_state.owner().assign(principal.id()) {
                    self.close_connection = true;
                    return Err(AuthError::from(exceeded).into());
                }
                (self.principal, self.quota_guard) = (principal, quota_guard);
                Ok(())
            }
            Err(error) => {
                if let AuthError::Denied(denied) = &error {
                    self.requester().audit_unauthenticated(*denied);
                }
                Err(error.into())
            }
        }
    }

    /// Checks that the principal may perform `action` on a key.
    pub(super) fn authorize_key(&self, action: AccessAction, key: &[u8]) -> Result<(), Problem> {
        self.requester().authorize(action, AccessTarget::Key(key))
    }

    /// Returns true if the principal may read a key that it did not request. A denial is not
    /// audited.
    pub(super) fn may_read(&self, key: &[u8]) -> bool {
        self.principal
            .authorize(AccessAction::Read, AccessTarget::Key(key))
            .is_ok()
    }

    /// Checks that the principal may perform `action` on every key in a span. An empty span
    /// (`None`) is always allowed.
    pub(super) fn authorize_span(
        &self,
        action: AccessAction,
        span: Option<&Span>,
    ) -> Result<(), Problem> {
        match span {
            Some(span) => self.requester().authorize(action, AccessTarget::Span(span)),
            None => Ok(()),
        }
    }

    /// Checks that the principal is an admin.
    pub(super) fn authorize_admin(&self) -> Result<(), Problem> {
        self.requester()
            .authorize(AccessAction::Administer, AccessTarget::Cluster)
    }

    /// Writes the start of a range delete to the audit log.
    pub(super) fn audit_range_delete(&self, span: &Span) {
        self.requester().audit_range_delete(span);
    }

    /// Rejects a modifying request from a page of another site.
    pub(super) fn check_origin(&self) -> Result<(), Problem> {
        if !self.head.method.is_safe() && csrf::is_cross_site(&self.head.headers, &self.head.uri) {
            return Err(Problem::new(
                ProblemCode::Forbidden,
                "cross-site request rejected",
            ));
        }
        Ok(())
    }

    /// Rejects a request to a host name that could be used for DNS rebinding.
    pub(super) fn check_host(&self) -> Result<(), Problem> {
        let authorizer = &self.service.authorizer;
        if authorizer.is_disallowed_host(&self.head.headers, &self.head.uri) {
            let detail = csrf::host_not_allowed_message("advertise");
            return Err(Problem::new(ProblemCode::Forbidden, detail));
        }
        Ok(())
    }

    fn requester(&self) -> Requester<'_> {
        Requester {
            principal: &self.principal,
            method: self.head.method.as_str(),
            from: self.remote_addr,
            request_id: &self.id,
        }
    }
}

/// The sender of an HTTP request or a gRPC call, with the details that the audit log records.
pub(super) struct Requester<'a> {
    pub principal: &'a Principal,
    /// The HTTP method or the gRPC path.
    pub method: &'a str,
    pub from: SocketAddr,
    pub request_id: &'a RequestId,
}

impl Requester<'_> {
    /// Checks that the principal may perform `action` on `target`. A denial is audited.
    pub(super) fn authorize(
        &self,
        action: AccessAction,
        target: AccessTarget<'_>,
    ) -> Result<(), Problem> {
        let tag = || match target {
            AccessTarget::Key(key) => key_tag(key),
            AccessTarget::Span(span) => key_tag(span.start()),
            AccessTarget::Cluster => String::new(),
        };
        let verb = match action {
            AccessAction::Read => "read",
            AccessAction::Write => "write",
            AccessAction::Administer => "administer",
        };
        self.principal.authorize(action, target).map_err(|denied| {
            self.audit_denial(&self.principal.to_string(), verb, tag(), denied);
            Problem::from(AuthError::from(denied))
        })
    }

    /// Writes the start of a range delete to the audit log. The rate limit does not apply, so that
    /// a client cannot hide a delete behind denied requests.
    pub(super) fn audit_range_delete(&self, span: &Span) {
        let tag = |bound: &[u8]| match bound {
            [] => "unbounded".to_owned(),
            key => key_tag(key),
        };
        tracing::info!(
            target: "audit",
            principal = self.principal.to_string(),
            method = self.method,
            action = "delete_range",
            key_tag = tag(span.start()),
            end_key_tag = tag(span.end()),
            decision = "allowed",
            from = %self.from,
            request_id = self.request_id.as_str(),
            "range delete"
        );
    }

    /// Audits a missing or invalid credential.
    pub(super) fn audit_unauthenticated(&self, denied: AccessDenied) {
        self.audit_denial("unknown", "-", String::new(), denied);
    }

    /// Counts a denial and writes it to the audit log with the principal, the action and the client
    /// address. The key is logged only as its tag.
    fn audit_denial(&self, principal: &str, action: &str, key_tag: String, denied: AccessDenied) {
        let decision = denied.as_str();
        counter!("holdfast_access_decisions_total", "decision" => decision).increment(1);
        if !should_audit(clock::wall_ms() / 1_000) {
            return;
        }
        let (from, request_id) = (self.from, self.request_id.as_str());
        let method = self.method;
        tracing::info!(
            target: "audit",
            principal,
            method,
            action,
            key_tag,
            decision,
            %from,
            request_id,
            "request denied"
        );
    }
}

/// Returns true if the rate limit allows another audit line in this second.
fn should_audit(second: u64) -> bool {
    let next = |state: u64| {
        let (state_second, count) = (state >> 16, state & 0xffff);
        match state_second == second & 0xffff_ffff_ffff {
            true if count >= MAX_AUDIT_LINES_PER_SECOND => None,
            true => Some(state + 1),
            false => Some(((second & 0xffff_ffff_ffff) << 16) + 1),
        }
    };
    AUDIT_RATE_LIMIT
        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next)
        .is_ok()
}

/// Handle with which a long-running request rechecks that its credential is still valid.
#[derive(Clone)]
pub(super) struct AccessGrant {
    service: Arc<HttpService>,
    principal: Principal,
}

impl AccessGrant {
    /// Captures the principal of a request.
    pub(super) fn for_request(ctx: &RequestContext<'_>) -> Self {
        Self {
            service: ctx.service.clone(),
            principal: ctx.principal.clone(),
        }
    }

    /// Fails if the principal would no longer be admitted.
    pub(super) fn revalidate(&self) -> Result<(), Problem> {
        Ok(self.service.authorizer.revalidate(&self.principal)?)
    }
}

impl From<AuthError> for Problem {
    fn from(error: AuthError) -> Self {
        let detail = error.to_string();
        match error {
            AuthError::Denied(denied) if denied.is_unauthenticated() => {
                Self::new(ProblemCode::Unauthenticated, detail)
            }
            AuthError::Denied(_) => Self::new(ProblemCode::Forbidden, detail),
            AuthError::RulesNotLoaded | AuthError::RulesStale => {
                Self::new(ProblemCode::Unavailable, detail)
            }
            AuthError::QuotaExceeded(exceeded) => Self {
                retry_after_seconds: exceeded.retry_after.as_secs().saturating_add(1),
                ..Self::new(ProblemCode::LimitExceeded, detail)
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_of_denials_is_rate_limited() {
        let logged = (0..1_000).filter(|_| should_audit(7)).count();
        assert!(logged as u64 <= MAX_AUDIT_LINES_PER_SECOND);
        assert!(should_audit(8));
    }
}
