//! `/v1/revision`, and the `holdfast-revision` header of other responses.

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::sequencer::{self, RevisionBounds};
use holdfast_common::types::revision::Revision;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Method, Response};
use serde::Deserialize;
use utoipa::ToSchema;

use super::operations::{invalid, read_json_body};
use crate::http::RequestContext;
use crate::http::codec::query::Query;
use crate::http::problem::{Problem, ProblemCode};
use crate::http::transport::body::Body;
use crate::metrics::RequestOp;

/// Methods allowed on `/v1/revision`.
pub(crate) const ALLOW: &str = "GET, HEAD, POST";

/// Header with the revision of a snapshot read or of a delete.
const REVISION: HeaderName = HeaderName::from_static("holdfast-revision");

/// A request to skip revisions, for example those of a cluster whose data was imported.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct AdvanceRequest {
    /// The revision that the current one must exceed, as a decimal string.
    advance_to: String,
}

/// Responds with the current and compact revisions. They reveal no key, so any valid credential
/// suffices. A `POST` first advances the current revision, and is only for admins.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    if !matches!(ctx.head.method, Method::GET | Method::HEAD | Method::POST) {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    let deadline = ctx.started + Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let RevisionBounds {
        current, compact, ..
    } = match ctx.head.method {
        Method::POST => advance(ctx, deadline).await?,
        _ => ctx.service.sender.revision_bounds(deadline).await?,
    };
    let json = format!("{{\"revision\":\"{current}\",\"compact_revision\":\"{compact}\"}}\n");
    Ok(json_response(Body::full(json), current))
}

async fn advance(
    ctx: &mut RequestContext<'_>,
    deadline: Instant,
) -> Result<RevisionBounds, Problem> {
    ctx.authorize_admin()?;
    let (AdvanceRequest { advance_to }, _) = read_json_body(ctx, RequestOp::Other).await?;
    let revision: Revision = advance_to
        .parse()
        .map_err(|_| invalid("advance_to must be a decimal number in a string"))?;
    tracing::info!(
        target: "audit",
        principal = ctx.principal.to_string(),
        action = "advance_revision",
        %revision,
        decision = "allowed",
        from = %ctx.remote_addr,
        request_id = ctx.id.as_str(),
        "revision advance"
    );
    let advanced = ctx
        .service
        .sender
        .sequencer()
        .advance_to(revision, deadline);
    advanced.await.map_err(|error| match error {
        sequencer::Error::OutOfReach(_) => invalid(error.to_string()),
        _ => Problem::new(ProblemCode::OutcomeUnknown, error.to_string()),
    })
}

/// Returns a JSON response that was read at `revision`.
pub(crate) fn json_response(body: Body, revision: Revision) -> Response<Body> {
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    with_header(response, Some(revision))
}

/// Adds the `holdfast-revision` header, if there is a revision.
pub(crate) fn with_header(
    mut response: Response<Body>,
    revision: Option<Revision>,
) -> Response<Body> {
    if let Some(revision) = revision {
        response.headers_mut().insert(REVISION, revision.0.into());
    }
    response
}
