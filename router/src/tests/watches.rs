//! Tests of `GET /v1/watch` as seen by clients, over ranges that split, merge, move and compact
//! their history.

use holdfast_common::proto::history::ChangeKind;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;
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
    id: Option<String>,
    pub data: Value,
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
                let block = block.to_owned();
                let rest = rest.to_owned();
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

    /// Returns the next event other than a progress event.
    pub(super) async fn event(&mut self) -> SseEvent {
        loop {
            let event = self.next().await.expect("watch is still open");
            if event.name != "progress" {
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
    fn progress(revision: u64) -> Self {
        Self {
            name: "progress".to_owned(),
            id: Some(revision.to_string()),
            data: json!({"revision": revision.to_string()}),
        }
    }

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

/// Waits until the stores have exactly `count` subscriptions.
pub(super) async fn wait_for_subscriptions(cluster: &MockCluster, count: usize) {
    let open = || -> usize {
        cluster
            .state
            .lock()
            .feeds
            .subscribers
            .values()
            .map(|it| it.len())
            .sum()
    };
    while open() != count {
        holdfast_common::env::clock::sleep(std::time::Duration::from_millis(1)).await;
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
    assert_eq!(watcher.next().await, Some(SseEvent::progress(1)));
    cluster.write("b", "of no interest");
    cluster.put(b"a/\xff", b"one\ntwo");
    cluster.remove(&[b"a/\xff"], ChangeKind::Deleted);
    cluster.remove(&[b"a/0"], ChangeKind::Expired);
    let put = json!({
        "key_base64": "YS//", "value": "one\ntwo", "revision": "3", "create_revision": "3",
        "version": 1,
    });
    for expected in [
        ("put", put),
        ("delete", json!({"key_base64": "YS//", "revision": "4"})),
        ("expire", json!({"key": "a/0", "revision": "5"})),
    ] {
        let SseEvent { name, id, data } = watcher.event().await;
        assert_eq!(id.as_deref(), data["revision"].as_str());
        assert_eq!((&*name, data), expected);
    }

    let mut keys = WatchClient::start(&router, "start=a&end=c&keys_only=true", "").await;
    cluster.write("b", "a value");
    assert_eq!(
        keys.event().await.data,
        json!({"key": "b", "revision": "6", "create_revision": "2", "version": 2})
    );
    drop((watcher, keys));
    wait_for_subscriptions(&cluster, 0).await;
}

#[tokio::test]
async fn key_watch_delivers_previous_values() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.write("a", "1");
    let mut watcher = WatchClient::start(&router, "key=a&prev=true&from_revision=1", "").await;
    cluster.write("a\0", "another key");
    cluster.write("a", "2");
    cluster.remove(&[b"a"], ChangeKind::Deleted);
    assert_eq!(watcher.event().await.data.get("prev"), Some(&Value::Null));
    assert_eq!(
        watcher.event().await.data["prev"],
        json!({"key": "a", "value": "1", "revision": "1", "create_revision": "1", "version": 1})
    );
    assert_eq!(watcher.event().await.data["prev"]["value"], "2");
}

#[tokio::test]
async fn client_resumes_from_last_id_on_any_router() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.split("m", 2);
    let mut watcher = WatchClient::start(&router, "", "").await;
    for key in ["a", "z", "b"] {
        cluster.write(key, "");
    }
    let last = watcher.event().await.id.expect("event ID");
    cluster.remove(&[b"z", b"a", b"b"], ChangeKind::Deleted);

    let other = TestRouter::start_cold(Limits::default()).await;
    other.send_map(cluster.map());
    let header = format!("last-event-id: {last}\r\n");
    let mut resumed = WatchClient::start(&other, "from_revision=1", &header).await;
    // Changes with one revision have a single ID, on the last of them.
    for (key, id) in [
        ("z", Some("2")),
        ("b", Some("3")),
        ("a", None),
        ("b", None),
        ("z", Some("4")),
    ] {
        let event = resumed.event().await;
        assert_eq!((&event.data["key"], event.id.as_deref()), (&json!(key), id));
        assert_eq!(watcher.event().await, event);
    }
}

#[tokio::test]
async fn late_write_holds_up_only_the_watches_of_its_range() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.split("m", 2);
    let mut wide = WatchClient::start(&router, "", "").await;
    let mut narrow = WatchClient::start(&router, "prefix=a", "").await;
    cluster.set_leader(1, None);
    let late = cluster.state.lock().allocate();
    cluster.write("a", "");
    assert_eq!(narrow.changes(1).await, to_changes(&[("a", 2)]));
    let key = Key::new("z").expect("valid key");
    cluster.state.lock().put_at(&key, "".into(), 0, late);
    cluster.set_leader(1, Some(3));
    assert_eq!(wide.changes(2).await, to_changes(&[("z", 1), ("a", 2)]));
}

#[tokio::test]
async fn watch_survives_splits_merges_and_failover() {
    let (mut cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    let keys = ["a", "g", "n", "z"];
    let mut written = Vec::new();
    let mut received = Vec::new();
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
        written.push(cluster.write(key, ""));
        if step % 10 == 5 || step == 79 {
            received.extend(watcher.changes(written.len() - received.len()).await);
        }
    }
    assert_eq!(received, written);
}

#[tokio::test]
async fn stalled_store_fails_over() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watcher = WatchClient::start(&router, "", "").await;
    cluster.state.lock().feeds.stalled = Some(StoreId(1));
    cluster.set_leader(0, Some(2));
    cluster.write("a", "");
    assert_eq!(watcher.changes(1).await, to_changes(&[("a", 1)]));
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
        watcher.keepalives += usize::from(chunk.starts_with(b": keepalive\n"));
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

/// After an unsafe recovery, only the sequencer knows that the history is incomplete.
#[tokio::test]
async fn compacted_history_ends_watch_with_410() {
    for is_recovery in [false, true] {
        let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        cluster.set_leader(0, None);
        cluster.write("a", "");
        let compact = Revision(cluster.write("b", "").1);
        if is_recovery {
            cluster.state.lock().sequencer.compact = compact
        } else {
            cluster.state.lock().feeds.compacted = compact
        }
        cluster.set_leader(0, Some(2));
        let end = watcher.event().await;
        assert_eq!(
            (&*end.name, &end.data["code"]),
            ("end", &json!("compacted"))
        );
        assert_eq!(end.data["status"], 410);
        assert_eq!(watcher.next().await, None);
        wait_for_subscriptions(&cluster, 0).await;
    }
}

#[tokio::test]
async fn start_revision_must_be_retained() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let written = ["a", "b", "c"].map(|key| cluster.write(key, ""));
    cluster.state.lock().sequencer.compact = Revision(2);
    let mut client = router.client().await;
    for (from, expected) in [(1, (410, "compacted")), (5, (400, "future_revision"))] {
        let response = client.get(&format!("/v1/watch?from_revision={from}")).await;
        assert_eq!((response.status, &*response.problem_code()), expected);
    }
    let mut oldest = WatchClient::start(&router, "from_revision=2", "").await;
    assert_eq!(oldest.changes(2).await, written[1..]);
    let mut newest = WatchClient::start(&router, "from_revision=4", "").await;
    assert_eq!(newest.next().await, Some(SseEvent::progress(3)));
}

