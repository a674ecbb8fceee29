//! Authorization, the audit log and resource reservations for the client of a request. Each
//! decision is made here, before anything is sent to a store.
//!
//! The *principal* is the identity under which the client was authenticated. A *tenant* is a user
//! without the role `root`, and may use only a *share* of each resource. The audit log shows a key
//! only as its *tag*, a short hash.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use holdfast_common::budget::{Budget, Reservation};
use holdfast_common::env::clock::Instant;
use holdfast_common::http::client_addr::ClientAddr;
use holdfast_common::proto::kv::{Condition, Origin};
use holdfast_common::proto::lease::LeaseNonces;
use holdfast_common::security::acl::{
    AccessAction, AccessDenied, AccessTarget, Principal, count_decision, key_tag,
};
use holdfast_common::security::conn_limiter::{DENIAL_LOG, FAILED_LOGIN_LOG, UNAUTHENTICATED_LOG};
use holdfast_common::security::redact::without_secrets;
use holdfast_common::text::escape;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use http::Method;

use super::Service;
use super::id::RequestId;
use crate::api::memory::ResponseMemory;
use crate::auth::authorizer::Authorizer;
use crate::auth::rate_limit::Account;
use crate::auth::usage::Meter;
use crate::data::admission::{Client, Reads};
use crate::data::txn::TxnSender;
use crate::metrics::{RejectionReason, RequestOp};
use crate::problem::{Problem, ProblemCode};

/// The client of an HTTP request or a gRPC call, with the details that the audit log records.
#[derive(Clone)]
pub(crate) struct Requester {
    pub service: Arc<Service>,
    /// The authenticated principal; `Anonymous` until the request is admitted.
    pub principal: Principal,
    /// Records the principal's usage.
    pub meter: Meter,
    /// The principal's rate limits, if it is a user.
    pub account: Option<Account>,
    /// True if those included a byte rate when the request was admitted.
    pub has_byte_limit: bool,
    pub method: Method,
    /// Replaces `method` in the audit log.
    pub grpc_path: Option<&'static str>,
    pub remote_addr: ClientAddr,
    pub id: RequestId,
    pub response_memory: Arc<ResponseMemory>,
}

impl Requester {
    /// Returns the origin of the request's writes. An overloaded store shares its capacity equally
    /// between users, and then between each user's connections.
    pub(crate) fn origin(&self) -> Origin {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Origin::Client {
            user: self.principal.id(),
            connection: hasher.hash_one(self.remote_addr) as u32,
        }
    }

