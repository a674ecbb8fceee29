//! Tests of `/v1/kv` scans over ranges that split, merge and move.

use std::collections::HashMap;

use holdfast_common::proto::kv;
use serde_json::{Value, json};

use super::http_client::TestResponse;
use super::mock_cluster::Fault;
use super::*;

const NDJSON: &[&str] = &["accept: application/x-ndjson"];

/// Writes the keys a0 to a9, …, z0 to z9, each with itself as the value. They get the revisions 1
/// to 260.
fn fill(cluster: &MockCluster) -> Vec<String> {
    let keys: Vec<String> = ('a'..='z')
        .flat_map(|letter| (0..10).map(move |digit| format!("{letter}{digit}")))
        .collect();
    for key in &keys {
        cluster.put(key.as_bytes(), key.as_bytes());
    }
    keys
}

fn keys_of(response: &TestResponse) -> Vec<String> {
    let items = response.json()["items"].as_array().expect("items").clone();
    items
        .iter()
        .map(|item| item["key"].as_str().expect("valid key").to_owned())
        .collect()
}

/// Returns the items and the last line of an NDJSON response.
fn lines_of(response: &TestResponse) -> (Vec<Value>, Value) {
    assert!(response.text().ends_with('\n'));
    let mut lines: Vec<Value> = response
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let last = lines.pop().expect("last line");
    (lines, last)
}

/// Follows cursors to the end.
async fn read_all(client: &mut TestClient, query: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut cursor = String::new();
    loop {
        let response = client.get(&format!("/v1/kv?{query}{cursor}")).await;
        assert_eq!(response.status, 200, "{}", response.text());
        keys.extend(keys_of(&response));
        match response.json()["next_cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return keys,
        }
    }
}

#[tokio::test]
async fn scan_returns_span_in_order() {
    let (cluster, _router, mut client) = start().await;
    fill(&cluster);
    let all = client.get("/v1/kv?prefix=b").await;
    assert_eq!(all.header("content-type"), Some("application/json"));
    assert_eq!(
        keys_of(&all),
        (0..10).map(|digit| format!("b{digit}")).collect::<Vec<_>>()
    );
    assert_eq!(all.json()["next_cursor"], Value::Null);
    assert_eq!(
        all.json()["items"][0],
        json!({"key": "b0", "value": "b0", "revision": "11", "create_revision": "11", "version": 1})
    );
    assert_eq!(
        keys_of(&client.get("/v1/kv?start=a8&end=b2").await),
        ["a8", "a9", "b0", "b1"]
    );
    assert_eq!(
        keys_of(&client.get("/v1/kv?start=a8&end=b2&reverse=true").await),
        ["b1", "b0", "a9", "a8"]
    );
    assert_eq!(keys_of(&client.get("/v1/kv?start=z8").await), ["z8", "z9"]);
    assert_eq!(keys_of(&client.get("/v1/kv?end=a1").await), ["a0"]);
    assert!(keys_of(&client.get("/v1/kv?start=q&end=q").await).is_empty());
    assert!(keys_of(&client.get("/v1/kv?prefix=nothing").await).is_empty());
    let keys_only = client.get("/v1/kv?start=z9&keys_only=true").await;
    assert_eq!(
        keys_only.json()["items"],
        json!([{"key": "z9", "revision": "260", "create_revision": "260", "version": 1}])
    );
}

#[tokio::test]
async fn limits_and_cursors_paginate_scan() {
    let (cluster, _router, mut client) = start().await;
    let keys = fill(&cluster);
    for split in ["d5", "m", "zz"] {
        cluster.split(split, 2);
    }
    let backwards: Vec<_> = keys.iter().rev().cloned().collect();
    for limit in [1, 7, 100, 1_000] {
        assert_eq!(
            read_all(&mut client, &format!("limit={limit}")).await,
            keys,
            "{limit}"
        );
        assert_eq!(
            read_all(&mut client, &format!("limit={limit}&reverse=true")).await,
            backwards,
            "{limit}"
        );
    }
    // Store pages both smaller and larger than the HTTP response.
    cluster.state.lock().page_rows = 3;
    assert_eq!(read_all(&mut client, "limit=8").await, keys);
    assert_eq!(
        read_all(&mut client, "limit=8&reverse=true").await,
        backwards
    );
}

#[tokio::test]
async fn scan_survives_range_changes_and_router_restart() {
    let (cluster, router, mut client) = start().await;
    let keys = fill(&cluster);
    let mut read = Vec::new();
    let mut query = "limit=40".to_owned();
    for step in 0.. {
        let response = client.get(&format!("/v1/kv?{query}")).await;
        read.extend(keys_of(&response));
        let Some(cursor) = response.json()["next_cursor"].as_str().map(str::to_owned) else {
            break;
        };
        query = format!("limit=40&cursor={cursor}");
        match step {
            0 => cluster.split("f", 2),
            1 => cluster.split("k3", 3),
            2 => cluster.merge_all(2),
            _ => cluster.set_leader(0, Some(3)),
        }
    }
    assert_eq!(read, keys);

    // A cursor outlives the router that issued it.
    let cursor = client.get("/v1/kv?limit=250").await.json()["next_cursor"]
        .as_str()
        .expect("cursor")
        .to_owned();
    router.stop().await;
    let router = TestRouter::start_cold(Limits::default()).await;
    router.send_map(cluster.map());
    let rest = router
        .client()
        .await
        .get(&format!("/v1/kv?cursor={cursor}"))
        .await;
    assert_eq!(keys_of(&rest), keys[250..]);
}

