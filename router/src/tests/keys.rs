//! Client-level tests of `/v1/kv/{key}` and the fixed paths.

use holdfast_common::proto::kv::Mutation;
use holdfast_common::types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use super::*;

#[tokio::test]
async fn key_is_created_read_replaced_and_deleted() {
    let (_cluster, _router, mut client) = start().await;
    assert_eq!(client.get("/v1/kv/a").await.problem_code(), "not_found");

    let created = client.put("/v1/kv/a", b"one").await;
    assert_eq!(
        (created.status, created.header("etag"), created.body.len()),
        (201, Some("\"1\""), 0)
    );
    let replaced = client.put("/v1/kv/a", b"two").await;
    assert_eq!(
        (replaced.status, replaced.header("etag")),
        (204, Some("\"2\""))
    );

    let read = client.get("/v1/kv/a").await;
    assert_eq!(
        (read.status, read.text(), read.header("etag")),
        (200, "two", Some("\"2\""))
    );
    assert_eq!(
        read.header("content-type"),
        Some("application/octet-stream")
    );
    assert_eq!(read.header("x-content-type-options"), Some("nosniff"));
    let head = client.send("HEAD", "/v1/kv/a", &[], b"").await;
    assert_eq!(
        (
            head.status,
            head.header("content-length"),
            head.header("etag")
        ),
        (200, Some("3"), Some("\"2\""))
    );

    let deleted = client.send("DELETE", "/v1/kv/a", &[], b"").await;
    assert_eq!((deleted.status, deleted.header("etag")), (204, None));
    assert_eq!(
        client.send("DELETE", "/v1/kv/a", &[], b"").await.status,
        204,
        "deleting a missing key succeeds"
    );
    assert_eq!(client.get("/v1/kv/a").await.status, 404);
    assert_eq!(client.send("HEAD", "/v1/kv/a", &[], b"").await.status, 404);
}

#[tokio::test]
async fn failed_preconditions_change_nothing() {
    let (cluster, _router, mut client) = start().await;
    let absent = "if-none-match: *";
    let any = "if-match: *";
    assert_eq!(
        client
            .send("PUT", "/v1/kv/a", &[any], b"x")
            .await
            .problem_code(),
        "precondition_failed"
    );
    assert_eq!(
        client
            .send("PUT", "/v1/kv/a", &["if-match: \"1\""], b"x")
            .await
            .status,
        412
    );
    assert_eq!(
        client.send("PUT", "/v1/kv/a", &[absent], b"x").await.status,
        201
    );
    let failed = client.send("PUT", "/v1/kv/a", &[absent], b"y").await;
    assert_eq!((failed.status, failed.header("etag")), (412, Some("\"1\"")));
    assert_eq!(
        client.send("PUT", "/v1/kv/a", &[any], b"y").await.status,
        204
    );
    assert_eq!(
        client
            .send("PUT", "/v1/kv/a", &["if-match: \"1\""], b"z")
            .await
            .status,
        412
    );
    assert_eq!(
        client
            .send("PUT", "/v1/kv/a", &["if-match: \"2\""], b"z")
            .await
            .header("etag"),
        Some("\"3\"")
    );
    assert_eq!(
        client
            .send("PUT", "/v1/kv/a", &["if-match: \"other\""], b"q")
            .await
            .status,
        412
    );

    assert_eq!(
        client
            .send("GET", "/v1/kv/a", &["if-none-match: \"2\""], b"")
            .await
            .text(),
        "z"
    );
    let not_modified = client
        .send("GET", "/v1/kv/a", &["if-none-match: \"2\", \"3\""], b"")
        .await;
    assert_eq!(
        (
            not_modified.status,
            not_modified.header("etag"),
            not_modified.body.len()
        ),
        (304, Some("\"3\""), 0)
    );

    assert_eq!(
        client
            .send("DELETE", "/v1/kv/a", &["if-match: \"2\""], b"")
            .await
            .status,
        412
    );
    assert_eq!(
        client
            .send("DELETE", "/v1/kv/a", &["if-match: \"3\""], b"")
            .await
            .status,
        204
    );
    assert_eq!(
        client
            .send("DELETE", "/v1/kv/a", &["if-match: \"3\""], b"")
            .await
            .status,
        412
    );
    assert_eq!(cluster.state.lock().applied, 4);
}

