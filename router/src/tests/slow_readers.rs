//! Tests of HTTP/2 clients that leave responses unread but keep sending requests.
//!
//! An unread response holds memory or a scan permit. The router must release those even though the
//! connection is not idle. A client stops reading by never opening its flow-control window.

use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use http::Request;
use http::request::Builder;
use tokio::net::TcpStream;

use super::*;

/// Opens an HTTP/2 connection with a flow-control window of `bytes` per stream.
pub(super) async fn connect_with_window(router: &TestRouter, bytes: u32) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(router.address)
        .await
        .expect("connect to the router");
    let (client, connection) = h2::client::Builder::new()
        .initial_window_size(bytes)
        .initial_connection_window_size(1 << 20)
        .handshake(socket)
        .await
        .expect("HTTP/2 handshake");
    tokio::spawn(connection);
    client
}

pub(super) async fn send_http2(client: &SendRequest<Bytes>, request: Builder) -> ResponseFuture {
    let mut client = client.clone().ready().await.expect("connection is open");
    let request = request.body(()).expect("valid request");
    let (response, _) = client
        .send_request(request, true)
        .expect("send the request");
    response
}

/// Keeps the connections of `clients` active until a request by `other` for `path` is no longer
/// rejected.
async fn wait_until_admitted(other: &mut TestClient, path: &str, clients: &[&SendRequest<Bytes>]) {
    let admitted = async {
        while other.get(path).await.status == 429 {
            for client in clients {
                let health = send_http2(client, Request::head("http://router/livez")).await;
                assert_eq!(health.await.expect("receive a response").status(), 200);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), admitted)
        .await
        .expect("unread responses release their resources");
}

#[tokio::test]
async fn unread_scan_releases_its_permit() {
    let limits = Limits {
        max_scans: 1,
        ..Limits::default()
    };
    let (cluster, router, mut other) = start_with(limits).await;
    cluster.state.lock().page_rows = 5;
    for key in 0..20 {
        cluster.put(format!("{key:02}").as_bytes(), b"v");
    }
    let client = connect_with_window(&router, 0).await;
    let scan = Request::get("http://router/v1/kv").header("accept", "application/x-ndjson");
    let unread = send_http2(&client, scan)
        .await
        .await
        .expect("receive a response");
    assert_eq!(unread.status(), 200);
    wait_until_admitted(&mut other, "/v1/kv", &[&client]).await;
}

#[tokio::test]
async fn unread_values_release_their_memory() {
    let limits = Limits {
        // Responses get 20/32 of this, or 350,000 bytes. The value of `all` thus fits only after
        // all three unread responses have released their memory.
        max_body_bytes_in_flight: 560_000,
        ..Limits::default()
    };
    let (cluster, router, mut other) = start_with(limits).await;
    cluster.put(b"value", &[b'x'; 100_000]);
    cluster.put(b"all", &[b'x'; 340_000]);
    let mut unread = Vec::new();
    // The client accepts nothing, one byte, or all but the last byte.
    for window in [0, 1, 99_999] {
        let client = connect_with_window(&router, window).await;
        let response = send_http2(&client, Request::get("http://router/v1/kv/value")).await;
        let response = response.await.expect("receive a response");
        assert_eq!(response.headers()["content-length"], "100000");
        unread.push((client, response));
    }
    assert_eq!(other.get("/v1/kv/all?timeout_ms=60000").await.status, 200);
}

#[tokio::test]
async fn shutdown_does_not_wait_forever_for_responses() {
    let limits = Limits {
        shutdown_grace_ms: 30,
        ..Limits::default()
    };
    let (cluster, router, _other) = start_with(limits).await;
    cluster.put(b"value", &[b'x'; 100_000]);
    let client = connect_with_window(&router, 1).await;
    let unread = send_http2(&client, Request::get("http://router/v1/kv/value")).await;
    let unread = unread.await.expect("receive a response");
    assert_eq!(unread.status(), 200);

    // Add a request that is still waiting for its store. The gate holds back the store's response.
    let requests_before = cluster.state.lock().requests;
    cluster.state.lock().gate = Some(CancellationToken::new());
    let pending = send_http2(&client, Request::get("http://router/v1/kv/value")).await;
    while cluster.state.lock().requests == requests_before {
        tokio::task::yield_now().await;
    }
    let stopped = tokio::time::timeout(Duration::from_secs(60), router.stop());
    stopped.await.expect("requests end with their connection");
    assert!(pending.await.is_err());
}
