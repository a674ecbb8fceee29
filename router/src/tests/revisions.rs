//! Tests of reads at a revision or time, of key history, and of the dependence on the sequencer.
//!
//! The mock sequencer maps the time N seconds after the Unix epoch to revision N.

use holdfast_common::proto::kv;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use serde_json::json;

use super::http_client::TestResponse;
use super::mock_cluster::Fault;
use super::*;
use crate::testing::encode_cursor;

/// The reads that accept `revision` and `at`.
const READS: [&str; 5] = [
    "/v1/kv/a?",
    "/v1/kv?",
    "/v1/kv?count=true&",
    "/v1/export?",
    "/v1/history/a?",
];

/// Starts two ranges. Revision 1 writes "z", revisions 2, 3 and 5 write their number to "a", and
/// revision 4 deletes it.
async fn start_with_history() -> (MockCluster, TestRouter, TestClient) {
    let (cluster, router, mut client) = start_split_at(&["m"], Limits::default()).await;
    cluster.put(b"z", b"1");
    cluster.put(b"a", b"2");
    cluster.put(b"a", b"3");
    let deleted = client.send("DELETE", "/v1/kv/a", &[], b"").await;
    assert_eq!(snapshot_of(&deleted), (204, Some("4")));
    client.put("/v1/kv/a", b"5").await;
    // Before its first write, the router asks the sequencer for the current revision. Do not count
    // that request.
    cluster.state.lock().sequencer.requests = 0;
    (cluster, router, client)
}

fn snapshot_of(response: &TestResponse) -> (u16, Option<&str>) {
    (response.status, response.header("holdfast-revision"))
}

/// Returns the query parameter for the page after `response`.
fn cursor_of(response: &TestResponse) -> String {
    let page = response.json();
    format!("cursor={}", page["next_cursor"].as_str().expect("cursor"))
}

#[tokio::test]
async fn past_is_read_by_revision_or_time() {
    let (_cluster, _router, mut client) = start_with_history().await;
    for point in ["revision=3", "at=1970-01-01T01:00:03+01:00"] {
        for read in READS {
            let response = client.get(&format!("{read}{point}")).await;
            assert_eq!(snapshot_of(&response), (200, Some("3")), "{read}{point}");
            assert!(!response.text().contains('5'), "{response:?}");
        }
    }
    let head = client.send("HEAD", "/v1/kv/a?revision=3", &[], b"").await;
    let headers = ["etag", "holdfast-create-revision", "holdfast-version"];
    assert_eq!(
        headers.map(|name| head.header(name)),
        ["\"3\"", "2", "2"].map(Some)
    );
    let absent = client.get("/v1/kv/a?revision=4").await;
    assert_eq!(snapshot_of(&absent), (404, Some("4")));
    let count = client.get("/v1/kv?count=true&revision=4").await;
    assert_eq!(
        count.json(),
        json!({"count": 1, "next_cursor": null, "revision": "4"})
    );
}

#[tokio::test]
async fn only_revisions_within_the_bounds_are_readable() {
    let (cluster, _router, mut client) = start_with_history().await;
    cluster.state.lock().sequencer.compact = Revision(3);
    let bounds = client.get("/v1/revision").await.json();
    assert_eq!(bounds, json!({"revision": "5", "compact_revision": "3"}));
    for read in READS {
        for point in ["revision=", "at=1970-01-01T00:00:0"] {
            let zone = if point == "revision=" { "" } else { "Z" };
            let mut get = async |number| client.get(&format!("{read}{point}{number}{zone}")).await;
            assert_eq!((get(3).await.status, get(5).await.status), (200, 200));
            let requests = cluster.state.lock().requests;
            for (number, status, code, bound) in [
                (2, 410, "compacted", "is 3"),
                (6, 400, "future_revision", "is 5"),
            ] {
                let error = get(number).await;
                assert_eq!((error.status, &*error.problem_code()), (status, code));
                assert!(error.text().contains(bound), "{error:?}");
            }
            assert_eq!(cluster.state.lock().requests, requests);
        }
    }
}

