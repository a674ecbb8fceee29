//! Requests to add or remove a store, which both APIs accept.

use holdfast_common::env::clock;
use holdfast_common::placement_client::Error as CallError;
use holdfast_common::proto::method;
use holdfast_common::proto::router::{LeaveRequest, LeaveResponse};
use holdfast_common::security::redact::without_secrets;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use http::HeaderValue;

use super::Requester;
use crate::problem::{Problem, ProblemCode};

/// Instructions for adding a store.
pub(crate) const JOIN_MESSAGE: &str =
    "a store joins automatically when it is started with the addresses of the placement driver";
pub(crate) const JOIN_COMMAND: &str =
    "holdfast store --name NAME --data-dir DIR --http ADDR --rpc ADDR --placement RPC,RPC…";

/// Asks the placement driver to decommission `store`. The router forwards the client's
/// `Authorization` header, and the placement driver checks it. A client certificate cannot be
/// forwarded, so the client needs an admin token.
pub(crate) async fn decommission(
    requester: &Requester,
    store: String,
    header: Option<&HeaderValue>,
) -> Result<StoreId, Problem> {
    let request = LeaveRequest {
        store,
        authorization: header
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned),
        request_id: requester.id.as_str().to_owned(),
    };

    // The placement driver logs its decision, but does not know the client's address. So log that
    // here, under the same request ID.
    tracing::info!(
        target: "audit",
        principal = requester.principal.to_string(),
        method = requester.grpc_path.unwrap_or(requester.method.as_str()),
        action = "decommission",
        object = ?format!("{:.256}", without_secrets(&request.store)),
        decision = "forwarded",
        from = %requester.remote_addr,
        request_id = request.request_id,
        "admin request"
    );

    let placement = &requester.service.membership.placement;
    let deadline = clock::now() + DEFAULT_DEADLINE;
    let call = placement.call(method::PLACEMENT_LEAVE, &request, deadline);
    let (code, detail) = match call.await {
        Ok(LeaveResponse::Accepted(id)) => return Ok(id),
        Ok(LeaveResponse::Denied) => (
            ProblemCode::Forbidden,
            "/leave needs an admin token: with a certificate, run `holdfast store decommission`"
                .to_owned(),
        ),
        Ok(LeaveResponse::NotFound) => (
            ProblemCode::NotFound,
            format!("store {:?} not found", request.store),
        ),
        Ok(LeaveResponse::Rejected(reason)) => (ProblemCode::PreconditionFailed, reason),
        Err(CallError::Rejected(error)) => (ProblemCode::InvalidParameter, error.to_string()),
        Err(error) => (ProblemCode::OutcomeUnknown, error.to_string()),
    };
    Err(Problem::new(code, detail))
}
