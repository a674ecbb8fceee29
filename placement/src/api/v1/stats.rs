//! Handler for the downsampled history of traffic, latency, and CPU and memory usage.

use std::convert::Infallible;

use axum::Extension;
use axum::body::Body;
use axum::extract::RawQuery;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream;

use crate::api::LeaderContext;
use crate::api::problem::Problem;
use crate::api::query::Query;

/// `GET /v1/stats`
pub(crate) async fn list(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["from", "to"])?;
    let from = query.number("from")?.unwrap_or(0);
    let to = query.number("to")?.unwrap_or(u64::MAX);
    if from > to {
        return Err(Problem::invalid("from must not be after to"));
    }
    let [from_ms, to_ms] = [from, to].map(|seconds| seconds.saturating_mul(1_000));
    let samples = ctx
        .leader_state
        .stats_history()
        .rollups
        .query(from_ms, to_ms);
    let body = Body::from_stream(stream::iter(list_parts(samples).map(Ok::<_, Infallible>)));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Returns a JSON list in parts, so that concurrent responses share the buffers of the items.
fn list_parts(items: Vec<Bytes>) -> impl Iterator<Item = Bytes> {
    let separated = items.into_iter().flat_map(|item| [Bytes::from(","), item]);
    std::iter::once(Bytes::from(r#"{"items":["#))
        .chain(separated.skip(1))
        .chain([Bytes::from(r#"],"next_cursor":null}"#)])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn parts_form_a_json_list() {
        for count in 0..3 {
            let text: Vec<u8> = list_parts(vec![Bytes::from("7"); count])
                .flatten()
                .collect();
            let list: Value = serde_json::from_slice(&text).expect("valid JSON");
            assert_eq!(list, json!({"items": vec![7; count], "next_cursor": null}));
        }
    }
}
