//! Tests of `GET /v1/watch` as seen by clients, over ranges that split, merge, move and compact
//! their history.

use holdfast_common::proto::access::{Authenticator, Credential, Permission};
use holdfast_common::proto::feed::ChangeKind;
use holdfast_common::security::acl::hash_token;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use super::http_client::TestResponse;
use super::*;

/// A client that reads a server-sent event stream.
pub(super) struct WatchClient {
    client: TestClient,
    head: TestResponse,
    buffer: String,
    /// Number of keepalive comments received.
    keepalives: usize,
}

/// One server-sent event.
#[derive(Debug, Default, PartialEq)]
pub(super) struct SseEvent {
    name: String,
    pub id: Option<String>,
    data: Value,
}

impl WatchClient {
    pub(super) async fn start(router: &TestRouter, query: &str, headers: &str) -> Self {
        let mut client = router.client().await;
        let request = format!("GET /v1/watch?{query} HTTP/1.1\r\nhost: router\r\n{headers}\r\n");
        client.write(request.as_bytes()).await;
        let head = client.read_response(true).await;
        assert_eq!(head.status, 200, "{head:?}");
        Self {
            client,
            head,
            buffer: String::new(),
            keepalives: 0,
        }
    }

    /// Returns the next event, or `None` at the end of the response.
    pub(super) async fn next(&mut self) -> Option<SseEvent> {
        loop {
            while let Some((block, rest)) = self.buffer.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.buffer = rest;
                if !block.starts_with(':') {
                    return Some(SseEvent::parse(&block));
                }
                self.keepalives += 1;
            }
            let chunk = self.client.read_chunk().await?;
            self.buffer.push_str(str::from_utf8(&chunk).expect("text"));
        }
    }

    /// Returns the next event that is not just an ID.
    async fn event(&mut self) -> SseEvent {
        loop {
            let event = self.next().await.expect("watch is still open");
            if !event.name.is_empty() {
                return event;
            }
        }
    }

    /// Reads `count` changes and returns the key and revision of each.
    pub(super) async fn changes(&mut self, count: usize) -> Vec<(String, u64)> {
        let mut changes = Vec::new();
        for _ in 0..count {
            let SseEvent { data, .. } = self.event().await;
            let text = |name: &str| data[name].as_str().expect("text").to_owned();
            changes.push((
                text("key"),
                text("revision").parse().expect("numeric revision"),
            ));
        }
        changes
    }
}

impl SseEvent {
    fn parse(block: &str) -> Self {
        let mut event = Self::default();
        for line in block.lines() {
            match line.split_once(": ").expect("SSE field") {
                ("event", name) => event.name = name.to_owned(),
                ("id", id) => event.id = Some(id.to_owned()),
                ("data", data) => event.data = serde_json::from_str(data).expect("JSON"),
                other => panic!("unknown SSE field: {other:?}"),
            }
        }
        event
    }
}

/// Starts a mock cluster and a router with the given client idle timeout.
pub(super) async fn start_with_idle_timeout(idle_timeout_ms: u64) -> (MockCluster, TestRouter) {
    let limits = Limits {
        idle_timeout_ms,
        ..Limits::default()
    };
    let (cluster, router, _) = start_with(limits).await;
    (cluster, router)
}

pub(super) const LONG_IDLE_TIMEOUT_MS: u64 = 75_000;

/// Keepalives are sent at a third of this interval.
const SHORT_IDLE_TIMEOUT_MS: u64 = 900;

fn to_changes(changes: &[(&str, u64)]) -> Vec<(String, u64)> {
    let change = |(key, revision): &(&str, u64)| ((*key).to_owned(), *revision);
    changes.iter().map(change).collect()
}

