//! Tests of request recording, on a paused clock.
//!
//! The router records a *timeline* of the calls that each request makes to stores. The timeline
//! feeds the *slow log*, which by default takes requests of 500 ms or more, as well as traces and
//! the *explanation* that a client can ask for.

use std::time::Duration;

use futures::future::join_all;
use holdfast_common::proto::kv::ReadPath;
use holdfast_common::proto::method;
use holdfast_common::proto::router::{Latency, MAX_SLOW_REQUESTS};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use serde_json::{Value, json};

use super::timeline::CallTimer;
use super::*;

fn start(mut settings: Value) -> Result<Diagnostics, ConfigError> {
    settings["http"] = json!("127.0.0.1:0");
    settings["placement"] = json!([]);
    Diagnostics::start(&serde_json::from_value(settings).unwrap(), "router")
}

/// Makes a call that takes `ms` and spends half of that on the store. Its key has 999 bytes.
async fn call(ms: u32) {
    let target = Some((RangeId(1), StoreId(2)));
    let mut timer = CallTimer::start(method::KV_GET, target, &[b'k'; 999], clock::now());
    clock::sleep(Duration::from_millis(ms.into())).await;
    timer.call.store = Some(StoreTiming::Read {
        us: [0, ms * 500],
        replica: ReplicaId(11),
        path: ReadPath::Lease,
        applied: 7,
    });
    timer.finish(None::<&str>);
}

/// Runs a request whose client disconnects after ten seconds.
async fn request(diagnostics: &Diagnostics, handler: impl Future) {
    let mut recording = diagnostics.begin(&HeaderMap::new(), clock::now()).unwrap();
    recording.is_authenticated = true;
    let handler = timeline::scope(Some(recording.timeline.clone()), handler);
    let result = clock::timeout(Duration::from_secs(10), handler).await;
    let status = result.ok().map(|_| StatusCode::OK);
    diagnostics.end(
        recording,
        "id",
        &Principal::Anonymous,
        RequestOp::Get,
        status,
    );
}

#[tokio::test(start_paused = true)]
async fn explanation_lists_the_first_attempts_of_the_last_operation() {
    let ((), attempts) = timeline::explain(async {
        // The first call completes an earlier operation. The last operation fails 40 times and then
        // succeeds, and only its first 32 attempts are kept.
        call(1).await;
        (0..40).for_each(timeline::record_routing_failure);
        call(2).await;
    })
    .await;
    assert_eq!((attempts.count, attempts.first.len()), (41, 32));
    assert_eq!(attempts.first[31].failure.as_deref(), Some("31"));
    assert_eq!(attempts.succeeded.map(|call| call.us), Some(2_000));
}

#[tokio::test(start_paused = true)]
async fn explained_request_is_also_in_the_slow_log() {
    let diagnostics = start(json!({})).unwrap();
    request(&diagnostics, timeline::explain(call(600))).await;
    assert_eq!(diagnostics.slow_log.flush()[0].calls, 1);
}

#[tokio::test(start_paused = true)]
async fn overlapping_calls_count_once_and_the_longest_are_listed() {
    let diagnostics = start(json!({})).unwrap();
    // The first request is just too fast for the log. The second spends 200 ms in 200 concurrent
    // calls, 100 ms in the router, and 400 ms in one more call.
    request(&diagnostics, call(499)).await;
    request(&diagnostics, async {
        join_all((1..=200).map(call)).await;
        clock::sleep(Duration::from_millis(100)).await;
        tokio::spawn(timeline::inherit(call(400))).await.unwrap();
    })
    .await;
    let [entry] = &diagnostics.slow_log.flush()[..] else {
        panic!("expected one slow request")
    };
    let expected = Latency {
        total: 700_000,
        router: 100_000,
        network: 300_000,
        store: 300_000,
    };
    assert_eq!(
        (entry.us, entry.calls, entry.key.len()),
        (expected, 201, 128)
    );
    // The eight longest calls are listed: those of 194 to 200 ms, and the last one.
    assert!(entry.attempts.iter().all(|call| call.us >= 194_000));
    assert_eq!(entry.attempts[7].start_us, 300_000);
}

#[tokio::test(start_paused = true)]
async fn full_log_keeps_the_slowest_including_canceled_requests() {
    let diagnostics = start(json!({})).unwrap();
    // The client of the first request disconnects. The log has room for that one and for the 15
    // slowest of the others, which take 585 to 599 ms.
    for ms in [60_000].into_iter().chain(500..600) {
        request(&diagnostics, call(ms)).await;
    }
    let entries = diagnostics.slow_log.flush();
    assert_eq!(entries.len(), MAX_SLOW_REQUESTS);
    assert_eq!((entries[0].status, entries[0].failures), (CLIENT_CLOSED, 1));
    assert_eq!(entries[0].attempts[0].failed.as_deref(), Some("canceled"));
    assert_eq!(entries[1].us.total, 585_000);
    assert!(diagnostics.slow_log.flush().is_empty());
}

#[tokio::test]
async fn sampling_needs_a_collector_and_follows_the_client() {
    // The slow log is off, so only sampling records a request. The lowest bit of the `traceparent`
    // flags means "sampled". The ratio applies only without a valid header.
    let is_recorded = |endpoint: Option<&str>, ratio: f64, flags: &str| {
        let settings = json!({
            "slow_request_ms": 0, "otlp_endpoint": endpoint, "trace_sample_ratio": ratio,
        });
        let parent = format!("00-{:032x}-{:016x}-{flags}", 1, 2).parse().unwrap();
        let headers = HeaderMap::from_iter([(trace_context::TRACEPARENT, parent)]);
        start(settings)
            .unwrap()
            .begin(&headers, clock::now())
            .is_some()
    };
    let collector = Some("http://127.0.0.1:1");
    assert!(!is_recorded(None, 1.0, "01"));
    assert!(is_recorded(collector, 0.0, "03"));
    assert!(!is_recorded(collector, 1.0, "00"));
    assert!(is_recorded(collector, 1.0, "malformed"));
    assert!(!is_recorded(collector, 0.0, "malformed"));
}

#[tokio::test]
async fn invalid_collector_settings_are_rejected() {
    for url in ["", "localhost:4317", "ftp://a", "http://a:4318/v1/traces"] {
        assert!(start(json!({"otlp_endpoint": url})).is_err(), "{url}");
    }
    assert!(start(json!({"otlp_endpoint": "http://a", "otlp_headers": {"a b": "c"}})).is_err());
}
