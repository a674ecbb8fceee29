//! Authorization tests. Every combination of permission, operation and key prefix is checked
//! against an explicit oracle. A denied request must be rejected before it reaches a store.
//!
//! A *principal* is an authenticated identity, and a *tenant* is one without admin rights. One
//! tenant may hold at most half of a resource, such as the connections, and a part of each is
//! reserved for admins.

use holdfast_common::proto::access::{
    Access, Authenticator, Credential, KeyRange, Permission, ROOT, RateLimits,
};
use holdfast_common::security::acl::hash_token;
use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::json;

use super::http_client::TestResponse;
use super::mock_cluster::Fault;
use super::*;
use crate::api::transport::body::Body;
use crate::api::transport::throttle::with_limits;
use crate::auth::rate_limit::{RequestClass, UserLimiter};

/// The name, the access and the key prefixes of each user. The name is also its bearer token, and
/// `admin` has the role `root`.
const TOKENS: [(&str, Access, &[&str]); 7] = [
    ("admin", Access::ReadWrite, &[""]),
    ("writer", Access::ReadWrite, &[""]),
    ("reader", Access::Read, &[""]),
    ("writer-a", Access::ReadWrite, &["a/"]),
    ("reader-a", Access::Read, &["a/"]),
    ("writer-ab", Access::ReadWrite, &["a/", "b/"]),
    ("write-only", Access::Write, &["a/"]),
];

/// Returns rules with a user, a role and a token for each of `TOKENS`.
pub(crate) fn rules(version: u64) -> AccessRules {
    let mut rules = AccessRules {
        version,
        auth_required: true,
        ..AccessRules::default()
    };
    for (id, (name, access, prefixes)) in (1..).zip(TOKENS) {
        let ranges = prefixes.iter().map(|it| KeyRange::prefix(it.as_bytes()));
        rules.roles.entry(name.into()).or_default().permissions =
            ranges.map(|keys| Permission { access, keys }).collect();
        let user = rules.users.entry(name.into()).or_default();
        (user.id, user.roles) = (id, [name.replace("admin", ROOT)].into());
        rules.credentials.push(Credential {
            id,
            name: name.into(),
            user: name.into(),
            authenticator: Authenticator::Token(hash_token(name)),
            expires_ms: None,
            created_ms: 0,
            limits: RateLimits::default(),
        });
    }
    rules
}