/// Waits until exactly `streams` feed streams are open.
pub(super) async fn wait_for_open_streams(cluster: &MockCluster, streams: usize) {
    while cluster.state.lock().feeds.open != streams {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn changes_after_response_head_are_delivered() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.write("a/0", "before");
    let mut watcher = WatchClient::start(&router, "prefix=a%2F", "").await;
    for (name, value) in [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-store"),
        ("x-accel-buffering", "no"),
    ] {
        assert_eq!(watcher.head.header(name), Some(value));
    }
    let first = watcher.next().await.expect("event ID");
    assert!(first.id.is_some() && first.name.is_empty());
    cluster.write("b", "of no interest");
    cluster.write("a/1", "one\ntwo");
    cluster.change(&[b"a/\xff"], ChangeKind::Deleted);
    cluster.change(&[b"a/1"], ChangeKind::Expired);
    let mut events = Vec::new();
    for _ in 0..3 {
        let SseEvent { name, id, data } = watcher.event().await;
        assert!(id.is_some());
        events.push((name, data));
    }
    let expected = [
        (
            "put",
            json!({"key": "a/1", "value": "one\ntwo", "revision": "3"}),
        ),
        ("delete", json!({"key_base64": "YS//", "revision": "4"})),
        ("expire", json!({"key": "a/1", "revision": "5"})),
    ];
    assert_eq!(events, expected.map(|(name, data)| (name.to_owned(), data)));

    let mut keys = WatchClient::start(&router, "start=a&end=c&keys_only=true", "").await;
    cluster.write("b", "a value");
    assert_eq!(
        keys.event().await.data,
        json!({"key": "b", "revision": "6"})
    );
    drop((watcher, keys));
    wait_for_open_streams(&cluster, 0).await;
}

#[tokio::test]
async fn client_resumes_from_last_id_on_any_router() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.split("m", 2);
    let mut watcher = WatchClient::start(&router, "prefix=", "").await;
    let first_id = watcher
        .next()
        .await
        .and_then(|event| event.id)
        .expect("event ID");
    cluster.write("a", "1");
    let last = watcher.event().await.id.expect("event ID");
    cluster.write("z", "2");
    // Changes with one revision have a single ID, on the last of them.
    cluster.change(&[b"b", b"c", b"d"], ChangeKind::Deleted);
    drop(watcher);

    let other = TestRouter::start_cold(Limits::default()).await;
    other.send_map(cluster.map());
    let header = format!("last-event-id: {last}\r\n");
    let mut watcher = WatchClient::start(&other, "prefix=", &header).await;
    assert!(
        watcher
            .next()
            .await
            .is_some_and(|first| first.name.is_empty())
    );
    let (mut ids, mut changes) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let SseEvent { id, data, .. } = watcher.event().await;
        changes.push(data["key"].as_str().expect("valid key").to_owned());
        ids.push(id.is_some());
    }
    // There is no ordering across ranges.
    let z = changes
        .iter()
        .position(|key| key == "z")
        .expect("change was delivered");
    assert!(ids.remove(z) && changes.remove(z) == "z");
    assert_eq!(changes, ["b", "c", "d"]);
    assert_eq!(ids, [false, false, true]);

    let mut watcher = WatchClient::start(&router, &format!("prefix=&after={first_id}"), "").await;
    let mut all = watcher.changes(5).await;
    all.sort();
    assert_eq!(
        all,
        to_changes(&[("a", 1), ("b", 3), ("c", 3), ("d", 3), ("z", 2)])
    );
}

#[tokio::test]
async fn watch_survives_splits_merges_and_failover() {
    let (mut cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    let keys = ["a", "g", "n", "z"];
    let (mut written, mut received) = (Vec::new(), Vec::new());
    for step in 0..80 {
        match step {
            10 => cluster.split("m", 2),
            20 => cluster.split("f", 3),
            30 => cluster.set_leader(0, Some(3)),
            40 => cluster.merge_all(1),
            50 => {
                cluster.set_leader(0, None);
                cluster.kill(1).await;
                cluster.set_leader(0, Some(2));
            }
            60 => cluster.split("t", 3),
            70 => cluster.merge_all(3),
            _ => {}
        }
        let key = keys[step % keys.len()];
        written.push((key.to_owned(), cluster.write(key, "")));
        if step % 10 == 5 || step == 79 {
            received.extend(watcher.changes(written.len() - received.len()).await);
        }
    }
    for key in keys {
        let changes = received.iter().filter(|(of, _)| of == key);
        let revisions = changes.map(|(_, revision)| revision);
        assert!(revisions.is_sorted(), "{key}: {received:?}");
    }
    received.sort_by_key(|(_, revision)| *revision);
    assert_eq!(received, written);
    // One range remains, and a single stream delivers its atomic changes.
    wait_for_open_streams(&cluster, 1).await;
    cluster.change(&[b"a", b"n", b"z"], ChangeKind::Deleted);
    assert_eq!(
        watcher.changes(3).await,
        to_changes(&[("a", 81), ("n", 81), ("z", 81)])
    );
}

/// Of two ranges that merge, one was delivered further and retains no earlier history.
#[tokio::test]
async fn resume_after_merge_uses_each_side_position() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.split("m", 2);
    let mut watcher = WatchClient::start(&router, "", "").await;
    for key in ["a", "z", "z"] {
        cluster.write(key, "");
    }
    watcher.changes(2).await;
    let last = watcher.event().await.id.expect("event ID");
    drop(watcher);
    cluster.merge_all(3);
    let right = Span::new("m", "").expect("valid span");
    cluster.state.lock().feeds.compacted = vec![(right, Revision(3))];
    cluster.write("b", "");
    let mut watcher = WatchClient::start(&router, &format!("after={last}"), "").await;
    cluster.write("c", "");
    assert_eq!(watcher.changes(2).await, to_changes(&[("b", 4), ("c", 5)]));
}

