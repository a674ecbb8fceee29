//! `GET /v1/revision`, and the `holdfast-revision` header of other responses.

use holdfast_common::proto::sequencer::RevisionBounds;
use holdfast_common::types::revision::Revision;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Method, Response};

use crate::http::RequestContext;
use crate::http::codec::query::Query;
use crate::http::problem::Problem;
use crate::http::transport::body::Body;

/// Methods allowed on `/v1/revision`.
pub(crate) const ALLOW: &str = "GET, HEAD";

/// Header with the revision of a snapshot read or of a delete.
const REVISION: HeaderName = HeaderName::from_static("holdfast-revision");

/// Responds with the current and compact revisions. They reveal no key, so any valid credential
/// suffices.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    if !matches!(ctx.head.method, Method::GET | Method::HEAD) {
        return Err(Problem::method_not_allowed(ALLOW));
    }
    let deadline = ctx.started + Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let RevisionBounds { current, compact } = ctx.service.sender.revision_bounds(deadline).await?;
    let json = format!("{{\"revision\":\"{current}\",\"compact_revision\":\"{compact}\"}}\n");
    Ok(json_response(Body::full(json), current))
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
