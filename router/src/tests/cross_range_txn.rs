//! Tests of cross-range transactions. Regardless of what happens to their requests, they apply
//! atomically and once, and leave no locks behind.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{self, Action, ActionKind};
use holdfast_common::proto::txn::{LockInfo, SecondaryActions, TxnId, TxnTimestamp};
use holdfast_common::types::key::Key;
use serde_json::{Value, json};

use super::batches::{post, statuses};
use super::mock_cluster::{Fault, MockState};
use super::watches::WatchClient;
use super::*;

/// Another router's transaction, which owns the abandoned locks.
const FOREIGN_TXN: TxnId = TxnId {
    started_at: TxnTimestamp(7),
    router: 99,
};

/// Starts a cluster split at the given keys, with a different leader for each range, and a router
/// that has its map.
pub(super) async fn start_split_at(
    at: &[&str],
    limits: Limits,
) -> (MockCluster, TestRouter, TestClient) {
    let cluster = MockCluster::start().await;
    for (key, leader) in at.iter().zip(2..) {
        cluster.split(key, leader);
    }
    let router = TestRouter::start_cold(limits).await;
    router.send_map(cluster.map());
    let mut client = router.client().await;
    for path in ["/v1/kv/a", "/v1/kv/m", "/v1/kv/z"] {
        assert_eq!(client.get(path).await.status, 404);
    }
    (cluster, router, client)
}

/// Returns limits with a short attempt timeout, so that unresponsive stores are detected quickly.
/// Locks are resolved after 25 ms.
pub(super) fn short_timeouts() -> Limits {
    Limits {
        attempt_timeout_ms: 50,
        ..Limits::default()
    }
}

/// Starts two ranges split at "m", and a router with short timeouts.
async fn start_split() -> (MockCluster, TestRouter, TestClient) {
    start_split_at(&["m"], short_timeouts()).await
}

/// Returns a transaction that writes one key in each range if the second key does not exist.
/// Both branches write, so its first request is the lock and not a read of the condition.
pub(super) fn two_range_txn() -> Value {
    json!({
        "if": [{"key": "z", "exists": false}],
        "then": [{"put": {"key": "a", "value": "1"}}, {"put": {"key": "z", "value": "2"}}],
        "else": [{"get": {"key": "z"}}, {"get": {"key": "a"}}, {"delete": {"key": "b"}}],
    })
}

/// Runs that transaction with `headers` and asserts that it succeeds.
async fn write_both(client: &mut TestClient, headers: &[&str]) {
    let response = post(client, "/v1/txn", headers, &two_range_txn()).await;
    assert_eq!(statuses(&response), [200, 200]);
}

/// Sends that transaction without waiting for the response.
async fn send_without_waiting(client: &mut TestClient, query: &str) {
    let body = two_range_txn().to_string();
    let len = body.len();
    let head =
        format!("POST /v1/txn{query} HTTP/1.1\r\nhost: router\r\ncontent-length: {len}\r\n\r\n");
    client.write(format!("{head}{body}").as_bytes()).await;
}

/// Disconnects a client.
async fn disconnect(router: &TestRouter, client: TestClient) {
    drop(client);
    // By the time another client is served, the router has noticed the disconnect.
    assert_eq!(router.client().await.get("/livez").await.status, 200);
}

/// Starts two ranges and a transaction whose client disconnects after the first lock. The
/// transaction continues when the returned gate is cancelled.
async fn start_and_disconnect() -> (MockCluster, TestRouter, CancellationToken) {
    let (cluster, router, mut client) = start_split_at(&["m"], Limits::default()).await;
    let gate = CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    send_without_waiting(&mut client, "").await;
    wait_until(&cluster, |state| !state.transactions.locks.is_empty()).await;
    disconnect(&router, client).await;
    (cluster, router, gate)
}

/// Polls the cluster state until `predicate` holds.
pub(super) async fn wait_until(cluster: &MockCluster, predicate: impl Fn(&MockState) -> bool) {
    let poll = async {
        while !predicate(&cluster.state.lock()) {
            tokio::task::yield_now().await;
        }
    };
    let result = clock::timeout(Duration::from_secs(30), poll).await;
    result.expect("condition should hold within 30 s");
}

