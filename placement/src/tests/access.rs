//! Tests of credential management and authentication in the admin API.

use futures::StreamExt;
use holdfast_common::proto::access::{
    AccessChange, AccessError, AccessUpdate, Authenticator, ChangeAccessRequest, Proof,
};
use holdfast_common::security::acl::hash_token;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::*;

/// Sends a request with a bearer token to member `i`.
pub(super) async fn request_with_token(
    placement: &TestPlacement,
    i: usize,
    token: &str,
    (method, path): (Method, &str),
    body: Value,
) -> (StatusCode, Value) {
    let url = format!("http://{}{path}", placement.configs[i].http);
    let mut request = placement.http.request(method, url).bearer_auth(token);
    if !body.is_null() {
        request = request.json(&body);
    }
    let response = request.send().await.expect("send request");
    let status = response.status();
    (status, response.json().await.unwrap_or(Value::Null))
}

pub(super) async fn create_token(
    placement: &TestPlacement,
    i: usize,
    admin_token: &str,
    name: &str,
    role: &str,
) -> String {
    let body = json!({"name": name, "role": role});
    let (status, created) = request_with_token(
        placement,
        i,
        admin_token,
        (Method::POST, "/v1/tokens"),
        body,
    )
    .await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    created["token"]
        .as_str()
        .expect("token in response")
        .to_owned()
}

/// Creates the first token, which turns authentication on, and returns it.
pub(super) async fn create_first_admin(placement: &TestPlacement) -> String {
    let reader = json!({"name": "reader", "role": "read-only"});
    let (status, problem) = placement.post(0, "/v1/tokens", reader).await;
    assert_eq!(
        status,
        StatusCode::CONFLICT,
        "the first credential must be an admin: {problem}"
    );
    let admin = json!({"name": "root", "role": "admin"});
    let (status, created) = placement.post(0, "/v1/tokens", admin).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    created["token"]
        .as_str()
        .expect("token in response")
        .to_owned()
}

