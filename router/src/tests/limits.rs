//! Tests of connection, time and memory limits, and of graceful shutdown.
//!
//! The stores are fakes. If their `gate` is set, they hold their responses until it is cancelled.

use super::*;

#[tokio::test]
async fn excess_connections_get_503_with_retry_after() {
    let limits = Limits {
        max_connections: 2,
        ..Limits::default()
    };
    let (_cluster, router, mut first) = start_with(limits).await;
    let mut second = router.client().await;
    assert_eq!(
        (
            first.get("/livez").await.status,
            second.get("/livez").await.status
        ),
        (200, 200)
    );
    let mut third = router.client().await;
    let response = third.read_response(false).await;
    assert_eq!(
        (response.status, response.header("retry-after")),
        (503, Some("1"))
    );
    assert!(third.is_closed().await);
    assert_eq!(
        first.get("/livez").await.status,
        200,
        "existing connections are still served"
    );
}

#[tokio::test]
async fn slow_headers_time_out() {
    let limits = Limits {
        header_timeout_ms: 30,
        ..Limits::default()
    };
    let (_cluster, router, mut idle) = start_with(limits).await;
    assert_eq!(idle.get("/livez").await.status, 200);
    let mut slow = router.client().await;
    slow.write(b"GET /livez HTTP/1.1\r\nhost: router\r\n").await;
    assert!(slow.is_closed().await);
    let mut silent = router.client().await;
    assert!(
        silent.is_closed().await,
        "a connection without a first request is closed"
    );
    assert_eq!(
        idle.get("/livez").await.status,
        200,
        "the header timeout does not apply between requests"
    );
    idle.write(b"GET /hea").await;
    assert!(
        idle.is_closed().await,
        "the header timeout applies within a request"
    );
}

#[tokio::test]
async fn stalled_body_times_out() {
    let limits = Limits {
        body_idle_timeout_ms: 30,
        ..Limits::default()
    };
    let (cluster, _router, mut client) = start_with(limits).await;
    client
        .write(b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 10\r\n\r\nhalf")
        .await;
    let response = client.read_response(false).await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (408, "request_timeout")
    );
    assert_eq!(cluster.state.lock().requests, 0);
}