/// Waits until the transaction is cleaned up, and asserts that each key was written once.
pub(super) async fn assert_committed_once(cluster: &MockCluster) {
    let is_cleaned_up = |state: &MockState| {
        state.transactions.locks.is_empty() && state.transactions.pending.is_empty()
    };
    wait_until(cluster, is_cleaned_up).await;
    let state = cluster.state.lock();
    let values = ["a", "z"].map(|key| state.rows[key.as_bytes()].value.clone());
    assert_eq!(values, ["1", "2"]);
    assert_eq!(state.history[0].revision, state.history[1].revision);
    assert_eq!(state.applied, 2, "one write in each range");
}

#[tokio::test]
async fn two_ranges_are_written_and_read_atomically() {
    let (cluster, _router, mut client) = start_split().await;
    let written = post(&mut client, "/v1/txn", &[], &two_range_txn()).await;
    assert_eq!(statuses(&written), [200, 200]);
    assert_committed_once(&cluster).await;
    let written = written.json();
    assert_eq!(
        (&written["succeeded"], &written["revision"]),
        (&json!(true), &json!("1"))
    );
    let read = post(&mut client, "/v1/txn", &[], &two_range_txn())
        .await
        .json();
    let read_result = |value: &str| {
        json!({
            "status": 200, "value": value, "revision": "1", "create_revision": "1", "version": 1,
        })
    };
    assert_eq!(read["succeeded"], false);
    assert_eq!(
        read["results"],
        json!([read_result("2"), read_result("1"), {"status": 204}])
    );
    assert_eq!(written["results"][0]["revision"], "1");
}

#[tokio::test]
async fn lost_lock_response_restarts_with_new_id() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.fail_next([Fault::LoseResponse]);
    write_both(&mut client, &[]).await;
    assert_committed_once(&cluster).await;
    let state = cluster.state.lock();
    let lockers = &state.transactions.lockers;
    assert!(lockers.len() == 2 && lockers[0] < lockers[1], "{lockers:?}");
}

#[tokio::test]
async fn lost_commit_response_is_retried() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([Fault::LoseResponse]);
    let idempotency_header = ["idempotency-key: t"];
    write_both(&mut client, &idempotency_header).await;
    assert_committed_once(&cluster).await;
    assert_eq!(cluster.state.lock().transactions.lockers.len(), 1);
}

/// The locks must be released eventually, but not while the commit may still arrive.
#[tokio::test]
async fn commit_without_response_is_resolved_by_anchor() {
    let (cluster, _router, mut client) = start_split().await;
    cluster.state.lock().serve_first = 1;
    cluster.fail_next(std::iter::repeat_n(Fault::Hang, 1_000));
    let response = post(&mut client, "/v1/txn?timeout_ms=200", &[], &two_range_txn()).await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (504, "outcome_unknown")
    );
    cluster.state.lock().faults.clear();
    assert_committed_once(&cluster).await;
}

#[tokio::test]
async fn txn_completes_after_client_disconnects() {
    let (cluster, _router, gate) = start_and_disconnect().await;
    gate.cancel();
    wait_until(&cluster, |state| state.rows.len() == 2).await;
    assert_committed_once(&cluster).await;
}

#[tokio::test]
async fn shutdown_waits_for_in_flight_txn() {
    let (cluster, router, gate) = start_and_disconnect().await;
    let address = router.address;
    let respond_late = async {
        // Once the listener is closed, no clients remain.
        while tokio::net::TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
        gate.cancel();
    };
    tokio::join!(router.stop(), respond_late);
    assert_committed_once(&cluster).await;
}

#[tokio::test]
async fn lock_wait_ends_when_client_disconnects() {
    // The lock is held for the whole test, so the router would otherwise wait until the client's
    // deadline.
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        shutdown_grace_ms: 120_000,
        ..Limits::default()
    };
    let (cluster, router, mut client) = start_split_at(&["m"], limits).await;
    abandon_locks(&cluster, &["z"], false);
    let before = cluster.state.lock().requests;
    send_without_waiting(&mut client, "?timeout_ms=60000").await;
    wait_until(&cluster, |state| state.requests > before).await;
    disconnect(&router, client).await;
    let stopped = clock::timeout(Duration::from_secs(30), router.stop()).await;
    stopped.expect("no transaction should be in flight");
    assert_eq!(cluster.state.lock().applied, 0);
}

