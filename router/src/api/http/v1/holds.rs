//! `/v1/holds/{id}`: history holds that a client renews itself, as a backup does.
//!
//! A *hold* keeps the cluster from compacting the history at a revision, until the hold is released
//! or its TTL ends.

use holdfast_common::proto::sequencer::{Error, Hold, MAX_HOLD_TTL_MS};
use http::{Method, Response, StatusCode};

use super::kv;
use crate::api::http::codec::query::{Query, invalid};
use crate::api::request::RequestContext;
use crate::api::transport::body::Body;
use crate::cluster::dispatch::sender::RequestError;
use crate::problem::{Problem, ProblemCode};

/// The path up to the ID.
pub(crate) const PREFIX: &str = "/v1/holds/";

/// Creates, replaces or releases a hold. Requires the admin role, because hold IDs are not scoped
/// to a principal.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let parameters: &[&str] = match ctx.head.method {
        Method::PUT => &["revision", "ttl", "timeout_ms"],
        _ => &["timeout_ms"],
    };
    ctx.authorize_admin()?;

    let id = ctx.head.uri.path().strip_prefix(PREFIX);
    let id = id.and_then(|id| id.parse().ok());
    let id = id.ok_or_else(|| invalid("the hold ID must be a decimal 64-bit number"))?;
    let query = Query::parse(ctx.head.uri.query(), parameters)?;
    let deadline = ctx.started + query.timeout()?;

    let sequencer = &ctx.service.sender.sequencer;
    let result = if ctx.head.method == Method::PUT {
        let ttl = query.number_in("ttl", 1..=MAX_HOLD_TTL_MS / 1_000)?;
        let (Some(revision), Some(ttl)) = (query.revision("revision")?, ttl) else {
            return Err(invalid("a hold requires revision and ttl"));
        };
        let hold = Hold {
            id,
            owner: ctx.principal.id(),
            revision,
            ttl_ms: ttl * 1_000,
        };
        sequencer.hold(hold, deadline).await
    } else {
        sequencer.release(id, deadline).await
    };
    // The sequencer may have applied a request whose response did not arrive.
    result.map_err(|error| match error {
        Error::Unavailable(_) => Problem::new(ProblemCode::OutcomeUnknown, error.to_string()),
        _ => RequestError::from(error).into(),
    })?;
    Ok(kv::empty_response(StatusCode::NO_CONTENT))
}
