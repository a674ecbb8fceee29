//! `POST /v1/marks`: lets a backup prove that the cluster was not rolled back
//! (`docs/internals/disk-rollback.md`). Only for admins.
//!
//! If all disks are restored to an earlier state, the cluster allocates the lost revisions again,
//! so revisions cannot reveal a rollback. A *mark* can. It is a position in the sequencer's log,
//! together with a *timeline*: a random ID of the leader's term. A client sends the mark of its
//! previous response, and learns whether the log still includes it.

use holdfast_common::proto::sequencer::{Error, Mark, Request};
use http::Response;
use serde::Deserialize;

use super::operations::{invalid, read_json_body};
use crate::api::http::codec::query::Query;
use crate::api::request::RequestContext;
use crate::api::transport::body::{Body, JSON};
use crate::cluster::dispatch::sender::RequestError;
use crate::problem::Problem;

/// A request to add a mark to the cluster's history.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct MarkRequest {
    /// The `mark` of an earlier response.
    previous: Option<String>,
}

/// Commits a mark, and responds with its relation to the previous one.
pub(crate) async fn handle(ctx: &mut RequestContext<'_>) -> Result<Response<Body>, Problem> {
    ctx.authorize_admin()?;
    let deadline = ctx.started + Query::parse(ctx.head.uri.query(), &["timeout_ms"])?.timeout()?;
    let (request, _) = read_json_body::<MarkRequest>(ctx).await?;
    let previous = request
        .previous
        .as_deref()
        .map_or(Some(Mark::default()), parse);
    let previous = previous.ok_or_else(|| invalid("previous must be the mark of a response"))?;

    // The check comes second, so that it also covers a rollback between the two calls.
    let sequencer = &ctx.service.sender.sequencer;
    let marked = sequencer.call(Request::Mark, deadline).await;
    let Mark { timeline, index } = marked.map_err(RequestError::from)?.mark;
    let continuity = match sequencer.call(Request::CheckMark(previous), deadline).await {
        Ok(_) if timeline == previous.timeline => "uninterrupted",
        Ok(_) => "extends",
        Err(Error::MarkLost) => "rolled_back",
        Err(Error::MarkUnknown) => "unknown",
        Err(error) => return Err(RequestError::from(error).into()),
    };
    let json = format!("{{\"mark\":\"{timeline}-{index}\",\"continuity\":\"{continuity}\"}}\n");
    Ok(Body::full(json).respond(JSON))
}

fn parse(text: &str) -> Option<Mark> {
    let (timeline, index) = text.split_once('-')?;
    Some(Mark {
        timeline: timeline.parse().ok()?,
        index: index.parse().ok()?,
    })
}
