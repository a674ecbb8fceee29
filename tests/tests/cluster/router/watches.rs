//! Tests of `GET /v1/watch` as seen by clients, over ranges that split, merge, move and compact
//! their history.
//!
//! A proxy between the router and the stores injects faults, which the tests set through
//! `cluster.traffic()`. A `Rewrite` replaces the stores' responses.
//!
//! For each watched span, the router has a *subscription* on the stores, which send a *notice* when
//! the span changes. The router also *polls* them periodically (`docs/internals/watches.md`).

use bytes::Bytes;
use h2::client::SendRequest;
use holdfast_common::env::tcp::TcpStream;
use holdfast_common::proto::feed::{FeedPage, FeedRequest, FeedResponse, PollResponse};
use holdfast_common::proto::sequencer::{self, Request};
use holdfast_common::proto::{self, kv, method};
use holdfast_common::types::revision::Revision;

use super::cluster::ip_of;
use super::proxy::{Rewrite, decode};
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

/// Starts a router with the given client idle timeout.
async fn start_with_idle_timeout(cluster: &TestCluster, idle_timeout_ms: u64) -> TestRouter {
    let limits = Limits {
        idle_timeout_ms,
        ..Limits::default()
    };
    cluster.router(limits).await
}

/// Opens an HTTP/2 connection whose streams have a flow-control window of `window_bytes`.
pub(super) async fn connect_http2(router: &TestRouter, window_bytes: u32) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(router.address).await.expect("connect");
    let (client, connection) = h2::client::Builder::new()
        .initial_window_size(window_bytes)
        .initial_connection_window_size(1 << 20)
        .handshake(socket)
        .await
        .expect("HTTP/2 handshake");
    tokio::spawn(connection);
    client.ready().await.expect("connection is open")
}

/// Keepalives are sent at a third of this interval.
const SHORT_IDLE_TIMEOUT_MS: u64 = 900;

/// Waits until the stores have exactly `count` subscriptions.
pub(super) async fn wait_for_subscriptions(cluster: &TestCluster, count: usize) {
    let open = || cluster.traffic().subscribers.values().flatten().count();
    wait_until(|| open() == count).await;
}

#[test]
fn changes_after_response_head_are_delivered() {
    simulate(async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let expiring = cluster
            .client()
            .await
            .put("/v1/kv/a/0?ttl=1", b"before")
            .await;
        assert_eq!(expiring.status, 201);
        let start = cluster.revision().await;
        let mut watcher = WatchClient::start(&router, "prefix=a%2F", "").await;
        for (name, value) in [
            ("content-type", "text/event-stream"),
            ("cache-control", "no-store"),
            ("x-accel-buffering", "no"),
        ] {
            assert_eq!(watcher.head.header(name), Some(value));
        }
        assert_eq!(watcher.next().await, Some(SseEvent::progress(start)));
        let other = cluster.put(b"b", b"of no interest").await.to_string();
        let put = cluster.put(b"a/\xff", b"one\ntwo").await.to_string();
        let deleted = cluster.delete(b"a/\xff", b"b").await;
        let put = json!({
            "key_base64": "YS//", "value": "one\ntwo", "revision": put, "create_revision": put,
            "version": 1,
        });
        let [deleted, expired] = [deleted, deleted + 1].map(|it| it.to_string());
        for expected in [
            ("put", put),
            ("delete", json!({"key_base64": "YS//", "revision": deleted})),
            ("expire", json!({"key": "a/0", "revision": expired})),
        ] {
            let SseEvent { name, id, data } = watcher.event().await;
            assert_eq!(id.as_deref(), data["revision"].as_str());
            assert_eq!((&*name, data), expected);
        }

        let mut keys = WatchClient::start(&router, "start=a&end=c&keys_only=true", "").await;
        let revision = cluster.put(b"b", b"a value").await.to_string();
        assert_eq!(
            keys.event().await.data,
            json!({"key": "b", "revision": revision, "create_revision": other, "version": 2})
        );
        drop((watcher, keys));
        wait_for_subscriptions(cluster, 0).await;
    });
}

