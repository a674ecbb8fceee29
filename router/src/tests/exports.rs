//! Tests of `GET /v1/export`: it returns a complete consistent snapshot or fails visibly.

use std::io::Read;

use bytes::Bytes;
use flate2::read::GzDecoder;
use holdfast_common::proto::kv::{Action, ActionKind};
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use http::Request;

use super::cross_range_txn::{start_split_at, wait_until};
use super::slow_readers::{connect_with_window, send_http2};
use super::*;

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

/// Waits until the stores have released all export snapshots.
async fn wait_for_release(cluster: &MockCluster) {
    wait_until(cluster, |state| state.snapshots.by_store.is_empty()).await;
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
    cluster.set_leader(1, None);
    let timed_out = client.get("/v1/export?timeout_ms=50").await;
    assert_eq!(
        (timed_out.status, timed_out.problem_code()),
        (503, "unavailable".to_owned())
    );
    let elect_leader = async {
        // Three releases for the failed request, and three for one attempt of the next.
        wait_until(&cluster, |state| state.snapshots.released.len() >= 6).await;
        cluster.set_leader(1, Some(2));
    };
    let (response, ()) = tokio::join!(client.get("/v1/export"), elect_leader);
    assert_eq!(response.text(), initial_export());
    wait_for_release(&cluster).await;
}

#[tokio::test]
async fn snapshot_invalidated_by_a_write_is_released_and_retried() {
    let (cluster, _router, mut client) = start_with_rows().await;
    cluster.state.lock().snapshots.rejections = 1;
    assert_eq!(client.get("/v1/export").await.text(), initial_export());
    wait_for_release(&cluster).await;
    let state = cluster.state.lock();
    let (paused, released) = (&state.snapshots.held, &state.snapshots.released);
    let first = paused[0];
    assert_ne!(paused.last(), Some(&first));
    assert_eq!(
        released
            .iter()
            .filter(|snapshot_id| **snapshot_id == first)
            .count(),
        3
    );
}

/// Locks `keys` for another transaction. If `pending` is not empty, that transaction has committed
/// with these actions still to apply.
fn lock(
    cluster: &MockCluster,
    started_at: u64,
    keys: &[&'static str],
    pending: Vec<(&'static str, ActionKind)>,
) {
    let key = |name: &'static str| Key::new(name).expect("valid key");
    let txn = TxnId {
        started_at: Revision(started_at),
        router: 99,
    };
    let mut state = cluster.state.lock();
    for name in keys {
        let lock_info = (txn, key("a"));
        let locks = &mut state.transactions.locks;
        locks.insert(Bytes::from_static(name.as_bytes()), lock_info);
    }
    if !pending.is_empty() {
        let action = |(name, kind)| Action {
            key: key(name),
            kind,
        };
        let pending = pending.into_iter().map(action).collect();
        state.transactions.pending.insert(txn, pending);
    }
}

#[tokio::test]
async fn locked_keys_are_exported_with_their_committed_values() {
    let (cluster, _router, mut client) = start_with_rows().await;
    let put = || ActionKind::Put {
        value: "new".into(),
        ttl_ms: 0,
    };
    let pending = vec![
        ("m", put()),
        ("n", ActionKind::Delete),
        ("o", put()),
        ("z", ActionKind::Get),
    ];
    lock(&cluster, 7, &["m", "n", "o", "z"], pending);
    lock(&cluster, 8, &["b", "c", "y"], Vec::new());
    let expected = [
        ("a", "old"),
        ("b", "old"),
        ("m", "new"),
        ("o", "new"),
        ("y", "old"),
        ("z", "old"),
    ];
    assert_eq!(client.get("/v1/export").await.text(), lines(&expected));
}

#[tokio::test]
async fn dead_store_fails_export_only_if_its_keys_are_uncovered() {
    let (mut cluster, _router, mut client) = start_with_rows().await;
    cluster.kill(3).await;
    let incomplete = client.get("/v1/export?timeout_ms=300").await;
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
    let fail_after = |pages| cluster.state.lock().snapshots.pages_until_lost = Some(pages);
    fail_after(0);
    let response = client.get("/v1/export").await;
    assert_eq!(
        (response.status, response.problem_code()),
        (503, "unavailable".to_owned())
    );

    fail_after(2);
    let request = b"GET /v1/export HTTP/1.1\r\nhost: router\r\nconnection: close\r\n\r\n";
    client.write(request).await;
    let received = client.read_until_closed().await;
    assert!(
        !received.ends_with(b"0\r\n\r\n"),
        "{}",
        String::from_utf8_lossy(&received)
    );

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
    let health = send_http2(&client, Request::get("http://router/health")).await;
    assert_eq!(health.await.expect("receive a response").status(), 200);
    wait_for_release(&cluster).await;
}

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
async fn at_most_two_exports_run_concurrently() {
    let (cluster, router, mut client) = start_with_rows().await;
    // In total, more than the socket buffers hold.
    let value = vec![b'x'; 1 << 20];
    for key in 0..32 {
        cluster.put(format!("b{key}").as_bytes(), &value);
    }
    let mut others = [router.client().await, router.client().await];
    for other in &mut others {
        other
            .write(b"GET /v1/export HTTP/1.1\r\nhost: router\r\n\r\n")
            .await;
        other.wait_for_response().await;
    }
    let response = client.get("/v1/export").await;
    assert_eq!(
        (response.status, response.problem_code()),
        (429, "overloaded".to_owned())
    );
    drop(others);
    while client.get("/v1/export?prefix=a").await.status == 429 {
        tokio::task::yield_now().await;
    }
    wait_for_release(&cluster).await;
}
