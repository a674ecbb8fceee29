//! The etcd v3 API, as gRPC and as JSON, and Holdfast's own gRPC services.
//!
//! A *call* is an HTTP request on the router's usual connections, and passes the same checks of
//! credentials and limits. [`methods`] calls its handler without tonic's server, so that the router
//! can reserve memory before it decodes or encodes a message. The [`gateway`] only translates the
//! messages between JSON and protobuf.
//!
//! Memory is *charged* to the pools of the router's budget (`docs/internals/router-memory.md`). A
//! *public* method needs no credential. A *long-lived* one, such as `Watch` or `Lock`, runs for as
//! long as the client wants.

mod auth;
mod call;
mod cluster;
mod concurrency;
mod gateway;
mod gzip;
mod kv;
mod lease;
mod methods;
mod snapshot;
mod status;
mod streams;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;
mod watch;
mod wire;

use std::any::Any;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::security::acl::TOKEN_PREFIX;
use holdfast_common::types::limits::{DEFAULT_DEADLINE, MAX_SCAN_PAGE_BYTES};
use holdfast_grpc::etcdserverpb::RangeResponse;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, Version};
use tonic::{Code, Status};

use self::call::{Call, CallState};
use self::methods::{Handler, Kind, Method, Reply};
use self::streams::{Frames, ResponseStream, Supervisor};
use crate::api::request::{RequestBody, RequestContext};
use crate::api::transport::body::{Body, JSON, Trailers};
use crate::api::transport::timeout_io::ConnState;
use crate::api::transport::upload::ReceivedBody;
use crate::auth::authorizer::AuthError;
use crate::metrics::RequestOp;
use crate::problem::Problem;

const GRPC_CONTENT_TYPE: &str = "application/grpc";

/// Bytes by which a request may exceed the value size limit.
const ENVELOPE_BYTES: usize = 1 << 20;

/// Maximum size in bytes of a request that needs no credential.
const MAX_PUBLIC_BYTES: usize = 8 * 1024;

/// The encoding of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Json,
}

impl Protocol {
    /// Returns the protocol of a request, or `None` if it is not a call.
    pub(crate) fn of(head: &Parts) -> Option<Self> {
        if gateway::route(head.uri.path()).is_some() {
            return Some(Self::Json);
        }
        let content_type = head.headers.get(CONTENT_TYPE)?.to_str().ok()?;
        let subtype = content_type.strip_prefix(GRPC_CONTENT_TYPE)?;
        let is_protobuf = matches!(subtype.split(';').next(), Some("" | "+proto"));
        (is_protobuf && head.version == Version::HTTP_2).then_some(Self::Grpc)
    }

    fn find_method(self, head: &Parts) -> Result<&'static Method, Status> {
        if head.method != http::Method::POST {
            return Err(Status::unimplemented("Method Not Allowed"));
        }
        let path = head.uri.path();
        gateway::route(path).map_or_else(|| Method::by_path(path), Method::by_route)
    }

    fn response(self, body: Body, trailers: Trailers) -> Response<Body> {
        if self == Self::Json {
            return body.respond(JSON);
        }
        let mut response = body.respond(GRPC_CONTENT_TYPE);
        response.extensions_mut().insert(trailers);
        response
    }

    fn error_response(self, status: Status, is_stream: bool) -> Response<Body> {
        if self == Self::Grpc {
            return status.into_http::<()>().map(|()| Body::Empty);
        }
        let body = Body::full(gateway::error(&status, is_stream));
        let mut response = self.response(body, Trailers::default());
        *response.status_mut() = status::describe(status.code()).1;
        response
            .headers_mut()
            .extend(status.metadata().clone().into_headers());
        response
    }
}

/// Records a call in the metrics when dropped.
struct Outcome {
    method: &'static Method,
    started: Instant,
    /// `None` once a response stream is responsible for the call.
    code: Option<Code>,
}

impl Drop for Outcome {
    fn drop(&mut self) {
        let (Some(code), method) = (self.code, self.method) else {
            return;
        };
        let duration = (!method.is_long_lived()).then(|| clock::now() - self.started);
        method
            .metrics
            .record(code as usize, status::describe(code).0, duration);
    }
}

/// Serves a call. Every failure becomes a status in the client's protocol.
pub(crate) async fn handle(
    ctx: &mut RequestContext<'_>,
    conn_state: &Arc<ConnState>,
    protocol: Protocol,
) -> Response<Body> {
    let method = protocol.find_method(&ctx.head);
    let mut outcome = Outcome {
        method: method.as_ref().map_or(&methods::UNKNOWN, |method| *method),
        started: ctx.started,
        // This code is recorded if the future is dropped before the call ends.
        code: Some(Code::Cancelled),
    };
    let result = match method {
        Ok(_) => serve(ctx, conn_state, protocol, &mut outcome).await,
        Err(status) => Err(status),
    };
    let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
    outcome.code = outcome.code.and(Some(code));
    ctx.metrics_guard.finish(status::for_metrics(code));
    result.unwrap_or_else(|status| protocol.error_response(status, outcome.method.is_stream()))
}

