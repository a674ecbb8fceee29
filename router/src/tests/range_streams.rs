//! Tests of etcd's `RangeStream`, which returns the result of a Range request in several messages,
//! and of the store calls that a Range needs.

use std::collections::HashSet;

use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::request_op::Request as Op;
use holdfast_grpc::etcdserverpb::response_op::Response as OpResponse;
use holdfast_grpc::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;
use tonic::Code;

use super::grpc::{self, Client, frame};
use super::memory::start_with_mib;
use super::slow_readers::connect_with_window;
use super::*;

pub(super) const RANGE: &str = "etcdserverpb.KV/Range";
pub(super) const RANGE_STREAM: &str = "etcdserverpb.KV/RangeStream";

/// Writes the keys `row/000` and up, last first, so that the orders by key, by revision and by
/// value all differ.
pub(super) fn load(cluster: &MockCluster, rows: u8, value_bytes: usize) {
    for row in (0..rows).rev() {
        let value = vec![b'a' + row % 3; value_bytes];
        cluster.put(format!("row/{row:03}").as_bytes(), &value);
    }
}

pub(super) fn all_rows() -> RangeRequest {
    RangeRequest {
        key: "row/".into(),
        range_end: "row0".into(),
        ..RangeRequest::default()
    }
}

async fn open(
    client: &Client,
    path: &str,
    request: &RangeRequest,
) -> http::Response<h2::RecvStream> {
    grpc::send(client, path, &[], frame(&request.encode_to_vec())).await
}

/// Merges a stream, and checks that only its last message has more than rows.
async fn merge(response: http::Response<h2::RecvStream>) -> Result<RangeResponse, Code> {
    let (messages, status) = grpc::messages_of::<RangeStreamResponse>(response).await;
    let mut merged = RangeResponse::default();
    for part in messages.into_iter().flat_map(|it| it.range_response) {
        assert_eq!((merged.header, merged.more, merged.count), (None, false, 0));
        let kvs = [merged.kvs, part.kvs].concat();
        merged = RangeResponse { kvs, ..part };
    }
    match status.code() {
        Code::Ok => Ok(merged),
        code => Err(code),
    }
}

pub(super) async fn read(
    client: &Client,
    path: &str,
    request: &RangeRequest,
) -> Result<RangeResponse, Code> {
    let response = open(client, path, request).await;
    if path == RANGE_STREAM {
        return merge(response).await;
    }
    let (mut messages, status) = grpc::messages_of(response).await;
    messages.pop().ok_or(status.code())
}