#[tokio::test]
async fn malformed_headers_change_nothing() {
    let (cluster, _router, mut client) = start().await;
    for (method, header) in [
        ("PUT", "if-match: 7"),
        ("PUT", "if-match: \"1\", \"2\""),
        ("PUT", "if-none-match: \"7\""),
        ("DELETE", "if-match: 7"),
        ("DELETE", "if-none-match: *"),
        ("GET", "if-none-match: 7"),
    ] {
        let response = client.send(method, "/v1/kv/a", &[header], b"").await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (400, "invalid_header"),
            "{method} {header}"
        );
    }
    for method in ["PUT", "DELETE"] {
        for headers in [
            &["Idempotency-Key: a b"][..],
            &["Idempotency-Key: a", "Idempotency-Key: a"],
        ] {
            let response = client.send(method, "/v1/kv/a", headers, b"").await;
            assert_eq!(
                (response.status, response.problem_code().as_str()),
                (400, "invalid_header"),
                "{method} {headers:?}"
            );
        }
    }
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn every_byte_can_be_a_key() {
    let (cluster, _router, mut client) = start().await;
    for byte in 0..=255u8 {
        let path = format!("/v1/kv/%{byte:02X}");
        assert_eq!(client.put(&path, &[byte]).await.status, 201, "{path}");
        assert_eq!(client.get(&path).await.body, [byte], "{path}");
    }
    let stored: Vec<_> = cluster
        .state
        .lock()
        .rows
        .keys()
        .map(|key| key.to_vec())
        .collect();
    let expected: Vec<_> = (0..=255u8).map(|byte| vec![byte]).collect();
    assert_eq!(stored, expected);
}

#[tokio::test]
async fn paths_are_not_normalized() {
    let (cluster, _router, mut client) = start().await;
    let cases = [
        ("/v1/kv/a/b", "a/b"),
        ("/v1/kv/a//b/", "a//b/"),
        ("/v1/kv/..", ".."),
        ("/v1/kv/../../x", "../../x"),
        ("/v1/kv/%2e", "."),
        ("/v1/kv/%252F", "%2F"),
        ("/v1/kv/a+b", "a+b"),
        ("/v1/kv/a;b=c", "a;b=c"),
        ("/v1/kv/%3Fq", "?q"),
        ("/v1/kv//", "/"),
    ];
    for (path, key) in cases {
        assert_eq!(client.put(path, b"v").await.status, 201, "{path}");
        assert!(
            cluster.state.lock().rows.contains_key(key.as_bytes()),
            "{path}"
        );
    }
    assert_eq!(
        client.get("/v1/kv/a%2Fb").await.status,
        200,
        "an escaped slash is the same key"
    );
    assert_eq!(
        client.get("http://localhost/v1/kv/a/b").await.status,
        200,
        "absolute-form request target"
    );
}

#[tokio::test]
async fn invalid_keys_are_rejected() {
    let (cluster, _router, mut client) = start().await;
    for path in [
        "/v1/kv/",
        "/v1/kv/?ttl=1",
        "/v1/kv/%",
        "/v1/kv/%4",
        "/v1/kv/a%zz",
        "/v1/kv/%u0041",
    ] {
        for method in ["GET", "PUT", "DELETE"] {
            let response = client.send(method, path, &[], b"").await;
            assert_eq!(
                (response.status, response.problem_code().as_str()),
                (400, "invalid_key"),
                "{method} {path}"
            );
        }
    }
    let longest = format!("/v1/kv/{}", "%FF".repeat(MAX_KEY_BYTES));
    assert_eq!(client.put(&longest, b"v").await.status, 201);
    assert_eq!(client.get(&longest).await.text(), "v");
    for path in [
        format!("{longest}%FF"),
        format!("/v1/kv/{}", "a".repeat(MAX_KEY_BYTES + 1)),
    ] {
        let response = client.put(&path, b"v").await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (414, "key_too_long")
        );
    }
    assert_eq!(cluster.state.lock().rows.len(), 1);
}

