//! Tests of requests that share an HTTP/2 connection, and therefore a task.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request};

use super::slow_readers::{connect_with_window, send_http2};
use super::*;

/// Asserts that the router responds to a request sent after all earlier ones.
async fn assert_responsive(client: &SendRequest<Bytes>) {
    let health = async {
        send_http2(client, Request::head("http://router/livez"))
            .await
            .await
    };
    let health = tokio::time::timeout(Duration::from_secs(30), health).await;
    assert_eq!(
        health
            .expect("the request is not blocked")
            .expect("receive a response")
            .status(),
        200
    );
}

/// Starts a router whose stores withhold their responses until the token is cancelled, and connects
/// to it.
async fn start_with_stalled_stores() -> (
    MockCluster,
    TestRouter,
    SendRequest<Bytes>,
    CancellationToken,
) {
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        ..Limits::default()
    };
    let (cluster, router, _) = start_with(limits).await;
    let release = CancellationToken::new();
    cluster.state.lock().gate = Some(release.clone());
    let client = connect_with_window(&router, 1 << 16).await;
    (cluster, router, client, release)
}

#[tokio::test]
async fn blocked_and_reset_streams_do_not_block_others() {
    let (_cluster, _router, client, _release) = start_with_stalled_stores().await;

    // Each round blocks 50 requests on the stores. Dropping `waiting` then resets their streams.
    for _ in 0..10 {
        let mut waiting = Vec::new();
        for _ in 0..50 {
            waiting.push(
                send_http2(
                    &client,
                    Request::get("http://router/v1/kv/k?timeout_ms=60000"),
                )
                .await,
            );
        }
        assert_responsive(&client).await;
    }
}

#[tokio::test]
async fn shutdown_completes_in_flight_streams() {
    let (cluster, router, client, release) = start_with_stalled_stores().await;
    let before = cluster.state.lock().requests;
    let response = send_http2(
        &client,
        Request::get("http://router/v1/kv/k?timeout_ms=60000"),
    )
    .await;
    wait_until(&cluster, |state| state.requests > before).await;
    let late_response = async {
        // Wait until the client has received GOAWAY.
        while client.clone().ready().await.is_ok() {
            tokio::task::yield_now().await;
        }
        release.cancel();
        response.await
    };
    let (_, response) = tokio::join!(router.stop(), late_response);

    // The key does not exist, so 404 is the normal response.
    assert_eq!(response.expect("receive a response").status(), 404);
}

#[tokio::test]
async fn upload_may_exceed_its_window_and_end_with_trailers() {
    let (_cluster, router, mut other) = start_with(Limits::default()).await;
    let mut client = connect_with_window(&router, 1 << 16)
        .await
        .ready()
        .await
        .expect("connect to the router");
    let value: Bytes = (0..700_000).map(|at| (at % 251) as u8).collect();
    let request = Request::put("http://router/v1/kv/k")
        .body(())
        .expect("valid request");
    let (response, mut upload) = client
        .send_request(request, false)
        .expect("send the request");
    upload.send_data(value.clone(), false).expect("sent");
    upload.send_trailers(HeaderMap::new()).expect("sent");
    assert_eq!(response.await.expect("receive a response").status(), 201);
    assert!(other.get("/v1/kv/k").await.body == value);
}

#[tokio::test]
async fn each_response_has_a_date_and_a_unique_request_id() {
    let (_cluster, router, _) = start().await;
    let client = connect_with_window(&router, 1 << 16).await;
    let mut request_ids = HashSet::new();
    for _ in 0..3 {
        let response = send_http2(&client, Request::head("http://router/livez"))
            .await
            .await;
        let headers = response.expect("receive a response").into_parts().0.headers;
        assert_ne!(headers["date"], "Thu, 01 Jan 1970 00:00:00 GMT");
        assert!(request_ids.insert(headers["x-request-id"].as_bytes().to_vec()));
    }
}
