//! The context of one gRPC call: its principal, deadline, quotas and budgets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::acl::{AccessAction, AccessTarget, Principal};
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::security::fair_share::PrincipalId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::ResponseHeader;
use http::uri::Authority;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::methods::Method;
use super::status;
use crate::auth::quota::QuotaGuard;
use crate::dispatch::sender::RequestSender;
use crate::http::authorization::Requester;
use crate::http::codec::request_id::RequestId;
use crate::http::problem::Problem;
use crate::http::transport::body::SMALL_BYTES;
use crate::http::{HttpService, RequestContext};
use crate::watch::Feeds;

/// The term in every response. Ranges have separate terms, and some clients reject an endpoint
/// whose term is lower than one they have seen.
pub(super) const RAFT_TERM: u64 = 1;

/// An admitted call. Cheap to clone; its quota slot and memory are released with the last clone.
#[derive(Clone)]
pub(super) struct Call(Arc<CallState>);

struct CallState {
    service: Arc<HttpService>,
    method: &'static Method,
    principal: Principal,
    quota_guard: Option<QuotaGuard>,
    remote_addr: SocketAddr,
    authority: Option<Authority>,
    id: RequestId,
    deadline: Instant,
    response_memory: Mutex<Option<Reservation>>,
    /// Bytes passed to [`Call::reserve`], and the reservation for those above [`SMALL_BYTES`].
    memory: Mutex<(usize, Option<Reservation>)>,
}

impl Call {
    /// Takes over the principal and the quota slot of an admitted request.
    pub(super) fn new(
        ctx: &mut RequestContext<'_>,
        method: &'static Method,
        timeout: Option<Duration>,
    ) -> Self {
        let host = || ctx.head.headers.get("host")?.as_bytes().try_into().ok();
        Self(Arc::new(CallState {
            service: ctx.service.clone(),
            method,
            principal: ctx.principal.clone(),
            authority: ctx.head.uri.authority().cloned().or_else(host),
            quota_guard: ctx.quota_guard.take(),
            remote_addr: ctx.remote_addr,
            id: ctx.id.clone(),
            deadline: ctx.started + timeout.unwrap_or(DEFAULT_DEADLINE).min(MAX_DEADLINE),
            memory: Mutex::default(),
            response_memory: Mutex::default(),
        }))
    }

