//! `GET /v1/watch`: over ranges that split, merge, move and forget underneath; and what its clients see of that.

use holdfast_common::proto::access::{Credential, Proof, Right};
use holdfast_common::proto::feed::News;
use holdfast_common::security::acl::hash_token;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use super::http_client::Answer;
use super::*;

/// An answer that goes on.
pub(super) struct Watcher {
    client: Client,
    head: Answer,
    unread: String,
    /// Comments.
    signs: usize,
}

/// What stands between two empty lines.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Event {
    name: String,
    pub id: Option<String>,
    data: Value,
}

impl Watcher {
    pub(super) async fn begin(router: &Running, query: &str, headers: &str) -> Self {
        let mut client = router.client().await;
        let request = format!("GET /v1/watch?{query} HTTP/1.1\r\nhost: router\r\n{headers}\r\n");
        client.write(request.as_bytes()).await;
        let head = client.answer(true).await;
        assert_eq!(head.status, 200, "{head:?}");
        Self {
            client,
            head,
            unread: String::new(),
            signs: 0,
        }
    }

    /// What comes next; none at the end of the answer.
    pub(super) async fn next(&mut self) -> Option<Event> {
        loop {
            while let Some((block, rest)) = self.unread.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.unread = rest;
                if !block.starts_with(':') {
                    return Some(Event::read(&block));
                }
                self.signs += 1;
            }
            let chunk = self.client.chunk().await?;
            self.unread.push_str(str::from_utf8(&chunk).expect("text"));
        }
    }

    /// The next event that is more than an id.
    async fn event(&mut self) -> Event {
        loop {
            let event = self.next().await.expect("a watch that goes on");
            if !event.name.is_empty() {
                return event;
            }
        }
    }

    /// So many changes: each key, and its revision.
    pub(super) async fn changes(&mut self, count: usize) -> Vec<(String, u64)> {
        let mut changes = Vec::new();
        for _ in 0..count {
            let Event { data, .. } = self.event().await;
            let text = |name: &str| data[name].as_str().expect("text").to_owned();
            changes.push((text("key"), text("revision").parse().expect("a number")));
        }
        changes
    }
}

impl Event {
    fn read(block: &str) -> Self {
        let mut event = Self::default();
        for line in block.lines() {
            match line.split_once(": ").expect("a field") {
                ("event", name) => event.name = name.to_owned(),
                ("id", id) => event.id = Some(id.to_owned()),
                ("data", data) => event.data = serde_json::from_str(data).expect("JSON"),
                other => panic!("an unknown field: {other:?}"),
            }
        }
        event
    }
}

/// Stores that tell changes, and a router that takes a client for gone after this time.
pub(super) async fn start_feeding(idle_timeout_ms: u64) -> (Cluster, Running) {
    let limits = Limits {
        idle_timeout_ms,
        ..Limits::default()
    };
    let (cluster, router, _) = start_with(limits).await;
    (cluster, router)
}

pub(super) const PATIENT: u64 = 75_000;

/// A third of this is how often there are signs of life.
const IMPATIENT: u64 = 900;

fn told(changes: &[(&str, u64)]) -> Vec<(String, u64)> {
    let change = |(key, revision): &(&str, u64)| ((*key).to_owned(), *revision);
    changes.iter().map(change).collect()
}

