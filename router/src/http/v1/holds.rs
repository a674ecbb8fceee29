//! `/v1/holds/{id}`: history holds that a client renews itself, as a backup does.

use holdfast_common::proto::sequencer::{Error, Hold, MAX_HOLD_TTL_MS};
use http::{Method, Response, StatusCode};

use crate::dispatch::sender::RequestError;
use crate::http::RequestContext;
use crate::http::codec::query::{Query, invalid};
use crate::http::problem::{Problem, ProblemCode};
use crate::http::transport::body::Body;

/// The path up to the ID.
pub(crate) const PREFIX: &str = "/v1/holds/";

/// Methods allowed on a hold.
pub(crate) const ALLOW: &str = "PUT, DELETE";

/// Creates, replaces or releases a hold. Requires the admin role, because hold IDs are not scoped
/// to a principal.
pub(crate) async fn handle(ctx: &RequestContext<'_>) -> Result<Response<Body>, Problem> {
    let parameters: &[&str] = match ctx.head.method {
        Method::PUT => &["revision", "ttl", "timeout_ms"],
        Method::DELETE => &["timeout_ms"],
        _ => return Err(Problem::method_not_allowed(ALLOW)),
    };
    ctx.authorize_admin()?;
    let id = ctx
        .head
        .uri
        .path()
        .strip_prefix(PREFIX)
        .and_then(|id| id.parse().ok());
    let id = id.ok_or_else(|| invalid("the hold ID must be a decimal 64-bit number"))?;
    let query = Query::parse(ctx.head.uri.query(), parameters)?;
    let (sequencer, deadline) = (
        ctx.service.sender.sequencer(),
        ctx.started + query.timeout()?,
    );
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
    result.map_err(|error| match error {
        Error::Unavailable(_) => Problem::new(ProblemCode::OutcomeUnknown, error.to_string()),
        _ => RequestError::from(error).into(),
    })?;
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}