#[tokio::test]
async fn merged_stream_equals_range() {
    let (cluster, router, _) = start().await;
    cluster.split("row/008", 2);
    cluster.state.lock().page_rows = 3;
    load(&cluster, 12, 1);
    let client = connect_with_window(&router, 1 << 16).await;
    let latest = cluster.put(b"row/005", b"new").cast_signed();
    // In etcd's enums, the targets are key (0), mod revision (3) and value (4). The orders are none
    // (0), ascending (1) and descending (2).
    for (sort_target, sort_order) in [(0, 0), (0, 2), (3, 0), (3, 2), (4, 1)] {
        for limit in [0, 1, 3, 8, 11, 12] {
            for option in 0..6 {
                let request = RangeRequest {
                    sort_target,
                    sort_order,
                    limit,
                    keys_only: option == 1,
                    count_only: option == 2,
                    min_mod_revision: if option == 3 { latest - 2 } else { 0 },
                    max_mod_revision: if option == 4 { latest - 1 } else { 0 },
                    revision: if option == 5 { latest - 1 } else { 0 },
                    ..all_rows()
                };
                let expected = read(&client, RANGE, &request).await;
                assert_eq!(expected.as_ref().map(|it| it.count), Ok(12), "{request:?}");
                assert_eq!(
                    read(&client, RANGE_STREAM, &request).await,
                    expected,
                    "{request:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn stream_is_one_snapshot_of_any_size_at_the_pace_of_its_client() {
    // The rows take 5 MB, which is more than the router's memory budget.
    let (cluster, router, _) = start_with_mib(4).await;
    load(&cluster, 50, 100_000);
    let client = connect_with_window(&router, 1 << 16).await;
    let status = grpc::status_of(open(&client, RANGE, &all_rows()).await).await;
    assert!(status.message().contains("can never fit"), "{status}");

    cluster.state.lock().scanned.clear();
    // Each stream reads one page, and then waits for its client.
    let first = open(&client, RANGE_STREAM, &all_rows()).await;
    let second = open(&client, RANGE_STREAM, &all_rows()).await;
    assert_eq!(cluster.state.lock().scanned.len(), 2);

    // The default deadline applies to each page, not to the whole read.
    tokio::time::pause();
    tokio::time::advance(DEFAULT_DEADLINE).await;
    tokio::time::resume();
    let revision = cluster.put(b"row/049", b"new");
    let merged = merge(first).await.expect("the stream succeeds");
    assert_eq!((merged.count, merged.kvs[49].value.len()), (50, 100_000));

    // The second stream fails, because its revision is compacted before it is read to the end.
    cluster.state.lock().sequencer.compact = Revision(revision);
    assert_eq!(merge(second).await.err(), Some(Code::OutOfRange));
}

#[tokio::test]
async fn page_with_count_takes_one_store_call() {
    let (cluster, router, _) = start().await;
    load(&cluster, 100, 2_048);
    let client = connect_with_window(&router, 1 << 16).await;
    let request = RangeRequest {
        limit: 50,
        ..all_rows()
    };
    let page = read(&client, RANGE, &request).await;
    assert_eq!(page.map(|it| (it.kvs.len(), it.count)), Ok((50, 100)));
    assert_eq!(cluster.state.lock().requests, 1);
}

#[tokio::test]
async fn later_pages_do_not_count_again() {
    for path in [RANGE, RANGE_STREAM] {
        let (cluster, router, _) = start_split_at(&["row/090"], Limits::default()).await;
        load(&cluster, 100, 1);
        cluster.state.lock().requests = 0;
        let client = connect_with_window(&router, 1 << 16).await;
        // `store_calls` is a running total. The first page needs both ranges for its count. Each
        // later page needs only one call, because the router remembers how many keys remain.
        for (key, count, store_calls) in
            [("row/", 100, 2), ("row/009\0", 90, 3), ("row/019\0", 80, 4)]
        {
            let request = RangeRequest {
                key: key.into(),
                limit: 10,
                ..all_rows()
            };
            let page = read(&client, path, &request).await;
            assert_eq!(page.map(|it| it.count), Ok(count));
            assert_eq!(cluster.state.lock().requests, store_calls, "{path}");
        }
    }
}

#[tokio::test]
async fn reads_of_a_transaction_run_concurrently() {
    let (cluster, router, _) = start().await;
    load(&cluster, 3, 1);
    let client = connect_with_window(&router, 1 << 16).await;
    let starts = ["row/000", "row/001", "row/002"];
    let success = starts.map(|key| RequestOp {
        request: Some(Op::RequestRange(RangeRequest {
            key: key.into(),
            ..all_rows()
        })),
    });
    // Each holds, because its span has no key.
    let compare = starts.map(|key| Compare {
        key: format!("{key}a").into(),
        range_end: format!("{key}b").into(),
        ..Compare::default()
    });

    for compare in [Vec::new(), compare.to_vec()] {
        let gate = CancellationToken::new();
        cluster.state.lock().gate = Some(gate.clone());
        cluster.state.lock().scanned.clear();
        let txn = TxnRequest {
            compare,
            success: success.to_vec(),
            ..TxnRequest::default()
        };

        // The stores respond only once they have received three different reads.
        let open_gate = async {
            wait_until(&cluster, |state| {
                HashSet::<_>::from_iter(&state.scanned).len() == 3
            })
            .await;
            gate.cancel();
        };
        let body = frame(&txn.encode_to_vec());
        let request = grpc::send(&client, "etcdserverpb.KV/Txn", &[], body);
        let (response, ()) = tokio::join!(request, open_gate);

        let (messages, status) = grpc::messages_of::<TxnResponse>(response).await;
        assert_eq!(status.code(), Code::Ok, "{status}");
        let counts = messages[0].responses.iter().map(|op| match &op.response {
            Some(OpResponse::ResponseRange(range)) => range.count,
            other => panic!("expected the response to a range, got {other:?}"),
        });
        assert_eq!(Vec::from_iter(counts), [3, 2, 1]);
    }
}
