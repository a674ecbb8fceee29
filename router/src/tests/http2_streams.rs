//! Requests that share a connection of HTTP/2, and with it a task.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Request};

use super::cross_range_txn::until;
use super::slow_readers::{ask, reluctant};
use super::*;

/// Returns once the router has answered something that was asked after all else.
async fn is_served(client: &SendRequest<Bytes>) {
    let health = async { ask(client, Request::head("http://router/health")).await.await };
    let health = tokio::time::timeout(Duration::from_secs(30), health).await;
    assert_eq!(health.expect("no wait").expect("an answer").status(), 200);
}

/// A router whose stores keep their answers back until the token is cancelled, and a connection to it.
async fn with_silent_stores() -> (Cluster, Running, SendRequest<Bytes>, CancellationToken) {
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        ..Limits::default()
    };
    let (cluster, router, _) = start_with(limits).await;
    let gate = CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    let client = reluctant(&router, 1 << 16).await;
    (cluster, router, client, gate)
}

#[tokio::test]
async fn requests_that_wait_hold_nobody_up_and_those_taken_back_keep_no_place() {
    let (_cluster, _router, client, _gate) = with_silent_stores().await;
    for _ in 0..10 {
        let mut waiting = Vec::new();
        for _ in 0..50 {
            waiting.push(ask(&client, Request::get("http://router/v1/kv/k?timeout_ms=60000")).await);
        }
        is_served(&client).await;
    }
}

#[tokio::test]
async fn a_router_that_stops_answers_what_is_under_way() {
    let (cluster, router, client, gate) = with_silent_stores().await;
    let before = cluster.state.lock().requests;
    let answer = ask(&client, Request::get("http://router/v1/kv/k?timeout_ms=60000")).await;
    until(&cluster, |state| state.requests > before).await;
    let answered_late = async {
        // Until the client was told to leave.
        while client.clone().ready().await.is_ok() {
            tokio::task::yield_now().await;
        }
        gate.cancel();
        answer.await
    };
    let (_, answer) = tokio::join!(router.stop(), answered_late);
    assert_eq!(answer.expect("an answer").status(), 404);
}

#[tokio::test]
async fn an_upload_of_unknown_length_may_be_longer_than_its_window_and_end_in_trailers() {
    let (_cluster, router, mut other) = start_with(Limits::default()).await;
    let mut client = reluctant(&router, 1 << 16)
        .await
        .ready()
        .await
        .expect("a connection");
    let value: Bytes = (0..700_000).map(|at| (at % 251) as u8).collect();
    let request = Request::put("http://router/v1/kv/k").body(()).expect("a request");
    let (answer, mut upload) = client.send_request(request, false).expect("room for a request");
    upload.send_data(value.clone(), false).expect("sent");
    upload.send_trailers(HeaderMap::new()).expect("sent");
    assert_eq!(answer.await.expect("an answer").status(), 201);
    assert!(other.get("/v1/kv/k").await.body == value);
}

#[tokio::test]
async fn each_answer_has_the_date_and_a_name_of_its_own() {
    let (_cluster, router, _) = start().await;
    let client = reluctant(&router, 1 << 16).await;
    let mut names = HashSet::new();
    for _ in 0..3 {
        let answer = ask(&client, Request::head("http://router/health")).await.await;
        let headers = answer.expect("an answer").into_parts().0.headers;
        assert_ne!(headers["date"], "Thu, 01 Jan 1970 00:00:00 GMT");
        assert!(names.insert(headers["x-request-id"].as_bytes().to_vec()));
    }
}
