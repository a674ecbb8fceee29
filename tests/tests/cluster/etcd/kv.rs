//! etcd's KV service on keys in several ranges.

use anyhow::{Context, Result};
use futures::future::try_join_all;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_grpc::etcdserverpb::kv_client::KvClient;
use holdfast_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_grpc::etcdserverpb::request_op::Request::{
    self, RequestDeleteRange, RequestPut, RequestRange, RequestTxn,
};
use holdfast_grpc::etcdserverpb::response_op::Response;
use holdfast_grpc::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use holdfast_grpc::mvccpb::KeyValue;
use holdfast_tests::{Cluster, ClusterOptions};
use reqwest::Method;
use tonic::Code;
use tonic::transport::Channel;

use super::security::with;
use super::{assert_status, channel, put, range};
use crate::PROGRAM;

pub(super) type Kv = KvClient<Channel>;

pub(super) fn delete(key: &'static str, end: &'static str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv,
    }
}

pub(super) fn version_is(key: &'static str, end: &'static str, version: i64) -> Vec<Compare> {
    vec![Compare {
        key: key.into(),
        range_end: end.into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    }]
}

pub(super) fn txn(
    compare: Vec<Compare>,
    success: Vec<Request>,
    failure: Vec<Request>,
) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare,
        success: success.into_iter().map(op).collect(),
        failure: failure.into_iter().map(op).collect(),
    }
}

pub(super) fn always(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    txn(Vec::new(), Vec::from_iter(ops), Vec::new())
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}

fn rows(kvs: &[KeyValue]) -> String {
    let row = |kv: &KeyValue| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii());
    Vec::from_iter(kvs.iter().map(row)).join(" ")
}

/// Describes each response as `@REVISION COUNT [ROWS]`. The revision is that of its header,
/// relative to `commit`. If the transaction changes keys, it is `@-1` before the first change and
/// `@0` from then on. A nested transaction is described by whether it succeeded, followed by its
/// responses.
fn describe(response: &TxnResponse, commit: i64) -> Vec<String> {
    let ops = response.responses.iter().flat_map(|op| &op.response);
    Vec::from_iter(ops.map(|op| {
        let (header, count, kvs) = match op {
            Response::ResponseRange(range) => (range.header, range.count, &range.kvs[..]),
            Response::ResponsePut(put) => (put.header, 1, put.prev_kv.as_slice()),
            Response::ResponseDeleteRange(delete) => {
                (delete.header, delete.deleted, &delete.prev_kvs[..])
            }
            Response::ResponseTxn(txn) => {
                return format!("{} {}", txn.succeeded, describe(txn, commit).join(", "));
            }
        };
        format!("@{} {count} [{}]", revision(header) - commit, rows(kvs))
    }))
}

async fn run(kv: &mut Kv, request: TxnRequest) -> Result<Vec<String>> {
    let response = kv.txn(request).await?.into_inner();
    Ok(describe(&response, revision(response.header)))
}

