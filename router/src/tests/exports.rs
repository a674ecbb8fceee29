//! Tests of `GET /v1/export`: it returns a complete consistent snapshot or fails visibly.
//!
//! An export registers a *hold* with the sequencer, which keeps the history at its revision from
//! being compacted. The router renews the hold every 15 s. If the export is interrupted, the hold
//! lasts for at least another minute, so that the client can resume.

use std::io::Read;

use flate2::read::GzDecoder;
use holdfast_common::proto::kv;
use holdfast_common::types::revision::Revision;
use http::Request;

use super::mock_cluster::Fault;
use super::slow_readers::{connect_with_window, send_http2};
use super::*;
use crate::api::request::service::MAX_EXPORTS;

/// Two keys per range.
const KEYS: [&str; 6] = ["a", "b", "m", "n", "y", "z"];

/// Starts a cluster with a few rows in three ranges, each led by a different store.
async fn start_with_rows() -> (MockCluster, TestRouter, TestClient) {
    let (cluster, router, client) = start_split_at(&["f", "s"], Limits::default()).await;
    for key in KEYS {
        cluster.put(key.as_bytes(), b"old");
    }
    (cluster, router, client)
}

/// Formats rows in the export format.
fn lines(rows: &[(&str, &str)]) -> String {
    let line =
        |(key, value): &(&str, &str)| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
    rows.iter().map(line).collect()
}

/// Returns the export of the initial rows.
fn initial_export() -> String {
    lines(&KEYS.map(|key| (key, "old")))
}

/// Waits until the router has released all holds.
async fn wait_for_release(cluster: &MockCluster) {
    wait_until(cluster, |state| state.sequencer.holds.is_empty()).await;
}

#[tokio::test]
async fn export_returns_rows_in_file_format() {
    let (cluster, _router, mut client) = start_with_rows().await;
    cluster.state.lock().page_rows = 1;
    let response = client.get("/v1/export").await;
    let content_type = response.header("content-type");
    assert_eq!(
        (response.status, content_type),
        (200, Some("application/x-ndjson"))
    );
    assert_eq!(response.text(), initial_export());
    let part = client.get("/v1/export?start=b&end=n").await;
    assert_eq!(part.text(), lines(&[("b", "old"), ("m", "old")]));
    for empty_query in ["prefix=x", "start=b&end=b"] {
        let response = client.get(&format!("/v1/export?{empty_query}")).await;
        assert_eq!((response.status, response.text()), (200, ""));
    }
    let compressed = client
        .send("GET", "/v1/export", &["accept-encoding: gzip"], b"")
        .await;
    let mut text = String::new();
    let decompressed = GzDecoder::new(&compressed.body[..]).read_to_string(&mut text);
    decompressed.expect("complete gzip body");
    assert_eq!(text, initial_export());
    wait_for_release(&cluster).await;
}

#[tokio::test]
async fn export_waits_for_a_range_without_a_leader() {
    let (cluster, _router, mut client) = start_with_rows().await;
    cluster.set_leader(0, None);
    let timed_out = client.get("/v1/export?timeout_ms=50").await;
    assert_eq!(
        (timed_out.status, timed_out.problem_code()),
        (503, "unavailable".to_owned())
    );
    let before = cluster.state.lock().requests;
    let elect_leader = async {
        wait_until(&cluster, |state| state.requests > before + 3).await;
        cluster.set_leader(0, Some(2));
    };
    let (response, ()) = tokio::join!(client.get("/v1/export"), elect_leader);
    assert_eq!(response.text(), initial_export());
    wait_for_release(&cluster).await;
}

#[tokio::test]
async fn interrupted_export_keeps_its_hold_and_resumes_on_another_router() {
    let (cluster, router, mut client) = start_with_rows().await;

    // The export fails after its first page. Its revision is 6, that of the last initial row.
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([Fault::BadRequest]);
    client.request("GET", "/v1/export", &[], b"").await;
    client.read_until_closed().await;
    cluster.put(b"z", b"new");
    let other = TestRouter::start_cold(Limits::default()).await;
    other.send_map(cluster.map());
    let rest = other
        .client()
        .await
        .get("/v1/export?revision=6&start=y")
        .await;
    assert_eq!(rest.text(), lines(&[("y", "old"), ("z", "old")]));
    assert_eq!(rest.header("holdfast-revision"), Some("6"));
    wait_until(&cluster, |state| state.sequencer.holds.len() == 1).await;
    router.stop().await;
    let (_, hold) = cluster
        .state
        .lock()
        .sequencer
        .holds
        .pop_first()
        .expect("one hold");
    assert!(hold.revision == Revision(6) && hold.ttl_ms >= 60_000);
}