#[tokio::test]
async fn reads_count_against_memory_budget() {
    let limits = Limits {
        max_value_bytes: 100_000,
        max_body_bytes_in_flight: 240_000,
        ..Limits::default()
    };
    let (cluster, _router, mut client) = start_split_at(&["m"], limits).await;
    cluster.put(b"y", &[b'x'; 100_000]);
    cluster.put(b"z", &[b'x'; 200_000]);
    // Without a write the reads are a snapshot, and with one they take locks.
    for otherwise in [json!([]), json!([{"delete": {"key": "a"}}])] {
        let get = |key: &str| json!({"get": {"key": key}});
        let read = |key: &str| json!({"then": [get("a"), get(key)], "else": otherwise});
        let rejected = post(&mut client, "/v1/txn", &[], &read("z")).await;
        assert_eq!(
            (rejected.status, rejected.problem_code().as_str()),
            (413, "response_too_large")
        );
        wait_until(&cluster, |state| state.transactions.locks.is_empty()).await;
        for _ in 0..2 {
            // The reservation was released, or the response would not fit the budget.
            let response = post(&mut client, "/v1/txn", &[], &read("y")).await;
            assert_eq!(statuses(&response), [404, 200]);
        }
    }
}

#[tokio::test]
async fn write_waiting_for_lock_does_not_hold_session_floor() {
    let (cluster, _router, mut client) = start().await;
    let key = Key::new("a").expect("valid key");
    let holder = LockInfo {
        key: key.clone(),
        txn: FOREIGN_TXN,
        anchor: key,
        grace_ms: 0,
    };
    let locked = Fault::Reject(kv::Error::Locked(Box::new(holder)));
    let busy = Fault::Reject(kv::Error::Busy { retry_after_ms: 1 });
    cluster.fail_next([locked.clone(), locked.clone(), locked, busy]);
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    let writes = cluster.state.lock().writes.clone();
    let sequences = writes
        .iter()
        .map(|write| (write.sequence, write.finished_below));
    // A rejected attempt does not hold back the floor, so the range can drop the outcomes of later
    // writes.
    let expected = [(1, 1), (2, 2), (3, 3), (4, 4), (4, 4)];
    assert_eq!(sequences.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn client_does_not_wait_for_read_lock_release() {
    let (cluster, _router, mut client) = start_split().await;
    // Faults start after the lock and the commit.
    cluster.state.lock().serve_first = 2;
    cluster.fail_next(std::iter::repeat_n(Fault::Ignore, 1_000));
    let body = json!({"then": [{"put": {"key": "a", "value": "1"}}, {"get": {"key": "z"}}]});
    let response = post(&mut client, "/v1/txn?timeout_ms=60000", &[], &body).await;
    assert_eq!(statuses(&response), [200, 404]);
    cluster.state.lock().faults.clear();
    wait_until(&cluster, |state| state.transactions.locks.is_empty()).await;
    let floor = cluster.state.lock().transactions.floor;
    assert_eq!(
        floor,
        TxnTimestamp(0),
        "the lock was released without lock resolution"
    );
}

#[tokio::test]
async fn aborted_txn_restarts_with_later_timestamp() {
    let (cluster, _router, mut client) = start_split().await;
    let far_ahead = TxnTimestamp(1_000 * (clock::wall_ms() + 3_600_000));
    cluster.state.lock().transactions.floor = far_ahead;
    write_both(&mut client, &[]).await;
    assert_committed_once(&cluster).await;
    let state = cluster.state.lock();
    let start_times: Vec<_> = state
        .transactions
        .lockers
        .iter()
        .map(|txn| txn.started_at)
        .collect();
    assert!(
        start_times.len() == 2 && start_times[0] < far_ahead && start_times[1] > far_ahead,
        "{start_times:?}"
    );
}

/// Leaves `keys` locked by a crashed router's transaction.
pub(super) fn abandon_locks(cluster: &MockCluster, keys: &[impl AsRef<str>], has_committed: bool) {
    let key = |name: &str| Key::new(name.to_owned()).expect("valid key");
    let mut state = cluster.state.lock();
    let mut pending = Vec::new();
    for name in keys {
        let (key, anchor) = (key(name.as_ref()), key("a"));
        let locks = &mut state.transactions.locks;
        locks.insert(key.as_bytes().clone(), (FOREIGN_TXN, anchor));
        let value = "theirs".into();
        let ttl_ms = 0;
        let act = ActionKind::Put {
            value,
            ttl_ms,
            lease: Default::default(),
        };
        pending.push((0, Action { key, kind: act }));
    }
    if has_committed {
        let pending = SecondaryActions {
            revision: state.allocate(),
            actions: pending,
        };
        state.transactions.pending.insert(FOREIGN_TXN, pending);
    }
}

#[tokio::test]
async fn abandoned_committed_txn_is_finished() {
    let (cluster, _router, mut client) = start_split().await;
    abandon_locks(&cluster, &["z"], true);
    cluster.put(b"later", b"");
    let read = client.get("/v1/kv/z").await;
    assert_eq!(
        (read.text(), read.header("etag")),
        ("theirs", Some("\"1\""))
    );
    wait_until(&cluster, |state| state.transactions.pending.is_empty()).await;
    assert_eq!(cluster.state.lock().transactions.floor, TxnTimestamp(0));
}

#[tokio::test]
async fn watch_resolves_abandoned_locks() {
    let (cluster, router, _client) = start_split().await;
    let _watcher = WatchClient::start(&router, "prefix=z", "").await;
    abandon_locks(&cluster, &["z"], true);
    wait_until(&cluster, |state| state.transactions.pending.is_empty()).await;
    assert_eq!(cluster.state.lock().rows[&b"z"[..]].value, "theirs");
}

#[tokio::test]
async fn unavailable_range_does_not_block_other_secondaries() {
    let (cluster, _router, mut client) = start_split_at(&["m", "s"], short_timeouts()).await;
    cluster.set_leader(1, None);
    // More keys than are finished concurrently.
    let mut keys: Vec<_> = (0..80).map(|key| format!("m{key:02}")).collect();
    keys.push("z".to_owned());
    abandon_locks(&cluster, &keys, true);
    assert_eq!(client.get("/v1/kv/z").await.text(), "theirs");
}

#[tokio::test]
async fn abandoned_uncommitted_txn_is_aborted() {
    let (cluster, _router, mut client) = start_split().await;
    abandon_locks(&cluster, &["z"], false);
    write_both(&mut client, &[]).await;
    assert!(cluster.state.lock().transactions.floor >= FOREIGN_TXN.started_at);
    assert_committed_once(&cluster).await;
}

#[tokio::test]
async fn anchor_split_during_commit_adds_lock() {
    let (cluster, _router, mut client) = start_split().await;
    // The router does not know of this split, so it expects the anchor range to write "f".
    cluster.split("c", 3);
    let keys = ["a", "f", "z"].map(|key| json!({"put": {"key": key, "value": key}}));
    let response = post(&mut client, "/v1/txn", &[], &json!({"then": keys})).await;
    assert_eq!(statuses(&response), [200, 200, 200]);
    wait_until(&cluster, |state| state.transactions.locks.is_empty()).await;
    let state = cluster.state.lock();
    let lockers = &state.transactions.lockers;
    assert!(
        lockers.len() == 2 && lockers[0] == lockers[1],
        "{lockers:?}"
    );
    assert!(state.rows.len() == 3 && state.transactions.locks.is_empty());
}

#[tokio::test]
async fn undecodable_request_fails_with_501() {
    let (cluster, _router, mut client) = start_split().await;
    // The lock succeeds and the commit is rejected.
    cluster.state.lock().serve_first = 1;
    cluster.fail_next([Fault::BadRequest]);
    let response = post(&mut client, "/v1/txn", &[], &two_range_txn()).await;
    assert_eq!(
        (response.status, response.problem_code().as_str()),
        (501, "not_implemented")
    );
    assert_eq!(cluster.state.lock().applied, 0);
}

#[tokio::test]
async fn replay_returns_branch_and_changes_nothing() {
    let (cluster, _router, mut client) = start_split().await;
    let idempotency_header = ["idempotency-key: t"];
    write_both(&mut client, &idempotency_header).await;
    let replay = post(
        &mut client,
        "/v1/txn",
        &idempotency_header,
        &two_range_txn(),
    )
    .await;
    let put = json!({"status": 200, "revision": "1"});
    let expected = json!({"succeeded": true, "revision": "1", "results": [put, put]});
    assert_eq!(replay.json(), expected);
    let other = json!({"then": [{"delete": {"key": "a"}}, {"delete": {"key": "z"}}]});
    let other = post(&mut client, "/v1/txn", &idempotency_header, &other).await;
    assert_eq!(
        (other.status, other.problem_code().as_str()),
        (422, "idempotency_key_reused")
    );
    assert_committed_once(&cluster).await;
}

#[tokio::test]
async fn replay_needs_only_anchor_range() {
    let (cluster, _router, mut client) = start_split().await;
    for is_repeated in [false, true] {
        if is_repeated {
            assert_committed_once(&cluster).await;
            cluster.set_leader(1, None);
        }
        let idempotency_header = ["idempotency-key: t"];
        let response = post(
            &mut client,
            "/v1/txn?timeout_ms=4000",
            &idempotency_header,
            &two_range_txn(),
        )
        .await;
        assert_eq!(statuses(&response), [200, 200]);
    }
}

#[tokio::test]
async fn read_only_txn_is_a_snapshot_without_locks() {
    let (cluster, _router, mut client) = start_split_at(&["m"], Limits::default()).await;
    cluster.put(b"a", b"old");
    cluster.put(b"z", b"old");
    let gate = CancellationToken::new();
    let before = cluster.state.lock().requests;
    cluster.state.lock().gate = Some(gate.clone());
    let body = json!({
        "if": [{"key": "a", "value_equals": "old"}, {"key": "a", "exists": true}],
        "then": [{"get": {"key": "z"}}],
        "else": [{"get": {"key": "n"}}],
    });
    let overwrite = async {
        wait_until(&cluster, |state| state.requests > before).await;
        cluster.put(b"a", b"new");
        cluster.put(b"z", b"new");
        gate.cancel();
    };
    let (first, ()) = tokio::join!(post(&mut client, "/v1/txn", &[], &body), overwrite);
    assert_eq!(first.json()["revision"], "2");
    assert_eq!(first.json()["results"][0]["value"], "old");
    let expected = json!({"succeeded": false, "revision": "4", "results": [{"status": 404}]});
    assert_eq!(
        post(&mut client, "/v1/txn", &[], &body).await.json(),
        expected
    );
    assert!(cluster.state.lock().writes.is_empty());
}

#[tokio::test]
async fn duplicate_repeats_its_reads_at_the_original_revision() {
    for key in ["b", "z"] {
        let (cluster, _router, mut client) = start_split().await;
        cluster.put(key.as_bytes(), b"old");
        let body = json!({"then": [{"put": {"key": "a", "value": "1"}}, {"get": {"key": key}}]});
        let headers = ["idempotency-key: t"];
        let first = post(&mut client, "/v1/txn", &headers, &body).await;
        assert_eq!(first.json()["results"][1]["value"], "old");
        let later = cluster.put(key.as_bytes(), b"new");
        let duplicate = post(&mut client, "/v1/txn", &headers, &body).await;
        assert_eq!(duplicate.json(), first.json());

        cluster.state.lock().sequencer.compact.0 = later;
        let too_late = post(&mut client, "/v1/txn", &headers, &body).await;
        assert_eq!(too_late.problem_code(), "outcome_unknown");
        assert!(too_late.text().contains("committed at revision 2"));
        assert_eq!(cluster.state.lock().applied, 1);
    }
}
