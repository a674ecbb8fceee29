//! Building blocks for successful responses.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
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