#[tokio::test]
async fn stalled_stream_fails_over() {
    let (cluster, router) = start_with_idle_timeout(SHORT_IDLE_TIMEOUT_MS).await;
    cluster.state.lock().feeds.stalled_streams = 1;
    let mut watcher = WatchClient::start(&router, "", "").await;
    cluster.write("a", "");
    assert_eq!(watcher.changes(1).await, to_changes(&[("a", 1)]));
    let state = cluster.state.lock();
    let others = state
        .feeds
        .requests
        .iter()
        .filter(|(store, _)| *store != StoreId(1));
    assert!(
        others.count() > 0,
        "other replicas should be asked for the leader"
    );
}

#[tokio::test]
async fn idle_watch_is_kept_alive() {
    let (cluster, router) = start_with_idle_timeout(SHORT_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    // The watch waits for a range that has no leader.
    cluster.set_leader(0, None);
    cluster.write("a", "");
    while watcher.keepalives < 5 {
        let chunk = watcher.client.read_chunk().await.expect("keepalive");
        watcher.keepalives += usize::from(chunk.starts_with(b":"));
    }
    cluster.set_leader(0, Some(2));
    assert_eq!(watcher.changes(1).await, to_changes(&[("a", 1)]));
}

/// An HTTP/2 ping alone would not keep the connection open.
#[tokio::test]
async fn keepalives_hold_http2_connection_open() {
    const TIMEOUT_MS: u64 = 2_400;
    let limits = Limits {
        idle_timeout_ms: TIMEOUT_MS,
        header_timeout_ms: TIMEOUT_MS,
        ..Limits::default()
    };
    let (_cluster, router, _client) = start_with(limits).await;
    let mut sender = http_protocol::connect_http2(&router).await;
    let request = Request::get("http://router/v1/watch").body(Full::default());
    let response = sender.send_request(request.expect("valid request")).await;
    let mut body = response.expect("response").into_body();
    // Keepalives are a third of the timeout apart.
    let mut keepalives = 0;
    while keepalives < 4 {
        let frame = body.frame().await.expect("response stream is open");
        let frame = frame.expect("connection is open").into_data();
        keepalives += usize::from(frame.expect("data").starts_with(b":"));
    }
}

#[tokio::test]
async fn compacted_history_ends_watch_with_410() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    let first_id = watcher
        .next()
        .await
        .and_then(|event| event.id)
        .expect("event ID");
    cluster.set_leader(0, None);
    // A second feed request shows that the first stream has ended.
    while cluster.state.lock().feeds.requests.len() < 2 {
        tokio::task::yield_now().await;
    }
    cluster.write("a", "");
    cluster.state.lock().feeds.compacted = vec![(Span::everything(), Revision(1))];
    cluster.set_leader(0, Some(2));
    let end = watcher.event().await;
    assert_eq!(
        (&*end.name, &end.data["code"]),
        ("end", &json!("compacted"))
    );
    assert_eq!(end.data["status"], 410);
    assert_eq!(watcher.next().await, None);

    let mut client = router.client().await;
    let late = client.get(&format!("/v1/watch?after={first_id}")).await;
    assert_eq!(
        (late.status, late.problem_code().as_str()),
        (410, "compacted")
    );
    wait_for_open_streams(&cluster, 0).await;
}

/// The watched keys rarely change, but other keys in their range do.
#[tokio::test]
async fn last_id_covers_all_progress() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
    assert!(watcher.next().await.is_some_and(|first| first.id.is_some()));
    let revision = Revision(cluster.write("b", ""));
    let compact =
        |through| cluster.state.lock().feeds.compacted = vec![(Span::everything(), through)];
    while cluster.state.lock().feeds.sent_through < revision {
        tokio::task::yield_now().await;
    }
    compact(revision.next());
    let last = watcher.next().await.expect("an ID before the end event");
    assert_eq!(watcher.event().await.name, "end");
    compact(revision);
    let after = format!("prefix=a&after={}", last.id.expect("event ID"));
    WatchClient::start(&router, &after, "").await;
}

