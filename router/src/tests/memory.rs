//! Tests of requests that have to wait for the memory budget (`docs/internals/router-memory.md`).
//!
//! The budget is divided into *pools*. Responses get 20/32 of it, open streams 3/32, and each of
//! the two pools for request bodies (*uploads*) 1/32. While requests wait for a pool, the router
//! ends the transfers of clients that hold part of it and make too little progress.

use futures::future::join_all;
use holdfast_grpc::etcdserverpb::request_op::Request as Op;
use holdfast_grpc::etcdserverpb::response_op::Response as OpResponse;
use holdfast_grpc::etcdserverpb::{PutRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use http::Request;
use prost::Message;
use tonic::Code;

use super::grpc::{self, HEALTH_WATCH, PUT, TXN, frame};
use super::range_streams::{RANGE, RANGE_STREAM, all_rows, load, read};
use super::slow_readers::{connect_with_window, send_http2};
use super::*;
use crate::metrics::tests::CounterRecorder;

const MIB: usize = 1 << 20;
/// A timeout that outlasts any wait for memory.
const PATIENT: [(&str, &str); 1] = [("grpc-timeout", "60S")];

/// Starts a router with a memory budget of `mib` MiB.
pub(super) async fn start_with_mib(mib: usize) -> (MockCluster, TestRouter, TestClient) {
    start_with(Limits {
        max_body_bytes_in_flight: mib * MIB,
        ..Limits::default()
    })
    .await
}

/// Runs `request` while an unread response for the key `full` holds the memory. Drops that response
/// as soon as `request` waits for memory.
async fn after_waiting<T>(
    router: &TestRouter,
    counters: &CounterRecorder,
    request: impl Future<Output = T>,
) -> T {
    // With a flow-control window of 0, the router can send nothing of the body.
    let client = connect_with_window(router, 0).await;
    let unread = send_http2(&client, Request::get("http://router/v1/kv/full")).await;
    let unread = unread.await.expect("receive a response");
    assert_eq!(unread.status(), 200);

    let waits = counters.get("memory_waits_total");
    let release = async move {
        while counters.get("memory_waits_total") == waits {
            tokio::task::yield_now().await;
        }
        drop(unread);
        std::future::pending().await
    };
    let result = tokio::select! {
        result = request => result,
        never = release => never,
    };
    assert!(counters.get("memory_waits_total") > waits);
    result
}

#[tokio::test]
async fn every_kind_of_response_waits_and_writes_apply_once() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (cluster, router, mut http) = start_with_mib(1).await;
    cluster.split("m", 1);
    router.send_map(cluster.map());
    // This value almost fills the response pool, so the one in `row/000` does not fit beside it.
    cluster.put(b"full", &vec![b'x'; 650_000]);
    load(&cluster, 1, 100_000);

    let get = r#"{"get":{"key":"row/000"}}"#;
    let put = |key| format!(r#"{{"put":{{"key":"{key}","value":""}}}}"#);
    for (path, body) in [
        ("/v1/kv/row/000", String::new()),
        ("/v1/kv?prefix=row", String::new()),
        ("/v1/history/row/000", String::new()),
        ("/kv/row/000", String::new()),
        ("/v3/kv/range", r#"{"key":"cm93LzAwMA=="}"#.to_owned()),
        ("/v1/batch", format!(r#"{{"ops":[{},{get}]}}"#, put("b"))),
        ("/v1/txn", format!(r#"{{"then":[{get}]}}"#)),
        ("/v1/txn", format!(r#"{{"then":[{},{get}]}}"#, put("z"))),
    ] {
        let method = if body.is_empty() { "GET" } else { "POST" };
        let request = http.send(method, path, &[], body.as_bytes());
        let response = after_waiting(&router, &counters, request).await;
        assert!(response.text().len() >= 100_000, "{}", response.text());
    }

    let client = connect_with_window(&router, 1 << 16).await;
    for path in [RANGE, RANGE_STREAM] {
        let response = after_waiting(&router, &counters, read(&client, path, &all_rows())).await;
        assert_eq!(response.map(|it| (it.kvs.len(), it.count)), Ok((1, 1)));
    }

    let request = Some(Op::RequestPut(PutRequest {
        key: "row/000".into(),
        prev_kv: true,
        ..PutRequest::default()
    }));
    let txn = TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    };
    let request = grpc::send(&client, TXN, &[], frame(&txn.encode_to_vec()));
    let response = after_waiting(&router, &counters, request).await;
    let (messages, _) = grpc::messages_of::<TxnResponse>(response).await;
    let Some(OpResponse::ResponsePut(put)) = &messages[0].responses[0].response else {
        panic!("expected the response to a put");
    };
    assert_eq!(put.prev_kv.as_ref().map(|it| it.value.len()), Some(100_000));

    // Each write was applied once, although its response had to wait.
    for (key, version) in [("b", "1"), ("z", "1"), ("row/000", "2")] {
        let response = http.get(&format!("/v1/kv/{key}")).await;
        assert_eq!(response.header("holdfast-version"), Some(version), "{key}");
    }
}

/// Each etcd `Range` returns 4 MB, and the response pool has 5 MiB. They would deadlock if each
/// kept its rows while it waited for more memory.
#[tokio::test]
async fn concurrent_ranges_that_each_need_most_of_the_memory_succeed() {
    let (cluster, router, _) = start_with_mib(8).await;
    load(&cluster, 40, 100_000);
    let ranges = (0..6).map(async |_| {
        let client = connect_with_window(&router, 1 << 16).await;
        let request = frame(&all_rows().encode_to_vec());
        grpc::messages_of::<RangeResponse>(grpc::send(&client, RANGE, &[], request).await).await
    });
    for (messages, status) in join_all(ranges).await {
        assert_eq!(status.code(), Code::Ok, "{status}");
        assert_eq!((messages[0].kvs.len(), messages[0].count), (40, 40));
    }
}

/// The data of the waiting uploads must not use up the HTTP/2 connection's flow-control window,
/// which the running ones need too.
#[tokio::test]
async fn waiting_uploads_do_not_block_their_connection() {
    let (_cluster, router, _) = start_with_mib(64).await;
    let client = connect_with_window(&router, 1 << 16).await;
    let puts = (0..24).map(|_| grpc::call(&client, PUT, &PATIENT, grpc::put(MIB)));
    assert_eq!(join_all(puts).await, [Code::Ok; 24]);
}

#[tokio::test]
async fn grpc_upload_reserves_only_its_length() {
    let counters = CounterRecorder::default();
    let _recorder = ::metrics::set_default_local_recorder(&counters);
    let (_cluster, router, _) = start_with_mib(32).await;
    let client = connect_with_window(&router, 1 << 16).await;

    // Together they fit in the two upload pools, which have 1 MiB each.
    let puts = (0..6).map(|_| grpc::call(&client, PUT, &PATIENT, grpc::put(270_000)));
    assert_eq!(join_all(puts).await, [Code::Ok; 6]);
    assert_eq!(counters.get("memory_waits_total"), 0);
}

/// One client stops 1,000 bytes before the end of its body. The timeouts are too long to end that
/// upload, so only the other client's wait for memory can.
#[tokio::test]
async fn stalled_upload_yields_to_a_waiting_one() {
    let limits = Limits {
        max_body_bytes_in_flight: MIB,
        body_idle_timeout_ms: 600_000,
        body_timeout_ms: 600_000,
        ..Limits::default()
    };
    let (_cluster, router, mut stalled) = start_with(limits).await;
    let head = b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 100000\r\n\r\n";
    stalled.write(head).await;
    stalled.write(&[b'x'; 99_000]).await;

    let mut other = router.client().await;
    let uploads = async {
        loop {
            let response = other
                .put("/v1/kv/b?timeout_ms=60000", &[b'x'; 100_000])
                .await;
            assert!(response.status < 300, "{}", response.text());
        }
    };
    tokio::select! {
        response = stalled.read_response(false) => assert_eq!(response.status, 408),
        () = uploads => {}
    }
}

/// The response pool has room for only one copy of the value, and the first client never reads it.
#[tokio::test]
async fn stalled_http1_reader_yields_to_a_waiting_request() {
    let (cluster, router, mut stalled) = start_with_mib(20).await;
    cluster.put(b"k", &vec![b'x'; 8 * MIB]);
    stalled.request("GET", "/v1/kv/k", &[], b"").await;
    stalled.wait_for_response().await;
    let mut other = router.client().await;
    assert_eq!(other.get("/v1/kv/k?timeout_ms=60000").await.status, 200);
}

/// Part of the pool for streams is reserved for lease keep-alives.
#[tokio::test]
async fn other_streams_leave_room_for_keep_alives() {
    let (_cluster, router, _) = start_with_mib(1).await;
    let client = connect_with_window(&router, 1 << 16).await;
    let is_rejected = |response: &http::Response<_>| response.headers().contains_key("grpc-status");
    let mut streams = Vec::new();
    while !streams.last().is_some_and(is_rejected) {
        streams.push(grpc::send(&client, HEALTH_WATCH, &[], frame(b"")).await);
    }
    let keep_alive = grpc::call(
        &client,
        "etcdserverpb.Lease/LeaseKeepAlive",
        &[],
        Vec::new(),
    );
    assert_eq!(keep_alive.await, Code::Ok);
}