    /// Returns the context that the router attached to `request`.
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        let call = request.extensions().get::<Self>().cloned();
        call.ok_or_else(|| Status::internal("the request was not admitted"))
    }

    /// Returns the state that the calls on this worker share.
    pub(super) fn service(&self) -> &Arc<HttpService> {
        &self.0.service
    }

    pub(super) fn sender(&self) -> &RequestSender {
        &self.0.service.sender
    }

    pub(super) fn feeds(&self) -> &Feeds {
        &self.0.service.feeds
    }

    /// Returns the token that is cancelled when the router begins to shut down.
    pub(super) fn shutdown(&self) -> &CancellationToken {
        &self.0.service.shutdown
    }

    pub(super) fn method(&self) -> &'static Method {
        self.0.method
    }

    /// Returns the address under which the client reached this router.
    pub(super) fn authority(&self) -> Option<&Authority> {
        self.0.authority.as_ref()
    }

    pub(super) fn caller(&self) -> PrincipalId {
        self.0.principal.id()
    }

    /// Returns the deadline for an operation that starts now. In a stream or a call that waits for
    /// a lock, each operation gets the default timeout.
    pub(super) fn deadline(&self) -> Instant {
        match self.0.method.is_long_lived() {
            true => clock::now() + DEFAULT_DEADLINE,
            false => self.0.deadline,
        }
    }

    /// Returns the header of a response at `revision`.
    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let membership = &self.0.service.membership;
        Some(ResponseHeader {
            cluster_id: membership.cluster_id().0,
            member_id: membership.member_id(),
            revision: revision.0.cast_signed(),
            raft_term: RAFT_TERM,
        })
    }

    /// Returns the client's identity, for authorization and the audit log.
    pub(super) fn requester(&self) -> Requester<'_> {
        Requester {
            principal: &self.0.principal,
            method: self.0.method.path,
            from: self.0.remote_addr,
            request_id: &self.0.id,
        }
    }

    /// Checks that the principal may perform `action` on a key. A denial is audited.
    pub(super) fn authorize_key(&self, action: AccessAction, key: &[u8]) -> Result<(), Status> {
        Ok(self.requester().authorize(action, AccessTarget::Key(key))?)
    }

    /// Like [`Self::authorize_key`], for a span. An empty span (`None`) is always allowed.
    pub(super) fn authorize_span(
        &self,
        action: AccessAction,
        span: Option<&Span>,
    ) -> Result<(), Status> {
        let authorize = |span| self.requester().authorize(action, AccessTarget::Span(span));
        Ok(span.map_or(Ok(()), authorize)?)
    }

    /// Checks that the principal is an admin.
    pub(super) fn authorize_admin(&self) -> Result<(), Status> {
        let requester = self.requester();
        Ok(requester.authorize(AccessAction::Administer, AccessTarget::Cluster)?)
    }

    /// Writes the start of a range delete to the audit log.
    pub(super) fn audit_range_delete(&self, span: &Span) {
        self.requester().audit_range_delete(span);
    }

    /// Fails if the principal would no longer be admitted.
    pub(super) fn revalidate(&self) -> Result<(), Status> {
        let result = self.0.service.authorizer.revalidate(&self.0.principal);
        let result = result.map_err(Problem::from);
        result
            .inspect_err(|problem| self.0.service.record_rejection(problem))
            .map_err(status::not_admitted)
    }

    /// Charges one message of a stream as a request. Waits while the principal is over its rate,
    /// because an error would end all the watches or keep-alives on the stream.
    pub(super) async fn throttle(&self) {
        while let Some(Err(exceeded)) = self.0.quota_guard.as_ref().map(QuotaGuard::charge_request)
        {
            clock::sleep(exceeded.retry_after.max(Duration::from_millis(1))).await;
        }
    }

    /// Charges bytes received or sent to the principal's quota.
    pub(super) fn charge_bytes(&self, bytes: usize) {
        if let Some(quota_guard) = &self.0.quota_guard {
            quota_guard.charge_bytes(bytes);
        }
    }

    /// Charges and counts the bytes of a request.
    pub(super) fn record_received(&self, bytes: usize) {
        self.charge_bytes(bytes);
        self.0
            .service
            .metrics
            .record_request_bytes(self.0.method.op, bytes);
    }

    /// Returns the principal's share of a resource.
    pub(super) fn share(&self, budget: &Budget) -> Budget {
        budget.share(self.caller())
    }

    /// Returns the principal's share of the memory for bodies.
    pub(super) fn memory(&self) -> Budget {
        self.share(&self.0.service.budget)
    }

    /// Reserves `bytes` more memory until the call ends. The first [`SMALL_BYTES`] are free.
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), Status> {
        let (total, reservation) = &mut *self.0.memory.lock();
        let charged = total.saturating_add(bytes).saturating_sub(SMALL_BYTES);
        let fits = match reservation {
            Some(reservation) => reservation.grow(bytes),
            None if charged == 0 => true,
            None => {
                *reservation = self.memory().reserve(charged);
                reservation.is_some()
            }
        };
        if !fits {
            return Err(self.reject(Problem::memory_exhausted()));
        }
        *total += bytes;
        Ok(())
    }

    /// Stores the reservation for the next streamed response, and returns the previous one. A
    /// handler passes its reservation to the encoder this way, because the encoder could deadlock
    /// if it waited to reserve the same bytes again.
    pub(super) fn replace_response_memory(
        &self,
        memory: Option<Reservation>,
    ) -> Option<Reservation> {
        std::mem::replace(&mut self.0.response_memory.lock(), memory)
    }

    /// Reserves one of the principal's slots for concurrent scans.
    pub(super) fn reserve_scan(&self) -> Result<Reservation, Status> {
        Ok(self.0.service.reserve_scan(self.caller())?)
    }

    /// Raises the call's reserved memory to at least `bytes`.
    pub(super) fn reserve_total(&self, bytes: usize) -> Result<(), Status> {
        let reserved = self.0.memory.lock().0;
        self.reserve(bytes.saturating_sub(reserved))
    }

    /// Reserves one of the principal's slots for concurrent watches.
    pub(super) fn reserve_watch(&self) -> Result<Reservation, Status> {
        Ok(self.0.service.reserve_watch(self.caller())?)
    }

    /// Reserves one of a tenant's slots for concurrent transactions.
    pub(super) fn reserve_txn(&self) -> Result<Option<Reservation>, Status> {
        let service = &self.0.service;
        Ok(service.reserve_in_flight(self.caller(), &service.txns, 1)?)
    }

    /// Converts `problem`, and counts it if the memory budget or a quota caused it.
    pub(super) fn reject(&self, problem: Problem) -> Status {
        self.0.service.record_rejection(&problem);
        problem.into()
    }
}