#[tokio::test]
async fn invalid_or_repeated_parameters_are_rejected() {
    let (cluster, _router, mut client) = start().await;
    for (method, query) in [
        ("GET", "nope=1"),
        ("GET", "ttl=1"),
        ("GET", "consistency=eventual"),
        ("GET", "consistency=stale&consistency=stale"),
        ("GET", "timeout_ms=0"),
        ("GET", "timeout_ms=60001"),
        ("GET", "timeout_ms=-1"),
        ("GET", "timeout_ms=%"),
        ("PUT", "consistency=stale"),
        ("PUT", "ttl=0"),
        ("PUT", "ttl=1.5"),
        ("PUT", "ttl="),
        ("PUT", "ttl=1&ttl=1"),
        ("PUT", "ttl=99999999999999999999"),
        ("DELETE", "ttl=1"),
    ] {
        let response = client
            .send(method, &format!("/v1/kv/a?{query}"), &[], b"")
            .await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (400, "invalid_parameter"),
            "{method} {query}"
        );
    }
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn ttl_is_passed_to_the_range() {
    let (cluster, _router, mut client) = start().await;
    assert_eq!(client.put("/v1/kv/a?ttl=90", b"v").await.status, 201);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 204);
    let mutations: Vec<_> = cluster
        .state
        .lock()
        .writes
        .iter()
        .map(|write| write.mutation.clone())
        .collect();
    let put = |ttl_ms| Mutation::Put {
        value: "v".into(),
        ttl_ms,
        lease: Default::default(),
    };
    assert_eq!(mutations, [put(90_000), put(0)]);
}

#[tokio::test]
async fn stale_read_reports_its_staleness() {
    let (cluster, _router, mut client) = start().await;
    cluster.put(b"a", b"v");
    cluster.set_leader(0, None);
    for _ in 0..6 {
        let read = client.get("/v1/kv/a?consistency=stale").await;
        assert_eq!(
            (read.status, read.header("holdfast-staleness-ms")),
            (200, Some("5"))
        );
    }
}

#[tokio::test]
async fn values_are_arbitrary_bytes_up_to_the_limit() {
    let (_cluster, _router, mut client) = start().await;
    assert_eq!(client.put("/v1/kv/empty", b"").await.status, 201);
    let empty = client.get("/v1/kv/empty").await;
    assert_eq!(
        (
            empty.status,
            empty.body.len(),
            empty.header("content-length")
        ),
        (200, 0, Some("0"))
    );

    let all: Vec<u8> = (0..=255).collect();
    client.put("/v1/kv/all", &all).await;
    assert_eq!(client.get("/v1/kv/all").await.body, all);

    let largest: Vec<u8> = (0..MAX_VALUE_BYTES).map(|at| (at % 251) as u8).collect();
    assert_eq!(client.put("/v1/kv/largest", &largest).await.status, 201);
    assert_eq!(client.get("/v1/kv/largest").await.body, largest);
}

#[tokio::test]
async fn oversized_value_is_rejected_before_it_is_read() {
    let (cluster, router, mut client) = start().await;
    let head = format!(
        "PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: {}\r\n\r\n",
        MAX_VALUE_BYTES + 1
    );
    client.write(head.as_bytes()).await;
    let response = client.read_response(false).await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (413, "value_too_large"),
        "rejected before any body byte was sent"
    );

    let mut client = router.client().await;
    let response = client.put("/v1/kv/a", &vec![0; MAX_VALUE_BYTES + 1]).await;
    assert_eq!(
        response.status, 413,
        "a client that sends the whole body first can still read the response"
    );

    let mut client = router.client().await;
    let expect = head.replace("host: router", "host: router\r\nexpect: 100-continue");
    client.write(expect.as_bytes()).await;
    assert_eq!(
        client.read_response(false).await.status,
        413,
        "no 100 Continue is sent"
    );
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn chunked_body_is_rejected_at_the_limit() {
    let (cluster, router, mut client) = start().await;
    let head = b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ntransfer-encoding: chunked\r\n\r\n";
    client.write(head).await;
    client.write(b"3\r\none\r\n4\r\n-two\r\n0\r\n\r\n").await;
    assert_eq!(client.read_response(false).await.status, 201);
    assert_eq!(client.get("/v1/kv/a").await.text(), "one-two");

    let mut client = router.client().await;
    client.write(head).await;
    let chunk = [
        format!("{:x}\r\n", 1 << 20).into_bytes(),
        vec![0; 1 << 20],
        b"\r\n".to_vec(),
    ]
    .concat();
    for _ in 0..9 {
        client.write(&chunk).await;
    }
    assert_eq!(
        client.read_response(false).await.status,
        413,
        "rejected before the body ends"
    );
    assert_eq!(cluster.state.lock().applied, 1);
}

#[tokio::test]
async fn expect_header_gets_100_continue() {
    let (_cluster, _router, mut client) = start().await;
    let head = b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\n\
        expect: 100-continue\r\ncontent-length: 1\r\n\r\n";
    client.write(head).await;
    assert_eq!(client.read_response(false).await.status, 100);
    client.write(b"v").await;
    assert_eq!(client.read_response(false).await.status, 201);
}