#[tokio::test]
async fn running_export_renews_its_hold() {
    let (cluster, _router, mut client) = start_with_rows().await;

    // The stores delay their responses, so the export keeps running. The test removes its hold, and
    // the next renewal must restore it.
    cluster.state.lock().gate = Some(CancellationToken::new());
    client
        .request("GET", "/v1/export?timeout_ms=60000", &[], b"")
        .await;
    wait_until(&cluster, |state| !state.scanned.is_empty()).await;
    cluster.state.lock().sequencer.holds.clear();
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(16)).await;
    tokio::time::resume();
    wait_until(&cluster, |state| state.sequencer.holds.len() == 1).await;
}

#[tokio::test]
async fn export_without_room_for_a_hold_is_rejected() {
    let (cluster, _router, mut client) = start_with_rows().await;
    cluster.state.lock().sequencer.is_full = true;
    assert_eq!(client.get("/v1/export").await.problem_code(), "overloaded");
}

#[tokio::test]
async fn dead_store_fails_export_only_if_its_keys_are_uncovered() {
    let (mut cluster, _router, mut client) = start_with_rows().await;
    cluster.kill(3).await;
    let incomplete = client.get("/v1/export?start=y&timeout_ms=300").await;
    assert_eq!(
        (incomplete.status, incomplete.problem_code()),
        (503, "unavailable".to_owned())
    );
    cluster.set_leader(2, Some(1));
    assert_eq!(client.get("/v1/export").await.text(), initial_export());
}

#[tokio::test]
async fn failed_export_aborts_the_response() {
    let (cluster, router, mut client) = start_with_rows().await;
    let fail_after = |pages| {
        cluster.state.lock().serve_first = pages;
        cluster.fail_next([Fault::Reject(kv::Error::Compacted(Revision(9)))]);
    };

    // Before the first page, the router can still respond with an error status.
    fail_after(0);
    let response = client.get("/v1/export").await;
    assert_eq!(
        (response.status, response.problem_code()),
        (410, "compacted".to_owned())
    );
    wait_for_release(&cluster).await;

    // Later, the status has been sent. Over HTTP/1.1, the body must then lack its final chunk.
    fail_after(2);
    let request = b"GET /v1/export HTTP/1.1\r\nhost: router\r\nconnection: close\r\n\r\n";
    client.write(request).await;
    let received = client.read_until_closed().await;
    assert!(
        !received.ends_with(b"0\r\n\r\n"),
        "{}",
        String::from_utf8_lossy(&received)
    );

    // Over HTTP/2, the stream must fail, and the connection must remain usable.
    fail_after(2);
    let client = connect_with_window(&router, 1 << 16).await;
    let read = async {
        let response = send_http2(&client, Request::get("http://router/v1/export")).await;
        let mut body = response.await?.into_body();
        while let Some(data) = body.data().await {
            data?;
        }
        Ok::<_, h2::Error>(())
    };
    assert!(read.await.is_err());
    let health = send_http2(&client, Request::get("http://router/livez")).await;
    assert_eq!(health.await.expect("receive a response").status(), 200);
}

/// HTTP/1.0 has no chunked encoding, so a client could not tell a failed export from a complete
/// one.
#[tokio::test]
async fn export_over_http_1_0_is_rejected() {
    let (_cluster, router, _client) = start_with_rows().await;
    let expected = (501, "not_implemented".to_owned());
    let mut http10_client = router.client().await;
    http10_client
        .write(b"GET /v1/export HTTP/1.0\r\nhost: router\r\n\r\n")
        .await;
    let response = http10_client.read_response(false).await;
    assert_eq!((response.status, response.problem_code()), expected);
}

#[tokio::test]
async fn concurrent_exports_are_limited() {
    let (cluster, router, mut client) = start_with_rows().await;
    let gate = CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    let mut others = Vec::new();
    for _ in 0..MAX_EXPORTS {
        let mut other = router.client().await;
        other.request("GET", "/v1/export", &[], b"").await;
        others.push(other);
    }
    wait_until(&cluster, |state| state.sequencer.holds.len() == MAX_EXPORTS).await;
    let response = client.get("/v1/export").await;
    assert_eq!(
        (response.status, response.problem_code()),
        (429, "overloaded".to_owned())
    );
    drop(others);
    gate.cancel();
    while client.get("/v1/export?prefix=a").await.status == 429 {
        tokio::task::yield_now().await;
    }
}