#[tokio::test]
async fn trickling_body_times_out() {
    let limits = Limits {
        body_timeout_ms: 50,
        ..Limits::default()
    };
    let (_cluster, _router, mut client) = start_with(limits).await;
    client
        .write(b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\ncontent-length: 1000000\r\n\r\n")
        .await;
    let response = loop {
        client.write(b"drip").await;
        tokio::select! {
            biased;
            response = client.read_response(false) => break response,
            () = tokio::time::sleep(std::time::Duration::from_millis(5)) => {}
        }
    };
    assert_eq!(response.status, 408);
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let (_cluster, router, mut client) = start().await;
    let large = format!("x-large: {}", "a".repeat(70_000));
    assert_eq!(
        client.send("GET", "/livez", &[&large], b"").await.status,
        431
    );
    let mut client = router.client().await;
    let many: Vec<String> = (0..200).map(|number| format!("x-{number}: 1")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(client.send("GET", "/livez", &many, b"").await.status, 431);
    let mut client = router.client().await;
    let path = format!("/v1/kv/{}", "a".repeat(65_600));
    assert!(matches!(client.get(&path).await.status, 414 | 431));
    let mut client = router.client().await;
    client.write(b"not http at all\r\n\r\n").await;
    assert_eq!(client.read_response(false).await.status, 400);
}

#[tokio::test]
async fn declared_length_alone_reserves_no_memory() {
    let limits = Limits {
        max_value_bytes: 100_000,
        max_body_bytes_in_flight: 32 * 150_000,
        ..Limits::default()
    };
    let (_cluster, router, first) = start_with(limits).await;
    // The pool for uploads is 1/32 of the budget, or 150,000 bytes. The two declared lengths
    // together exceed it, but the bytes that have arrived leave room for a third upload.
    let mut slow_clients = [first, router.client().await];
    for client in &mut slow_clients {
        let head = b"PUT /v1/kv/a HTTP/1.1\r\nhost: router\r\nexpect: 100-continue\r\n\
                     content-length: 100000\r\n\r\n";
        client.write(head).await;
        assert_eq!(
            client.read_response(false).await.status,
            100,
            "the request is admitted"
        );
        client.write(&[b'x'; 20_000]).await;
    }
    let mut other = router.client().await;
    assert_eq!(other.put("/v1/kv/b", &[b'x'; 60_000]).await.status, 201);
    for client in &mut slow_clients {
        client.write(&[b'x'; 80_000]).await;
        assert!(client.read_response(false).await.status < 300);
    }
}

#[tokio::test]
async fn excess_scans_are_rejected() {
    let limits = Limits {
        max_scans: 1,
        ..Limits::default()
    };
    let (cluster, router, mut first) = start_with(limits).await;
    let release = CancellationToken::new();
    cluster.state.lock().gate = Some(release.clone());
    let mut second = router.client().await;
    let running = first.get("/v1/kv");
    let rejected = async {
        while cluster.state.lock().requests == 0 {
            tokio::task::yield_now().await;
        }
        let response = second.get("/v1/kv").await;
        release.cancel();
        response
    };
    let (running, rejected) = tokio::join!(running, rejected);
    assert_eq!(
        (running.status, rejected.problem_code().as_str()),
        (200, "overloaded")
    );
    assert_eq!(second.get("/v1/kv").await.status, 200);
}

#[tokio::test]
async fn shutdown_drains_in_flight_requests() {
    let (cluster, router, mut busy) = start().await;
    let mut idle = router.client().await;
    assert_eq!(idle.get("/livez").await.status, 200);
    let release = CancellationToken::new();
    cluster.state.lock().gate = Some(release.clone());
    let request = busy.put("/v1/kv/a", b"v");
    let stop = async {
        while cluster.state.lock().requests == 0 {
            tokio::task::yield_now().await;
        }
        router.shutdown.cancel();
        assert!(idle.is_closed().await, "idle connections are closed");
        release.cancel();
    };
    let (response, ()) = tokio::join!(request, stop);
    assert_eq!(
        (response.status, response.header("connection")),
        (201, Some("close"))
    );
    let address = router.address;
    router.stop().await;
    assert!(
        tokio::net::TcpStream::connect(address).await.is_err(),
        "the listener is closed"
    );
}

#[tokio::test]
async fn shutdown_closes_connections_after_the_grace_period() {
    let limits = Limits {
        shutdown_grace_ms: 30,
        ..Limits::default()
    };
    let (cluster, router, mut stuck) = start_with(limits).await;
    cluster.state.lock().gate = Some(CancellationToken::new());
    stuck
        .write(b"GET /v1/kv/a HTTP/1.1\r\nhost: router\r\n\r\n")
        .await;
    while cluster.state.lock().requests == 0 {
        tokio::task::yield_now().await;
    }
    router.stop().await;
    assert!(stuck.is_closed().await);
}

#[tokio::test]
async fn value_limit_applies_to_batches_and_transactions() {
    let limits = Limits {
        max_value_bytes: 4,
        ..Limits::default()
    };
    let (_cluster, _router, mut client) = start_with(limits).await;
    for (path, list) in [
        ("/v1/batch", "ops"),
        ("/v1/txn", "then"),
        ("/v1/txn", "else"),
    ] {
        for (value, status) in [("1234", 200), ("12345", 413)] {
            let body = serde_json::json!({list: [{"put": {"key": "k", "value": value}}]});
            let response = client
                .send("POST", path, &[], body.to_string().as_bytes())
                .await;
            assert_eq!(response.status, status, "{body}");
        }
    }
}