#[tokio::test]
async fn cursor_carries_a_snapshot_that_is_validated() {
    let (cluster, _router, mut client) = start_with_history().await;
    let next = format!("/v1/kv?{}", cursor_of(&client.get("/v1/kv?limit=1").await));
    let later = cluster.put(b"z", b"6");
    for repeated in ["", "&revision=5", "&at=1970-01-01T00:00:05Z"] {
        let page = client.get(&format!("{next}{repeated}")).await.json();
        assert_eq!([&page["revision"], &page["items"][0]["value"]], ["5", "1"]);
    }
    for conflict in ["revision=4", "consistency=stale"] {
        let response = client.get(&format!("{next}&{conflict}")).await;
        assert_eq!(response.problem_code(), "invalid_parameter");
    }
    // This cursor has revision 7, which has not been allocated.
    let forged = format!("/v1/kv?cursor={}", encode_cursor(Span::everything(), false));
    assert_eq!(client.get(&forged).await.problem_code(), "future_revision");
    cluster.state.lock().sequencer.compact = Revision(later);
    assert_eq!(client.get(&next).await.problem_code(), "compacted");
}

#[tokio::test]
async fn compaction_during_a_scan_returns_no_partial_page() {
    let (cluster, _router, mut client) = start_with_history().await;
    for query in ["", "start=b", "count=true"] {
        // The first range responds, and the second reports that the snapshot is compacted.
        cluster.state.lock().serve_first = 1;
        cluster.fail_next([Fault::Reject(kv::Error::Compacted(Revision(9)))]);
        let response = client.get(&format!("/v1/kv?{query}")).await;
        assert_eq!(response.problem_code(), "compacted", "{query}");
    }
}

#[tokio::test]
async fn range_delete_outlasts_compaction() {
    let (cluster, _router, mut client) = start_with_history().await;
    let first = client
        .send("DELETE", "/v1/kv?prefix=&limit=1", &[], b"")
        .await;
    cluster.state.lock().sequencer.compact = Revision(6);
    cluster.fail_next([Fault::Reject(kv::Error::Compacted(Revision(6)))]);
    let next = format!("/v1/kv?{}", cursor_of(&first));
    let rest = client.send("DELETE", &next, &[], b"").await;
    assert_eq!(rest.json(), json!({"deleted": 1, "next_cursor": null}));
}

#[tokio::test]
async fn conflicting_and_misplaced_parameters_are_rejected() {
    let (cluster, _router, mut client) = start().await;
    let queries = [
        "revision=0",
        "revision=x",
        "at=yesterday",
        "revision=1&at=2026-01-31T12:00:00Z",
        "revision=1&consistency=stale",
        "at=2026-01-31T12:00:00Z&max_staleness=5",
        // A history cursor that would continue at revision 9 in a snapshot at revision 4.
        "cursor=h4-9-ca978112ca1bbdca",
    ];
    let reads = READS
        .iter()
        .flat_map(|read| queries.map(|query| ("GET", format!("{read}{query}"))));
    let misplaced = [
        ("PUT", "/v1/kv/a?"),
        ("DELETE", "/v1/kv/a?"),
        ("DELETE", "/v1/kv?prefix=&"),
        ("POST", "/v1/txn?"),
        ("POST", "/v1/batch?"),
        ("GET", "/kv/a?"),
    ];
    let misplaced = misplaced.map(|(method, path)| (method, format!("{path}revision=1")));
    for (method, path) in reads.chain(misplaced) {
        let response = client.send(method, &path, &[], b"").await;
        assert_eq!(response.problem_code(), "invalid_parameter", "{path}");
    }
    let state = cluster.state.lock();
    assert_eq!((state.requests, state.sequencer.requests), (0, 0));
}

