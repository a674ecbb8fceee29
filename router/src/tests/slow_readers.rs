//! Clients over HTTP/2 that leave answers unread and go on asking.

use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use http::Request;
use http::request::Builder;
use tokio::net::TcpStream;

use super::*;

/// How long an answer may lie unread.
const PATIENCE_MS: u64 = 300;

/// A connection whose client takes so many bytes of each answer.
pub(super) async fn reluctant(router: &Running, bytes: u32) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(router.address).await.expect("a connection");
    let (client, connection) = h2::client::Builder::new()
        .initial_window_size(bytes)
        .initial_connection_window_size(1 << 20)
        .handshake(socket)
        .await
        .expect("HTTP/2");
    tokio::spawn(connection);
    client
}

pub(super) async fn ask(client: &SendRequest<Bytes>, request: Builder) -> ResponseFuture {
    let mut client = client.clone().ready().await.expect("a connection that stands");
    let request = request.body(()).expect("a request");
    let (answer, _) = client.send_request(request, true).expect("room for a request");
    answer
}

/// Shows that the client is there, again and again, until `other` is no longer turned away when it asks for `path`.
async fn until_served(other: &mut Client, path: &str, clients: &[&SendRequest<Bytes>]) {
    let served = async {
        while other.get(path).await.status == 429 {
            for client in clients {
                let health = ask(client, Request::head("http://router/health")).await;
                assert_eq!(health.await.expect("an answer").status(), 200);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), served)
        .await
        .expect("what nobody reads is let go of");
}

#[tokio::test]
async fn a_scan_that_is_not_read_gives_its_place_back() {
    let limits = Limits {
        max_scans: 1,
        idle_timeout_ms: PATIENCE_MS,
        ..Limits::default()
    };
    let (cluster, router, mut other) = start_with(limits).await;
    cluster.state.lock().page_rows = 5;
    for key in 0..20 {
        cluster.put(format!("{key:02}").as_bytes(), b"v");
    }
    let client = reluctant(&router, 0).await;
    let scan = Request::get("http://router/v1/kv").header("accept", "application/x-ndjson");
    let unread = ask(&client, scan).await.await.expect("an answer");
    assert_eq!(unread.status(), 200);
    until_served(&mut other, "/v1/kv", &[&client]).await;
}

#[tokio::test]
async fn values_that_are_not_read_give_their_memory_back() {
    let limits = Limits {
        max_body_bytes_in_flight: 350_000,
        idle_timeout_ms: PATIENCE_MS,
        ..Limits::default()
    };
    let (cluster, router, mut other) = start_with(limits).await;
    cluster.put(b"value", &[b'x'; 100_000]);
    cluster.put(b"all", &[b'x'; 340_000]);
    let mut unread = Vec::new();
    // Nothing is taken, next to nothing, and all but the last byte.
    for taken in [0, 1, 99_999] {
        let client = reluctant(&router, taken).await;
        let answer = ask(&client, Request::get("http://router/v1/kv/value")).await;
        let answer = answer.await.expect("an answer");
        assert_eq!(answer.headers()["content-length"], "100000");
        unread.push((client, answer));
    }
    let clients: Vec<_> = unread.iter().map(|(client, _)| client).collect();
    until_served(&mut other, "/v1/kv/all", &clients).await;
}

#[tokio::test]
async fn a_router_that_stops_waits_for_no_answer_for_ever() {
    let limits = Limits {
        shutdown_grace_ms: 30,
        ..Limits::default()
    };
    let (cluster, router, _other) = start_with(limits).await;
    cluster.put(b"value", &[b'x'; 100_000]);
    let client = reluctant(&router, 1).await;
    let unread = ask(&client, Request::get("http://router/v1/kv/value")).await;
    let unread = unread.await.expect("an answer");
    assert_eq!(unread.status(), 200);
    let asked = cluster.state.lock().requests;
    cluster.state.lock().gate = Some(CancellationToken::new());
    let unanswered = ask(&client, Request::get("http://router/v1/kv/value")).await;
    while cluster.state.lock().requests == asked {
        tokio::task::yield_now().await;
    }
    let stopped = tokio::time::timeout(Duration::from_secs(60), router.stop());
    stopped.await.expect("requests end with their connection");
    assert!(unanswered.await.is_err());
}
