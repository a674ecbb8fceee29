//! Transactions over several ranges: whatever befalls their requests, they happen once and whole, and leave nothing locked.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{self, Act, Action};
use holdfast_common::proto::txn::{Holder, TxnId};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use serde_json::{Value, json};

use super::batches::{post, statuses};
use super::mock_cluster::{Fault, State};
use super::watches::Watcher;
use super::*;

/// Whose locks are found.
const THEIRS: TxnId = TxnId {
    begun: Revision(7),
    router: 99,
};

/// Ranges that are cut at these keys, each led by another store, and a router that knows of them.
pub(super) async fn start_cut(at: &[&str], limits: Limits) -> (Cluster, Running, Client) {
    let cluster = Cluster::start().await;
    for (key, leader) in at.iter().zip(2..) {
        cluster.split(key, leader);
    }
    let router = Running::cold(limits).await;
    router.tell(cluster.map());
    let mut client = router.client().await;
    for path in ["/v1/kv/a", "/v1/kv/m", "/v1/kv/z"] {
        assert_eq!(client.get(path).await.status, 404);
    }
    (cluster, router, client)
}

/// Gives stores little time, so that silence is noticed soon. Locks are dealt with after 25 ms.
pub(super) fn hurried() -> Limits {
    Limits {
        attempt_timeout_ms: 50,
        ..Limits::default()
    }
}

/// Two ranges, cut at "m", and a router in a hurry.
async fn start_split() -> (Cluster, Running, Client) {
    start_cut(&["m"], hurried()).await
}

/// Writes a key of each range if there is none of the second.
pub(super) fn both() -> Value {
    json!({
        "if": [{"key": "z", "exists": false}],
        "then": [{"put": {"key": "a", "value": "1"}}, {"put": {"key": "z", "value": "2"}}],
        "else": [{"get": {"key": "z"}}, {"get": {"key": "a"}}],
    })
}

/// Asks for that, with these headers, and is told that it was done.
async fn write_both(client: &mut Client, headers: &[&str]) {
    let answer = post(client, "/v1/txn", headers, &both()).await;
    assert_eq!(statuses(&answer), [200, 200]);
}

/// Asks for that, and does not wait for the answer.
async fn begin(client: &mut Client, query: &str) {
    let body = both().to_string();
    let len = body.len();
    let head = format!("POST /v1/txn{query} HTTP/1.1\r\nhost: router\r\ncontent-length: {len}\r\n\r\n");
    client.write(format!("{head}{body}").as_bytes()).await;
}

/// Has a client leave.
async fn leave(router: &Running, client: Client) {
    drop(client);
    // By the time that somebody else is served, the router has noticed.
    assert_eq!(router.client().await.get("/health").await.status, 200);
}

/// Two ranges, and a transaction whose client has left as soon as there was a lock. It goes on when the gate is opened.
async fn start_and_leave() -> (Cluster, Running, CancellationToken) {
    let (cluster, router, mut client) = start_cut(&["m"], Limits::default()).await;
    let gate = CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    begin(&mut client, "").await;
    until(&cluster, |state| !state.transactions.locks.is_empty()).await;
    leave(&router, client).await;
    (cluster, router, gate)
}

/// Waits for what happens without anybody being told.
pub(super) async fn until(cluster: &Cluster, what: impl Fn(&State) -> bool) {
    let waited = async {
        while !what(&cluster.state.lock()) {
            tokio::task::yield_now().await;
        }
    };
    let in_time = clock::timeout(Duration::from_secs(30), waited).await;
    in_time.expect("it happens");
}

/// All is written once, and nothing is left of the transaction.
pub(super) async fn is_done(cluster: &Cluster) {
    let is_over = |state: &State| state.transactions.locks.is_empty() && state.transactions.left.is_empty();
    until(cluster, is_over).await;
    let state = cluster.state.lock();
    let values = ["a", "z"].map(|key| state.rows[key.as_bytes()].value.clone());
    assert_eq!(values, ["1", "2"]);
    assert_eq!(state.applied, 2, "one write in each range");
}

