//! Client-level tests of `Idempotency-Key`, `/v1/batch` and `/v1/txn`.

use holdfast_common::proto::kv;
use serde_json::{Value, json};

use super::http_client::TestResponse;
use super::mock_cluster::Fault;
use super::*;

pub(super) async fn post(
    client: &mut TestClient,
    path: &str,
    headers: &[&str],
    body: &Value,
) -> TestResponse {
    client
        .send("POST", path, headers, body.to_string().as_bytes())
        .await
}

pub(super) fn statuses(response: &TestResponse) -> Vec<u64> {
    assert_eq!(response.status, 200, "{response:?}");
    let results = response.json()["results"].clone();
    let results = results.as_array().expect("JSON array").clone();
    results
        .iter()
        .filter_map(|result| result["status"].as_u64())
        .collect()
}

#[tokio::test]
async fn write_with_idempotency_key_is_applied_once() {
    let (cluster, router, mut client) = start().await;
    let key_header = ["idempotency-key: order-17"];
    let first = client.send("PUT", "/v1/kv/a", &key_header, b"1").await;
    assert_eq!((first.status, first.header("etag")), (201, Some("\"1\"")));
    client.put("/v1/kv/a", b"2").await;
    let retry = router
        .client()
        .await
        .send("PUT", "/v1/kv/a", &key_header, b"1")
        .await;
    assert_eq!(
        (retry.status, retry.header("etag")),
        (201, Some("\"1\"")),
        "the retry gets the original response"
    );
    assert_eq!(client.get("/v1/kv/a").await.text(), "2");

    for (method, path, body) in [
        ("PUT", "/v1/kv/a", &b"3"[..]),
        ("PUT", "/v1/kv/a?ttl=5", b"1"),
        ("DELETE", "/v1/kv/a", b""),
    ] {
        let other = client.send(method, path, &key_header, body).await;
        assert_eq!(
            (other.status, other.problem_code().as_str()),
            (422, "idempotency_key_reused"),
            "{method} {path}"
        );
    }
    let other_key = client.send("PUT", "/v1/kv/b", &key_header, b"3").await;
    assert_eq!(
        other_key.status, 201,
        "an idempotency key is scoped to the key it writes"
    );
    assert_eq!(cluster.state.lock().applied, 3);
}

#[tokio::test]
async fn failed_precondition_is_replayed() {
    let (_cluster, _router, mut client) = start().await;
    let headers = ["idempotency-key: once", "if-match: *"];
    assert_eq!(
        client.send("PUT", "/v1/kv/a", &headers, b"1").await.status,
        412
    );
    client.put("/v1/kv/a", b"0").await;
    assert_eq!(
        client.send("PUT", "/v1/kv/a", &headers, b"1").await.status,
        412
    );
    assert_eq!(client.get("/v1/kv/a").await.text(), "0");
}

#[tokio::test]
async fn batch_returns_a_result_per_operation() {
    let (cluster, _router, mut client) = start().await;
    cluster.split("m", 2);
    client.put("/v1/kv/old", b"here").await;
    let body = json!({"ops": [
        {"put": {"key": "a", "value": "1"}},
        {"put": {"key": "old", "value": "new", "if": {"value_equals": "here"}}},
        {"put": {"key": "old", "value": "no", "if": {"exists": false}}},
        {"get": {"key": "old"}},
        {"get": {"key": "nothing"}},
        {"put": {"key_base64": "/w==", "value_base64": "gIA="}},
        {"get": {"key_base64": "/w=="}},
        {"delete": {"key": "a", "if": {"exists": true}}},
        {"delete": {"key": "never"}},
    ]});
    let response = post(&mut client, "/v1/batch", &[], &body).await;
    assert_eq!(
        statuses(&response),
        [201, 204, 412, 200, 404, 201, 200, 204, 204]
    );
    let results = response.json()["results"].clone();
    assert_eq!(results[2]["error"]["code"], "precondition_failed");
    assert_eq!(results[2]["revision"], results[1]["revision"]);
    assert_eq!(
        (&results[3]["value"], &results[3]["revision"]),
        (&json!("new"), &results[1]["revision"])
    );
    assert_eq!(results[4]["error"]["code"], "not_found");
    assert_eq!(results[6]["value_base64"], "gIA=");
    assert_eq!(client.get("/v1/kv/a").await.status, 404);
}

#[tokio::test]
async fn batch_with_idempotency_key_is_applied_once() {
    let (cluster, _router, mut client) = start().await;
    let body = |value: &str| {
        json!({
            "ops": [{"put": {"key": "a", "value": value}}, {"put": {"key": "a", "value": "2"}}]
        })
    };
    let key_header = ["idempotency-key: b"];
    let first = post(&mut client, "/v1/batch", &key_header, &body("1")).await;
    let retry = post(&mut client, "/v1/batch", &key_header, &body("1")).await;
    assert_eq!(first.json(), retry.json());
    assert_eq!(cluster.state.lock().applied, 2);
    // Each operation is deduplicated separately, so only the changed one is rejected.
    assert_eq!(
        statuses(&post(&mut client, "/v1/batch", &key_header, &body("x")).await),
        [422, 204]
    );
}

/// The store rejects the first put until the router gives up (429). The second put must then not be
/// sent (503). Otherwise a retry of the batch would apply the first after it.
#[tokio::test]
async fn retried_batch_preserves_per_key_order() {
    let (cluster, _router, mut client) = start().await;
    let busy = Fault::Reject(kv::Error::Busy { retry_after_ms: 1 });
    cluster.fail_next([busy.clone(), busy.clone(), busy]);
    let body = json!({"ops": [
        {"put": {"key": "a", "value": "1"}},
        {"put": {"key": "a", "value": "2"}},
        {"get": {"key": "a"}},
    ]});
    let key_header = ["idempotency-key: b"];
    let first = post(&mut client, "/v1/batch", &key_header, &body).await;
    assert_eq!(statuses(&first), [429, 503, 404]);
    let retry = post(&mut client, "/v1/batch", &key_header, &body).await;
    assert_eq!(statuses(&retry), [201, 204, 200]);
    assert_eq!(client.get("/v1/kv/a").await.text(), "2");
}