/// Returns once so many streams are read.
pub(super) async fn until_open(cluster: &Cluster, streams: usize) {
    while cluster.state.lock().feeds.open != streams {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn what_changes_after_the_head_is_told() {
    let (cluster, router) = start_feeding(PATIENT).await;
    cluster.write("a/0", "before");
    let mut watcher = Watcher::begin(&router, "prefix=a%2F", "").await;
    for (name, value) in [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-store"),
        ("x-accel-buffering", "no"),
    ] {
        assert_eq!(watcher.head.header(name), Some(value));
    }
    let first = watcher.next().await.expect("an id");
    assert!(first.id.is_some() && first.name.is_empty());
    cluster.write("b", "of no interest");
    cluster.write("a/1", "one\ntwo");
    cluster.change(&[b"a/\xff"], News::Deleted);
    cluster.change(&[b"a/1"], News::Expired);
    let mut events = Vec::new();
    for _ in 0..3 {
        let Event { name, id, data } = watcher.event().await;
        assert!(id.is_some());
        events.push((name, data));
    }
    let expected = [
        ("put", json!({"key": "a/1", "value": "one\ntwo", "revision": "3"})),
        ("delete", json!({"key_base64": "YS//", "revision": "4"})),
        ("expire", json!({"key": "a/1", "revision": "5"})),
    ];
    assert_eq!(events, expected.map(|(name, data)| (name.to_owned(), data)));

    let mut keys = Watcher::begin(&router, "start=a&end=c&keys_only=true", "").await;
    cluster.write("b", "a value");
    assert_eq!(keys.event().await.data, json!({"key": "b", "revision": "6"}));
    drop((watcher, keys));
    until_open(&cluster, 0).await;
}

#[tokio::test]
async fn whoever_comes_back_goes_on_behind_the_last_id_at_any_router() {
    let (cluster, router) = start_feeding(PATIENT).await;
    cluster.split("m", 2);
    let mut watcher = Watcher::begin(&router, "prefix=", "").await;
    let began = watcher.next().await.and_then(|event| event.id).expect("an id");
    cluster.write("a", "1");
    let last = watcher.event().await.id.expect("an id");
    cluster.write("z", "2");
    // What belongs together has one id, behind all of it.
    cluster.change(&[b"b", b"c", b"d"], News::Deleted);
    drop(watcher);

    let other = Running::cold(Limits::default()).await;
    other.tell(cluster.map());
    let header = format!("last-event-id: {last}\r\n");
    let mut watcher = Watcher::begin(&other, "prefix=", &header).await;
    assert!(watcher.next().await.is_some_and(|first| first.name.is_empty()));
    let (mut ids, mut changes) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let Event { id, data, .. } = watcher.event().await;
        changes.push(data["key"].as_str().expect("a key").to_owned());
        ids.push(id.is_some());
    }
    // Between ranges there is no order.
    let z = changes.iter().position(|key| key == "z").expect("it was told");
    assert!(ids.remove(z) && changes.remove(z) == "z");
    assert_eq!(changes, ["b", "c", "d"]);
    assert_eq!(ids, [false, false, true]);

    let mut watcher = Watcher::begin(&router, &format!("prefix=&after={began}"), "").await;
    let mut all = watcher.changes(5).await;
    all.sort();
    assert_eq!(all, told(&[("a", 1), ("b", 3), ("c", 3), ("d", 3), ("z", 2)]));
}

#[tokio::test]
async fn a_watch_goes_on_whatever_ranges_and_stores_do() {
    let (mut cluster, router) = start_feeding(PATIENT).await;
    let mut watcher = Watcher::begin(&router, "", "").await;
    let keys = ["a", "g", "n", "z"];
    let (mut written, mut heard) = (Vec::new(), Vec::new());
    for step in 0..80 {
        match step {
            10 => cluster.split("m", 2),
            20 => cluster.split("f", 3),
            30 => cluster.lead(0, Some(3)),
            40 => cluster.merge_all(1),
            50 => {
                cluster.lead(0, None);
                cluster.kill(1).await;
                cluster.lead(0, Some(2));
            }
            60 => cluster.split("t", 3),
            70 => cluster.merge_all(3),
            _ => {}
        }
        let key = keys[step % keys.len()];
        written.push((key.to_owned(), cluster.write(key, "")));
        if step % 10 == 5 || step == 79 {
            heard.extend(watcher.changes(written.len() - heard.len()).await);
        }
    }
    for key in keys {
        let changes = heard.iter().filter(|(of, _)| of == key);
        let revisions = changes.map(|(_, revision)| revision);
        assert!(revisions.is_sorted(), "{key}: {heard:?}");
    }
    heard.sort_by_key(|(_, revision)| *revision);
    assert_eq!(heard, written);
    // After all that there is one range, and one stream tells what happens in it at once.
    until_open(&cluster, 1).await;
    cluster.change(&[b"a", b"n", b"z"], News::Deleted);
    assert_eq!(watcher.changes(3).await, told(&[("a", 81), ("n", 81), ("z", 81)]));
}

/// Of two neighbours that merge one was told further, and remembers nothing from before.
#[tokio::test]
async fn ranges_that_merge_while_a_watcher_is_away_are_told_from_where_each_was() {
    let (cluster, router) = start_feeding(PATIENT).await;
    cluster.split("m", 2);
    let mut watcher = Watcher::begin(&router, "", "").await;
    for key in ["a", "z", "z"] {
        cluster.write(key, "");
    }
    watcher.changes(2).await;
    let last = watcher.event().await.id.expect("an id");
    drop(watcher);
    cluster.merge_all(3);
    let right = Span::new("m", "").expect("a span");
    cluster.state.lock().feeds.forgotten = vec![(right, Revision(3))];
    cluster.write("b", "");
    let mut watcher = Watcher::begin(&router, &format!("after={last}"), "").await;
    cluster.write("c", "");
    assert_eq!(watcher.changes(2).await, told(&[("b", 4), ("c", 5)]));
}

#[tokio::test]
async fn a_store_that_falls_silent_is_not_waited_for() {
    let (cluster, router) = start_feeding(IMPATIENT).await;
    cluster.state.lock().feeds.silent = 1;
    let mut watcher = Watcher::begin(&router, "", "").await;
    cluster.write("a", "");
    assert_eq!(watcher.changes(1).await, told(&[("a", 1)]));
    let state = cluster.state.lock();
    let others = state.feeds.asked.iter().filter(|(store, _)| *store != StoreId(1));
    assert!(others.count() > 0, "others may know who leads");
}

#[tokio::test]
async fn a_watch_without_news_is_not_taken_for_a_dead_connection() {
    let (cluster, router) = start_feeding(IMPATIENT).await;
    let mut watcher = Watcher::begin(&router, "", "").await;
    // A range without a leader is waited for.
    cluster.lead(0, None);
    cluster.write("a", "");
    while watcher.signs < 5 {
        let chunk = watcher.client.chunk().await.expect("a sign of life");
        watcher.signs += usize::from(chunk.starts_with(b":"));
    }
    cluster.lead(0, Some(2));
    assert_eq!(watcher.changes(1).await, told(&[("a", 1)]));
}

/// Where a ping would not keep it open.
#[tokio::test]
async fn signs_of_life_keep_an_http_2_connection_open() {
    const PATIENCE_MS: u64 = 2_400;
    let limits = Limits {
        idle_timeout_ms: PATIENCE_MS,
        header_timeout_ms: PATIENCE_MS,
        ..Limits::default()
    };
    let (_cluster, router, _client) = start_with(limits).await;
    let mut sender = http_protocol::http2(&router).await;
    let request = Request::get("http://router/v1/watch").body(Full::default());
    let answer = sender.send_request(request.expect("a request")).await;
    let mut body = answer.expect("an answer").into_body();
    // A third of the patience lies between two.
    let mut signs = 0;
    while signs < 4 {
        let piece = body.frame().await.expect("an answer that goes on");
        let piece = piece.expect("a connection that stands").into_data();
        signs += usize::from(piece.expect("data").starts_with(b":"));
    }
}

#[tokio::test]
async fn what_is_forgotten_is_said_to_be() {
    let (cluster, router) = start_feeding(PATIENT).await;
    let mut watcher = Watcher::begin(&router, "", "").await;
    let began = watcher.next().await.and_then(|event| event.id).expect("an id");
    cluster.lead(0, None);
    // The stream has ended when the next one is asked for.
    while cluster.state.lock().feeds.asked.len() < 2 {
        tokio::task::yield_now().await;
    }
    cluster.write("a", "");
    cluster.state.lock().feeds.forgotten = vec![(Span::everything(), Revision(1))];
    cluster.lead(0, Some(2));
    let end = watcher.event().await;
    assert_eq!((&*end.name, &end.data["code"]), ("end", &json!("compacted")));
    assert_eq!(end.data["status"], 410);
    assert_eq!(watcher.next().await, None);

    let mut client = router.client().await;
    let late = client.get(&format!("/v1/watch?after={began}")).await;
    assert_eq!((late.status, late.problem().as_str()), (410, "compacted"));
    until_open(&cluster, 0).await;
}

/// It watches keys that hardly change, in a range where others do.
#[tokio::test]
async fn the_last_id_stands_for_all_that_was_heard() {
    let (cluster, router) = start_feeding(PATIENT).await;
    let mut watcher = Watcher::begin(&router, "prefix=a", "").await;
    assert!(watcher.next().await.is_some_and(|first| first.id.is_some()));
    let revision = Revision(cluster.write("b", ""));
    let forget = |through| cluster.state.lock().feeds.forgotten = vec![(Span::everything(), through)];
    while cluster.state.lock().feeds.told < revision {
        tokio::task::yield_now().await;
    }
    forget(revision.next());
    let last = watcher.next().await.expect("more than the end");
    assert_eq!(watcher.event().await.name, "end");
    forget(revision);
    let after = format!("prefix=a&after={}", last.id.expect("an id"));
    Watcher::begin(&router, &after, "").await;
}

/// What a client does not take is not kept for it by the router, but by the range.
#[tokio::test]
async fn a_client_who_is_behind_is_told_everything_when_it_goes_on() {
    // More than sockets hold.
    const CHANGES: usize = 128;
    let value = "x".repeat(256 * 1024);
    let (cluster, router) = start_feeding(PATIENT).await;
    let mut watcher = Watcher::begin(&router, "", "").await;
    let mut written = Vec::new();
    for key in 0..CHANGES {
        let key = format!("{key:03}");
        let revision = cluster.write(&key, &value);
        written.push((key, revision));
    }
    until_open(&cluster, 0).await;
    assert_eq!(watcher.changes(CHANGES).await, written);
}

#[tokio::test]
async fn a_watch_ends_with_the_credential_of_its_client() {
    let (cluster, router) = start_feeding(IMPATIENT).await;
    let reader = Credential {
        id: 1,
        name: "reader".to_owned(),
        proof: Proof::Token(hash_token("reader")),
        right: Right::ReadOnly,
        prefixes: vec![b"a/".to_vec()],
        expires_ms: None,
        created_ms: 0,
        limits: holdfast_common::proto::access::Limits::default(),
    };
    let rules = |version, credentials| {
        let required = true;
        let rules = Rules {
            version,
            required,
            credentials,
        };
        router.rules.send(Told::Rules(rules)).expect("the router listens");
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
    let refused = client.send("GET", "/v1/watch?prefix=a", &[credential], b"").await;
    assert_eq!((refused.status, refused.problem().as_str()), (403, "forbidden"));
    let mut watcher = Watcher::begin(&router, "prefix=a/", &format!("{credential}\r\n")).await;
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
async fn a_router_that_stops_lets_its_watchers_go() {
    let (_cluster, router) = start_feeding(PATIENT).await;
    let mut watcher = Watcher::begin(&router, "", "").await;
    router.shutdown.cancel();
    assert!(watcher.next().await.is_some_and(|first| first.id.is_some()));
    assert_eq!(watcher.next().await, None);
    router.stop().await;
}

#[tokio::test]
async fn what_makes_no_watch_is_refused() {
    let (cluster, router) = start_feeding(PATIENT).await;
    let mut client = router.client().await;
    let mut watcher = Watcher::begin(&router, "prefix=a", "").await;
    let id = watcher.next().await.and_then(|event| event.id).expect("an id");
    let asked = cluster.state.lock().requests;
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
        let answer = client.get(&format!("/v1/watch?{query}")).await;
        let refused = (answer.status, answer.problem());
        assert_eq!(refused, (400, "invalid_parameter".to_owned()), "{query}");
    }
    let both = format!("/v1/watch?prefix=a&after={id}");
    let header_counts = client.send("GET", &both, &["last-event-id: another"], b"").await;
    assert_eq!(header_counts.status, 400);
    assert_eq!(client.send("HEAD", "/v1/watch", &[], b"").await.status, 405);
    assert_eq!(cluster.state.lock().requests, asked);
}

#[tokio::test]
async fn a_watch_that_can_not_begin_says_why() {
    let limits = Limits {
        max_watches: 1,
        ..Limits::default()
    };
    let (cluster, router, mut client) = start_with(limits).await;
    let refused = async |client: &mut Client| {
        let answer = client.get("/v1/watch?timeout_ms=100").await;
        (answer.status, answer.problem())
    };
    cluster.lead(0, None);
    assert_eq!(refused(&mut client).await, (503, "unavailable".to_owned()));
    cluster.lead(0, Some(1));
    let watcher = Watcher::begin(&router, "", "").await;
    assert_eq!(refused(&mut client).await, (429, "overloaded".to_owned()));
    drop(watcher);
    until_open(&cluster, 0).await;
    for bound in 0..256 {
        cluster.split(&format!("{bound:03}"), 1);
    }
    router.tell(cluster.map());
    while client.get("/status").await.json()["ranges"] != 257 {
        tokio::task::yield_now().await;
    }
    assert_eq!(refused(&mut client).await, (400, "invalid_parameter".to_owned()));
}