#[tokio::test]
async fn keys_of_two_ranges_are_written_and_read_at_one_moment() {
    let (cluster, _router, mut client) = start_split().await;
    let written = post(&mut client, "/v1/txn", &[], &both()).await;
    assert_eq!(statuses(&written), [200, 200]);
    is_done(&cluster).await;
    let written = written.json();
    assert_eq!(
        (&written["succeeded"], &written["revision"]),
        (&json!(true), &json!("2"))
    );
    let read = post(&mut client, "/v1/txn", &[], &both()).await.json();
    let found = |value: &str, revision: &str| json!({"status": 200, "value": value, "revision": revision});
    assert_eq!(read["succeeded"], false);
    assert_eq!(read["results"], json!([found("2", "2"), found("1", "1")]));
    assert_eq!(written["results"][0]["revision"], "1");
}

#[tokio::test]
async fn a_lock_whose_answer_was_lost_is_let_go_and_asked_for_under_another_id() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.fail_next([Fault::LoseAnswer]);
    write_both(&mut client, &[]).await;
    is_done(&cluster).await;
    let state = cluster.state.lock();
    let lockers = &state.transactions.lockers;
    assert!(lockers.len() == 2 && lockers[0] < lockers[1], "{lockers:?}");
}

#[tokio::test]
async fn a_commit_whose_answer_was_lost_is_asked_for_again() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([Fault::LoseAnswer]);
    let named = ["idempotency-key: t"];
    write_both(&mut client, &named).await;
    is_done(&cluster).await;
    assert_eq!(cluster.state.lock().transactions.lockers.len(), 1);
}

/// Its locks must not stay, nor go while the commit may yet come.
#[tokio::test]
async fn a_commit_that_nobody_answers_is_unknown_and_decided_by_its_range() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next(std::iter::repeat_n(Fault::Hang, 1_000));
    let answer = post(&mut client, "/v1/txn?timeout_ms=200", &[], &both()).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (504, "outcome_unknown")
    );
    cluster.state.lock().faults.clear();
    is_done(&cluster).await;
}

#[tokio::test]
async fn a_transaction_goes_on_without_its_client() {
    let (cluster, _router, gate) = start_and_leave().await;
    gate.cancel();
    until(&cluster, |state| state.rows.len() == 2).await;
    is_done(&cluster).await;
}

#[tokio::test]
async fn a_router_that_stops_sees_it_to_its_end() {
    let (cluster, router, gate) = start_and_leave().await;
    let address = router.address;
    let answer_late = async {
        // By then there is nobody left to serve.
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        gate.cancel();
    };
    tokio::join!(router.stop(), answer_late);
    is_done(&cluster).await;
}

#[tokio::test]
async fn nothing_is_waited_for_in_place_of_a_client_who_has_left() {
    // The lock stays for all that time, and the router would wait as long as the client.
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        shutdown_grace_ms: 120_000,
        ..Limits::default()
    };
    let (cluster, router, mut client) = start_cut(&["m"], limits).await;
    leave_locked(&cluster, &["z"], false);
    let before = cluster.state.lock().requests;
    begin(&mut client, "?timeout_ms=60000").await;
    until(&cluster, |state| state.requests > before).await;
    leave(&router, client).await;
    let stopped = clock::timeout(Duration::from_secs(30), router.stop()).await;
    stopped.expect("nothing is under way");
    assert_eq!(cluster.state.lock().applied, 0);
}

