//! The context of one request: admission, reading the body, and completing the response.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::http::client_addr::ClientAddr;
use holdfast_common::security::acl::Principal;
use holdfast_common::security::acl::{AccessDenied, MetricsReader, NO_CERTIFICATE_HEADER};
use holdfast_common::security::csrf;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HeaderValue};
use http::request::Parts;
use http::{Method, Response, Version};

use super::id::{RequestId, X_REQUEST_ID};
use super::{Requester, Service};
use crate::api::memory::ResponseMemory;
use crate::api::transport::body::{Body, SMALL_BYTES};
use crate::api::transport::incoming_body::IncomingBody;
use crate::api::transport::throttle::with_limits;
use crate::api::transport::timeout_io::ConnState;
use crate::api::transport::upload::{BodyReadLimits, ReceivedBody, Upload};
use crate::auth::authorizer::AuthError;
use crate::auth::rate_limit::{LimitGuard, RequestClass};
use crate::auth::usage::Meter;
use crate::cluster::diagnostics::Recording;
use crate::cluster::dispatch::{origin, progress};
use crate::metrics::RequestMetricsGuard;
use crate::problem::{Problem, ProblemCode};

/// State of one in-flight request. Dereferences to its [`Requester`].
pub(crate) struct RequestContext<'a> {
    pub service: &'a Service,
    pub requester: Requester,
    pub head: Parts,
    pub body: RequestBody,
    pub started: Instant,
    /// The client's timeout, which counts from `started`.
    pub timeout: Duration,
    /// The time at which the request had arrived completely, or `None` while its body is arriving.
    received: Option<Instant>,
    /// Set once the duration of a long-lived call depends on clients, as in a wait for a lock.
    pub waits_for_clients: Option<Arc<AtomicBool>>,
    pub metrics_guard: RequestMetricsGuard<'a>,
    /// `None` if the request can be neither traced nor logged as slow.
    pub recording: Option<Recording>,
    /// Charges the request to its user's rate limits, if there are any.
    pub limit_guard: Option<LimitGuard>,
    /// Close the connection after the response.
    close_connection: bool,
}

/// Read state of a request body.
pub(crate) enum RequestBody {
    Unread(IncomingBody),
    Read,
    /// The body was too large, too slow or malformed.
    Failed,
}

impl Deref for RequestContext<'_> {
    type Target = Requester;

    fn deref(&self) -> &Requester {
        &self.requester
    }
}

impl Drop for RequestContext<'_> {
    fn drop(&mut self) {
        // Also record a request whose client has disconnected, because these are often the slowest.
        self.end_recording();

        // A client with a very short timeout must not raise the server's error rate. So compute the
        // time that it `allowed` the router after the end of the body: until its deadline or, if
        // there is no status because it disconnected, until now. Time in which the call waited for
        // other clients, as for a lock, does not count. `counted_status` blames the client if the
        // allowed time is short.
        let waits = self.waits_for_clients.as_ref();
        let waits = waits.is_some_and(|waits| waits.load(Ordering::Relaxed));
        let status = self.metrics_guard.status;
        let allowed = match (self.received, status) {
            (Some(received), Some(_)) => self.timeout.saturating_sub(received - self.started),
            (Some(received), None) if !waits => clock::now() - received,
            _ => Duration::ZERO,
        };
        self.metrics_guard.status = self.service.counted_status(status, allowed);
        self.metrics_guard.records_latency = !waits;
    }
}

impl<'a> RequestContext<'a> {
    /// Creates the context of a request that arrived at `started`.
    pub(crate) fn new(
        service: &'a Arc<Service>,
        head: Parts,
        body: Option<IncomingBody>,
        conn_state: &ConnState,
        started: Instant,
    ) -> Self {
        Self {
            service,
            requester: Requester {
                service: service.clone(),
                principal: Principal::Anonymous,
                meter: Meter::default(),
                account: None,
                has_byte_limit: false,
                method: head.method.clone(),
                grpc_path: None,
                remote_addr: ClientAddr::of(&head.headers, conn_state),
                id: service.request_ids.id_for(&head.headers),
                response_memory: Arc::new(ResponseMemory::new(
                    service.memory.clone(),
                    conn_state.memory_queue.clone(),
                )),
            },
            recording: service.membership.diagnostics.begin(&head.headers, started),
            head,
            body: body.map_or(RequestBody::Read, RequestBody::Unread),
            started,
            timeout: DEFAULT_DEADLINE,
            received: Some(started),
            waits_for_clients: None,
            metrics_guard: service.metrics.track_request(started),
            limit_guard: None,
            close_connection: false,
        }
    }