#[tokio::test]
async fn each_range_is_scanned_once_for_its_own_span() {
    let (cluster, router, mut client) = start().await;
    fill(&cluster);
    cluster.split("f", 2);
    cluster.split("p", 3);
    router.send_map(cluster.map());
    while cluster.state.lock().requests == 0 {
        client.get("/v1/kv/a0").await;
    }
    client.get("/v1/kv?start=c&end=q").await;
    let spans: Vec<_> = cluster
        .state
        .lock()
        .scanned
        .iter()
        .map(|span| span.to_string())
        .collect();
    assert_eq!(spans, ["[c, f)", "[f, p)", "[p, q)"]);
}

#[tokio::test]
async fn non_utf8_data_is_base64_encoded() {
    let (cluster, _router, mut client) = start().await;
    cluster.put(b"\xff\x00", b"text");
    cluster.put(b"k", b"\x80");
    let items = client.get("/v1/kv").await.json()["items"].clone();
    let expected = json!([
        {"key": "k", "value_base64": "gA==", "revision": "2", "create_revision": "2", "version": 1},
        {"key_base64": "/wA=", "value": "text", "revision": "1",
         "create_revision": "1", "version": 1},
    ]);
    assert_eq!(items, expected);
}

#[tokio::test]
async fn large_response_is_truncated_with_cursor() {
    let (cluster, _router, mut client) = start().await;
    for number in 0..20 {
        cluster.put(format!("k{number:02}").as_bytes(), &vec![b'x'; 600_000]);
    }
    let first = client.get("/v1/kv").await;
    let items = keys_of(&first).len();
    let bytes = first.body.len();
    assert!(
        items > 1 && bytes < 6 * 1024 * 1024,
        "{items} items, {bytes} bytes"
    );
    assert!(first.json()["next_cursor"].is_string());
    assert_eq!(read_all(&mut client, "").await.len(), 20);
    assert_eq!(
        lines_of(&client.send("GET", "/v1/kv", NDJSON, b"").await)
            .0
            .len(),
        20,
        "streams have no size limit"
    );
}

#[tokio::test]
async fn ndjson_has_one_item_per_line_and_trailer() {
    let (cluster, _router, mut client) = start().await;
    let keys = fill(&cluster);
    cluster.split("f", 2);
    cluster.state.lock().page_rows = 7;
    let response = client.send("GET", "/v1/kv", NDJSON, b"").await;
    assert_eq!(
        (response.status, response.header("content-type")),
        (200, Some("application/x-ndjson"))
    );
    assert!(response.header("x-request-id").is_some());
    let (items, last) = lines_of(&response);
    assert_eq!(
        items
            .iter()
            .map(|item| item["key"].as_str().expect("valid key"))
            .collect::<Vec<_>>(),
        keys
    );
    assert_eq!(last, json!({"next_cursor": null, "revision": "260"}));

    let (items, last) = lines_of(
        &client
            .send("GET", "/v1/kv?limit=9&reverse=true", NDJSON, b"")
            .await,
    );
    assert_eq!(items.len(), 9);
    let cursor = last["next_cursor"].as_str().expect("cursor");
    let (items, _) = lines_of(
        &client
            .send(
                "GET",
                &format!("/v1/kv?cursor={cursor}&limit=1"),
                NDJSON,
                b"",
            )
            .await,
    );
    assert_eq!(items[0]["key"], "z0");

    let (items, last) = lines_of(&client.send("GET", "/v1/kv?prefix=none", NDJSON, b"").await);
    assert_eq!(
        (items.len(), last),
        (0, json!({"next_cursor": null, "revision": "260"}))
    );
}

#[tokio::test]
async fn failed_stream_reports_error_in_last_line() {
    let (cluster, _router, mut client) = start().await;
    fill(&cluster);
    cluster.state.lock().page_rows = 20;
    let busy = || Fault::Reject(kv::Error::Busy { retry_after_ms: 1 });
    // Each page is one request, and the first is served. The router gives up on the second after
    // three rejections, which leaves two of the five.
    cluster.state.lock().serve_first = 1;
    cluster.fail_next((0..5).map(|_| busy()));
    let (items, last) = lines_of(&client.send("GET", "/v1/kv", NDJSON, b"").await);
    assert_eq!(items.len(), 20);
    assert_eq!(last["error"]["code"], "overloaded");
    assert!(last["error"]["request_id"].is_string());

    // The next scan outlasts the two remaining rejections. With three, a scan fails on its first
    // page, and so returns an error status instead of a last line.
    let response = client.send("GET", "/v1/kv", &[NDJSON[0]], b"").await;
    assert_eq!(response.status, 200, "only two rejections remained");
    cluster.fail_next((0..3).map(|_| busy()));
    assert_eq!(
        client
            .send("GET", "/v1/kv", NDJSON, b"")
            .await
            .problem_code(),
        "overloaded"
    );
}

