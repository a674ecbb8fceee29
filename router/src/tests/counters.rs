//! Tests of how rejected requests are counted.
//!
//! Status 499 is never sent. The metrics count it instead of a server error if the client caused
//! the failure, for example by allowing less than 500 ms. `counters.get` takes the name of a
//! counter, followed by its label values.

use std::time::Duration;

use super::*;
use crate::metrics::tests::CounterRecorder;

#[tokio::test]
async fn responses_over_the_memory_budget_are_counted() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let limits = Limits {
        max_body_bytes_in_flight: 150_000,
        ..Limits::default()
    };
    let (cluster, _router, mut client) = start_with(limits).await;
    cluster.put(b"key", &vec![b'x'; 200_000]);
    let requests = [
        ("GET", "/v1/kv/key", ""),
        ("GET", "/get?key=key", ""),
        ("GET", "/kv/key", ""),
        ("GET", "/v1/kv?prefix=key", ""),
        ("POST", "/v1/batch", r#"{"ops":[{"get":{"key":"key"}}]}"#),
        ("POST", "/v1/txn", r#"{"then":[{"get":{"key":"key"}}]}"#),
    ];
    for (count, (method, path, body)) in (1..).zip(requests) {
        let response = client.send(method, path, &[], body.as_bytes()).await;
        assert!(response.text().contains("can never fit"), "{path}");
        let rejected = counters.get("admission_rejections_total memory");
        assert_eq!(rejected, count, "{path}");
    }
}

#[tokio::test]
async fn request_that_is_not_admitted_is_counted_under_its_operation() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (_cluster, _router, mut client) = start().await;
    let headers = ["sec-fetch-site: cross-site"];
    client.send("PUT", "/v1/kv/a", &headers, b"1").await;
    assert_eq!(counters.get("requests_total put 403"), 1);
    assert_eq!(counters.get("operations_total write ok"), 0);
}

#[tokio::test]
async fn unavailable_range_is_a_server_error_unless_the_deadline_is_short() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (cluster, _router, mut client) = start().await;
    cluster.set_leader(0, None);
    for (timeout_ms, code) in [(5, 499), (1_000, 503)] {
        client
            .get(&format!("/v1/kv/a?timeout_ms={timeout_ms}"))
            .await;
        assert_eq!(counters.get(&format!("requests_total get {code}")), 1);

        let path = format!("/v1/batch?timeout_ms={timeout_ms}");
        let body = br#"{"ops":[{"get":{"key":"a"}},{"get":{"key":"b"}}]}"#;
        client.send("POST", &path, &[], body).await;
        assert_eq!(counters.get(&format!("requests_total batch {code}")), 1);
    }
    assert_eq!(counters.get("operations_total read failed"), 3);
}

#[tokio::test]
async fn batch_that_progresses_until_its_deadline_is_no_server_error() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (cluster, _router, mut client) = start().await;

    // This first request waits for the range map, so that the batch does not. The store then serves
    // the first call of the batch and ignores the second. The time up to the first response counts
    // as progress, which leaves less than 500 ms to blame on the server.
    client.send("PUT", "/v1/kv/a", &[], b"1").await;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([mock_cluster::Fault::Ignore]);
    let body = br#"{"ops":[{"delete":{"key":"a"}},{"delete":{"key":"a"}}]}"#;
    client
        .send("POST", "/v1/batch?timeout_ms=500", &[], body)
        .await;
    assert_eq!(counters.get("requests_total batch 499"), 1);
}

#[tokio::test]
async fn latency_excludes_the_wait_for_the_body() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (_cluster, _router, mut client) = start().await;
    client
        .write(b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 1\r\n\r\n")
        .await;
    tokio::time::sleep(Duration::from_millis(100)).await;

    let sent = holdfast_common::env::clock::now();
    client.write(b"1").await;
    assert_eq!(client.read_response(false).await.status, 201);

    // This is the last recorded request duration. It must not include the 100 ms before `sent`.
    let recorded = counters.1.0.lock().pop().unwrap();
    assert!(recorded <= sent.elapsed().as_secs_f64());
}