#[test]
fn key_watch_delivers_previous_values() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let first = cluster.put(b"a", b"1").await.to_string();
        let query = format!("key=a&prev=true&from_revision={first}");
        let mut watcher = WatchClient::start(&router, &query, "").await;
        cluster.write("a\0", "another key").await;
        cluster.write("a", "2").await;
        cluster.delete(b"a", b"a\0").await;
        assert_eq!(watcher.event().await.data.get("prev"), Some(&Value::Null));
        assert_eq!(
            watcher.event().await.data["prev"],
            json!({
                "key": "a", "value": "1", "revision": first, "create_revision": first,
                "version": 1,
            })
        );
        assert_eq!(watcher.event().await.data["prev"]["value"], "2");
    });
}

#[test]
fn client_resumes_from_last_id_on_any_router() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        cluster.split("m", 2).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        cluster.write("a", "").await;
        let z = cluster.put(b"z", b"").await.to_string();
        let b = cluster.put(b"b", b"").await.to_string();
        let last = watcher.event().await.id.expect("event ID");
        let deleted = cluster.delete(b"a", b"zz").await.to_string();

        let other = cluster.router(Limits::default()).await;
        let header = format!("last-event-id: {last}\r\n");
        let mut resumed = WatchClient::start(&other, "from_revision=1", &header).await;
        // Changes with one revision have a single ID, on the last of them.
        for (key, id) in [
            ("z", Some(&*z)),
            ("b", Some(&*b)),
            ("a", None),
            ("b", None),
            ("z", Some(&*deleted)),
        ] {
            let event = resumed.event().await;
            assert_eq!((&event.data["key"], event.id.as_deref()), (&json!(key), id));
            assert_eq!(watcher.event().await, event);
        }
    });
}

#[test]
fn late_write_holds_up_only_the_watches_of_its_range() {
    simulate(async |cluster| {
        let router = cluster.router(Limits::default()).await;
        cluster.split("m", 2).await;
        let mut wide = WatchClient::start(&router, "", "").await;
        let mut narrow = WatchClient::start(&router, "prefix=a", "").await;

        // Store 2 gets a revision for its write, and stalls before it proposes the write.
        cluster.world.allocation_permits().insert(ip_of(2), 0);
        let before = cluster.revision().await;
        let overtake = async {
            while cluster.revision().await == before {}
            let written = cluster.write("a", "").await;
            assert_eq!(narrow.changes(1).await[0], written);
            cluster.world.allocation_permits().clear();
            written
        };
        let (late, early) = tokio::join!(cluster.write("z", ""), overtake);
        assert!(late.1 < early.1);
        assert_eq!(wide.changes(2).await, [late, early]);
    });
}

#[test]
fn watch_survives_splits_merges_and_failover() {
    simulate(async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        let keys = ["a", "g", "n", "z"];
        let mut written = Vec::new();
        let mut received = Vec::new();
        for step in 0..80 {
            match step {
                10 => cluster.split("m", 2).await,
                20 => cluster.split("f", 3).await,
                30 => cluster.set_leader("", 3).await,
                40 => cluster.merge_all(1).await,
                50 => cluster.split("t", 3).await,
                60 => cluster.merge_all(3).await,
                70 => cluster.kill(3).await,
                _ => {}
            }
            let key = keys[step % keys.len()];
            written.push(cluster.write(key, "").await);
            if step % 10 == 5 || step == 79 {
                received.extend(watcher.changes(written.len() - received.len()).await);
            }
        }
        assert_eq!(received, written);
    });
}

#[test]
fn stalled_store_fails_over() {
    simulate(async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        cluster.traffic().stalled = Some(1);
        cluster.set_leader("", 2).await;
        let written = [cluster.write("a", "").await];
        assert_eq!(watcher.changes(1).await, written);
    });
}