    /// Authenticates the request and applies its rate limits. A router that is starting rejects it
    /// at once, so that the client tries another.
    pub(crate) fn admit(
        &mut self,
        conn_state: &ConnState,
        class: RequestClass,
    ) -> Result<(), Problem> {
        if self.service.membership.is_starting() {
            let detail =
                "this router is starting, or cannot reach the placement driver: try another";
            return Err(Problem::new(ProblemCode::Unavailable, detail));
        }

        self.check_certificate(conn_state)?;

        let header = self.head.headers.get(AUTHORIZATION);
        let header = header.map(|value| value.to_str().unwrap_or_default());
        let identity = conn_state.identity.as_ref();
        let admitted = self.service.authorizer.admit(header, identity, class);
        if let Some(recording) = &mut self.recording {
            recording.is_authenticated =
                matches!(admitted, Ok(_) | Err(AuthError::LimitExceeded(_)));
        }

        match admitted {
            Ok((principal, meter, limit_guard)) => {
                self.requester.meter = meter;
                self.requester.account = limit_guard.as_ref().map(LimitGuard::account);
                self.requester.has_byte_limit = limit_guard
                    .as_ref()
                    .is_some_and(|it| it.max_chunk_bytes() < usize::MAX);

                // The connection now counts toward this user's limit on connections.
                if let Err(exceeded) = conn_state.assign(principal.id()) {
                    self.close_connection = true;
                    return Err(AuthError::from(exceeded).into());
                }
                self.response_memory.assign(principal.id());
                (self.requester.principal, self.limit_guard) = (principal, limit_guard);

                // The request's writes carry its origin, by which stores share their capacity.
                origin::set(self.origin());
                Ok(())
            }
            Err(error) => {
                if let AuthError::Denied(denied) = &error {
                    self.audit_unauthenticated(*denied);
                }
                Err(error.into())
            }
        }
    }

    /// Returns the client of a request for `/metrics`, or `None` if it may see only the public
    /// metrics.
    pub(crate) fn metrics_reader(&self, conn_state: &ConnState) -> Option<MetricsReader> {
        let header = self.head.headers.get(AUTHORIZATION);
        let header = header.map(|value| value.to_str().unwrap_or_default());
        let table = self.service.authorizer.fresh_table().ok()?;
        let reader = table.metrics_reader(header, conn_state.identity.as_ref(), clock::wall_ms());
        reader.filter(|_| self.certificate_denial(conn_state).is_none())
    }

    /// Rejects a client that lacks a required certificate, or whose certificate has been revoked.
    pub(crate) fn check_certificate(&self, conn_state: &ConnState) -> Result<(), Problem> {
        let Some(denied) = self.certificate_denial(conn_state) else {
            return Ok(());
        };
        self.audit_unauthenticated(denied);
        Err(AuthError::from(denied).into())
    }

    fn certificate_denial(&self, conn_state: &ConnState) -> Option<AccessDenied> {
        // The console's proxy connects with its own certificate. It sets this header if its client
        // has none, because that client could otherwise bypass the requirement.
        let is_missing = || {
            conn_state.identity.is_none() || self.head.headers.contains_key(NO_CERTIFICATE_HEADER)
        };
        if self.service.requires_certificate && is_missing() {
            return Some(AccessDenied::NoCertificate);
        }
        let has_ended = conn_state.trust.has_ended();
        has_ended.then_some(AccessDenied::RevokedCertificate)
    }

    /// Rejects a modifying request from a page of another site, unless its origin is listed.
    pub(crate) fn check_origin(&self) -> Result<(), Problem> {
        if !self.head.method.is_safe()
            && csrf::is_cross_site(&self.head.headers, &self.head.uri)
            && self.service.cors.listed_origin(&self.head).is_none()
        {
            return Err(Problem::new(
                ProblemCode::Forbidden,
                "cross-site request rejected: to allow this page, list it in --cors-origins",
            ));
        }
        Ok(())
    }

    /// Rejects a request to a host name that could be used for DNS rebinding.
    pub(crate) fn check_host(&self) -> Result<(), Problem> {
        let authorizer = &self.service.authorizer;
        if authorizer.is_disallowed_host(&self.head.headers, &self.head.uri) {
            let detail = csrf::host_not_allowed_message("advertise");
            return Err(Problem::new(ProblemCode::Forbidden, detail));
        }
        Ok(())
    }

    /// Reads the request body, limited to the maximum value size.
    pub(crate) async fn read_body(&mut self) -> Result<ReceivedBody, Problem> {
        self.read_body_up_to(self.service.read_limits.bytes).await
    }

    /// Reads a request body of at most `bytes`, and charges it to the principal's rate limits.
    pub(crate) async fn read_body_up_to(&mut self, bytes: usize) -> Result<ReceivedBody, Problem> {
        let received = self.receive(bytes).await?;
        if let Some(limit_guard) = &self.limit_guard {
            let charged = limit_guard.charge_body(received.bytes.len(), &self.meter);
            charged.map_err(AuthError::from)?;
        }

        // The credential may have been revoked while the body was arriving.
        self.revalidate()?;
        Ok(received)
    }