/// Admits a call, reads its request and runs its handler.
async fn serve(
    ctx: &mut RequestContext<'_>,
    conn_state: &Arc<ConnState>,
    protocol: Protocol,
    outcome: &mut Outcome,
) -> Result<Response<Body>, Status> {
    let method = outcome.method;
    let service = ctx.service;
    ctx.metrics_guard.op = method.op;
    if let Some(recording) = &mut ctx.recording {
        recording.grpc_path = Some(method.path);
        recording.is_long_lived = method.is_long_lived();
    }

    // Admit the call before reading its body.
    let timeout = ctx.head.headers.get("grpc-timeout");
    let timeout = timeout
        .map(|value| wire::timeout(value.as_bytes()))
        .transpose()?;
    ctx.timeout = timeout.unwrap_or(DEFAULT_DEADLINE);
    if method.kind != Kind::Public && service.membership.is_starting() {
        return Err(status::starting());
    }
    admit(ctx, conn_state, protocol, method)
        .inspect_err(|problem| service.record_rejection(problem))
        .map_err(status::not_admitted)?;
    let _in_flight = ctx.reserve_in_flight(&service.operations, 1)?;
    // Scans delay other requests, so they use smaller pages while such requests are arriving.
    if !matches!(
        method.op,
        RequestOp::Lease | RequestOp::Lock | RequestOp::Other
    ) {
        service.foreground_load.record_request(ctx.started);
    }

    let call = CallState::new(ctx, conn_state, method, protocol, timeout);
    call.check_leader()?;
    match method.handler {
        Handler::Unary(handler) => {
            let received = read_body(ctx, &call).await?;
            let is_compressed = protocol == Protocol::Grpc && wire::is_compressed(&received.bytes);
            let message = match protocol {
                Protocol::Grpc => wire::only_message(received.bytes)?,
                Protocol::Json => gateway::read_requests(&call, received.bytes)
                    .await?
                    .remove(0),
            };

            // A decoded message can be much larger than its encoding, so reserve the memory first.
            let (message, _decoded) = if is_compressed {
                let limit = max_request_bytes(&call);
                Box::pin(gzip::read_request(&call, message, limit)).await?
            } else {
                let bytes = wire::decoded_bytes(method, &message)?;
                (message, call.reserve_decoding(bytes).await?)
            };
            if method.is_long_lived() {
                // The supervisor ends the call at shutdown, at its timeout or on a revoked
                // credential.
                let replying = handler(call.clone(), message);
                let reply = Supervisor::new(&call, conn_state)?.run(replying).await?;
                return unary_response(&call, reply).await;
            }

            // A read can outlast the idle timeout. It starts again if it has to wait for memory.
            let _exemption = conn_state.exempt_from_idle_timeout();
            loop {
                let replying = handler(call.clone(), message.clone());
                match async { unary_response(&call, replying.await?).await }.await {
                    Err(error) if method.kind == Kind::Read => {
                        call.wait_for_memory(error, call.memory_deadline()).await?;
                    }
                    result => return result,
                }
            }
        }
        Handler::Stream(handler) => {
            let mut supervisor = Supervisor::new(&call, conn_state)?;
            let frames = request_frames(ctx, &call).await?;
            let replies = supervisor.run(handler(call.clone(), frames)).await?;

            // The call ends with its response stream, which therefore records the outcome.
            let outcome = Outcome {
                code: outcome.code.take(),
                ..*outcome
            };
            let stream = ResponseStream::new(call, replies, supervisor, outcome);
            let mut response = stream.into_response().await?;
            if !method.is_long_lived() {
                // Tell the connection how much memory the response holds, so that it can end the
                // stream of a slow client. That is one page, or the whole result if it is sorted.
                let memory = &ctx.response_memory;
                let held = memory.held_resource(memory.charged().max(MAX_SCAN_PAGE_BYTES));
                response.extensions_mut().insert(held);
            }
            Ok(response)
        }
    }
}

/// Checks a call's origin, credential, rate limits and host. A public method needs no credential,
/// but the rules for client certificates apply to all except the health checks.
fn admit(
    ctx: &mut RequestContext<'_>,
    conn_state: &ConnState,
    protocol: Protocol,
    method: &Method,
) -> Result<(), Problem> {
    ctx.check_origin()?;
    if method.kind != Kind::Public {
        let is_open = || {
            let table = ctx.service.authorizer.fresh_table();
            table.is_ok_and(|it| it.is_open_to(conn_state.identity.as_ref()))
        };
        normalize_token(&mut ctx.head.headers, is_open);
        ctx.admit(conn_state, method.class())?;
    } else if !method.path.starts_with("/grpc.health.") {
        ctx.check_certificate(conn_state)?;
    }
    // The host check protects plaintext listeners from browsers, which use HTTP/2 only with TLS.
    // gRPC is exempt, because its clients often send another endpoint's name or a placeholder as
    // the authority.
    match protocol {
        Protocol::Grpc => Ok(()),
        Protocol::Json => ctx.check_host(),
    }
}