#[test]
fn idle_watch_is_kept_alive() {
    simulate_stores(1, async |cluster| {
        let router = start_with_idle_timeout(cluster, SHORT_IDLE_TIMEOUT_MS).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        // The watch waits for an unavailable range.
        cluster.traffic().unavailable.insert(1);
        let written = [cluster.write("a", "").await];
        while watcher.keepalives < 5 {
            let chunk = watcher.client.read_chunk().await.expect("keepalive");
            watcher.keepalives += usize::from(chunk.starts_with(b": keepalive\n"));
        }
        cluster.traffic().unavailable.clear();
        assert_eq!(watcher.changes(1).await, written);
    });
}

/// An HTTP/2 ping alone would not keep the connection open.
#[test]
fn keepalives_hold_http2_connection_open() {
    simulate_stores(1, async |cluster| {
        const TIMEOUT_MS: u64 = 2_400;
        let limits = Limits {
            idle_timeout_ms: TIMEOUT_MS,
            header_timeout_ms: TIMEOUT_MS,
            ..Limits::default()
        };
        let router = cluster.router(limits).await;
        let mut sender = connect_http2(&router, 1 << 16).await;
        let request = http::Request::get("http://router/v1/watch").body(());
        let sent = sender.send_request(request.expect("valid request"), true);
        let mut body = sent.expect("send").0.await.expect("response").into_body();
        // Keepalives are a third of the timeout apart.
        let mut keepalives = 0;
        while keepalives < 4 {
            let data = body.data().await.expect("response stream is open");
            keepalives += usize::from(data.expect("connection is open").starts_with(b":"));
        }
    });
}

/// The watch falls behind while its range is unavailable, and the history that it needs is lost in
/// one of two ways. Either the store has discarded it, or an unsafe recovery has invalidated it. In
/// that case only the sequencer knows that the history is incomplete.
#[test]
fn compacted_history_ends_watch_with_410() {
    simulate_stores(1, async |cluster| {
        for is_recovery in [false, true] {
            let router = cluster.router(Limits::default()).await;
            let mut watcher = WatchClient::start(&router, "", "").await;
            cluster.traffic().unavailable.insert(1);
            cluster.write("a", "").await;
            let compact = Revision(cluster.put(b"b", b"").await);
            if is_recovery {
                cluster.sequencer(Request::InvalidateHistory).await;
            } else {
                cluster.traffic().rewrite = Some(collected_below(compact));
            }
            cluster.traffic().unavailable.clear();
            let end = watcher.event().await;
            assert_eq!(
                (&*end.name, &end.data["code"]),
                ("end", &json!("compacted"))
            );
            assert_eq!(end.data["status"], 410);
            assert_eq!(watcher.next().await, None);
            wait_for_subscriptions(cluster, 0).await;
            cluster.traffic().rewrite = None;
        }
    });
}

/// Makes the stores lack the changes below `compact`, whatever the sequencer reports.
fn collected_below(compact: Revision) -> Rewrite {
    Box::new(move |request, response| {
        if request.header.method != method::KV_FEED {
            return None;
        }
        let request: FeedRequest = decode(&request.body);
        let failure = |index| (index, kv::Error::Compacted(compact));
        let response = FeedResponse {
            failures: (0..request.ranges.len()).map(failure).collect(),
            page: FeedPage::empty(request.end),
            ..decode(response)
        };
        (request.start.revision < compact).then(|| proto::encode(&response))
    })
}

#[test]
fn start_revision_must_be_retained() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let written = cluster
            .write_all(&["a", "b", "c"].map(String::from), "")
            .await;
        let [first, second, last] = [0, 1, 2].map(|index| written[index].1);
        cluster
            .sequencer(Request::CompactNow(Revision(second)))
            .await;
        let mut client = router.client().await;
        for (from, expected) in [
            (first, (410, "compacted")),
            (last + 2, (400, "future_revision")),
        ] {
            let response = client.get(&format!("/v1/watch?from_revision={from}")).await;
            assert_eq!((response.status, &*response.problem_code()), expected);
        }
        let start = async |from: u64| {
            WatchClient::start(&router, &format!("from_revision={from}"), "").await
        };
        assert_eq!(start(second).await.changes(2).await, written[1..]);
        assert_eq!(
            start(last + 1).await.next().await,
            Some(SseEvent::progress(last))
        );
    });
}