    /// Like [`Self::read_body_up_to`], but the caller must charge the rate limits and revalidate.
    pub(crate) async fn receive(&mut self, bytes: usize) -> Result<ReceivedBody, Problem> {
        let RequestBody::Unread(body) = &mut self.body else {
            return Ok(ReceivedBody::default());
        };
        let limits = BodyReadLimits {
            bytes,
            ..self.service.read_limits
        };
        let upload = Upload::new(&self.service.memory, self.requester.principal.id(), limits);
        self.received = None;
        let received = upload.read(body, self.timeout).await;
        let received = received.inspect_err(|_| self.body = RequestBody::Failed)?;

        // The client determines how long its body takes to arrive, so the metrics measure the
        // request from here on.
        let now = clock::now();
        (self.body, self.received) = (RequestBody::Read, Some(now));
        self.metrics_guard.started = now;
        progress::restart(now);

        self.count_received(self.metrics_guard.op, received.bytes.len());
        Ok(received)
    }

    /// Reads and discards a small body that the handler did not need, so that the connection can be
    /// reused. A large body is not worth reading, and one held back by `Expect: 100-continue` never
    /// arrives.
    pub(crate) async fn drain_small_body(&mut self) {
        if let RequestBody::Unread(body) = &mut self.body
            && body
                .declared_len
                .is_some_and(|bytes| bytes <= SMALL_BYTES as u64)
            && !self.head.headers.contains_key(EXPECT)
        {
            let received = self.received.take();
            let started = clock::now();
            let service = self.service;
            let principal = self.requester.principal.id();
            let upload = Upload::new(&service.memory, principal, service.read_limits);
            if upload.read(body, self.timeout).await.is_ok() {
                self.body = RequestBody::Read;
            }
            self.received = received;

            // The wait for the body is not part of the request's latency.
            self.metrics_guard.started += clock::now() - started;
        }
    }

    /// Builds the response from the handler's result, records metrics, and decides whether to close
    /// the connection.
    pub(crate) fn finish(
        mut self,
        result: Result<Response<Body>, Problem>,
        conn_state: &ConnState,
    ) -> Response<Body> {
        let failure = result.as_ref().err().map(|it| it.code.metrics_status());
        let mut response = result.unwrap_or_else(|problem| {
            self.service.record_rejection(&problem);
            problem.into_response(self.id.as_str()).map(Body::full)
        });

        // An unread body makes an HTTP/1 connection unusable for the next request, so close it. In
        // HTTP/2, a stream can end early without affecting the others on its connection.
        let is_http1 = self.head.version < Version::HTTP_2;
        let has_unread_body = is_http1 && !matches!(self.body, RequestBody::Read);
        if has_unread_body {
            conn_state.mark_unread_body();
        }
        if self.close_connection {
            conn_state.request_close();
        }
        let status = failure.unwrap_or(response.status());
        let headers = response.headers_mut();
        if has_unread_body || (self.close_connection && is_http1) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }

        self.metrics_guard.finish(Some(status));
        self.end_recording();

        // The ID is not needed any more, so move it into the header and leave a placeholder.
        let id = std::mem::replace(&mut self.requester.id, RequestId::from_static("0"));
        headers.insert(X_REQUEST_ID, id.into_header());
        self.service.cors.add_headers(&self.head, headers);

        if self.head.method == Method::HEAD && !is_http1 {
            self.charge_read(response.body().known_len().unwrap_or(0));
            strip_body(&mut response);
        }
        let bytes = response.body().known_len().unwrap_or(0);
        self.count_sent(self.metrics_guard.op, bytes);

        // A large body keeps its memory until the client has read it.
        if bytes > SMALL_BYTES {
            let memory = self.response_memory.clone();
            memory.shrink_to(bytes);
            response
                .extensions_mut()
                .insert(memory.held_resource(bytes));
            response = response.map(|body| body.with_guard(memory));
        }
        match self.limit_guard.take() {
            Some(limit_guard) => response.map(|body| with_limits(body, limit_guard, &self.meter)),
            None => response,
        }
    }

    /// Passes the request to the slow-request log and the trace exporter, at most once.
    fn end_recording(&mut self) {
        if let Some(recording) = self.recording.take() {
            let op = self.metrics_guard.op;
            let status = self.metrics_guard.status;
            let diagnostics = &self.service.membership.diagnostics;
            diagnostics.end(recording, self.id.as_str(), &self.principal, op, status);
        }
    }
}

/// Removes the body of a `HEAD` response but keeps its `Content-Length`. HTTP/1 connections do this
/// themselves; HTTP/2 connections do not.
fn strip_body(response: &mut Response<Body>) {
    let body = std::mem::replace(response.body_mut(), Body::Empty);
    if let Some(length) = body.known_len().filter(|length| *length > 0) {
        let headers = response.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
}
