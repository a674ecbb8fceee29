//! Handler for the heatmap of load by key range and time.

use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use holdfast_common::env::clock;
use serde_json::{Map, Value, json};

use crate::api::LeaderContext;
use crate::api::json::put_key;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::stats::heatmap::{HeatmapGrid, HeatmapMetric};

/// Time window used if the request has no `from`, in seconds.
const DEFAULT_WINDOW_SECONDS: u64 = 3_600;

/// `GET /v1/heatmap`
pub(crate) async fn show(
    Extension(ctx): Extension<LeaderContext>,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["metric", "from", "to"])?;
    let metric = parse_metric(&query)?;
    let to = query.number("to")?.unwrap_or(clock::wall_ms() / 1_000);
    let from = query
        .number("from")?
        .unwrap_or(to.saturating_sub(DEFAULT_WINDOW_SECONDS));
    if from > to {
        return Err(Problem::invalid("from must not be after to"));
    }
    // Include the current, incomplete minute.
    let matrix = ctx
        .leader_state
        .heatmap()
        .query(metric, from, to.saturating_add(1));
    Ok(Json(heatmap_json(metric, &matrix)).into_response())
}

fn parse_metric(query: &Query) -> Result<HeatmapMetric, Problem> {
    let Some(name) = query.bytes("metric") else {
        return Ok(HeatmapMetric::Reads);
    };
    let parsed = HeatmapMetric::ALL
        .into_iter()
        .find(|metric| metric.name().as_bytes() == name);
    parsed.ok_or_else(|| {
        let names = HeatmapMetric::ALL.map(HeatmapMetric::name);
        Problem::invalid(format!("metric must be one of {}", names.join(", ")))
    })
}

fn heatmap_json(metric: HeatmapMetric, matrix: &HeatmapGrid) -> Value {
    let ends = matrix.buckets.iter().skip(1).cloned().chain([Bytes::new()]);
    let buckets = matrix.buckets.iter().zip(ends).map(|(start, end)| {
        let mut bucket = Map::new();
        put_key(&mut bucket, "start", start);
        put_key(&mut bucket, "end", &end);
        Value::Object(bucket)
    });
    json!({
        "metric": metric.name(),
        "unit": metric.unit(),
        "buckets": buckets.collect::<Vec<_>>(),
        "times": matrix.times.iter().map(|(start, _)| start).collect::<Vec<_>>(),
        "seconds": matrix.times.iter().map(|(_, length)| length).collect::<Vec<_>>(),
        "values": matrix.values
            .iter()
            .map(|column| column.iter().copied().map(rounded).collect::<Vec<_>>())
            .collect::<Vec<_>>(),
    })
}

/// Rounds to one decimal place to keep the response small.
fn rounded(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}