#[test]
fn idle_watch_progresses_without_notices() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        cluster.traffic().is_silent = true;
        let start = cluster.revision().await;
        let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
        assert_eq!(watcher.next().await, Some(SseEvent::progress(start)));
        let (_, other) = cluster.write("b", "").await;
        assert_eq!(watcher.next().await, Some(SseEvent::progress(other)));
        let written = [cluster.write("a", "").await];
        assert_eq!(watcher.changes(1).await, written);
    });
}

/// The part of the history that a restart of all stores loses.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Nothing,
    /// The sequencer's last command. The router remembers a *mark* that identifies it, and checks
    /// that the sequencer's log still has that mark.
    Mark,
    /// The last change that the router has read.
    Change,
}

/// Makes the responses look like those of stores that have restarted as incarnation `process`, and
/// have lost `loss`. A real restart would take so long that the router also checked for a rollback
/// for other reasons.
fn restarted(process: u64, loss: Loss) -> Rewrite {
    Box::new(move |request, response| match request.header.method {
        method::KV_FEED => {
            let request: FeedRequest = decode(&request.body);
            let mut response = FeedResponse {
                process,
                ..decode(response)
            };
            // After a restart, the router reads its last change again to confirm that it still
            // exists. Only that read omits the values.
            if loss == Loss::Change && request.projection.keys_only {
                response.page.changes.clear();
            }
            Some(proto::encode(&response))
        }
        method::KV_FEED_POLL => {
            let response = decode::<Option<PollResponse>>(response)?;
            Some(proto::encode(&Some(PollResponse {
                process,
                ..response
            })))
        }
        method::SEQUENCER if loss == Loss::Mark => {
            let mut response: sequencer::Response = decode(response);
            if let Request::CheckMark(_) = decode(&request.body) {
                response = Err(sequencer::Error::MarkLost.into());
            } else if let Ok((bounds, _)) = &mut response {
                bounds.mark.timeline ^= 1;
            }
            Some(proto::encode(&response))
        }
        _ => None,
    })
}

/// A *rollback* restarts the stores from older copies of their disks. The watch must end before it
/// sends anything from the new history, whether the next write is to a watched key (`a`) or not
/// (`b`). The test router does not check for rollbacks periodically, so the watch itself must
/// notice.
#[test]
fn rollback_ends_watch_before_any_event_or_progress() {
    simulate_stores(1, async |cluster| {
        for (loss, next_key) in [
            (Loss::Mark, "a"),
            (Loss::Change, "a"),
            (Loss::Mark, "b"),
            (Loss::Change, "b"),
        ] {
            cluster.traffic().rewrite = None;
            let router = cluster.router(Limits::default()).await;
            let mut watcher = WatchClient::start(&router, "prefix=a", "").await;
            // A restart alone ends no watch.
            for process in 1..3 {
                cluster.traffic().rewrite = Some(restarted(process, Loss::Nothing));
                let written = [cluster.write("a", "").await];
                assert_eq!(watcher.changes(1).await, written);
            }

            cluster.traffic().rewrite = Some(restarted(3, loss));
            cluster.write(next_key, "").await;
            let end = watcher.next().await.expect("an event");
            assert_eq!(
                end.data["code"], "compacted",
                "{loss:?} {next_key}: {end:?}"
            );
        }
    });
}

#[test]
fn large_values_are_encoded_in_pieces() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        cluster.put(b"a", &[0xff; 90_000]).await;
        let mut watcher = WatchClient::start(&router, "prev=true", "").await;
        let text = "\"\u{20ac}\n".repeat(20_000);
        cluster.write("a", &text).await;
        let data = watcher.event().await.data;
        assert!(data["value"] == text && data["prev"]["value_base64"] == "/".repeat(120_000));
    });
}