/// Turns the bare token that etcd clients send into an `Authorization: Bearer` header.
///
/// A client may still send a token that Holdfast did not issue. If `is_open` returns true, the
/// client needs no credential, and such a token is ignored as in etcd.
fn normalize_token(headers: &mut HeaderMap, is_open: impl Fn() -> bool) {
    let values = [headers.remove("token"), headers.remove(AUTHORIZATION)];
    let Some(mut value) = values.into_iter().flatten().find(|value| !value.is_empty()) else {
        return;
    };
    if !value.to_str().is_ok_and(|it| it.contains(TOKEN_PREFIX)) && is_open() {
        return;
    }
    if !value.as_bytes().contains(&b' ') {
        value = HeaderValue::try_from([b"Bearer ", value.as_bytes()].concat()).unwrap_or(value);
    }
    headers.insert(AUTHORIZATION, value);
}

/// Returns the size limit of a unary request, which applies before and after decompression.
fn max_request_bytes(call: &Call) -> usize {
    let limits = call.service.read_limits;
    match (call.method.kind, call.protocol) {
        (Kind::Public, _) => MAX_PUBLIC_BYTES,
        (_, Protocol::Grpc) => limits.bytes + ENVELOPE_BYTES,
        // JSON has keys and values in base64.
        (_, Protocol::Json) => (limits.bytes + ENVELOPE_BYTES) / 3 * 4,
    }
}

async fn read_body(ctx: &mut RequestContext<'_>, call: &Call) -> Result<ReceivedBody, Status> {
    let method = call.method;
    let bytes = max_request_bytes(call);
    if let RequestBody::Unread(body) = &mut ctx.body {
        body.is_grpc_message = call.protocol == Protocol::Grpc;
    }
    let received = ctx.receive(bytes).await;
    let mut received = received.map_err(|problem| call.reject(problem))?;
    if let Some(limit_guard) = &call.limit_guard {
        let charged = limit_guard.charge_body(received.bytes.len(), &call.meter);
        charged.map_err(|exceeded| call.reject(AuthError::from(exceeded).into()))?;
    }
    // The memory of the headers is not charged to the budget, so free it before the call waits.
    ctx.head.headers = HeaderMap::new();
    // The credential may have been revoked while the body was arriving.
    if method.kind != Kind::Public {
        call.check_credential()?;
    }

    // A call such as `Lock` can wait indefinitely, and other requests queue for upload memory. So
    // move the charge to the pool for streams, for which no request waits.
    if method.is_long_lived() {
        call.keep_stream_memory(received.bytes.len())?;
        received.reservation.clear();
    }
    Ok(received)
}

async fn request_frames(ctx: &mut RequestContext<'_>, call: &Call) -> Result<Frames, Status> {
    let frames = if call.protocol == Protocol::Json {
        let received = read_body(ctx, call).await?;
        let messages = gateway::read_requests(call, received.bytes).await?;
        stream::iter(messages)
            .map(|message| Ok(wire::frame(&message)))
            .boxed()
    } else if let RequestBody::Unread(body) = mem::replace(&mut ctx.body, RequestBody::Read) {
        streams::receive(call.clone(), body)
    } else {
        stream::empty().boxed()
    };
    ctx.head.headers = HeaderMap::new();
    Ok(streams::throttle(call.clone(), frames))
}

async fn unary_response(call: &Call, mut reply: Box<dyn Reply>) -> Result<Response<Body>, Status> {
    // Only a read fails if its response does not fit in memory. After a write, the client would
    // take that error to mean that nothing was applied. So a write may exceed the budget, but only
    // by little: its rows are already charged, and only the headers of its operations are not.
    let method = call.method;
    let memory = &call.response_memory;
    let size = reply.size();
    let protocol = call.protocol;
    let cover = |bytes| match memory.cover(bytes) {
        Err(problem) if method.kind == Kind::Read => Err(problem),
        _ => Ok(()),
    };
    cover(size)?;

    // A large range is encoded while it is sent, so that it is not in memory twice and does not
    // block the thread.
    if protocol == Protocol::Grpc
        && size > kv::CHUNK_BYTES
        && let Some(range) = (&mut *reply as &mut dyn Any).downcast_mut::<RangeResponse>()
    {
        let sent = wire::PREFIX_BYTES + size;
        call.charge_sent(sent);
        call.count_sent(method.op, sent);
        memory.shrink_to(call.response_bytes(range.kvs.len(), size));

        let chunks = wire::frame_in_parts(size, kv::split(mem::take(range)));
        let body = Body::stream(stream::iter(chunks)).with_guard(call.clone());
        let mut response = protocol.response(body, Trailers::default());
        response.extensions_mut().insert(memory.held_resource(size));
        return Ok(response);
    }

    let mut bytes: Bytes = reply.into_frame();
    if protocol == Protocol::Json {
        cover(gateway::response_memory(method, &bytes))?;
        bytes = gateway::write_response(method, bytes).await?;
    }
    call.charge_sent(bytes.len());
    let body = Body::full(bytes).with_guard(call.clone());
    Ok(protocol.response(body, Trailers::default()))
}
