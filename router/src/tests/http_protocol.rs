//! Tests of HTTP behavior: protocol versions, methods, gzip, request IDs, staleness, explain, CSRF
//! protection, count and range delete.

use std::io::Read;

use bytes::Bytes;
use flate2::read::GzDecoder;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use super::*;

pub(super) type Http2Sender = http2::SendRequest<Full<Bytes>>;

pub(super) async fn connect_http2(router: &TestRouter) -> Http2Sender {
    let socket = TcpStream::connect(router.address)
        .await
        .expect("connect to the router");
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket))
        .await
        .expect("HTTP/2 handshake");
    tokio::spawn(connection);
    sender
}

async fn send(sender: &mut Http2Sender, method: &str, path: &str, body: &[u8]) -> (u16, Bytes) {
    let request = Request::builder()
        .method(method)
        .uri(format!("http://router{path}"))
        .body(Full::from(Bytes::copy_from_slice(body)))
        .expect("valid request");
    let response = sender
        .send_request(request)
        .await
        .expect("receive a response");
    let status = response.status().as_u16();
    let body = response
        .into_body()
        .collect()
        .await
        .expect("complete response body");
    (status, body.to_bytes())
}

#[tokio::test]
async fn http2_with_prior_knowledge_is_served() {
    let (_cluster, router, mut client) = start().await;
    let mut first = connect_http2(&router).await;
    assert_eq!(send(&mut first, "PUT", "/v1/kv/a", b"one").await.0, 201);
    let mut others: Vec<_> = (0..100)
        .map(|key| {
            let mut sender = first.clone();
            async move {
                send(&mut sender, "PUT", &format!("/v1/kv/{key:03}"), b"")
                    .await
                    .0
            }
        })
        .collect();
    let statuses = futures::future::join_all(others.drain(..)).await;
    assert_eq!(statuses, vec![201; 100], "concurrent streams");
    assert_eq!(
        send(&mut first, "GET", "/v1/kv/a", b"").await,
        (200, "one".into())
    );
    let (status, listing) = send(&mut first, "GET", "/v1/kv?prefix=0&keys_only=true", b"").await;
    assert_eq!(
        (status, listing.iter().filter(|byte| **byte == b'{').count()),
        (200, 101)
    );
    assert_eq!(client.get("/v1/kv/a").await.text(), "one");
    let long = vec![b'x'; 300_000];
    assert_eq!(send(&mut first, "PUT", "/v1/kv/long", &long).await.0, 201);
    assert_eq!(
        send(&mut first, "GET", "/v1/kv/long", b"").await,
        (200, long.into())
    );
    router.stop().await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_silent_connection() {
    let limits = crate::Limits {
        shutdown_grace_ms: 3_600_000,
        idle_timeout_ms: 3_600_000,
        header_timeout_ms: 3_600_000,
        ..crate::Limits::default()
    };
    let (_cluster, router, mut client) = start_with(limits).await;
    let stopped = tokio::time::timeout(std::time::Duration::from_secs(60), router.stop());
    stopped
        .await
        .expect("shutdown finishes with no request in flight");
    assert!(client.is_closed().await);
}

#[tokio::test]
async fn http2_head_response_has_length_but_no_body() {
    let (_cluster, router, _client) = start().await;
    let mut sender = connect_http2(&router).await;
    assert_eq!(send(&mut sender, "PUT", "/v1/kv/a", b"one").await.0, 201);
    for (path, status, length) in [
        ("/v1/kv/a", 200, Some("3")),
        ("/v1/kv/absent", 404, None),
        ("/v1/kv?prefix=a", 200, None),
        ("/v1/kv?prefix=%zz", 400, None),
    ] {
        let request = Request::head(format!("http://router{path}"))
            .body(Full::default())
            .expect("valid request");
        let response = sender
            .send_request(request)
            .await
            .expect("receive a response");
        assert_eq!(response.status(), status, "{path}");
        let content_length = response.headers().get("content-length").cloned();
        if let Some(length) = length {
            assert_eq!(
                content_length.expect("content-length header"),
                length,
                "{path}"
            );
        }
        let body = response
            .into_body()
            .collect()
            .await
            .expect("complete response body");
        assert!(body.to_bytes().is_empty(), "{path}");
    }
    router.stop().await;
}

#[tokio::test]
async fn protocol_detection_waits_for_an_unambiguous_byte() {
    let (_cluster, _router, mut client) = start().await;
    client.write(b"P").await;
    client
        .write(b"UT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 0\r\n\r\n")
        .await;
    assert_eq!(client.read_response(false).await.status, 201);
}

#[tokio::test]
async fn pipelined_writes_are_all_served() {
    let (_cluster, _router, mut client) = start().await;
    let mut requests = String::new();
    for key in 0..10 {
        requests.push_str(&format!(
            "PUT /v1/kv/{key} HTTP/1.1\r\nhost: router\r\ncontent-length: 1\r\n\r\n{key}"
        ));
    }
    client.write(requests.as_bytes()).await;
    for key in 0..10 {
        assert_eq!(client.read_response(false).await.status, 201, "{key}");
    }
}

#[tokio::test]
async fn pipelined_request_does_not_abort_the_previous_response() {
    const HEADER_TIMEOUT_MS: u64 = 100;
    let limits = crate::Limits {
        header_timeout_ms: HEADER_TIMEOUT_MS,
        ..crate::Limits::default()
    };
    let cluster = MockCluster::start().await;
    // More than the socket buffers hold.
    cluster.put(b"long", &vec![b'x'; MAX_VALUE_BYTES]);
    let router = TestRouter::start_cold(limits).await;
    router.send_map(cluster.map());
    let mut client = router.client().await;
    client
        .write(b"GET /v1/kv/long HTTP/1.1\r\nhost: router\r\n\r\n")
        .await;
    client.wait_for_response().await;
    client
        .write(b"GET /livez HTTP/1.1\r\nhost: router\r\n\r\n")
        .await;
    tokio::time::sleep(std::time::Duration::from_millis(4 * HEADER_TIMEOUT_MS)).await;
    assert_eq!(
        client.read_response(false).await.body.len(),
        MAX_VALUE_BYTES
    );
    assert_eq!(client.read_response(false).await.status, 200);
}

#[tokio::test]
async fn options_lists_methods_and_head_returns_headers() {
    let (cluster, _router, mut client) = start().await;
    for (path, allow) in [
        ("/v1/kv/a", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("/v1/kv", "GET, HEAD, DELETE, OPTIONS"),
        ("/v1/batch", "POST, OPTIONS"),
        ("/v1/txn", "POST, OPTIONS"),
        ("/livez", "GET, HEAD, OPTIONS"),
        ("/set", "POST, OPTIONS"),
    ] {
        let response = client.send("OPTIONS", path, &[], b"").await;
        assert_eq!(
            (response.status, response.header("allow")),
            (204, Some(allow)),
            "{path}"
        );
    }
    assert_eq!(
        client
            .send("OPTIONS", "/nothing", &[], b"")
            .await
            .problem_code(),
        "unknown_path"
    );
    let head = client
        .send("HEAD", "/v1/kv", &["accept: application/x-ndjson"], b"")
        .await;
    assert_eq!(
        (head.status, head.header("content-type")),
        (200, Some("application/x-ndjson"))
    );
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn listing_is_gzipped_on_request() {
    let (cluster, _router, mut client) = start().await;
    for key in 0..200 {
        cluster.put(format!("{key:04}").as_bytes(), &[b'v'; 500]);
    }
    for accept in ["application/json", "application/x-ndjson"] {
        let accept = format!("accept: {accept}");
        let plain = client.send("GET", "/v1/kv", &[&accept], b"").await;
        assert_eq!(plain.header("content-encoding"), None);
        let compressed = client
            .send(
                "GET",
                "/v1/kv",
                &[&accept, "accept-encoding: br, gzip"],
                b"",
            )
            .await;
        assert_eq!(compressed.header("content-encoding"), Some("gzip"));
        assert_eq!(compressed.header("vary"), Some("accept, accept-encoding"));
        let mut decompressed = Vec::new();
        GzDecoder::new(&compressed.body[..])
            .read_to_end(&mut decompressed)
            .expect("gzip");
        assert_eq!(decompressed, plain.body);
        assert!(compressed.body.len() * 10 < plain.body.len());
    }
}

#[tokio::test]
async fn traceparent_determines_the_request_id() {
    let (_cluster, _router, mut client) = start().await;
    let trace = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let response = client.send("GET", "/v1/kv/a", &[trace], b"").await;
    assert_eq!(response.problem_code(), "not_found");
    assert_eq!(
        response.header("x-request-id"),
        Some("4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7")
    );
}

#[tokio::test]
async fn max_staleness_bounds_stale_reads() {
    let (_cluster, _router, mut client) = start().await;
    client.put("/v1/kv/a", b"1").await;
    // The mock stores report a staleness of 5 ms for every stale read.
    for (path, staleness) in [
        ("/v1/kv/a?consistency=stale", "5"),
        ("/v1/kv/a?max_staleness=5", "5"),
        ("/v1/kv/a?consistency=stale&max_staleness=4", "0"),
        ("/v1/kv/a?max_staleness=5&explain=1", "5"),
        ("/v1/kv/a?max_staleness=4&explain=1", "0"),
        ("/v1/kv?max_staleness=4", "0"),
    ] {
        let response = client.get(path).await;
        assert_eq!(
            (response.status, response.header("x-staleness-ms")),
            (200, Some(staleness)),
            "{path}"
        );
        assert_eq!(response.header("holdfast-staleness-ms"), Some(staleness));
    }
    assert_eq!(client.get("/v1/kv/a").await.header("x-staleness-ms"), None);
    let both = client
        .get("/v1/kv/a?consistency=linearizable&max_staleness=4")
        .await;
    assert_eq!(both.problem_code(), "invalid_parameter");
}

#[tokio::test]
async fn keys_are_counted_and_deleted_by_span() {
    let (cluster, _router, mut client) = start().await;
    cluster.split("m", 2);
    cluster.state.lock().page_rows = 7;
    for key in 0..30 {
        cluster.put(format!("a{key:02}").as_bytes(), b"v");
        cluster.put(format!("z{key:02}").as_bytes(), b"v");
    }
    assert_eq!(
        client.get("/v1/kv?count=true").await.text(),
        "{\"count\":60,\"next_cursor\":null,\"revision\":\"60\"}\n"
    );
    assert_eq!(
        client.get("/v1/kv?count=true&prefix=a1").await.json()["count"],
        10
    );
    let partial = client.get("/v1/kv?count=true&limit=9").await;
    assert_eq!(partial.json()["count"], 9);
    let cursor = partial.json()["next_cursor"]
        .as_str()
        .expect("cursor for the next page")
        .to_owned();
    assert_eq!(
        client
            .get(&format!("/v1/kv?count=true&cursor={cursor}"))
            .await
            .json()["count"],
        51
    );

    let deleted = client.send("DELETE", "/v1/kv?prefix=a", &[], b"").await;
    assert_eq!(
        (deleted.status, deleted.text()),
        (200, "{\"deleted\":30,\"next_cursor\":null}\n")
    );
    let lines = client
        .send(
            "DELETE",
            "/v1/kv?start=z00&end=z20",
            &["accept: application/x-ndjson"],
            b"",
        )
        .await;
    let progress: Vec<_> = lines.text().lines().collect();
    assert_eq!(progress[..2], ["{\"deleted\":7}", "{\"deleted\":14}"]);
    assert_eq!(progress[2..], ["{\"deleted\":20,\"next_cursor\":null}"]);
    assert_eq!(cluster.state.lock().rows.len(), 10);
}

#[tokio::test]
async fn range_delete_requires_an_explicit_span() {
    let (cluster, _router, mut client) = start().await;
    cluster.put(b"a", b"v");
    for path in [
        "/v1/kv",
        "/v1/kv?limit=5",
        "/v1/kv?prefix=a&start=b",
        "/v1/kv?keys=a",
    ] {
        assert_eq!(
            client.send("DELETE", path, &[], b"").await.problem_code(),
            "invalid_parameter",
            "{path}"
        );
    }
    let with_key = client
        .send("DELETE", "/v1/kv?prefix=a", &["idempotency-key: x"], b"")
        .await;
    assert_eq!(
        (with_key.status, with_key.problem_code().as_str()),
        (501, "not_implemented")
    );
    assert_eq!(cluster.state.lock().rows.len(), 1);
    assert_eq!(
        client
            .send("DELETE", "/v1/kv?prefix=", &[], b"")
            .await
            .json()["deleted"],
        1
    );
}

#[tokio::test]
async fn explain_describes_routing_and_timing() {
    let (cluster, _router, mut client) = start().await;
    cluster.split("m", 2);
    let written = client
        .send("PUT", "/v1/kv/z%C3%A9?explain=1", &[], b"1")
        .await;
    assert_eq!(written.status, 201);
    let explanation: serde_json::Value =
        serde_json::from_str(written.header("x-explain").expect("x-explain header"))
            .expect("valid JSON");
    assert!(
        explanation["retries"].as_u64() >= Some(1),
        "the stale range map causes a retry: {explanation}"
    );
    assert_eq!(
        (
            &explanation["store"]["queue_us"],
            &explanation["range"]["leader_store"]
        ),
        (&3.into(), &2.into())
    );

    let explained = client.get("/v1/explain/z%C3%A9").await.json();
    assert_eq!(
        (&explained["key"], &explained["found"]),
        (&"zé".into(), &true.into())
    );
    assert_eq!(
        (&explained["store"]["path"], &explained["cache"]),
        (&"lease".into(), &"hit".into())
    );
    assert_eq!(
        (&explained["retries"], &explained["range"]["start"]),
        (&0.into(), &"m".into())
    );
    assert_eq!(
        explained["range"]["replicas"].as_array().map(Vec::len),
        Some(3)
    );
    let read_details = serde_json::json!({
        "replica_id": 11, "path": "lease", "applied_index": 7, "staleness_ms": 0,
        "wait_us": 1, "read_us": 2,
    });
    assert_eq!(explained["store"], read_details);
    assert_eq!(explanation["store"]["commit_us"], 7);
    assert!(explained["us"]["total"].as_u64() >= explained["us"]["router"].as_u64());
    assert_eq!(
        client.get("/v1/explain/nothing").await.json()["found"],
        false
    );
    let read = client.get("/v1/kv/z%C3%A9?explain=true").await;
    assert_eq!(
        (read.text(), read.header("x-explain").is_some()),
        ("1", true)
    );
    assert_eq!(client.get("/v1/kv/z%C3%A9").await.header("x-explain"), None);
}

/// This is how a proxy cancels an upload after its client has disconnected.
#[tokio::test]
async fn upload_reset_with_no_error_is_not_written() {
    let (_cluster, router, _client) = start().await;
    let socket = TcpStream::connect(router.address)
        .await
        .expect("connect to the router");
    let (mut sender, mut connection) = h2::client::handshake(socket)
        .await
        .expect("HTTP/2 handshake");
    let mut pings = connection.ping_pong().expect("ping handle is available");
    tokio::spawn(connection);
    for length in [Some("1000"), None] {
        let mut request = Request::put("http://router/v1/kv/a")
            .body(())
            .expect("valid request");
        if let Some(length) = length {
            let length = length.parse().expect("valid header value");
            request.headers_mut().insert("content-length", length);
        }
        let (_response, mut upload) = sender.send_request(request, false).expect("stream is open");
        upload
            .send_data(Bytes::from_static(b"a part"), false)
            .expect("stream is open");
        // A ping overtakes queued frames, so only the second ping is certain to follow them.
        for _ in 0..2 {
            pings
                .ping(h2::Ping::opaque())
                .await
                .expect("receive a response");
        }
        upload.send_reset(h2::Reason::NO_ERROR);
        for _ in 0..2 {
            pings
                .ping(h2::Ping::opaque())
                .await
                .expect("receive a response");
        }
        let read = Request::get("http://router/v1/kv/a")
            .body(())
            .expect("valid request");
        let (response, _) = sender.send_request(read, true).expect("stream is open");
        assert_eq!(
            response.await.expect("receive a response").status(),
            404,
            "{length:?}"
        );
    }
}

/// With DNS rebinding, the browser treats the router as the page's own origin. Only the `Host`
/// header reveals the attack.
#[tokio::test]
async fn dns_rebinding_is_rejected_by_the_host_check() {
    let (_cluster, _router, mut client) = start().await;
    for (host, status) in [
        ("example.com", 403),
        ("localhost:7400", 404),
        ("router", 404),
    ] {
        let request =
            format!("GET /v1/kv/a HTTP/1.1\r\nhost: {host}\r\nsec-fetch-site: same-origin\r\n\r\n");
        client.write(request.as_bytes()).await;
        let response = client.read_response(false).await;
        assert_eq!(response.status, status, "{host}: {response:?}");
        assert_eq!(
            status == 403,
            response.text().contains("`advertise`"),
            "{response:?}"
        );
    }
}

/// Visiting a web page must not modify data that the visitor's machine can reach (CSRF).
#[tokio::test]
async fn cross_site_writes_are_rejected() {
    let (_cluster, router, _client) = start().await;
    let mut sender = connect_http2(&router).await;
    for (name, value, status) in [
        ("origin", "http://example.com", 403),
        ("sec-fetch-site", "cross-site", 403),
        ("origin", "http://router", 201),
    ] {
        let request = Request::put("http://router/v1/kv/a").header(name, value);
        let request = request.body(Full::default()).expect("valid request");
        let response = sender
            .send_request(request)
            .await
            .expect("receive a response");
        assert_eq!(response.status(), status, "{name}: {value}");
    }
}