#[test]
fn watch_ends_when_credential_is_revoked() {
    simulate_stores(1, async |cluster| {
        let router = start_with_idle_timeout(cluster, SHORT_IDLE_TIMEOUT_MS).await;
        let mut client = router.client().await;

        // The first admin token turns authentication on.
        let mut placement = TestClient::connect(cluster.admin_address()).await;
        let mut create = async |headers: &[&str], token: Value| {
            let headers = [headers, &["content-type: application/json"]].concat();
            let created = post(&mut placement, "/v1/tokens", &headers, &token)
                .await
                .json();
            let token = created["token"]
                .as_str()
                .unwrap_or_else(|| panic!("{created}"));
            (
                created["id"].clone(),
                format!("authorization: Bearer {token}"),
            )
        };
        let (_, root) = create(&[], json!({"name": "admin", "role": "admin"})).await;
        let reader = json!({"name": "reader", "role": "read-only", "prefixes": ["a/"]});
        let (id, credential) = create(&[&root], reader).await;
        let credential = credential.as_str();
        // Wait until the router requires authentication, and then until it knows the new token.
        while client.get("/v1/kv/a").await.status != 401 {}
        while client
            .send("GET", "/v1/kv/a/0", &[credential], b"")
            .await
            .status
            != 404
        {}

        let rejected = client
            .send("GET", "/v1/watch?prefix=a", &[credential], b"")
            .await;
        assert_eq!(
            (rejected.status, rejected.problem_code().as_str()),
            (403, "forbidden")
        );
        let mut watcher =
            WatchClient::start(&router, "prefix=a/", &format!("{credential}\r\n")).await;
        client.send("PUT", "/v1/kv/a/1", &[&root], b"").await;
        assert_eq!(watcher.event().await.name, "put");
        let path = format!("/v1/tokens/{id}");
        let revoked = placement.send("DELETE", &path, &[&root], b"").await;
        assert!(revoked.status < 300, "{}", revoked.text());
        let end = watcher.event().await;
        assert_eq!(
            (&*end.name, &end.data["code"]),
            ("end", &json!("unauthenticated"))
        );
        assert_eq!(watcher.next().await, None);
    });
}

#[test]
fn shutdown_ends_watches() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let mut watcher = WatchClient::start(&router, "", "").await;
        router.shutdown.cancel();
        assert!(watcher.next().await.is_some_and(|first| first.id.is_some()));
        assert_eq!(watcher.next().await, None);
        router.stop().await;
    });
}

#[test]
fn invalid_watch_parameters_are_rejected() {
    simulate_stores(1, async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let mut client = router.client().await;
        let requests_before = cluster.traffic().requests;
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
        assert_eq!(cluster.traffic().requests, requests_before);
    });
}

#[test]
fn watch_start_failure_reports_reason() {
    simulate_stores(1, async |cluster| {
        let limits = Limits {
            max_watches: 1,
            ..Limits::default()
        };
        let router = cluster.router(limits).await;
        let mut client = router.client().await;
        let try_watch = async |client: &mut TestClient| {
            let response = client.get("/v1/watch?timeout_ms=100").await;
            (response.status, response.problem_code())
        };
        cluster.traffic().rewrite = Some(Box::new(|request, _| {
            let no_leader: sequencer::Response = Err(sequencer::Rejection::NotLeader(None));
            (request.header.method == method::SEQUENCER).then(|| proto::encode(&no_leader))
        }));
        assert_eq!(
            try_watch(&mut client).await,
            (503, "unavailable".to_owned())
        );
        cluster.traffic().rewrite = None;
        let _watcher = WatchClient::start(&router, "", "").await;
        assert_eq!(try_watch(&mut client).await, (429, "overloaded".to_owned()));
    });
}