#[tokio::test]
async fn timeout_after_empty_ranges_returns_cursor() {
    let (cluster, router, mut client) = start().await;
    cluster.put(b"z", b"last");
    cluster.split("m", 2);
    router.send_map(cluster.map());
    // The first range is empty, and the second does not respond.
    cluster.state.lock().serve_first = 1;
    cluster.fail_next((0..10).map(|_| Fault::Ignore));
    let query = "timeout_ms=300";
    let response = client.get(&format!("/v1/kv?{query}")).await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(keys_of(&response), Vec::<String>::new());
    let cursor = response.json()["next_cursor"]
        .as_str()
        .expect("cursor")
        .to_owned();
    // Resuming while the range is still unresponsive makes no progress and returns an error.
    let retry = client.get(&format!("/v1/kv?{query}&cursor={cursor}")).await;
    assert_eq!(retry.status, 503, "{}", retry.text());
    cluster.state.lock().faults.clear();
    assert_eq!(
        read_all(&mut client, &format!("cursor={cursor}")).await,
        ["z"]
    );
}

/// The timeout covers all pages together, and the rows read before it expires are returned.
#[tokio::test]
async fn timed_out_scan_returns_partial_results() {
    let (cluster, _router, mut client) = start().await;
    let keys = fill(&cluster);
    cluster.state.lock().page_rows = 20;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next((0..10).map(|_| Fault::Ignore));
    let response = client.get("/v1/kv?timeout_ms=300").await;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(keys_of(&response), keys[..20]);
    let next = response.json()["next_cursor"].clone();
    cluster.state.lock().faults.clear();
    let rest = format!("cursor={}", next.as_str().expect("cursor"));
    assert_eq!(read_all(&mut client, &rest).await, keys[20..]);
}

#[tokio::test]
async fn empty_ranges_are_skipped_in_parallel() {
    let (cluster, router, mut client) = start().await;
    let bounds: Vec<String> = (1..200).map(|number| format!("{number:03}")).collect();
    for bound in &bounds {
        cluster.split(bound, 1);
    }
    router.send_map(cluster.map());
    let keys = ["0005", "0999", "1", "1005", "100x", "1505", "1509", "1999"];
    for key in keys {
        cluster.put(key.as_bytes(), b"");
    }
    assert_eq!(read_all(&mut client, "limit=1000").await, keys);
    assert_eq!(read_all(&mut client, "limit=3").await, keys, "paginated");
    let reversed: Vec<_> = keys.into_iter().rev().collect();
    assert_eq!(read_all(&mut client, "reverse=true").await, reversed);
    assert_eq!(
        read_all(&mut client, "start=0006&end=1505").await,
        keys[1..5]
    );
    assert_eq!(
        read_all(&mut client, "start=0006&end=1505&reverse=true").await,
        reversed[3..7]
    );
    assert_eq!(
        read_all(&mut client, "start=01&end=02").await,
        Vec::<String>::new()
    );
    assert_eq!(client.get("/v1/kv?count=true").await.json()["count"], 8);
    let (items, last) = lines_of(&client.send("GET", "/v1/kv", NDJSON, b"").await);
    assert_eq!(
        (items.len(), last),
        (8, json!({"next_cursor": null, "revision": "8"}))
    );

    // Ranges split and merge after the router has cached them.
    for bound in &bounds[20..60] {
        cluster.split(&format!("{bound}5"), 2);
    }
    assert_eq!(read_all(&mut client, "limit=1000").await, keys);
    cluster.merge_all(3);
    assert_eq!(read_all(&mut client, "reverse=true").await, reversed);
}

#[tokio::test]
async fn invalid_scan_parameters_are_rejected() {
    let (cluster, _router, mut client) = start().await;
    let long = format!("start={}", "a".repeat(4098));
    let queries = [
        "limit=0",
        "limit=x",
        "limit=1000001",
        "limit=",
        "limit=1&limit=2",
        "reverse=2",
        "reverse",
        "keys_only=maybe",
        "prefix=a&start=b",
        "prefix=a&end=b",
        "start=b&end=a",
        "prefix=%zz",
        "cursor=nonsense",
        "cursor=",
        "who=me",
        &long,
    ];
    for query in queries {
        let response = client.get(&format!("/v1/kv?{query}")).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (400, "invalid_parameter"),
            "{query}"
        );
    }
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn bounds_accept_arbitrary_bytes() {
    let (cluster, _router, mut client) = start().await;
    let mut revisions = HashMap::new();
    for byte in 0..=255u8 {
        cluster.put(&[byte, b'k'], b"v");
        revisions.insert(byte, u64::from(byte) + 1);
    }
    for byte in 0..=255u8 {
        let response = client.get(&format!("/v1/kv?prefix=%{byte:02x}")).await;
        let items = response.json()["items"].as_array().expect("items").clone();
        assert_eq!(items.len(), 1, "{byte}");
        assert_eq!(items[0]["revision"], revisions[&byte].to_string());
    }
}
