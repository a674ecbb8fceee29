//! `GET /v1/export`: all rows of one moment, whole or plainly broken off.

use std::io::Read;

use bytes::Bytes;
use flate2::read::GzDecoder;
use holdfast_common::proto::kv::{Act, Action};
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use http::Request;

use super::cross_range_txn::{start_cut, until};
use super::slow_readers::{ask, reluctant};
use super::*;

/// Two in each range.
const KEYS: [&str; 6] = ["a", "b", "m", "n", "y", "z"];

/// Three ranges, each led by another store, with a few rows.
async fn start_exporting() -> (Cluster, Running, Client) {
    let (cluster, router, client) = start_cut(&["f", "s"], Limits::default()).await;
    for key in KEYS {
        cluster.put(key.as_bytes(), b"old");
    }
    (cluster, router, client)
}

/// Rows as files have them.
fn lines(rows: &[(&str, &str)]) -> String {
    let line = |(key, value): &(&str, &str)| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
    rows.iter().map(line).collect()
}

/// The rows that there are at first.
fn all() -> String {
    lines(&KEYS.map(|key| (key, "old")))
}

/// Stores keep nothing any more.
async fn is_let_go(cluster: &Cluster) {
    until(cluster, |state| state.cuts.views.is_empty()).await;
}

#[tokio::test]
async fn an_export_has_rows_as_files_have_them() {
    let (cluster, _router, mut client) = start_exporting().await;
    cluster.state.lock().page_rows = 1;
    let answer = client.get("/v1/export").await;
    let kind = answer.header("content-type");
    assert_eq!((answer.status, kind), (200, Some("application/x-ndjson")));
    assert_eq!(answer.text(), all());
    let part = client.get("/v1/export?start=b&end=n").await;
    assert_eq!(part.text(), lines(&[("b", "old"), ("m", "old")]));
    for nothing in ["prefix=x", "start=b&end=b"] {
        let answer = client.get(&format!("/v1/export?{nothing}")).await;
        assert_eq!((answer.status, answer.text()), (200, ""));
    }
    let packed = client
        .send("GET", "/v1/export", &["accept-encoding: gzip"], b"")
        .await;
    let mut text = String::new();
    let unpacked = GzDecoder::new(&packed.body[..]).read_to_string(&mut text);
    unpacked.expect("a whole body");
    assert_eq!(text, all());
    is_let_go(&cluster).await;
}

#[tokio::test]
async fn a_range_without_a_leader_is_waited_for() {
    let (cluster, _router, mut client) = start_exporting().await;
    cluster.lead(1, None);
    let late = client.get("/v1/export?timeout_ms=50").await;
    assert_eq!((late.status, late.problem()), (503, "unavailable".to_owned()));
    let lead = async {
        // By three stores for that request, and as many for an attempt of the next.
        until(&cluster, |state| state.cuts.let_go.len() >= 6).await;
        cluster.lead(1, Some(2));
    };
    let (answer, ()) = tokio::join!(client.get("/v1/export"), lead);
    assert_eq!(answer.text(), all());
    is_let_go(&cluster).await;
}

#[tokio::test]
async fn what_was_written_to_in_between_is_let_go_and_held_anew() {
    let (cluster, _router, mut client) = start_exporting().await;
    cluster.state.lock().cuts.refusals = 1;
    assert_eq!(client.get("/v1/export").await.text(), all());
    is_let_go(&cluster).await;
    let state = cluster.state.lock();
    let (held, let_go) = (&state.cuts.held, &state.cuts.let_go);
    let first = held[0];
    assert_ne!(held.last(), Some(&first));
    assert_eq!(let_go.iter().filter(|cut| **cut == first).count(), 3);
}

/// Somebody has locked keys to change them, and some of what he had left to do is known.
fn lock(cluster: &Cluster, begun: u64, keys: &[&'static str], left: Vec<(&'static str, Act)>) {
    let key = |name: &'static str| Key::new(name).expect("a key");
    let txn = TxnId {
        begun: Revision(begun),
        router: 99,
    };
    let mut state = cluster.state.lock();
    for name in keys {
        let holder = (txn, key("a"));
        let locks = &mut state.transactions.locks;
        locks.insert(Bytes::from_static(name.as_bytes()), holder);
    }
    if !left.is_empty() {
        let action = |(name, act)| Action { key: key(name), act };
        let left = left.into_iter().map(action).collect();
        state.transactions.left.insert(txn, left);
    }
}