#[tokio::test]
async fn idle_watch_progresses_without_notices() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.state.lock().feeds.is_silent = true;
    let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
    assert_eq!(watcher.next().await, Some(SseEvent::progress(0)));
    cluster.write("b", "");
    assert_eq!(watcher.next().await, Some(SseEvent::progress(1)));
    let written = [cluster.write("a", "")];
    assert_eq!(watcher.changes(1).await, written);
}

/// The test router runs no periodic check.
#[tokio::test]
async fn rollback_ends_watch_before_any_event_or_progress() {
    for (loses_mark, next_key) in [(true, "a"), (false, "a"), (true, "b"), (false, "b")] {
        let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
        let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
        // A restart alone ends no watch.
        for process in 1..3 {
            cluster.state.lock().feeds.process = process;
            let written = [cluster.write("a", "")];
            assert_eq!(watcher.changes(1).await, written);
        }

        cluster.write(next_key, "");
        {
            let mut state = cluster.state.lock();
            state.feeds.process = 3;
            if loses_mark {
                state.sequencer.mark.timeline += 1;
            } else {
                state.history[1].key = Key::new("other").unwrap();
            }
        }
        let end = watcher.next().await.unwrap();
        assert_eq!(
            end.data["code"], "compacted",
            "{loses_mark} {next_key}: {end:?}"
        );
    }
}

#[tokio::test]
async fn large_values_are_encoded_in_pieces() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.put(b"a", &[0xff; 90_000]);
    let mut watcher = WatchClient::start(&router, "prev=true", "").await;
    let text = "\"\u{20ac}\n".repeat(20_000);
    cluster.write("a", &text);
    let data = watcher.event().await.data;
    assert!(data["value"] == text && data["prev"]["value_base64"] == "/".repeat(120_000));
}

#[tokio::test]
async fn watch_ends_when_credential_is_revoked() {
    let (cluster, router) = start_with_idle_timeout(SHORT_IDLE_TIMEOUT_MS).await;
    let mut reader = access::rules(1).credentials.remove(2);
    reader.user = "reader-a".into();
    let rules = |version, credentials| {
        let rules = AccessRules {
            credentials,
            ..access::rules(version)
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
    let requests_before = cluster.state.lock().requests;
    for query in [
        "limit=1",
        "prefix=a&start=b",
        "start=b&end=a",
        "start=b&end=b",
        "keys_only=maybe",
        "key=",
        "key=a&prefix=a",
        "prev=maybe",
        "from_revision=",
        "from_revision=-1",
        "after=1",
        "timeout_ms=0",
    ] {
        let response = client.get(&format!("/v1/watch?{query}")).await;
        let rejected = (response.status, response.problem_code());
        assert_eq!(rejected, (400, "invalid_parameter".to_owned()), "{query}");
    }
    let with_header = client
        .send("GET", "/v1/watch", &["last-event-id: another"], b"")
        .await;
    assert_eq!(with_header.status, 400);
    assert_eq!(with_header.problem_code(), "invalid_header");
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
    cluster.state.lock().sequencer.is_down = true;
    assert_eq!(
        try_watch(&mut client).await,
        (503, "unavailable".to_owned())
    );
    cluster.state.lock().sequencer.is_down = false;
    let _watcher = WatchClient::start(&router, "", "").await;
    assert_eq!(try_watch(&mut client).await, (429, "overloaded".to_owned()));
}