#[tokio::test]
async fn batch_starts_no_write_near_its_deadline() {
    let (cluster, _router, mut client) = start().await;
    // No store responds, so the first deletes use up the time, and the last is never sent.
    cluster.fail_next(std::iter::repeat_n(Fault::Ignore, 100));
    let delete = |key: u32| json!({"delete": {"key": key.to_string()}});
    let body = json!({"ops": Vec::from_iter((0..100).map(delete))});
    let response = post(&mut client, "/v1/batch?timeout_ms=50", &[], &body).await;
    assert_eq!(statuses(&response)[99], 503);
    assert!(response.text().contains("ran out of time"));
}

#[tokio::test]
async fn oversized_or_invalid_batch_is_rejected_entirely() {
    let (cluster, _router, mut client) = start().await;
    assert_eq!(
        statuses(&post(&mut client, "/v1/batch", &[], &json!({"ops": []})).await),
        Vec::<u64>::new()
    );
    let many: Vec<Value> = (0..1_024)
        .map(|key| json!({"put": {"key": key.to_string(), "value": ""}}))
        .collect();
    let response = post(&mut client, "/v1/batch", &[], &json!({"ops": many})).await;
    assert_eq!(statuses(&response), vec![201; 1_024]);
    let before = cluster.state.lock().requests;
    let too_many = vec![json!({"get": {"key": "a"}}); 1_025];
    for bad in [
        json!({"ops": too_many}),
        json!({}),
        json!([]),
        json!({"ops": [{"get": {"key": "a"}}, {"put": {"key": "b"}}]}),
        json!({"ops": [], "more": 1}),
    ] {
        let response = post(&mut client, "/v1/batch", &[], &bad).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (400, "invalid_body")
        );
    }
    let get = client.get("/v1/batch").await;
    assert_eq!((get.status, get.header("allow")), (405, Some("POST")));
    assert_eq!(
        cluster.state.lock().requests,
        before,
        "no operation of an invalid batch is executed"
    );
}

#[tokio::test]
async fn batch_response_size_is_limited() {
    let (_cluster, _router, mut client) = start().await;
    let large = vec![b'x'; 6 << 20];
    for key in ["a", "b", "c"] {
        client.put(&format!("/v1/kv/{key}"), &large).await;
    }
    let body =
        json!({"ops": [{"get": {"key": "a"}}, {"get": {"key": "b"}}, {"get": {"key": "c"}}]});
    let mut statuses = statuses(&post(&mut client, "/v1/batch", &[], &body).await);
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 413]);
}

#[tokio::test]
async fn transaction_executes_exactly_one_branch() {
    let (_cluster, _router, mut client) = start().await;
    let body = json!({
        "if": [{"key": "lock", "exists": false}],
        "then": [
            {"put": {"key": "lock", "value": "me"}},
            {"delete": {"key": "queue"}},
            {"get": {"key": "config"}},
        ],
        "else": [{"get": {"key": "lock"}}],
    });
    let then_result = post(&mut client, "/v1/txn", &[], &body).await;
    let revision = then_result.json()["revision"].clone();
    assert_eq!(then_result.json()["succeeded"], true);
    assert_eq!(statuses(&then_result), [200, 204, 404]);
    assert_eq!(
        client.get("/v1/kv/lock").await.header("etag"),
        Some(&*format!("\"{}\"", revision.as_str().unwrap()))
    );

    let else_result = post(&mut client, "/v1/txn", &[], &body).await;
    assert_eq!(else_result.json()["succeeded"], false);
    assert_eq!(
        else_result.json()["results"],
        json!([{
            "status": 200, "value": "me",
            "revision": revision, "create_revision": revision, "version": 1,
        }])
    );
}

#[tokio::test]
async fn transaction_with_lost_response_is_applied_once() {
    let (cluster, _router, mut client) = start().await;
    client.get("/v1/kv/a").await;
    cluster.fail_next([Fault::LoseResponse]);
    let body =
        json!({"then": [{"put": {"key": "a", "value": "1"}}, {"put": {"key": "z", "value": "1"}}]});
    let response = post(&mut client, "/v1/txn", &[], &body).await;
    assert_eq!(statuses(&response), [200, 200]);
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn invalid_transactions_are_rejected() {
    let (cluster, _router, mut client) = start().await;
    let put = |key: &str| json!({"put": {"key": key, "value": ""}});
    for bad in [
        json!({}),
        json!({"if": [{"key": "a"}]}),
        json!({"if": [{"exists": true}], "then": [put("a")]}),
        json!({"then": [put("a"), put("a")]}),
        json!({"then": [{"put": {"key": "a", "value": "", "if": {"exists": true}}}]}),
        json!({"then": vec![json!({"get": {"key": "a"}}); 257]}),
        json!({"than": [put("a")]}),
    ] {
        let response = post(&mut client, "/v1/txn", &[], &bad).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (400, "invalid_body"),
            "{bad}"
        );
    }
    let large = "x".repeat(5 << 20);
    let body = json!({
        "then": [{"put": {"key": "a", "value": large}}],
        "else": [{"put": {"key": "a", "value": large}}],
    });
    let response = post(&mut client, "/v1/txn", &[], &body).await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (413, "value_too_large")
    );
    assert_eq!(cluster.state.lock().requests, 0);
}
