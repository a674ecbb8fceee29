//! `/v1/revision`, and the `holdfast-revision` header of other responses.

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::sequencer::{self, RevisionBounds};
use holdfast_common::types::revision::Revision;
use http::header::{HeaderName, HeaderValue};
use http::{Method, Response};
use serde::Deserialize;

use super::operations::{invalid, read_json_body};
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::cluster::dispatch::revisions::Snapshot;
use crate::problem::{Problem, ProblemCode};

/// Header with the revision of a snapshot read or of a delete.
const REVISION: HeaderName = HeaderName::from_static("holdfast-revision");

/// Headers with the cluster ID and the router's time in milliseconds since the Unix epoch.
const CLUSTER: HeaderName = HeaderName::from_static("holdfast-cluster");
const TIME: HeaderName = HeaderName::from_static("holdfast-time-ms");

/// A request to skip revisions, for example those of a cluster whose data was imported.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct AdvanceRequest {
    /// The revision that the current one must exceed, as a decimal string.
    advance_to: String,
    /// Makes the compact revision exceed it too. Unless it already does, this discards all history
    /// and ends all watches, exports and backups.
    #[serde(default)]
    discard_history: bool,
}

/// Responds with the current and compact revisions. They reveal no key, so any valid credential
/// suffices. A `POST` first advances the current revision, and is only for admins.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let parameters: &[&str] = match ctx.head.method {
        Method::POST => &["timeout_ms"],
        _ => &["at", "timeout_ms"],
    };
    let query = Query::parse(ctx.head.uri.query(), parameters)?;
    let point = query.read_point(None)?;
    let deadline = ctx.started + query.timeout()?;
    let (current, compact) = if ctx.head.method == Method::POST {
        let bounds = advance(ctx, deadline).await?;
        (bounds.current, bounds.compact)
    } else {
        let Snapshot { revision, compact } =
            ctx.service.sender.resolve_snapshot(point, deadline).await?;
        (revision, compact)
    };
    let json = format!("{{\"revision\":\"{current}\",\"compact_revision\":\"{compact}\"}}\n");
    let mut response = with_header(Body::full(json).respond(JSON), Some(current));
    let cluster = HeaderValue::try_from(ctx.service.membership.placement.cluster_id().to_string());
    let headers = response.headers_mut();
    headers.extend(cluster.ok().map(|cluster| (CLUSTER, cluster)));
    headers.insert(TIME, clock::wall_ms().into());
    Ok(response)
}

async fn advance(
    ctx: &mut RequestContext<'_>,
    deadline: Instant,
) -> Result<RevisionBounds, Problem> {
    ctx.authorize_admin()?;
    let (request, _) = read_json_body::<AdvanceRequest>(ctx).await?;
    let malformed = |_| invalid("advance_to must be a decimal number in a string");
    let revision: Revision = request.advance_to.parse().map_err(malformed)?;
    let discard_history = request.discard_history;

    tracing::info!(
        target: "audit",
        principal = ctx.principal.to_string(),
        action = "advance_revision",
        %revision,
        discard_history,
        decision = "allowed",
        from = %ctx.remote_addr,
        request_id = ctx.id.as_str(),
        "revision advance"
    );
    let sequencer = &ctx.service.sender.sequencer;
    let advance = if discard_history {
        sequencer::Request::DiscardHistory(revision)
    } else {
        sequencer::Request::AdvanceTo(revision)
    };
    let advanced = sequencer.call(advance, deadline).await;
    advanced.map_err(|error| match error {
        sequencer::Error::TargetTooHigh(_) => invalid(error.to_string()),
        _ => Problem::new(ProblemCode::OutcomeUnknown, error.to_string()),
    })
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