#[tokio::test]
async fn keys_that_were_locked_have_what_was_decided() {
    let (cluster, _router, mut client) = start_exporting().await;
    let put = || Act::Put {
        value: "new".into(),
        ttl_ms: 0,
    };
    let left = vec![("m", put()), ("n", Act::Delete), ("o", put()), ("z", Act::Get)];
    lock(&cluster, 7, &["m", "n", "o", "z"], left);
    lock(&cluster, 8, &["b", "c", "y"], Vec::new());
    let expected = [
        ("a", "old"),
        ("b", "old"),
        ("m", "new"),
        ("o", "new"),
        ("y", "old"),
        ("z", "old"),
    ];
    assert_eq!(client.get("/v1/export").await.text(), lines(&expected));
}

#[tokio::test]
async fn a_store_that_is_gone_matters_if_nobody_else_has_its_keys() {
    let (mut cluster, _router, mut client) = start_exporting().await;
    cluster.kill(3).await;
    let gap = client.get("/v1/export?timeout_ms=300").await;
    assert_eq!((gap.status, gap.problem()), (503, "unavailable".to_owned()));
    cluster.lead(2, Some(1));
    assert_eq!(client.get("/v1/export").await.text(), all());
}

#[tokio::test]
async fn an_export_that_can_not_go_on_breaks_off() {
    let (cluster, router, mut client) = start_exporting().await;
    let lose_after = |pages| cluster.state.lock().cuts.last_page = Some(pages);
    lose_after(0);
    let answer = client.get("/v1/export").await;
    assert_eq!((answer.status, answer.problem()), (503, "unavailable".to_owned()));

    lose_after(2);
    let request = b"GET /v1/export HTTP/1.1\r\nhost: router\r\nconnection: close\r\n\r\n";
    client.write(request).await;
    let told = client.until_closed().await;
    assert!(
        !told.ends_with(b"0\r\n\r\n"),
        "{}",
        String::from_utf8_lossy(&told)
    );

    lose_after(2);
    let client = reluctant(&router, 1 << 16).await;
    let read = async {
        let answer = ask(&client, Request::get("http://router/v1/export")).await;
        let mut body = answer.await?.into_body();
        while let Some(data) = body.data().await {
            data?;
        }
        Ok::<_, h2::Error>(())
    };
    assert!(read.await.is_err());
    let health = ask(&client, Request::get("http://router/health")).await;
    assert_eq!(health.await.expect("an answer").status(), 200);
    is_let_go(&cluster).await;
}

#[tokio::test]
async fn an_export_over_http_1_0_is_rejected() {
    let (_cluster, router, _client) = start_exporting().await;
    let expected = (501, "not_implemented".to_owned());
    let mut former = router.client().await;
    former
        .write(b"GET /v1/export HTTP/1.0\r\nhost: router\r\n\r\n")
        .await;
    let answer = former.answer(false).await;
    assert_eq!((answer.status, answer.problem()), expected);
}

#[tokio::test]
async fn two_exports_go_on_at_a_time() {
    let (cluster, router, mut client) = start_exporting().await;
    // Together more than sockets hold.
    let value = vec![b'x'; 1 << 20];
    for key in 0..32 {
        cluster.put(format!("b{key}").as_bytes(), &value);
    }
    let mut others = [router.client().await, router.client().await];
    for other in &mut others {
        other
            .write(b"GET /v1/export HTTP/1.1\r\nhost: router\r\n\r\n")
            .await;
        other.is_answered().await;
    }
    let answer = client.get("/v1/export").await;
    assert_eq!((answer.status, answer.problem()), (429, "overloaded".to_owned()));
    drop(others);
    while client.get("/v1/export?prefix=a").await.status == 429 {
        tokio::task::yield_now().await;
    }
    is_let_go(&cluster).await;
}
