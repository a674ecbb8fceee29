//! Passes each request to the HTTP API or the etcd API, which share the router's port.

use std::sync::Arc;

use holdfast_common::env::clock::Instant;
use holdfast_common::http::server::HttpService;
use http::Response;
use http::request::Parts;

use crate::api::etcd;
use crate::api::http::resource::Resource;
use crate::api::memory::SMALL_BYTES;
use crate::api::request::{RequestContext, Service};
use crate::api::transport::body::Body;
use crate::api::transport::incoming_body::IncomingBody;
use crate::api::transport::timeout_io::ConnState;
use crate::cluster::diagnostics::timeline;
use crate::cluster::dispatch::{origin, progress};
use crate::metrics::RejectionReason;
use crate::problem::Problem;

impl HttpService for Service {
    /// A gRPC client uses one connection for all its watches, lock waits and other calls.
    const MAX_STREAMS: u32 = 2_048;

    /// Not an `async fn`, whose future would store the arguments twice; there is one such future
    /// per in-flight request.
    fn serve<'a>(
        service: &'a Arc<Self>,
        head: Parts,
        body: Option<IncomingBody>,
        conn_state: &'a Arc<ConnState>,
        started: Instant,
    ) -> impl Future<Output = Response<Body>> + Send + 'a {
        // Small bodies are outside the memory budget. So until a connection is authenticated, the
        // memory of its requests is charged to the limits for unauthenticated connections.
        let body_bytes = if body.is_some() { SMALL_BYTES } else { 0 };
        let charge = conn_state.slot.begin_request(&head, body_bytes);
        let response_guard = (conn_state.begin_request(), charge);
        let mut ctx = RequestContext::new(service, head, body, conn_state, started);
        let request = async move {
            let timeline = ctx.recording.as_ref().map(|it| it.timeline.clone());
            let result = timeline::scope(timeline, dispatch(&mut ctx, conn_state)).await;
            ctx.drain_small_body().await;
            // A short response counts as written immediately. With a long one, the request stays in
            // flight until it is written.
            ctx.finish(result, conn_state)
                .map(|body| body.with_guard(response_guard))
        };
        // These scopes, like that of the timeline, hold task-local state for the request's store
        // calls: the time in which it makes progress, and the origin by which the stores share
        // their capacity.
        progress::scope(started, origin::scope(Default::default(), request))
    }

    fn is_open(&self) -> bool {
        self.authorizer.allows_anonymous() && !self.requires_certificate
    }

    fn track_connection(&self) -> Option<Box<dyn Send>> {
        Some(Box::new(self.metrics.track_connection()))
    }

    fn count_rejected_connection(&self) {
        self.metrics.rejections[RejectionReason::Connections].increment(1);
    }
}

async fn dispatch(
    ctx: &mut RequestContext<'_>,
    conn_state: &Arc<ConnState>,
) -> Result<Response<Body>, Problem> {
    if ctx.service.cors.is_preflight(&ctx.head) {
        return Ok(Response::new(Body::Empty));
    }

    // The path takes precedence, because a client may store a value with gRPC's content type.
    let resource = Resource::from_path(ctx.head.uri.path());
    if matches!(resource, Resource::Unknown)
        && let Some(protocol) = etcd::Protocol::of(&ctx.head)
    {
        return Ok(Box::pin(etcd::handle(ctx, conn_state, protocol)).await);
    }
    crate::api::http::handle(ctx, conn_state, resource).await
}