#[tokio::test]
async fn what_is_read_under_locks_takes_room() {
    let limits = Limits {
        max_value_bytes: 100_000,
        max_body_bytes_in_flight: 150_000,
        ..Limits::default()
    };
    let (cluster, _router, mut client) = start_cut(&["m"], limits).await;
    cluster.put(b"y", &[b'x'; 100_000]);
    cluster.put(b"z", &[b'x'; 200_000]);
    let read = |key: &str| json!({"then": [{"get": {"key": "a"}}, {"get": {"key": key}}]});
    let refused = post(&mut client, "/v1/txn", &[], &read("z")).await;
    assert_eq!((refused.status, refused.problem().as_str()), (429, "overloaded"));
    until(&cluster, |state| state.transactions.locks.is_empty()).await;
    for _ in 0..2 {
        // What it took was given back, or there were no room for the answer.
        let answer = post(&mut client, "/v1/txn", &[], &read("y")).await;
        assert_eq!(statuses(&answer), [404, 200]);
    }
}

#[tokio::test]
async fn a_write_that_waits_for_a_lock_is_in_nobodys_way() {
    let (cluster, _router, mut client) = start().await;
    let key = Key::new("a").expect("a key");
    let holder = Holder {
        key: key.clone(),
        txn: THEIRS,
        anchor: key,
    };
    let locked = Fault::Refuse(kv::Error::Locked(Box::new(holder)));
    let busy = Fault::Refuse(kv::Error::Busy { retry_after_ms: 1 });
    cluster.fail_next([locked.clone(), locked.clone(), locked, busy]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    let writes = cluster.state.lock().writes.clone();
    let names = writes.iter().map(|write| (write.sequence, write.finished_below));
    // What was refused holds no floor: the range may forget what others have written since.
    let expected = [(1, 1), (2, 2), (3, 3), (4, 4), (4, 4)];
    assert_eq!(names.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn nobody_waits_for_a_key_that_was_only_read_to_be_let_go() {
    let (cluster, _router, mut client) = start_split().await;
    // Behind the lock and the commit.
    cluster.state.lock().serve_first = 2;
    cluster.fail_next(std::iter::repeat_n(Fault::Ignore, 1_000));
    let body = json!({"then": [{"put": {"key": "a", "value": "1"}}, {"get": {"key": "z"}}]});
    let answer = post(&mut client, "/v1/txn?timeout_ms=60000", &[], &body).await;
    assert_eq!(statuses(&answer), [200, 404]);
    cluster.state.lock().faults.clear();
    until(&cluster, |state| state.transactions.locks.is_empty()).await;
    let floor = cluster.state.lock().transactions.floor;
    assert_eq!(floor, Revision::ZERO, "the key was not left to somebody else");
}

#[tokio::test]
async fn a_transaction_that_was_given_up_begins_anew_and_later() {
    let (cluster, _router, mut client) = start_split().await;
    let far_ahead = Revision::at_millis(clock::wall_ms() + 3_600_000);
    cluster.state.lock().transactions.floor = far_ahead;
    write_both(&mut client, &[]).await;
    is_done(&cluster).await;
    let state = cluster.state.lock();
    let begun: Vec<_> = state.transactions.lockers.iter().map(|txn| txn.begun).collect();
    assert!(
        begun.len() == 2 && begun[0] < far_ahead && begun[1] > far_ahead,
        "{begun:?}"
    );
}

/// Somebody who has died holds these keys.
fn leave_locked(cluster: &Cluster, keys: &[impl AsRef<str>], has_committed: bool) {
    let key = |name: &str| Key::new(name.to_owned()).expect("a key");
    let mut state = cluster.state.lock();
    let mut left = Vec::new();
    for name in keys {
        let (key, anchor) = (key(name.as_ref()), key("a"));
        let locks = &mut state.transactions.locks;
        locks.insert(key.as_bytes().clone(), (THEIRS, anchor));
        let (value, ttl_ms) = ("theirs".into(), 0);
        let act = Act::Put { value, ttl_ms };
        left.push(Action { key, act });
    }
    if has_committed {
        state.transactions.left.insert(THEIRS, left);
    }
}

#[tokio::test]
async fn what_a_dead_router_has_left_is_finished() {
    let (cluster, _router, mut client) = start_split().await;
    leave_locked(&cluster, &["z"], true);
    assert_eq!(client.get("/v1/kv/z").await.text(), "theirs");
    until(&cluster, |state| state.transactions.left.is_empty()).await;
    assert_eq!(cluster.state.lock().transactions.floor, Revision::ZERO);
}

#[tokio::test]
async fn what_a_dead_router_has_left_is_finished_for_those_who_only_watch() {
    let (cluster, router, _client) = start_split().await;
    let _watcher = Watcher::begin(&router, "prefix=z", "").await;
    leave_locked(&cluster, &["z"], true);
    until(&cluster, |state| state.transactions.left.is_empty()).await;
    assert_eq!(cluster.state.lock().rows[&b"z"[..]].value, "theirs");
}

#[tokio::test]
async fn no_key_waits_behind_those_of_a_range_that_can_not_serve() {
    let (cluster, _router, mut client) = start_cut(&["m", "s"], hurried()).await;
    cluster.lead(1, None);
    // More than are finished at a time.
    let mut keys: Vec<_> = (0..80).map(|key| format!("m{key:02}")).collect();
    keys.push("z".to_owned());
    leave_locked(&cluster, &keys, true);
    assert_eq!(client.get("/v1/kv/z").await.text(), "theirs");
}

#[tokio::test]
async fn what_a_dead_router_has_not_committed_never_will_be() {
    let (cluster, _router, mut client) = start_split().await;
    leave_locked(&cluster, &["z"], false);
    write_both(&mut client, &[]).await;
    assert!(cluster.state.lock().transactions.floor >= THEIRS.begun);
    is_done(&cluster).await;
}

#[tokio::test]
async fn a_split_that_the_commit_comes_upon_takes_one_more_lock() {
    let (cluster, _router, mut client) = start_split().await;
    // The router does not know, and so thinks that "f" is the anchor's range's to write.
    cluster.split("c", 3);
    let keys = ["a", "f", "z"].map(|key| json!({"put": {"key": key, "value": key}}));
    let answer = post(&mut client, "/v1/txn", &[], &json!({"then": keys})).await;
    assert_eq!(statuses(&answer), [200, 200, 200]);
    let state = cluster.state.lock();
    let lockers = &state.transactions.lockers;
    assert!(lockers.len() == 2 && lockers[0] == lockers[1], "{lockers:?}");
    assert!(state.rows.len() == 3 && state.transactions.locks.is_empty());
}

#[tokio::test]
async fn a_request_that_a_store_cannot_decode_fails_with_501() {
    let (cluster, _router, mut client) = start_split().await;
    // The lock succeeds and the commit is rejected.
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([Fault::Misread]);
    let answer = post(&mut client, "/v1/txn", &[], &both()).await;
    assert_eq!(
        (answer.status, answer.problem().as_str()),
        (501, "not_implemented")
    );
    assert_eq!(cluster.state.lock().applied, 0);
}

#[tokio::test]
async fn a_repetition_tells_the_branch_and_changes_nothing() {
    let (cluster, _router, mut client) = start_split().await;
    let named = ["idempotency-key: t"];
    write_both(&mut client, &named).await;
    let again = post(&mut client, "/v1/txn", &named, &both()).await;
    let expected = json!({"succeeded": true, "results": [{"status": 200}, {"status": 200}]});
    assert_eq!(again.json(), expected);
    let other = json!({"then": [{"delete": {"key": "a"}}, {"delete": {"key": "z"}}]});
    let other = post(&mut client, "/v1/txn", &named, &other).await;
    assert_eq!(
        (other.status, other.problem().as_str()),
        (422, "idempotency_key_reused")
    );
    is_done(&cluster).await;
}

#[tokio::test]
async fn a_repetition_does_not_need_ranges_that_do_not_know_it() {
    let (cluster, _router, mut client) = start_split().await;
    for is_repeated in [false, true] {
        if is_repeated {
            is_done(&cluster).await;
            cluster.lead(1, None);
        }
        let named = ["idempotency-key: t"];
        let answer = post(&mut client, "/v1/txn?timeout_ms=4000", &named, &both()).await;
        assert_eq!(statuses(&answer), [200, 200]);
    }
}