    /// Returns a handle for reading keys with the principal's rights.
    pub(crate) fn reads(&self) -> Reads<'_, Self> {
        Reads::new(self)
    }

    /// Counts bytes of a request body in the metrics.
    pub(crate) fn count_received(&self, op: RequestOp, bytes: usize) {
        self.service.metrics.request_bytes[op].increment(bytes as u64);
        self.meter.add_received(bytes);
    }

    /// Counts bytes of a response body in the metrics.
    pub(crate) fn count_sent(&self, op: RequestOp, bytes: usize) {
        self.service.metrics.response_bytes[op].increment(bytes as u64);
        self.meter.add_sent(bytes);
    }

    /// Returns the principal's share of a resource.
    pub(crate) fn share(&self, budget: &Budget) -> Budget {
        budget.share(self.principal.id())
    }

    /// Returns the principal's share of the memory for watch events.
    pub(crate) fn watch_memory(&self) -> Budget {
        self.share(&self.service.memory.watches)
    }

    /// Reserves one of the principal's slots for concurrent scans.
    pub(crate) fn reserve_scan(&self) -> Result<Reservation, Problem> {
        let slot = self.share(&self.service.scans).reserve(1);
        slot.ok_or_else(|| self.too_many_scans())
    }

    /// Counts and returns the rejection of a request that got no scan slot.
    pub(crate) fn too_many_scans(&self) -> Problem {
        let detail = "too many concurrent scans (limits.max_scans); retry later";
        self.overloaded(RejectionReason::Scans, detail)
    }

    /// Reserves one of the principal's slots for concurrent exports.
    pub(crate) fn reserve_export(&self) -> Result<Reservation, Problem> {
        let detail = "too many concurrent exports; retry later";
        let slot = self.share(&self.service.exports).reserve(1);
        slot.ok_or_else(|| self.overloaded(RejectionReason::Scans, detail))
    }

    /// Reserves one of the principal's slots for concurrent watches. A watch keeps the bounds of
    /// its span in memory, so each full KiB of them takes another slot.
    pub(crate) fn reserve_watch(&self, span: &Span) -> Result<Reservation, Problem> {
        let detail = "too many concurrent watches on this router (limits.max_watches); retry later";
        let slots = 1 + (span.start().len() + span.end().len()) / 1024;
        let slot = self.share(&self.service.watches).reserve(slots);
        slot.ok_or_else(|| self.overloaded(RejectionReason::Watches, detail))
    }

    /// Reserves one of a tenant's slots for concurrent transactions.
    pub(crate) fn reserve_txn(&self) -> Result<Option<Reservation>, Problem> {
        self.reserve_in_flight(&self.service.txns, 1)
    }

    /// Charges in-flight work to a tenant. Other principals are not charged, because a lower layer
    /// enforces the overall limit.
    pub(crate) fn reserve_in_flight(
        &self,
        budget: &Budget,
        amount: usize,
    ) -> Result<Option<Reservation>, Problem> {
        if !self.principal.id().is_tenant() {
            return Ok(None);
        }
        let detail = "the credential has used its share of in-flight requests; retry later";
        let slots = self.share(budget).reserve(amount).map(Some);
        slots.ok_or_else(|| self.overloaded(RejectionReason::InFlight, detail))
    }

    fn overloaded(&self, reason: RejectionReason, detail: &'static str) -> Problem {
        self.service.metrics.rejections[reason].increment(1);
        Problem::new(ProblemCode::Overloaded, detail)
    }

    /// Authenticates the principal again, for a request that outlasts a change of the access rules.
    /// Fails if it would no longer be admitted.
    pub(crate) fn revalidate(&self) -> Result<(), Problem> {
        Ok(self.service.authorizer.revalidate(&self.principal)?)
    }

    /// Checks that the principal may perform `action` on a key.
    pub(crate) fn authorize_key(&self, action: AccessAction, key: &[u8]) -> Result<(), Problem> {
        self.authorize(action, AccessTarget::Key(key))
    }

    /// Returns true if the principal may read a key that it did not request. A denial is not
    /// audited.
    pub(crate) fn may_read(&self, key: &[u8]) -> bool {
        self.principal
            .authorize(AccessAction::Read, AccessTarget::Key(key))
            .is_ok()
    }

    /// Checks that the principal may perform `action` on every key in a span. An empty span
    /// (`None`) is always allowed.
    pub(crate) fn authorize_span(
        &self,
        action: AccessAction,
        span: Option<&Span>,
    ) -> Result<(), Problem> {
        match span {
            Some(span) => self.authorize(action, AccessTarget::Span(span)),
            None => Ok(()),
        }
    }

    /// Like [`Self::authorize_span`], for a range of the etcd API that begins at `start`.
    ///
    /// `span` is `None` if the range contains no valid key, for example because `start` is too
    /// long. etcd has no such limit and would check the permission anyway, so this requires rights
    /// for `start`.
    pub(crate) fn authorize_range(
        &self,
        action: AccessAction,
        start: &[u8],
        span: Option<&Span>,
    ) -> Result<(), Problem> {
        let target = span.map_or(AccessTarget::Key(start), AccessTarget::Span);
        self.authorize(action, target)
    }

    /// Checks that the principal is an admin.
    pub(crate) fn authorize_admin(&self) -> Result<(), Problem> {
        self.authorize(AccessAction::Administer, AccessTarget::Cluster)
    }

    /// Checks that the principal may write a key. A condition also reads it.
    pub(crate) fn authorize_write(&self, key: &Key, condition: &Condition) -> Result<(), Problem> {
        if *condition != Condition::None {
            self.authorize_key(AccessAction::Read, key.as_bytes())?;
        }
        self.authorize_key(AccessAction::Write, key.as_bytes())
    }

    /// Checks that the principal may perform `action` on `target`. A denial is audited.
    fn authorize(&self, action: AccessAction, target: AccessTarget<'_>) -> Result<(), Problem> {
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
            Problem::new(
                ProblemCode::Forbidden,
                describe_denial(&self.principal, verb, target),
            )
        })
    }

    /// Writes a range delete to the audit log before it starts. Unlike denials, these lines are not
    /// rate limited, so a client cannot hide a delete behind a flood of denied requests.
    pub(crate) fn audit_range_delete(&self, span: &Span) {
        let tag = |bound: &[u8]| match bound {
            [] => "unbounded".to_owned(),
            key => key_tag(key),
        };
        tracing::info!(
            target: "audit",
            principal = self.principal.to_string(),
            method = self.grpc_path.unwrap_or(self.method.as_str()),
            action = "delete_range",
            key_tag = tag(span.start()),
            end_key_tag = tag(span.end()),
            decision = "allowed",
            from = %self.remote_addr,
            request_id = self.id.as_str(),
            "range delete"
        );
    }

    /// Writes a login, or a change to users or roles, to the audit log.
    pub(crate) fn audit_auth_call(&self, principal: &str, object: &str) {
        tracing::info!(
            target: "audit",
            principal,
            method = self.grpc_path,
            object = without_secrets(object),
            decision = "allowed",
            from = %self.remote_addr,
            request_id = self.id.as_str(),
            "auth request"
        );
    }

    /// Audits a missing or invalid credential.
    pub(crate) fn audit_unauthenticated(&self, denied: AccessDenied) {
        self.audit_denial("unknown", "-", String::new(), denied);
    }

    /// Counts a denial and writes it to the audit log with the principal, the action and the client
    /// address. The key is logged only as its tag.
    pub(crate) fn audit_denial(
        &self,
        principal: &str,
        action: &str,
        key_tag: String,
        denied: AccessDenied,
    ) {
        let decision = count_decision(Err(denied));

        // Clients can cause any number of denials, so their log lines are rate limited. Each kind
        // has its own limit, so that a flood of one kind cannot hide the others.
        let limit = if action == "login" {
            &FAILED_LOGIN_LOG
        } else if denied.is_unauthenticated() {
            &UNAUTHENTICATED_LOG
        } else {
            &DENIAL_LOG
        };
        if !limit.allows() {
            return;
        }
        let from = self.remote_addr;
        let request_id = self.id.as_str();
        let method = format!("{:.64}", self.grpc_path.unwrap_or(self.method.as_str()));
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

impl Client for Requester {
    fn txn_sender(&self) -> &TxnSender {
        &self.service.sender
    }

    fn authorizer(&self) -> &Authorizer {
        &self.service.authorizer
    }

    fn check_rights(&self, action: AccessAction, target: AccessTarget<'_>) -> Result<(), Problem> {
        self.authorize(action, target)
    }

    fn has_rights(&self, action: AccessAction, target: AccessTarget<'_>) -> bool {
        self.principal.authorize(action, target).is_ok()
    }

    fn check_attachments<'k>(
        &self,
        puts: impl IntoIterator<Item = (LeaseId, &'k Key)>,
        deadline: Instant,
    ) -> impl Future<Output = Result<LeaseNonces, Problem>> + Send {
        self.authorize_attachments(puts, deadline)
    }

    fn has_byte_limit(&self) -> bool {
        self.has_byte_limit
    }

    fn charge_check(&self, bytes: usize) {
        self.charge_read(bytes);
    }
}

/// Names the missing right, and the command that grants it.
fn describe_denial(principal: &Principal, verb: &str, target: AccessTarget<'_>) -> String {
    let quote = |key: &[u8]| format!("\"{:.200}\"", without_secrets(&escape::field(key)));
    let keys = match target {
        AccessTarget::Cluster => {
            return format!("{principal} needs the role root for this request");
        }
        AccessTarget::Key(key) => format!("the key {}", quote(key)),
        AccessTarget::Span(span) if span.end().is_empty() => {
            format!("all keys from {}", quote(span.start()))
        }
        AccessTarget::Span(span) => format!(
            "all keys from {} to {}",
            quote(span.start()),
            quote(span.end())
        ),
    };
    format!("{principal} needs {verb} permission for {keys}: see `holdfast role grant-permission`")
}