#[tokio::test]
async fn history_is_paged_newest_first() {
    let (cluster, _router, mut client) = start_with_history().await;
    let put = |revision: &str, created: &str, version: u64| {
        json!({
            "type": "put", "key": "a", "value": revision,
            "revision": revision, "create_revision": created, "version": version,
        })
    };
    let first = client.get("/v1/history/a?limit=2").await;
    let delete = json!({"type": "delete", "key": "a", "revision": "4"});
    assert_eq!(first.json()["items"], json!([put("5", "5", 1), delete]));
    let other_key = format!("/v1/history/z?{}", cursor_of(&first));
    let rejected = client.get(&other_key).await;
    assert_eq!(rejected.problem_code(), "invalid_parameter");
    cluster.put(b"a", b"6");
    let older = [put("3", "2", 2), put("2", "2", 1)];
    for (compact, retained) in [(1, 2), (3, 1), (4, 0)] {
        cluster.state.lock().sequencer.compact = Revision(compact);
        let rest = client
            .get(&format!("/v1/history/a?{}", cursor_of(&first)))
            .await;
        let expected = json!({
            "items": older[..retained], "next_cursor": null,
            "revision": "5", "compact_revision": compact.to_string(),
        });
        assert_eq!(rest.json(), expected);
    }
    assert_eq!(client.get("/v1/history/b").await.json()["items"], json!([]));
}

#[tokio::test]
async fn history_follows_a_compaction_during_the_request() {
    let (cluster, _router, mut client) = start_with_history().await;
    let compacted = || [Fault::Reject(kv::Error::Compacted(Revision(4)))];
    cluster.fail_next(compacted());
    let page = client.get("/v1/history/a").await.json();
    assert_eq!(page["compact_revision"], "4");
    assert_eq!(page["items"].as_array().map(Vec::len), Some(2));
    cluster.fail_next(compacted());
    let response = client.get("/v1/history/a?revision=3").await;
    assert_eq!(response.problem_code(), "compacted");
}

/// A read at a revision that the router has already seen (5) needs no check by the sequencer. A
/// read at the current revision or at an unknown one (6) does.
#[tokio::test]
async fn plain_stale_and_known_reads_work_without_the_sequencer() {
    let (cluster, _router, mut client) = start_with_history().await;
    cluster.state.lock().sequencer.is_down = true;
    for path in ["/v1/kv/a", "/kv/a", "/v1/kv?consistency=stale"] {
        assert_eq!(snapshot_of(&client.get(path).await), (200, None), "{path}");
    }
    assert_eq!(cluster.state.lock().sequencer.requests, 0);
    for path in ["/v1/kv/a?revision=5", "/v1/export?revision=5"] {
        assert_eq!(snapshot_of(&client.get(path).await), (200, Some("5")));
    }
    for path in ["/v1/revision?", "/v1/kv?", "/v1/kv/a?revision=6&"] {
        let response = client.get(&format!("{path}timeout_ms=20")).await;
        assert_eq!(response.problem_code(), "unavailable");
        assert!(response.text().contains("sequencer"));
    }
}

#[tokio::test]
async fn bounded_stale_scan_needs_the_sequencer_only_if_the_leader_lags() {
    let (cluster, _router, mut client) = start_with_history().await;
    for leader_lag in [0, 9] {
        // The followers exceed the bound of 5 ms, so the router falls back to the leader. If that
        // exceeds it too, the router needs a linearizable read. Stale reads rotate over the stores,
        // so send one request per store.
        cluster.state.lock().scan_staleness_ms = [leader_lag, 9, 9];
        for _ in &cluster.stores {
            let page = client.get("/v1/kv?prefix=a&max_staleness=5").await;
            assert_eq!(page.header("x-staleness-ms"), Some("0"));
            assert_eq!(page.json().get("revision"), Some(&json!(null)));
        }
        assert_eq!(cluster.state.lock().sequencer.requests > 0, leader_lag > 0);
    }
}