/// The holder of a stolen token starts a request, and delays its body until the token is revoked.
/// The request must not create a new token then.
#[tokio::test]
async fn token_revoked_before_the_body_arrives_is_rejected() {
    let placement = TestPlacement::started(1).await;
    let root = create_first_admin(&placement).await;
    let stolen = create_token(&placement, 0, &root, "stolen", "admin").await;
    let body = json!({"name": "permanent", "role": "admin"}).to_string();
    let head = format!(
        "POST /v1/tokens HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {stolen}\r\n\
         expect: 100-continue\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let socket = tokio::net::TcpStream::connect(placement.configs[0].http.as_str()).await;
    let (reader, mut writer) = socket.unwrap().into_split();
    let mut lines = BufReader::new(reader).lines();
    let mut next_line = async || lines.next_line().await.unwrap().unwrap();
    writer.write_all(head.as_bytes()).await.unwrap();
    assert_eq!(next_line().await, "HTTP/1.1 100 Continue");
    assert_eq!(next_line().await, "");
    let revoke = (Method::DELETE, "/v1/tokens/2");
    let (status, _) = request_with_token(&placement, 0, &root, revoke, Value::Null).await;
    assert!(status.is_success(), "{status}");
    writer.write_all(body.as_bytes()).await.unwrap();
    assert_eq!(next_line().await, "HTTP/1.1 401 Unauthorized");
}

/// Waits until a member requires credentials.
async fn wait_for_auth(placement: &TestPlacement, i: usize) {
    wait_until("a member to require credentials", async || {
        let response = placement.request(i, Method::GET, "/v1/cluster", None).await;
        response.is_some_and(|(status, _)| status == StatusCode::UNAUTHORIZED)
    })
    .await;
}

#[tokio::test]
async fn first_token_enables_auth_everywhere_across_restarts() {
    let mut placement = TestPlacement::started(3).await;
    let root = create_first_admin(&placement).await;
    for i in 0..3 {
        wait_for_auth(&placement, i).await;
        let (status, _) = request_with_token(
            &placement,
            i,
            &root,
            (Method::GET, "/v1/cluster"),
            Value::Null,
        )
        .await;
        assert_eq!(status, StatusCode::OK, "every member accepts the token");
        for (token, expected) in [(root.as_str(), 200), ("hf_unknown", 401)] {
            for path in ["/v1/readiness", "/v1/targets"] {
                let request = (Method::GET, path);
                let (status, _) =
                    request_with_token(&placement, i, token, request, Value::Null).await;
                assert_eq!(status, expected);
            }
        }
        for path in ["/health", "/livez", "/metrics", "/openapi.json"] {
            let response = placement.request(i, Method::GET, path, None).await;
            assert_eq!(response.expect("send request").0, StatusCode::OK, "{path}");
        }
    }
    for i in 0..3 {
        placement.kill(i).await;
    }

    // A member that has not reached a leader cannot know the current rules.
    placement.start(0);
    wait_until("the rules to be reported as stale", async || {
        let response = placement
            .request(0, Method::GET, "/v1/readiness", None)
            .await;
        response.is_some_and(|(_, body)| body.to_string().contains("stale"))
    })
    .await;
    let launcher = placement.get(0, "/api/control/nodes").await;
    assert!(launcher.to_string().contains("stale"), "{launcher}");

    for i in 1..3 {
        placement.start(i);
    }
    for i in 0..3 {
        wait_for_auth(&placement, i).await;
    }
    wait_until("the token to be accepted again", async || {
        let response = request_with_token(
            &placement,
            1,
            &root,
            (Method::GET, "/v1/tokens"),
            Value::Null,
        )
        .await;
        response.0 == StatusCode::OK
    })
    .await;
    for i in 0..3 {
        placement.stop(i).await;
    }
}

#[tokio::test]
async fn certificate_credential_requires_tls() {
    let placement = TestPlacement::started(1).await;
    let request = json!({"name": "ops", "role": "admin", "certificate": "ops"});
    let (status, problem) = placement.post(0, "/v1/tokens", request).await;
    assert_eq!(status, StatusCode::CONFLICT, "{problem}");
    let auth = placement.get(0, "/v1/auth").await;
    assert_eq!(
        auth,
        json!({"required": false, "credentials": 0}),
        "authentication stays disabled"
    );
}

#[tokio::test]
async fn roles_are_enforced_and_tokens_are_shown_once() {
    let mut placement = TestPlacement::started(1).await;
    let root = create_first_admin(&placement).await;
    let reader = create_token(&placement, 0, &root, "reader", "read-only").await;
    let writer = create_token(&placement, 0, &root, "writer", "read-write").await;
    let split = json!({"key": "m"});
    let cases = [
        (Method::GET, "/v1/cluster", Value::Null, true),
        (Method::GET, "/v1/ranges", Value::Null, true),
        (Method::GET, "/v1/auth", Value::Null, true),
        (Method::GET, "/v1/tokens", Value::Null, false),
        (
            Method::POST,
            "/v1/tokens",
            json!({"name": "x", "role": "admin"}),
            false,
        ),
        (Method::DELETE, "/v1/tokens/1", Value::Null, false),
        (Method::PUT, "/v1/auth", json!({"required": false}), false),
        (
            Method::PATCH,
            "/v1/config",
            json!({"split_bytes": 1}),
            false,
        ),
        (Method::POST, "/v1/ranges/split", split, false),
        (Method::POST, "/v1/stores/1/drain", Value::Null, false),
        (
            Method::POST,
            "/api/control/stop/store-1",
            Value::Null,
            false,
        ),
    ];
    for (method, path, body, allowed) in cases {
        for token in [&reader, &writer] {
            let (status, response) =
                request_with_token(&placement, 0, token, (method.clone(), path), body.clone())
                    .await;
            assert_eq!(
                status != StatusCode::FORBIDDEN,
                allowed,
                "{method} {path}: {response}"
            );
        }
        let (status, _) =
            request_with_token(&placement, 0, "hf_nobodys", (method.clone(), path), body).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{method} {path}");
    }
    let scoped = json!({"name": "scoped", "role": "read-only", "prefixes": ["a/"]});
    let (_, scoped) =
        request_with_token(&placement, 0, &root, (Method::POST, "/v1/tokens"), scoped).await;
    let scoped = scoped["token"].as_str().expect("token in response");
    let (status, _) = request_with_token(
        &placement,
        0,
        scoped,
        (Method::GET, "/v1/ranges"),
        Value::Null,
    )
    .await;
    assert_eq!(status, StatusCode::FORBIDDEN, "range bounds are keys");

    let (_, listed) = request_with_token(
        &placement,
        0,
        &root,
        (Method::GET, "/v1/tokens"),
        Value::Null,
    )
    .await;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(4));
    let listed = listed.to_string();
    for secret in [&root, &reader, &writer] {
        assert!(!listed.contains(secret.as_str()), "{listed}");
    }
    let (status, _) = request_with_token(
        &placement,
        0,
        &root,
        (Method::DELETE, "/v1/tokens/1"),
        Value::Null,
    )
    .await;
    assert_eq!(status, StatusCode::CONFLICT, "the last admin");
    let (status, _) = request_with_token(
        &placement,
        0,
        &root,
        (Method::DELETE, "/v1/tokens/77"),
        Value::Null,
    )
    .await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    placement.stop(0).await;
}