/// Changes that a slow client has not read are retained by the range, not buffered by the router.
#[tokio::test]
async fn slow_client_receives_all_changes() {
    // More than the socket buffers hold.
    const CHANGES: usize = 128;
    let value = "x".repeat(256 * 1024);
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    let mut written = Vec::new();
    for key in 0..CHANGES {
        let key = format!("{key:03}");
        let revision = cluster.write(&key, &value);
        written.push((key, revision));
    }
    wait_for_open_streams(&cluster, 0).await;
    assert_eq!(watcher.changes(CHANGES).await, written);
}

#[tokio::test]
async fn watch_ends_when_credential_is_revoked() {
    let (cluster, router) = start_with_idle_timeout(SHORT_IDLE_TIMEOUT_MS).await;
    let reader = Credential {
        id: 1,
        name: "reader".to_owned(),
        authenticator: Authenticator::Token(hash_token("reader")),
        permission: Permission::ReadOnly,
        prefixes: vec![b"a/".to_vec()],
        expires_ms: None,
        created_ms: 0,
        limits: holdfast_common::proto::access::RateLimits::default(),
    };
    let rules = |version, credentials| {
        let required = true;
        let rules = AccessRules {
            version,
            auth_required: required,
            credentials,
        };
        router
            .rules
            .send(AccessUpdate::Rules(rules))
            .expect("router is running");
    };
    rules(1, vec![reader]);
    let mut client = router.client().await;
    let credential = "authorization: Bearer reader";
    while client
        .send("HEAD", "/v1/kv?prefix=a/", &[credential], b"")
        .await
        .status
        != 200
    {
        tokio::task::yield_now().await;
    }
    let rejected = client
        .send("GET", "/v1/watch?prefix=a", &[credential], b"")
        .await;
    assert_eq!(
        (rejected.status, rejected.problem_code().as_str()),
        (403, "forbidden")
    );
    let mut watcher = WatchClient::start(&router, "prefix=a/", &format!("{credential}\r\n")).await;
    cluster.write("a/1", "");
    assert_eq!(watcher.event().await.name, "put");
    rules(2, Vec::new());
    let end = watcher.event().await;
    assert_eq!(
        (&*end.name, &end.data["code"]),
        ("end", &json!("unauthenticated"))
    );
    assert_eq!(watcher.next().await, None);
}

#[tokio::test]
async fn shutdown_ends_watches() {
    let (_cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    router.shutdown.cancel();
    assert!(watcher.next().await.is_some_and(|first| first.id.is_some()));
    assert_eq!(watcher.next().await, None);
    router.stop().await;
}

#[tokio::test]
async fn invalid_watch_parameters_are_rejected() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut client = router.client().await;
    let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
    let id = watcher
        .next()
        .await
        .and_then(|event| event.id)
        .expect("event ID");
    let requests_before = cluster.state.lock().requests;
    for query in [
        "limit=1",
        "prefix=a&start=b",
        "start=b&end=a",
        "start=b&end=b",
        "keys_only=maybe",
        "after=",
        "after=nonsense",
        &format!("prefix=b&after={id}"),
        "timeout_ms=0",
    ] {
        let response = client.get(&format!("/v1/watch?{query}")).await;
        let rejected = (response.status, response.problem_code());
        assert_eq!(rejected, (400, "invalid_parameter".to_owned()), "{query}");
    }
    let both = format!("/v1/watch?prefix=a&after={id}");
    let with_header = client
        .send("GET", &both, &["last-event-id: another"], b"")
        .await;
    assert_eq!(with_header.status, 400);
    assert_eq!(client.send("HEAD", "/v1/watch", &[], b"").await.status, 405);
    assert_eq!(cluster.state.lock().requests, requests_before);
}

#[tokio::test]
async fn watch_start_failure_reports_reason() {
    let limits = Limits {
        max_watches: 1,
        ..Limits::default()
    };
    let (cluster, router, mut client) = start_with(limits).await;
    let try_watch = async |client: &mut TestClient| {
        let response = client.get("/v1/watch?timeout_ms=100").await;
        (response.status, response.problem_code())
    };
    cluster.set_leader(0, None);
    assert_eq!(
        try_watch(&mut client).await,
        (503, "unavailable".to_owned())
    );
    cluster.set_leader(0, Some(1));
    let watcher = WatchClient::start(&router, "", "").await;
    assert_eq!(try_watch(&mut client).await, (429, "overloaded".to_owned()));
    drop(watcher);
    wait_for_open_streams(&cluster, 0).await;
    for bound in 0..256 {
        cluster.split(&format!("{bound:03}"), 1);
    }
    router.send_map(cluster.map());
    while client.get("/status").await.json()["ranges"] != 257 {
        tokio::task::yield_now().await;
    }
    assert_eq!(
        try_watch(&mut client).await,
        (400, "invalid_parameter".to_owned())
    );
}
