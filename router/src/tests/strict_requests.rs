//! Tests that every option in a request is either honored or rejected, never ignored.

use super::*;

#[tokio::test]
async fn key_can_be_passed_as_query_parameter() {
    let (cluster, _router, mut client) = start().await;
    for (path, key, raw) in [
        ("/v1/kv/?key=.", ".", "/v1/kv/."),
        ("/v1/kv/?ttl=60&key=%2E.", "..", "/v1/kv/.."),
        ("/v1/kv/?key=a+b%2Bc", "a b+c", "/v1/kv/a%20b+c"),
    ] {
        assert_eq!(client.put(path, key.as_bytes()).await.status, 201, "{path}");
        assert_eq!(client.get(raw).await.text(), key, "{raw}");
    }
    assert_eq!(client.get("/v1/kv/?key=..").await.text(), "..");
    let removed = client.send("DELETE", "/v1/kv/?key=..", &[], b"").await;
    assert_eq!((removed.status, cluster.state.lock().rows.len()), (204, 2));
    for (path, problem) in [
        ("/v1/kv/?key=", "invalid_key"),
        ("/v1/kv/?key=%", "invalid_key"),
        ("/v1/kv/a?key=b", "invalid_parameter"),
        ("/v1/kv/?key=a&key=b", "invalid_parameter"),
    ] {
        for method in ["GET", "PUT", "DELETE"] {
            let rejected = client.send(method, path, &[], b"").await;
            assert_eq!(rejected.problem_code(), problem, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn unsupported_conditional_header_is_rejected() {
    let (cluster, _router, mut client) = start().await;
    cluster.put(b"a", b"0123456789");
    let matches = "if-match: \"7\"";
    let absent = "if-none-match: *";
    for (method, path, header, body) in [
        ("GET", "/v1/kv/a", matches, ""),
        ("HEAD", "/v1/kv/a", matches, ""),
        ("DELETE", "/v1/kv?prefix=a", matches, ""),
        ("PUT", "/kv/a", absent, r#"{"value":"v"}"#),
        ("DELETE", "/kv/a", matches, ""),
        ("POST", "/set", absent, r#"{"key":"a","value":"v"}"#),
        (
            "POST",
            "/v1/batch",
            matches,
            r#"{"ops":[{"delete":{"key":"a"}}]}"#,
        ),
        (
            "POST",
            "/v1/txn",
            matches,
            r#"{"then":[{"delete":{"key":"a"}}]}"#,
        ),
        // `curl -C 5 -T FILE` sends only the end of a file.
        ("PUT", "/v1/kv/a", "content-range: bytes 5-9/10", "56789"),
    ] {
        let rejected = client.send(method, path, &[header], body.as_bytes()).await;
        assert_eq!(rejected.status, 400, "{method} {path} {header}");
    }
    assert_eq!(cluster.state.lock().requests, 0);
    assert_eq!(client.get("/v1/kv/a").await.text(), "0123456789");
}

#[tokio::test]
async fn content_range_covering_whole_value_is_accepted() {
    let (_cluster, _router, mut client) = start().await;
    // These are the headers that `curl -C - -T FILE` sends for a file and for an empty file.
    for (path, content_range, value) in [
        ("/v1/kv/a", "content-range: bytes 0-4/5", "whole"),
        ("/v1/kv/b", "content-range: bytes 0--1/0", ""),
    ] {
        let written = client
            .send("PUT", path, &[content_range], value.as_bytes())
            .await;
        assert_eq!(written.status, 201, "{content_range}");
        assert_eq!(client.get(path).await.text(), value);
    }
    // A prefix of a longer value is rejected.
    let partial = ["content-range: bytes 0-4/10"];
    let rejected = client.send("PUT", "/v1/kv/a", &partial, b"01234").await;
    assert_eq!(rejected.problem_code(), "invalid_header");
    assert_eq!(client.get("/v1/kv/a").await.text(), "whole");
}

#[tokio::test]
async fn only_pages_of_a_listed_origin_may_write_and_read_responses() {
    let (_cluster, _router, mut client) = start().await;
    for (origin, is_listed) in [
        ("https://listed.example", true),
        ("https://listed.example.org", false),
    ] {
        let page = format!("origin: {origin}");
        let allowed = is_listed.then_some(origin);
        let asks = [
            &page,
            "access-control-request-method: PUT",
            "access-control-request-headers: authorization",
        ];
        let preflight = client.send("OPTIONS", "/v1/kv/a", &asks, b"").await;
        assert_eq!(preflight.header("access-control-allow-origin"), allowed);
        assert_eq!(
            preflight.header("access-control-allow-headers"),
            is_listed.then_some("authorization")
        );

        let put = client.send("PUT", "/v1/kv/a", &[&page], b"1").await;
        assert_eq!(put.status, if is_listed { 201 } else { 403 });
        let missing = client.send("GET", "/v1/kv/b", &[&page], b"").await;
        assert_eq!(missing.header("access-control-allow-origin"), allowed);
    }
}