#[tokio::test]
async fn routers_receive_credential_changes() {
    let mut placement = TestPlacement::started(3).await;
    let mut updates = placement.client().watch_access();
    let mut next_rules = async |description: &str| loop {
        let next = clock::timeout(TIMEOUT, updates.next())
            .await
            .expect(description);
        if let AccessUpdate::Rules(next_rules) = next.expect("the stream never ends") {
            return next_rules;
        }
    };
    let open = next_rules("the rules").await;
    assert!(!open.auth_required && open.credentials.is_empty());
    let root = create_first_admin(&placement).await;
    let first = next_rules("the first token").await;
    assert!(first.auth_required);
    assert_eq!(
        first.credentials[0].authenticator,
        Authenticator::Token(hash_token(&root))
    );
    create_token(&placement, 0, &root, "reader", "read-only").await;
    assert_eq!(next_rules("the second token").await.credentials.len(), 2);
    let revoke = (Method::DELETE, "/v1/tokens/2");
    let (status, _) = request_with_token(&placement, 0, &root, revoke, Value::Null).await;
    assert_eq!(status, StatusCode::NO_CONTENT);
    assert_eq!(next_rules("the revocation").await.credentials.len(), 1);
    // Kill the member that serves the stream. Another member takes over.
    let (_, cluster) = request_with_token(
        &placement,
        0,
        &root,
        (Method::GET, "/v1/cluster"),
        Value::Null,
    )
    .await;
    let is_leader = |config: &Config| cluster["leader"] == config.name.as_str();
    let leader = placement.configs.iter().position(is_leader);
    placement.kill(leader.expect("a leader")).await;
    assert_eq!(
        next_rules("the rules from the new leader")
            .await
            .credentials
            .len(),
        1
    );
    for i in (0..3).filter(|i| Some(*i) != leader) {
        placement.stop(i).await;
    }
}

#[tokio::test]
async fn change_from_a_router_needs_a_current_admin() {
    let placement = TestPlacement::started(1).await;
    let root = create_first_admin(&placement).await;
    let reader = create_token(&placement, 0, &root, "reader", "read-only").await;
    let client = placement.client();
    for (token, is_allowed) in [("revoked", false), (&reader, false), (&root, true)] {
        let request = ChangeAccessRequest {
            change: AccessChange::SetRequired(false),
            nonce: 7,
            client: Proof::Presented(Authenticator::Token(hash_token(token))),
        };
        let method = holdfast_common::proto::method::PLACEMENT_CHANGE_ACCESS;
        let result: Result<u64, AccessError> = client
            .call(method, &request, clock::now() + TIMEOUT)
            .await
            .unwrap();
        assert_eq!(result.is_ok(), is_allowed);
    }
}

/// Authentication is off in the cluster, but one follower is configured to require it. A follower
/// normally leaves a token that it does not know to the leader. This leader would ignore a login
/// token (`hf_login_`) and admit the request, so the follower must reject it itself.
#[tokio::test]
async fn member_that_requires_a_credential_relays_no_anonymous_client() {
    let mut placement = TestPlacement::started(3).await;
    let follower = (placement.leader().await + 1) % 3;
    placement.stop(follower).await;
    placement.configs[follower].auth = true;
    placement.start(follower);
    wait_until("the follower to be ready", async || {
        let ready = placement
            .request(follower, Method::GET, "/ready", None)
            .await;
        ready.is_some_and(|(status, _)| status == StatusCode::OK)
    })
    .await;

    for path in ["/v1/users", "/router/v1/kv/a"] {
        let route = (Method::GET, path);
        let (status, _) =
            request_with_token(&placement, follower, "hf_login_x", route, Value::Null).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{path}");
    }
    for i in 0..3 {
        placement.stop(i).await;
    }
}
