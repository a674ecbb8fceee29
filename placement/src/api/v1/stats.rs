//! Handlers for the statistics history, the events, the heatmap and the slow-request log.

use std::convert::Infallible;

use axum::Json;
use axum::body::Body;
use axum::extract::RawQuery;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream;
use holdfast_api::Page;
use holdfast_api::event::Event;
use holdfast_api::key::{Key, Span};
use holdfast_api::stats::{Heatmap, HeatmapMetric, RequestLatency, SlowCall, SlowRequest};
use holdfast_common::env::clock;
use holdfast_common::http::query::Query;
use holdfast_common::proto::router;
use holdfast_common::proto::stats::HistorySeries;

use crate::api::pagination::PageRequest;
use crate::api::problem::Problem;
use crate::api::response::Reply;
use crate::api::state::LeaderContext;
use crate::stats::events;

/// Time window of a heatmap request without `from`, in seconds.
const DEFAULT_WINDOW_SECONDS: u64 = 3_600;

/// `GET /v1/stats`: the samples between two times, which are in seconds since the Unix epoch. The
/// history has a sample for each minute, or for every five minutes if `from` is too old for that.
pub(crate) async fn list(
    ctx: LeaderContext,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["from", "to"])?;
    let from = query.number("from")?.unwrap_or(0);
    let to = query.number("to")?.unwrap_or(u64::MAX);
    if from > to {
        return Err(Problem::invalid("from must not be after to"));
    }

    let [from_ms, to_ms] = [from, to].map(|seconds| seconds.saturating_mul(1_000));
    let history = ctx.member.history.lock();
    let samples = history.list(history.series_covering(from_ms), from_ms..=to_ms);
    Ok(list_response(samples))
}

fn list_response(samples: Vec<(u64, Bytes)>) -> Response {
    let parts = list_parts(samples.into_iter().map(|(_, json)| json).collect());
    let body = Body::from_stream(stream::iter(parts.map(Ok::<_, Infallible>)));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Returns a JSON list in parts, so that concurrent responses share the buffers of the items.
fn list_parts(items: Vec<Bytes>) -> impl Iterator<Item = Bytes> {
    let separated = items.into_iter().flat_map(|item| [Bytes::from(","), item]);
    std::iter::once(Bytes::from(r#"{"items":["#))
        .chain(separated.skip(1))
        .chain([Bytes::from(r#"],"next_cursor":null}"#)])
}

/// `GET /v1/stats/recent`: the samples after `after_ms`, at the interval at which they are taken.
pub(crate) async fn recent(
    ctx: LeaderContext,
    RawQuery(raw_query): RawQuery,
) -> Result<Response, Problem> {
    let query = Query::parse(raw_query.as_deref(), &["after_ms"])?;
    let after_ms = query.number("after_ms")?.unwrap_or(0);
    let sampler = ctx.leader_state.sampler.lock();
    let times = after_ms.saturating_add(1)..=u64::MAX;
    let mut samples = ctx.member.history.lock().list(HistorySeries::Recent, times);

    // The newest sample must also have `last_minute`, the statistics of the whole last minute. The
    // history does not store that field, so take this sample from the sampler.
    if let Some(newest) = sampler.newest()
        && let Some((at_ms, json)) = samples.last_mut()
        && *at_ms == newest.at_ms
    {
        *json = serde_json::to_vec(newest).unwrap_or_default().into();
    }
    Ok(list_response(samples))
}

/// `GET /v1/events`
pub(crate) async fn events(ctx: LeaderContext, page: PageRequest) -> Reply<Page<Event>> {
    let from_ms = page.start_id()?.unwrap_or(u64::MAX);
    let events = events::list(&ctx.member.history.lock()).into_iter();
    let events = events.filter(|event| event.at_ms <= from_ms);
    Ok(page.respond(events.map(|event| (event.at_ms.to_be_bytes(), event))))
}

/// `GET /v1/heatmap`: the load by time and by *bucket*, a span of keys.
pub(crate) async fn heatmap(ctx: LeaderContext, RawQuery(raw_query): RawQuery) -> Reply<Heatmap> {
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
    let to = to.saturating_add(1);
    let grid = ctx.leader_state.heatmap.lock().query(metric, from, to);

    let unit = match metric {
        HeatmapMetric::Reads | HeatmapMetric::Writes => "operations_per_second",
        HeatmapMetric::ReadBytes | HeatmapMetric::WrittenBytes => "bytes_per_second",
    };

    // Each bucket ends where the next one starts, and the last at the end of the key space.
    let ends = grid.buckets.iter().skip(1).cloned().chain([Bytes::new()]);
    let bounds = grid.buckets.iter().zip(ends);
    let (times, seconds) = grid.times.into_iter().unzip();

    // Round to one decimal place to keep the response small.
    let mut values = grid.values;
    for value in values.iter_mut().flatten() {
        *value = (*value * 10.0).round() / 10.0;
    }
    Ok(Json(Heatmap {
        metric,
        unit: unit.to_owned(),
        buckets: bounds.map(|(start, end)| Span::new(start, &end)).collect(),
        times,
        seconds,
        values,
    }))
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

/// `GET /v1/slow-requests`: slow requests since this member became leader, newest first.
pub(crate) async fn slow_requests(
    ctx: LeaderContext,
    page: PageRequest,
) -> Reply<Page<SlowRequest>> {
    let log = ctx.leader_state.slow_requests.lock();
    let entries = log.list(page.start_id()?.unwrap_or(u64::MAX));
    let items = entries.map(|(id, router, request)| render_request(id, router, request));
    Ok(page.respond(items.map(|item| (item.id.to_be_bytes(), item))))
}

fn render_request(id: u64, router: &str, request: &router::SlowRequest) -> SlowRequest {
    SlowRequest {
        id,
        at_ms: request.at_ms,
        router: router.to_owned(),
        request_id: request.request_id.clone(),
        trace_id: request.trace_id.clone(),
        principal: request.principal.clone(),
        op: request.op.clone(),
        status: request.status,
        key: Key::new(&request.key),
        us: RequestLatency {
            total: request.us.total,
            router: request.us.router,
            network: request.us.network,
            store: request.us.store,
        },
        calls: request.calls,
        failures: request.failures,
        attempts: request.attempts.iter().map(render_call).collect(),
    }
}

fn render_call(call: &router::SlowCall) -> SlowCall {
    let stages = call.store.iter().flat_map(|timing| timing.stages());
    let stages = stages.map(|(name, us)| (format!("{name}_us"), us));
    SlowCall {
        call: call.name.clone(),
        range_id: call.target.map(|(range, _)| range.0),
        store_id: call.target.map(|(_, store)| store.0),
        start_us: call.start_us,
        us: call.us,
        failed: call.failed.clone(),
        store: stages.collect(),
    }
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