#[tokio::test]
async fn kv_service_follows_etcd_across_ranges() -> Result<()> {
    const LIMITS: &str = "max_scans=1,max_body_bytes_in_flight=8388608";
    let options = ClusterOptions {
        stores: 1,
        environment: &[("HOLDFAST_SERVER_LIMITS", LIMITS)],
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(PROGRAM, options).await?;
    let kv = &mut KvClient::new(channel(&cluster).await?);
    assert!(revision(kv.range(range("a", "")).await?.get_ref().header) > 0);
    cluster.admin().disable_schedulers().await?;
    for key in ["b", "d", "page/030", "page/070", "slot/4"] {
        cluster.admin().split(key).await?;
    }
    transactions(kv).await.context("transactions")?;
    single_writes(kv, &cluster).await.context("single writes")?;
    rejections(kv).await.context("rejections")?;
    range_comparison_excludes_inserts(kv)
        .await
        .context("inserts")?;
    paged_list(kv, &cluster).await.context("paged list")?;
    large_ranges(kv).await.context("large ranges")?;
    waits_for_memory(kv).await.context("memory")?;
    compaction(kv).await.context("compaction")?;
    cluster.assert_no_errors()
}

async fn transactions(kv: &mut Kv) -> Result<()> {
    let all = || RequestRange(range("a", "f"));
    let set = |key, value| RequestPut(put(key, value));
    let flat = always([
        all(),
        set("c", "1"),
        all(),
        set("a", "2"),
        set("e", "3"),
        all(),
    ]);
    let expected = [
        "@-1 0 []",
        "@0 1 []",
        "@0 1 [c=1]",
        "@0 1 []",
        "@0 1 []",
        "@0 3 [a=2 c=1 e=3]",
    ];
    assert_eq!(run(kv, flat).await?, expected);

    let get = RequestRange(range("c", ""));
    let create = txn(
        version_is("c", "", 0),
        vec![set("c", "x")],
        vec![get.clone(), get],
    );
    assert_eq!(run(kv, create).await?, ["@0 1 [c=1]"; 2]);

    // The nested comparison does not see the put before it, and deletes may overlap.
    let remove = |key, end| RequestDeleteRange(delete(key, end, true));
    let last_two = RequestRange(RangeRequest {
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        ..range("a", "f")
    });
    let nested = txn(
        version_is("a", "", 1),
        vec![remove("c", ""), last_two],
        Vec::new(),
    );
    let ops = vec![
        remove("b", ""),
        set("a", "4"),
        RequestTxn(nested),
        remove("b", "\0"),
        all(),
    ];
    let expected = [
        "@-1 0 []",
        "@0 1 []",
        "true @0 1 [c=1], @0 2 [e=3 a=4]",
        "@0 1 [e=3]",
        "@0 1 [a=4]",
    ];
    assert_eq!(
        run(kv, txn(version_is("a", "f", 1), ops, Vec::new())).await?,
        expected
    );

    let inverted = txn(
        version_is("f", "a", 0),
        vec![remove("f", "a"), all()],
        Vec::new(),
    );
    assert_eq!(run(kv, inverted).await?, ["@0 0 []", "@0 1 [a=4]"]);
    Ok(())
}

/// Checks `ignore_lease`, `ignore_value` and `prev_kv`, and the response to a delete.
async fn single_writes(kv: &mut Kv, cluster: &Cluster) -> Result<()> {
    let http = cluster.client();
    http.send(http.request(Method::PUT, "/v1/kv/k?ttl=600").body("1"))
        .await?;
    kv.put(PutRequest {
        ignore_lease: true,
        ..put("k", "2")
    })
    .await?;
    assert!(http.get("k").await?.number("holdfast-expires-ms").is_some());
    kv.put(PutRequest {
        ignore_value: true,
        ..put("k", "")
    })
    .await?;
    let replaced = kv
        .put(PutRequest {
            prev_kv: true,
            ..put("k", "4")
        })
        .await?
        .into_inner();
    let previous = replaced.prev_kv.context("no previous value")?;
    assert_eq!((previous.version, previous.value), (3, "2".into()));
    for expected in [1, 0] {
        let response = kv.delete_range(delete("k", "", false)).await?.into_inner();
        assert_eq!(response.deleted, expected);
        assert!(revision(response.header) > revision(replaced.header));
    }
    Ok(())
}

/// Checks which error a request with several problems gets, and that a problem in the branch that
/// is not taken is no error.
async fn rejections(kv: &mut Kv) -> Result<()> {
    let write = || RequestPut(put("rejected", ""));
    let no_key = PutRequest {
        ignore_value: true,
        ..put("absent", "")
    };
    let no_lease = || {
        RequestPut(PutRequest {
            lease: 7,
            ..put("leased", "")
        })
    };
    let future = || {
        RequestRange(RangeRequest {
            revision: i64::MAX,
            ..range("a", "")
        })
    };
    let neither = PutRequest {
        lease: 7,
        ..no_key.clone()
    };
    for (ops, code, text) in [
        ([write(), future()], Code::OutOfRange, "future revision"),
        ([write(), no_lease()], Code::NotFound, "lease not found"),
        ([future(), no_lease()], Code::NotFound, "lease not found"),
        (
            [no_lease(), RequestPut(no_key)],
            Code::NotFound,
            "lease not found",
        ),
        (
            [write(), RequestPut(neither.clone())],
            Code::InvalidArgument,
            "key not found",
        ),
    ] {
        assert_status(kv.txn(always(ops.clone())).await, code, text);
        kv.txn(txn(Vec::new(), Vec::new(), ops.to_vec())).await?;
    }
    assert_status(kv.put(neither).await, Code::NotFound, "lease not found");
    let long = "r".repeat(5_000);
    assert_status(
        kv.put(put(long.clone(), "")).await,
        Code::InvalidArgument,
        "too long",
    );
    for request in [range(long.clone(), ""), range("rejected", long)] {
        assert_eq!(kv.range(request).await?.get_ref().count, 0);
    }
    Ok(())
}

/// Eight transactions each create a different key if `slot/` is empty. Only one may succeed.
async fn range_comparison_excludes_inserts(kv: &Kv) -> Result<()> {
    let claims = (0..8).map(|number| async move {
        let claim = vec![RequestPut(put(format!("slot/{number}"), ""))];
        kv.clone()
            .txn(txn(version_is("slot/", "slot0", 0), claim, Vec::new()))
            .await
    });
    let claims = try_join_all(claims).await?;
    assert_eq!(
        claims
            .iter()
            .filter(|claim| claim.get_ref().succeeded)
            .count(),
        1
    );
    Ok(())
}

/// Lists keys at a fixed revision, as kube-apiserver does. Each page must have the number of
/// remaining keys, even after a delete and a split.
async fn paged_list(kv: &mut Kv, cluster: &Cluster) -> Result<()> {
    let puts = (0..100).map(|number| RequestPut(put(format!("page/{number:03}"), "v")));
    let written = revision(kv.txn(always(puts)).await?.get_ref().header);
    let mut request = RangeRequest {
        limit: 10,
        revision: written,
        ..range("page/", "page0")
    };
    // The router runs only one scan at a time, so these must wait instead of failing.
    let burst = (0..100).map(|_| async { kv.clone().range(request.clone()).await });
    try_join_all(burst).await?;
    let deleted = kv
        .delete_range(delete("page/020", "page/090", false))
        .await?
        .into_inner();
    assert_eq!(deleted.deleted, 70);
    cluster.admin().split("page/055").await?;
    for pages_left in (1..=10).rev() {
        let page = kv.range(request.clone()).await?.into_inner();
        assert_eq!(
            (page.kvs.len(), page.count, page.more),
            (10, 10 * pages_left, pages_left > 1)
        );
        assert!(revision(page.header) >= revision(deleted.header));
        request.key = [&page.kvs[9].key[..], &[0]].concat().into();
    }

    // The router caches the remaining count from page to page. With several routers, each gets only
    // some of the pages, so the count must also be right if pages are skipped.
    for first in [0, 30, 60, 90] {
        request.key = format!("page/{first:03}").into();
        assert_eq!(
            kv.range(request.clone()).await?.get_ref().count,
            100 - first
        );
    }
    Ok(())
}

/// Uses more data than the router's memory budget, and than a store counts in one request.
async fn large_ranges(kv: &mut Kv) -> Result<()> {
    let mut written = 0;
    for number in 10..30 {
        let request = put(format!("large/{number}"), vec![b'v'; 1 << 20]);
        written = revision(kv.put(request).await?.get_ref().header);
    }
    let all = || range("large/", "large0");
    assert_status(
        kv.range(all()).await,
        Code::ResourceExhausted,
        "set a limit",
    );
    let with_values = kv.delete_range(delete("large/", "large0", true)).await;
    assert_status(with_values, Code::ResourceExhausted, "memory");

    // A transaction's range reads run after its commit. If one fails, the put is already applied,
    // so the error must be the one for an unknown outcome.
    let read_after_commit = always([RequestPut(put("k", "")), RequestRange(all())]);
    assert_status(
        kv.txn(read_after_commit).await,
        Code::Unavailable,
        "timed out",
    );
    let newest = RangeRequest {
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Descend.into(),
        ..all()
    };
    assert_eq!(kv.range(newest).await?.get_ref().kvs[0].key, "large/29");

    // Count at the current revision (0) and at earlier ones, before and after deleting five keys.
    for current in [20, 15] {
        for (revision, count) in [(0, current), (0, current), (written, 20), (written - 1, 19)] {
            let response = kv
                .range(RangeRequest {
                    count_only: true,
                    revision,
                    ..all()
                })
                .await?;
            assert_eq!(
                (response.get_ref().count, response.get_ref().kvs.len()),
                (count, 0)
            );
        }
        kv.delete_range(delete("large/", "large/15", false)).await?;
    }
    Ok(())
}

/// Runs transactions under span locks whose results do not fit in memory together. Each reads one
/// value before its commit and three after it.
async fn waits_for_memory(kv: &Kv) -> Result<()> {
    let deletes = (20..28).map(async |number| {
        let request = DeleteRangeRequest {
            key: format!("large/{number}").into(),
            range_end: format!("large/{number}0").into(),
            prev_kv: true,
        };
        let ops = [
            RequestDeleteRange(request),
            RequestRange(range("large/15", "large/18")),
        ];
        let mut request = tonic::Request::new(always(ops));
        request.set_timeout(MAX_DEADLINE);
        kv.clone()
            .max_decoding_message_size(usize::MAX)
            .txn(request)
            .await
    });
    for response in try_join_all(deletes).await? {
        let rows = response
            .into_inner()
            .responses
            .into_iter()
            .map(|op| match op.response {
                Some(Response::ResponseDeleteRange(deleted)) => deleted.prev_kvs.len(),
                Some(Response::ResponseRange(range)) => range.kvs.len(),
                _ => 0,
            });
        assert_eq!(Vec::from_iter(rows), [1, 3]);
    }
    Ok(())
}

async fn compaction(kv: &mut Kv) -> Result<()> {
    let written = revision(kv.put(put("k", "")).await?.get_ref().header);
    let compact = |revision| CompactionRequest {
        revision,
        physical: true,
    };
    let at = |revision| RangeRequest {
        revision,
        ..range("k", "")
    };
    assert_status(
        kv.compact(compact(i64::MAX)).await,
        Code::OutOfRange,
        "future",
    );
    kv.compact(compact(written)).await?;
    assert_status(
        kv.compact(compact(written)).await,
        Code::OutOfRange,
        "compacted",
    );
    assert_status(
        kv.range(at(written - 1)).await,
        Code::OutOfRange,
        "compacted",
    );
    for revision in [written, -5] {
        assert_eq!(kv.range(at(revision)).await?.get_ref().count, 1);
    }
    Ok(())
}

/// Checks a token that may read and write only `a/`. Ends with a range delete for the audit log.
pub(super) async fn check_rights(kv: &mut Kv, token: &str) -> Result<()> {
    for forbidden in [
        always([RequestPut(put("b", ""))]),
        always([RequestRange(range("a/", "b"))]),
        always([RequestDeleteRange(delete("a/", "\0", false))]),
        txn(version_is("b", "", 0), Vec::new(), Vec::new()),
    ] {
        let not_taken = txn(Vec::new(), Vec::new(), vec![RequestTxn(forbidden)]);
        let response = kv.txn(with("token", token, not_taken)).await;
        assert_status(response, Code::PermissionDenied, "denied");
    }
    let compact = with("token", token, CompactionRequest::default());
    assert_status(kv.compact(compact).await, Code::PermissionDenied, "denied");
    let until = |end| with("token", token, delete("a/x", end, true));
    assert_status(
        kv.delete_range(until("b")).await,
        Code::PermissionDenied,
        "denied",
    );
    kv.delete_range(until("a0")).await?;
    Ok(())
}