#[tokio::test]
async fn wrong_method_gets_405_and_unknown_path_404() {
    let (_cluster, _router, mut client) = start().await;
    for (method, path, allow) in [
        ("POST", "/v1/kv/a", "GET, HEAD, PUT, DELETE"),
        ("PATCH", "/v1/kv/a", "GET, HEAD, PUT, DELETE"),
        ("PUT", "/v1/kv", "GET, HEAD, DELETE"),
        ("GET", "/v1/batch", "POST"),
        ("DELETE", "/v1/txn", "POST"),
        ("PUT", "/v1/explain/a", "GET"),
        ("POST", "/openapi.json", "GET, HEAD"),
        ("POST", "/livez", "GET, HEAD"),
        ("PUT", "/ready", "GET, HEAD"),
        ("DELETE", "/metrics", "GET, HEAD"),
    ] {
        let response = client.send(method, path, &[], b"").await;
        assert_eq!(
            (response.status, response.header("allow")),
            (405, Some(allow)),
            "{method} {path}"
        );
        assert_eq!(response.problem_code(), "method_not_allowed");
    }
    for path in [
        "/",
        "/v1",
        "/v1/",
        "/v1/kvx",
        "/v1/kv%2Fa",
        "/V1/kv/a",
        "//v1/kv/a",
        "/livezz",
    ] {
        let response = client.get(path).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (404, "unknown_path"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn every_response_has_a_request_id() {
    let (_cluster, _router, mut client) = start().await;
    let with_id = client
        .send("GET", "/v1/kv/a", &["x-request-id: mine-1"], b"")
        .await;
    assert_eq!(with_id.header("x-request-id"), Some("mine-1"));
    assert_eq!(with_id.problem_code(), "not_found");
    let invalid_id = client
        .send("GET", "/livez", &["x-request-id: no good"], b"")
        .await;
    let without_id = client.get("/livez").await;
    let request_id = |response: &http_client::TestResponse| {
        response
            .header("x-request-id")
            .expect("request ID header")
            .to_owned()
    };
    assert!(
        request_id(&invalid_id) != "no good" && request_id(&invalid_id) != request_id(&without_id)
    );
}

#[tokio::test]
async fn readiness_requires_the_range_map_but_liveness_does_not() {
    let cluster = MockCluster::start().await;
    let router = TestRouter::start_cold(Limits::default()).await;
    let mut client = router.client().await;
    assert_eq!(client.get("/livez").await.status, 200);
    let not_ready = client.get("/ready").await;
    assert_eq!(
        (
            not_ready.status,
            not_ready.problem_code().as_str(),
            not_ready.header("retry-after")
        ),
        (503, "unavailable", Some("1"))
    );
    router.send_map(cluster.map());
    // This request waits for the range map, so the router is ready afterwards.
    assert_eq!(client.get("/v1/kv/a").await.status, 404);
    let ready = client.get("/ready?exclude=linearizable_read").await;
    assert_eq!(ready.status, 200);
    let metrics = client.get("/metrics").await;
    assert_eq!((metrics.status, metrics.text()), (200, "# metrics\n"));
    assert!(
        metrics
            .header("content-type")
            .is_some_and(|content_type| content_type.starts_with("text/plain"))
    );
}

#[tokio::test]
async fn pipelined_requests_are_served_in_order() {
    let (_cluster, _router, mut client) = start().await;
    let put = "PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 1\r\n\r\n1";
    let get = "GET /v1/kv/a HTTP/1.1\r\nhost: router\r\n\r\n";
    client.write(format!("{put}{get}{get}").as_bytes()).await;
    assert_eq!(client.read_response(false).await.status, 201);
    assert_eq!(client.read_response(false).await.text(), "1");
    assert_eq!(client.read_response(false).await.text(), "1");
}

#[tokio::test]
async fn explain_header_preserves_range_bounds() {
    for bound in ["m\u{e9}", "m\u{7f}", "m\u{ffff}", "m\u{1f600}"] {
        let (cluster, _router, mut client) = start().await;
        cluster.split(bound, 2);
        let written = client.put("/v1/kv/z?explain=1", b"1").await;
        let header = written.header("x-explain").expect("x-explain header");
        let explanation: serde_json::Value = serde_json::from_str(header).expect("valid JSON");
        assert_eq!(explanation["range"]["start"], bound);
    }
}