/// A request and the accesses it needs. Each access is a write flag and the prefix that covers its
/// keys ("" for all keys).
struct AccessCase {
    method: &'static str,
    path: String,
    body: String,
    accesses: Vec<(bool, &'static str)>,
}

fn case(
    method: &'static str,
    path: &str,
    body: &str,
    accesses: &[(bool, &'static str)],
) -> AccessCase {
    AccessCase {
        method,
        path: path.to_owned(),
        body: body.to_owned(),
        accesses: accesses.to_vec(),
    }
}

const READ: bool = false;
const WRITE: bool = true;

/// Returns a case for every operation on keys under `prefix`, which ends with a slash.
fn cases_for(prefix: &'static str) -> Vec<AccessCase> {
    let key = format!("{prefix}k");
    let escaped = key.replace('/', "%2F");
    let end = prefix.replace('/', "0");
    let read = [(READ, prefix)];
    let write = [(WRITE, prefix)];
    let both = [(READ, prefix), (WRITE, prefix)];
    let everything = [(READ, "")];
    let put = json!({"key": key, "value": "v"});
    vec![
        case("GET", &format!("/v1/kv/{key}"), "", &read),
        case("HEAD", &format!("/v1/kv/{escaped}"), "", &read),
        case("GET", &format!("/v1/kv/?key={escaped}"), "", &read),
        case("GET", &format!("/v1/kv/{key}?explain=1"), "", &read),
        case("GET", &format!("/v1/kv/{key}?consistency=stale"), "", &read),
        case("GET", &format!("/v1/explain/{key}"), "", &read),
        case("GET", &format!("/v1/history/{key}"), "", &read),
        case("GET", &format!("/v1/history/?key={escaped}"), "", &read),
        case(
            "GET",
            &format!("/v1/kv/{key}?at=1970-01-01T00:00:00Z"),
            "",
            &read,
        ),
        case("GET", "/v1/revision", "", &[]),
        case("PUT", &format!("/v1/kv/{key}"), "v", &write),
        case("PUT", &format!("/v1/kv/{escaped}?explain=1"), "v", &write),
        case("DELETE", &format!("/v1/kv/{key}"), "", &write),
        case("DELETE", &format!("/v1/kv/?key={escaped}"), "", &write),
        case("GET", &format!("/v1/kv?prefix={prefix}"), "", &read),
        case("HEAD", &format!("/v1/kv?prefix={prefix}"), "", &read),
        case(
            "GET",
            &format!("/v1/kv?prefix={prefix}&count=true"),
            "",
            &read,
        ),
        case(
            "GET",
            &format!("/v1/kv?start={prefix}k&end={prefix}l"),
            "",
            &read,
        ),
        case(
            "GET",
            &format!("/v1/kv?start={prefix}&end={end}"),
            "",
            &read,
        ),
        case("GET", &format!("/v1/kv?start={prefix}"), "", &everything),
        case("GET", &format!("/v1/kv?end={prefix}k"), "", &everything),
        case("GET", "/v1/kv", "", &everything),
        case("GET", "/v1/kv?keys_only=true&reverse=true", "", &everything),
        case("GET", &format!("/v1/export?prefix={prefix}"), "", &read),
        case("GET", "/v1/export", "", &everything),
        case("GET", &format!("/v1/watch?prefix={prefix}"), "", &read),
        case("GET", "/v1/watch", "", &everything),
        case("DELETE", &format!("/v1/kv?prefix={prefix}"), "", &both),
        case(
            "DELETE",
            &format!("/v1/kv?start={prefix}k&end={prefix}l"),
            "",
            &both,
        ),
        case(
            "DELETE",
            &format!("/v1/kv?end={prefix}k"),
            "",
            &[(WRITE, "")],
        ),
        case("DELETE", "/v1/kv?prefix=", "", &[(WRITE, "")]),
        case(
            "POST",
            "/v1/txn",
            &json!({"then": [{"get": {"key": key}}]}).to_string(),
            &read,
        ),
        case(
            "POST",
            "/v1/txn",
            &json!({"then": [{"put": put}]}).to_string(),
            &write,
        ),
        case(
            "POST",
            "/v1/txn",
            &json!({"if": [{"key": key, "exists": false}], "else": [{"delete": {"key": "a/x"}}]})
                .to_string(),
            &[(READ, prefix), (WRITE, "a/")],
        ),
        case("GET", "/kv", "", &everything),
        case("GET", &format!("/kv/{key}"), "", &read),
        case("PUT", &format!("/kv/{key}"), r#"{"value": "v"}"#, &write),
        case("DELETE", &format!("/kv/{key}"), "", &write),
        case("POST", "/set", &put.to_string(), &write),
        case("GET", &format!("/get?key={key}"), "", &read),
        case("POST", "/delete", &json!({"key": key}).to_string(), &write),
        case("GET", "/status", "", &[]),
    ]
}

/// Returns true if a credential allows an access to all keys under a prefix ("" for all keys).
fn oracle(
    (_, permission, prefixes): (&str, Access, &[&str]),
    (is_write, prefix): (bool, &str),
) -> bool {
    let permission_allows = match permission {
        Access::ReadWrite => true,
        Access::Write => is_write,
        Access::Read => !is_write,
    };
    permission_allows && (prefixes == [""] || prefixes.contains(&prefix))
}

/// Sends a request with a bearer token.
async fn send_as(
    client: &mut TestClient,
    token: &str,
    method: &str,
    path: &str,
    body: &[u8],
) -> TestResponse {
    let header = format!("authorization: Bearer {token}");
    client.request(method, path, &[&header], body).await;
    // A watch body never ends, so read only its headers.
    client
        .read_response(method == "HEAD" || path.starts_with("/v1/watch"))
        .await
}

fn send_rules(router: &TestRouter, rules: AccessRules) {
    router
        .rules
        .send(AccessUpdate::Rules(rules))
        .expect("the router is receiving rules");
}

/// Starts a router that requires a token, and a client that has not sent a request yet.
async fn start_with_auth() -> (MockCluster, TestRouter, TestClient) {
    start_with_auth_and_limits(crate::Limits::default()).await
}

async fn start_with_auth_and_limits(
    limits: crate::Limits,
) -> (MockCluster, TestRouter, TestClient) {
    let (cluster, router, client) = start_with(limits).await;
    send_rules(&router, rules(1));
    let mut probe = router.client().await;
    while probe.get("/v1/kv/x").await.status != 401 {
        tokio::task::yield_now().await;
    }
    (cluster, router, client)
}

#[tokio::test]
async fn du_needs_the_right_to_read_the_whole_prefix() {
    let (_cluster, _router, mut client) = start_with_auth().await;
    // The mock stores do not know the request, so one that is allowed gets 501.
    for (prefix, status) in [
        ("a/", 501),
        ("a/b/", 501),
        ("a", 403),
        ("b/", 403),
        ("", 403),
    ] {
        let path = format!("/v1/du?prefix={prefix}");
        let response = send_as(&mut client, "writer-a", "GET", &path, b"").await;
        assert_eq!(response.status, status, "{prefix}");
    }
}

/// A key that is too long, or a range that ends before its start, selects nothing. The request
/// still needs the rights for its start key.
#[tokio::test]
async fn etcd_range_without_a_valid_key_needs_rights() {
    let (_cluster, _router, mut client) = start_with_auth().await;
    // In base64, the starts are "a/k" and "b/k", each repetition is "kkk", and the end is "a".
    for (start, status) in [("YS9r", 200), ("Yi9r", 403)] {
        let overlong = json!({"key": start.to_owned() + &"a2tr".repeat(2_000)});
        let empty = json!({"key": start, "range_end": "YQ=="});
        for range in [overlong, empty] {
            for (method, body) in [
                ("range", range.clone()),
                ("deleterange", range.clone()),
                ("txn", json!({"compare": [range]})),
                ("txn", json!({"failure": [{"request_range": range}]})),
            ] {
                let path = format!("/v3/kv/{method}");
                let body = body.to_string();
                let response = send_as(&mut client, "writer-a", "POST", &path, body.as_bytes());
                assert_eq!(response.await.status, status, "{method} {body:.60}");
            }
        }
    }
}

#[tokio::test]
async fn router_with_stale_rules_is_not_ready() {
    let limits = crate::Limits {
        access_stale_ms: 1,
        ..crate::Limits::default()
    };
    let (_cluster, router, mut client) = start_with(limits).await;
    send_rules(&router, rules(1));
    while client.get("/v1/kv/x").await.status != 503 {}
    let ready = client.get("/ready").await;
    assert_eq!(ready.status, 503);
    assert!(ready.text().contains("stale"), "{}", ready.text());
}

#[tokio::test]
async fn leave_is_for_admins() {
    let (_cluster, _router, mut client) = start_with_auth().await;

    // The body names no store, so a request that is authorized gets 400.
    for (token, status) in [("writer", 403), ("admin", 400)] {
        let response = send_as(&mut client, token, "POST", "/leave", b"{}").await;
        assert_eq!(response.status, status, "{token}");
    }
}

#[tokio::test]
async fn every_permission_operation_and_prefix_matches_the_oracle() {
    let (cluster, router, _) = start_with_auth().await;
    let prefixes = ["a/", "b/", "c/"];
    for case in prefixes.into_iter().flat_map(cases_for) {
        for token in TOKENS {
            // Use a new connection each time, because rejecting a request with a body may close it.
            let mut client = router.client().await;
            let allowed = case
                .accesses
                .iter()
                .all(|accesses| oracle(token, *accesses));
            let before = cluster.state.lock().applied;
            let body = case.body.as_bytes();
            let response = send_as(&mut client, token.0, case.method, &case.path, body).await;
            let description = format!("{} {} {} as {}", case.method, case.path, case.body, token.0);
            assert_eq!(
                response.status != 403,
                allowed,
                "{description}: {}",
                response.status
            );
            assert!(
                ![401, 400, 500].contains(&response.status),
                "{description}: {response:?}"
            );
            if !allowed {
                assert_eq!(
                    cluster.state.lock().applied,
                    before,
                    "{description} changed something"
                );
            }
        }
        let unauthenticated: [&[&str]; 2] = [&[], &["authorization: Bearer unknown"]];
        for headers in unauthenticated {
            let before = cluster.state.lock().applied;
            let mut client = router.client().await;
            let body = case.body.as_bytes();
            let response = client.send(case.method, &case.path, headers, body).await;
            assert_eq!(response.status, 401, "{} {}", case.method, case.path);
            assert_eq!(response.header("www-authenticate"), Some("Bearer"));
            assert_eq!(cluster.state.lock().applied, before);
        }
    }
    router.stop().await;
}

#[tokio::test]
async fn batch_operations_are_authorized_individually() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let body = json!({"ops": [
        {"put": {"key": "a/1", "value": "v"}},
        {"put": {"key": "b/1", "value": "v"}},
        {"get": {"key": "a/1"}},
        {"delete": {"key": "c/1"}},
        {"get": {"key": "b/1"}},
    ]});
    let statuses = async |client: &mut TestClient, token: &str| {
        let body = body.to_string();
        let response = send_as(client, token, "POST", "/v1/batch", body.as_bytes()).await;
        let results = response.json()["results"]
            .as_array()
            .expect("JSON array")
            .clone();
        let status =
            |result: &serde_json::Value| result["status"].as_u64().expect("numeric status");
        results.iter().map(status).collect::<Vec<_>>()
    };
    assert_eq!(
        statuses(&mut client, "writer-a").await,
        [201, 403, 200, 403, 403]
    );
    assert_eq!(
        statuses(&mut client, "reader-a").await,
        [403, 403, 200, 403, 403]
    );
    assert_eq!(
        statuses(&mut client, "admin").await[1],
        201,
        "b/1 was not written earlier"
    );
    router.stop().await;
}

#[tokio::test]
async fn operational_endpoints_need_no_token() {
    let (_cluster, router, mut client) = start_with_auth().await;
    for path in [
        "/livez",
        "/health?serializable=true",
        "/metrics",
        "/openapi.json",
    ] {
        assert_eq!(client.get(path).await.status, 200, "{path}");
    }
    assert_ne!(client.get("/ready").await.status, 401);
    assert_eq!(client.get("/nothing/here").await.status, 404);
    router.stop().await;
}

#[tokio::test]
async fn conditional_write_needs_read_access() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let batch = br#"{"ops":[{"delete":{"key":"a/k","if":{"value_equals":"guess"}}}]}"#;
    let response = send_as(&mut client, "write-only", "POST", "/v1/batch", batch).await;
    assert_eq!(response.json()["results"][0]["status"], 403, "{response:?}");
    router.stop().await;
}

#[tokio::test]
async fn revoked_token_is_rejected_on_open_connections() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let put = async |client: &mut TestClient| {
        send_as(client, "writer", "PUT", "/v1/kv/x", b"v")
            .await
            .status
    };
    assert_eq!(put(&mut client).await, 201);
    let mut remaining = rules(2);
    remaining
        .credentials
        .retain(|credential| credential.name != "writer");
    send_rules(&router, remaining);
    loop {
        match put(&mut client).await {
            204 => tokio::task::yield_now().await,
            401 => break,
            other => panic!("unexpected status: {other}"),
        }
    }
    let admin = send_as(&mut client, "admin", "GET", "/v1/kv/x", b"").await;
    assert_eq!(admin.status, 200, "other credentials are unaffected");
    router.stop().await;
}

#[tokio::test]
async fn rate_limited_principal_gets_retry_after() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let mut limited = rules(2);
    limited.credentials[1].limits.requests_per_second = 1;
    send_rules(&router, limited);
    let rejected = loop {
        let response = send_as(&mut client, "writer", "GET", "/v1/kv/x", b"").await;
        if response.status != 404 {
            break response;
        }
    };
    assert_eq!(
        (rejected.status, rejected.problem_code().as_str()),
        (429, "limit_exceeded")
    );
    let seconds = rejected
        .header("retry-after")
        .and_then(|text| text.parse::<u64>().ok());
    assert!(seconds.is_some_and(|seconds| seconds >= 1), "{rejected:?}");
    let other = send_as(&mut client, "reader", "GET", "/v1/kv/x", b"").await;
    assert_eq!(other.status, 404, "other credentials are unaffected");
    router.stop().await;
}

