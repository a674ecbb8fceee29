//! What a request says is done or refused, never passed over.

use super::*;

#[tokio::test]
async fn a_key_that_no_path_can_have_stands_in_the_query() {
    let (cluster, _router, mut client) = start().await;
    for (asked, key, raw) in [
        ("/v1/kv/?key=.", ".", "/v1/kv/."),
        ("/v1/kv/?ttl=60&key=%2E.", "..", "/v1/kv/.."),
        ("/v1/kv/?key=a+b%2Bc", "a b+c", "/v1/kv/a%20b+c"),
    ] {
        assert_eq!(client.put(asked, key.as_bytes()).await.status, 201, "{asked}");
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
            let refused = client.send(method, path, &[], b"").await;
            assert_eq!(refused.problem(), problem, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn a_condition_that_is_not_looked_at_is_refused() {
    let (cluster, _router, mut client) = start().await;
    cluster.put(b"a", b"0123456789");
    let (matches, absent) = ("if-match: \"7\"", "if-none-match: *");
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
        ("POST", "/v1/txn", matches, r#"{"then":[{"delete":{"key":"a"}}]}"#),
        // `curl -C 5 -T FILE` sends the end of a file alone.
        ("PUT", "/v1/kv/a", "content-range: bytes 5-9/10", "56789"),
    ] {
        let refused = client.send(method, path, &[header], body.as_bytes()).await;
        assert_eq!(refused.status, 400, "{method} {path} {header}");
    }
    assert_eq!(cluster.state.lock().requests, 0);
    assert_eq!(client.get("/v1/kv/a").await.text(), "0123456789");
}

#[tokio::test]
async fn a_part_that_is_all_of_a_value_is_taken() {
    let (_cluster, _router, mut client) = start().await;
    // As `curl -C - -T FILE` sends a file, and an empty one.
    for (path, part, value) in [
        ("/v1/kv/a", "content-range: bytes 0-4/5", "whole"),
        ("/v1/kv/b", "content-range: bytes 0--1/0", ""),
    ] {
        let written = client.send("PUT", path, &[part], value.as_bytes()).await;
        assert_eq!(written.status, 201, "{part}");
        assert_eq!(client.get(path).await.text(), value);
    }
    // The beginning of a longer one is not.
    let beginning = ["content-range: bytes 0-4/10"];
    let refused = client.send("PUT", "/v1/kv/a", &beginning, b"01234").await;
    assert_eq!(refused.problem(), "invalid_header");
    assert_eq!(client.get("/v1/kv/a").await.text(), "whole");
}
