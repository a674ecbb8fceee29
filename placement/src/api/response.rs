//! Building blocks for successful responses.

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use serde::Serialize;

use super::problem::Problem;

/// A JSON response with status 200, or a problem.
pub(super) type Reply<T> = Result<Json<T>, Problem>;

/// Responds with 200 if the requested work has ended, and otherwise with 202.
pub(super) fn ok_or_accepted(has_ended: bool, body: impl Serialize) -> Response {
    if has_ended {
        Json(body).into_response()
    } else {
        (StatusCode::ACCEPTED, Json(body)).into_response()
    }
}

/// Ends an event stream when `end` completes. Returns any other response unchanged.
pub(super) fn end_event_stream(
    response: Response,
    end: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type.is_none_or(|content_type| content_type != "text/event-stream") {
        return response;
    }
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(end)))
}