/// Sets the limits of `admin` and waits until the router has applied them. The same update revokes
/// the token `writer`, whose rejection shows that it has arrived.
async fn limit_admin(router: &TestRouter, client: &mut TestClient, limits: RateLimits) {
    let mut limited = rules(2);
    limited.credentials[0].limits = limits;
    limited
        .credentials
        .retain(|credential| credential.name != "writer");
    send_rules(router, limited);
    let status = async |client: &mut TestClient, name: &str| {
        let response = send_as(client, name, "HEAD", "/v1/kv", b"").await;
        response.status
    };
    while (
        status(client, "writer").await,
        status(client, "admin").await,
    ) != (401, 200)
    {
        tokio::task::yield_now().await;
    }
}

const STREAMED: [&str; 2] = [
    "authorization: Bearer admin",
    "accept: application/x-ndjson",
];

/// The first batch is admitted, but uses up the rate for 1,000 requests, so the second is rejected.
#[tokio::test]
async fn batch_counts_as_its_operations() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let limits = RateLimits {
        requests_per_second: 5,
        ..RateLimits::default()
    };
    limit_admin(&router, &mut client, limits).await;
    let batch = json!({"ops": vec![json!({"get": {"key": "k"}}); 1_000]}).to_string();
    for status in [200, 429] {
        assert_eq!(
            send_as(&mut client, "admin", "POST", "/v1/batch", batch.as_bytes())
                .await
                .status,
            status
        );
    }
}

#[tokio::test]
async fn concurrent_uploads_share_the_byte_limit() {
    let value = "A".repeat(100_000);
    let body = json!({"key": "YQ==", "value": value}).to_string();
    for line in ["PUT /v1/kv/a", "POST /v3/kv/put"] {
        let (_cluster, router, mut first) = start_with_auth().await;
        let limits = RateLimits {
            bytes_per_second: 1_000,
            ..RateLimits::default()
        };
        limit_admin(&router, &mut first, limits).await;

        // Both requests are admitted before either body arrives.
        let head = format!(
            "{line} HTTP/1.1\r\nhost: router\r\nauthorization: Bearer admin\r\n\
             expect: 100-continue\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let mut clients = [first, router.client().await];
        for client in &mut clients {
            client.write(head.as_bytes()).await;
            assert_eq!(client.read_response(false).await.status, 100);
        }
        for (client, expected) in clients.iter_mut().zip([200..300, 429..430]) {
            client.write(body.as_bytes()).await;
            let response = client.read_response(false).await;
            assert!(expected.contains(&response.status), "{line}: {response:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_is_slowed_down_to_the_byte_limit() {
    let mut limited = rules(1);
    limited.credentials[0].limits.bytes_per_second = 1_000;
    let (limiter, started) = (UserLimiter::default(), tokio::time::Instant::now());
    limiter.update(&limited, started);
    let limit_guard = limiter
        .begin(1, Some(1), RequestClass::Normal, started)
        .unwrap()
        .unwrap();
    let body = Body::stream(futures::stream::iter([Bytes::from(vec![0; 10_000])]));
    let body = with_limits(body, limit_guard, &Default::default());
    let sent = body.collect().await.unwrap().to_bytes();

    // The first second's worth of bytes passes at once, and the other 9,000 take 9 s.
    assert_eq!((sent.len(), started.elapsed().as_secs()), (10_000, 9));
}

#[tokio::test]
async fn denial_names_the_key_and_the_permission() {
    let (_cluster, _router, mut client) = start_with_auth().await;
    let denied = send_as(&mut client, "reader", "PUT", "/v1/kv/a/1", b"").await;
    assert!(
        denied
            .text()
            .contains(r#"write permission for the key \"a/1\""#),
        "{denied:?}"
    );
}

#[tokio::test]
async fn stream_counts_as_in_flight_until_it_ends() {
    let short_timeout = crate::Limits {
        attempt_timeout_ms: 50,
        ..crate::Limits::default()
    };
    let (cluster, router, mut first) = start_with_auth_and_limits(short_timeout).await;
    let mut second = router.client().await;
    let limits = RateLimits {
        concurrent_requests: 1,
        ..RateLimits::default()
    };
    limit_admin(&router, &mut second, limits).await;
    for key in 0..10 {
        cluster.put(format!("{key}").as_bytes(), b"v");
    }
    {
        // The first of two pages is served immediately; the second waits until the test clears the
        // faults.
        let mut state = cluster.state.lock();
        (state.page_rows, state.serve_first, state.requests) = (5, 1, 0);
    }
    cluster.fail_next((0..1_000).map(|_| Fault::Ignore));
    let stream = first.send("GET", "/v1/kv", &STREAMED, b"");
    let concurrent = async {
        while cluster.state.lock().requests < 2 {
            tokio::task::yield_now().await;
        }
        let rejected = second.send("HEAD", "/v1/kv", &STREAMED, b"").await;
        cluster.state.lock().faults.clear();
        rejected.status
    };
    let (stream, rejected) = tokio::join!(stream, concurrent);

    // The stream has ten rows and a final line.
    assert_eq!((stream.text().lines().count(), rejected), (11, 429));
    assert_eq!(
        second.send("HEAD", "/v1/kv", &STREAMED, b"").await.status,
        200
    );
    router.stop().await;
}

/// A secret sent by a client must not appear in any response.
#[tokio::test]
async fn responses_never_echo_a_token() {
    let (_cluster, router, mut client) = start_with_auth().await;
    let canary = "hf_canary0123456789";
    for header in [
        format!("authorization: Bearer {canary}"),
        format!("authorization: Basic {canary}"),
        format!("authorization: {canary}"),
    ] {
        let response = client.send("GET", "/v1/kv/x", &[&header], b"").await;
        assert_eq!(response.status, 401);
        assert!(!response.text().contains("canary"), "{response:?}");
    }
    router.stop().await;
}

#[tokio::test]
async fn connections_are_limited_per_principal() {
    let limits = crate::Limits {
        max_connections: 5,
        ..crate::Limits::default()
    };
    let (_cluster, router, mut first) = start_with_auth_and_limits(limits).await;
    let get = async |client: &mut TestClient, token: &str| {
        send_as(client, token, "GET", "/v1/kv/a/k", b"").await
    };
    assert_eq!(get(&mut first, "reader").await.status, 404);
    let mut second = router.client().await;
    let mut third = router.client().await;
    assert_eq!(get(&mut second, "reader").await.status, 404);
    let rejected = get(&mut third, "reader").await;
    assert_eq!(
        (
            rejected.status,
            rejected.problem_code().as_str(),
            rejected.header("connection")
        ),
        (429, "limit_exceeded", Some("close"))
    );
    assert!(rejected.header("retry-after").is_some());
    assert!(third.is_closed().await);
    let mut other = router.client().await;
    assert_eq!(
        get(&mut other, "writer").await.status,
        404,
        "another principal is admitted"
    );
    assert_eq!(
        get(&mut first, "reader").await.status,
        404,
        "existing connections keep working"
    );
    drop(second);
    let mut fourth = router.client().await;
    while get(&mut fourth, "reader").await.status == 429 {
        fourth = router.client().await;
    }
    assert_eq!(
        get(&mut fourth, "reader").await.status,
        404,
        "a connection was released"
    );
}

#[tokio::test]
async fn excess_http2_connection_is_closed() {
    let limits = crate::Limits {
        max_connections: 3,
        ..crate::Limits::default()
    };
    let (_cluster, router, mut first) = start_with_auth_and_limits(limits).await;
    let read = send_as(&mut first, "reader", "GET", "/v1/kv/a/k", b"").await;
    assert_eq!(read.status, 404);
    let mut second = http_protocol::connect_http2(&router).await;
    let request = Request::get("http://router/v1/kv/a/k")
        .header("authorization", "Bearer reader")
        .body(Full::default())
        .expect("valid request");
    let rejected = second
        .send_request(request)
        .await
        .expect("receive a response");
    assert_eq!(rejected.status(), 429);
    drop(rejected);
    let closed = async {
        while !second.is_closed() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), closed)
        .await
        .expect("the connection is closed");
}

#[tokio::test]
async fn idempotency_keys_are_scoped_to_their_principal() {
    let (_cluster, _router, mut client) = start_with_auth().await;

    // The put of `writer-a` is applied although it uses the same idempotency key. The second put of
    // `writer` is a retry, and gets the recorded 201.
    for (token, status) in [("writer", 201), ("writer-a", 204), ("writer", 201)] {
        let headers = [
            &format!("authorization: Bearer {token}"),
            "idempotency-key: 1",
        ];
        let response = client.send("PUT", "/v1/kv/a/k", &headers, token.as_bytes());
        assert_eq!(response.await.status, status, "{token}");
    }
}

#[tokio::test]
async fn tenants_leave_watches_and_connections_for_others() {
    let few_watches = Limits {
        max_watches: 4,
        ..Limits::default()
    };
    let few_connections = Limits {
        max_connections: 4,
        ..Limits::default()
    };
    for limits in [few_watches, few_connections] {
        let (_cluster, router, _client) = start_with_auth_and_limits(limits).await;
        let mut open = Vec::new();
        // Clients without a credential cannot hold the connections either.
        for _ in 0..4 {
            open.push(router.client().await);
        }

        // Of the four slots, one tenant gets two, all tenants together three, and an admin the
        // last.
        for (token, status) in [
            ("reader", 200),
            ("reader", 200),
            ("reader", 429),
            ("writer", 200),
            ("writer-a", 429),
            ("admin", 200),
        ] {
            let mut client = router.client().await;
            let response = send_as(&mut client, token, "GET", "/v1/watch?prefix=a/", b"").await;
            assert_eq!(response.status, status, "{token}");
            open.push(client);
        }
    }
}

#[tokio::test]
async fn tenant_cannot_use_all_body_memory() {
    let limits = Limits {
        max_value_bytes: 100_000,
        max_body_bytes_in_flight: 100_000,
        ..Limits::default()
    };
    let (cluster, router, _client) = start_with_auth_and_limits(limits).await;
    let value = vec![b'v'; 60_000];
    cluster.put(b"k", &value);
    for path in ["/v1/kv/k", "/v1/kv"] {
        for (token, status) in [("writer", 413), ("admin", 200)] {
            let response = send_as(&mut router.client().await, token, "GET", path, b"").await;
            assert_eq!(response.status, status, "{token} {path}");
        }
    }
}
