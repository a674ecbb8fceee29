//! Tests of cross-range transactions. Regardless of what happens to their requests, they apply
//! atomically and once, and leave no locks behind.
//!
//! Most tests have two ranges, split at "m", and write "a" and "z". The router then sends these
//! requests in order: it locks "z", commits in the range of the anchor "a", and writes and unlocks
//! "z". `fail_after(n, faults)` lets `n` requests pass, so 0 hits the lock and 1 the commit.
//!
//! `abandon_locks` leaves the locks of a transaction whose router has crashed. `commit_abandoned`
//! commits that transaction with the value "theirs", but does not write the locked keys.

use holdfast_common::env::tcp::TcpStream;
use holdfast_common::proto::txn::{LockInfo, TxnId, TxnStep, TxnTimestamp};
use holdfast_common::proto::{self, kv, method};
use holdfast_common::types::revision::Revision;
use holdfast_store::storage::keys;

use super::proxy::{Fault, decode};
use super::stores::{FOREIGN_TXN, key};
use super::watches::{WatchClient, connect_http2};
use super::*;

/// Splits at the given keys, with a different leader for each range, and starts a router.
pub(super) async fn start_split_at(
    cluster: &TestCluster,
    at: &[&str],
    limits: Limits,
) -> (TestRouter, TestClient) {
    for (key, leader) in at.iter().zip(2..) {
        cluster.split(key, leader).await;
    }
    let router = cluster.router(limits).await;
    let mut client = router.client().await;
    // Let the router learn the leaders, so that retries do not shift the requests that tests count.
    for path in ["/v1/kv/a", "/v1/kv/m", "/v1/kv/z"] {
        assert_eq!(client.get(path).await.status, 404);
    }
    (router, client)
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
async fn start_split(cluster: &TestCluster) -> (TestRouter, TestClient) {
    start_split_at(cluster, &["m"], short_timeouts()).await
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
async fn start_and_disconnect(cluster: &TestCluster) -> (TestRouter, CancellationToken) {
    let (router, mut client) = start_split_at(cluster, &["m"], Limits::default()).await;
    let gate = cluster.traffic().close_gate();
    send_without_waiting(&mut client, "").await;
    wait_until(|| !cluster.traffic().lockers.is_empty()).await;
    disconnect(&router, client).await;
    (router, gate)
}

/// Waits until the transaction is cleaned up, and asserts that each key was written once.
pub(super) async fn assert_committed_once(cluster: &TestCluster) {
    cluster.wait_for_cleanup().await;
    let records = cluster.records().await;
    let revision = &records.first().expect("the transaction committed")["revision"];
    let record = |key: &str, value: &str| {
        json!({
            "key": key, "value": value, "revision": revision, "create_revision": revision,
            "version": 1,
        })
    };
    assert_eq!(records, [record("a", "1"), record("z", "2")]);
}

#[test]
fn two_ranges_are_written_and_read_atomically() {
    simulate(async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        let written = post(&mut client, "/v1/txn", &[], &two_range_txn()).await;
        assert_eq!(statuses(&written), [200, 200]);
        assert_committed_once(cluster).await;
        let written = written.json();
        let revision = &cluster.records().await[0]["revision"];
        assert_eq!(
            (&written["succeeded"], &written["revision"]),
            (&json!(true), revision)
        );
        let read = post(&mut client, "/v1/txn", &[], &two_range_txn())
            .await
            .json();
        let read_result = |value: &str| {
            json!({
                    "status": 200, "value": value, "revision": revision,
                    "create_revision": revision, "version": 1,
            })
        };
        assert_eq!(read["succeeded"], false);
        assert_eq!(
            read["results"],
            json!([read_result("2"), read_result("1"), {"status": 204}])
        );
        assert_eq!(written["results"][0]["revision"], *revision);
    });
}

#[test]
fn lost_lock_response_restarts_with_new_id() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        cluster.traffic().fail_after(0, [Fault::LoseResponse]);
        write_both(&mut client, &[]).await;
        assert_committed_once(cluster).await;
        let lockers = cluster.traffic().lockers.clone();
        assert!(lockers.len() == 2 && lockers[0] < lockers[1], "{lockers:?}");
    });
}

#[test]
fn lost_commit_response_is_retried() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        cluster.traffic().fail_after(1, [Fault::LoseResponse]);
        let idempotency_header = ["idempotency-key: t"];
        write_both(&mut client, &idempotency_header).await;
        assert_committed_once(cluster).await;
        assert_eq!(cluster.traffic().lockers.len(), 1);
    });
}

/// The locks must be released eventually, but not while the commit may still arrive.
#[test]
fn commit_without_response_is_resolved_by_anchor() {
    simulate(async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        cluster
            .traffic()
            .fail_after(1, std::iter::repeat_n(Fault::Hang, 1_000));
        let response = post(&mut client, "/v1/txn?timeout_ms=200", &[], &two_range_txn()).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (504, "outcome_unknown")
        );
        cluster.traffic().faults.clear();
        assert_committed_once(cluster).await;
    });
}

#[test]
fn txn_completes_after_client_disconnects() {
    simulate_stores(1, async |cluster| {
        let (_router, gate) = start_and_disconnect(cluster).await;
        gate.cancel();
        assert_committed_once(cluster).await;
    });
}

#[test]
fn shutdown_waits_for_in_flight_txn() {
    simulate_stores(1, async |cluster| {
        let (router, gate) = start_and_disconnect(cluster).await;
        let address = router.address;
        let respond_late = async {
            // Once the listener is closed, no clients remain.
            while TcpStream::connect(address).await.is_ok() {}
            gate.cancel();
        };
        tokio::join!(router.stop(), respond_late);
        assert_committed_once(cluster).await;
    });
}

#[test]
fn lock_wait_ends_when_client_disconnects() {
    simulate_stores(1, async |cluster| {
        // The lock is held for the whole test, so the router would otherwise wait until the
        // client's deadline.
        let limits = Limits {
            attempt_timeout_ms: 120_000,
            shutdown_grace_ms: 120_000,
            ..Limits::default()
        };
        let (router, mut client) = start_split_at(cluster, &["m"], limits).await;
        cluster.abandon_locks(&["z"]).await;
        let before = cluster.traffic().requests;
        send_without_waiting(&mut client, "?timeout_ms=60000").await;
        wait_until(|| cluster.traffic().requests > before).await;
        disconnect(&router, client).await;
        let stopped = clock::timeout(Duration::from_secs(30), router.stop()).await;
        stopped.expect("no transaction should be in flight");
        cluster.unlock("z").await;
        assert!(cluster.records().await.is_empty());
    });
}

#[test]
fn reads_count_against_memory_budget() {
    simulate_stores(1, async |cluster| {
        let limits = Limits {
            max_value_bytes: 100_000,
            max_body_bytes_in_flight: 240_000,
            ..Limits::default()
        };
        let (_router, mut client) = start_split_at(cluster, &["m"], limits).await;
        cluster.put(b"y", &[b'x'; 100_000]).await;
        cluster.put(b"z", &[b'x'; 200_000]).await;
        // Without a write the reads are a snapshot, and with one they take locks.
        for otherwise in [json!([]), json!([{"delete": {"key": "a"}}])] {
            let get = |key: &str| json!({"get": {"key": key}});
            let read = |key: &str| json!({"then": [get("a"), get(key)], "else": otherwise});
            let rejected = post(&mut client, "/v1/txn", &[], &read("z")).await;
            assert_eq!(
                (rejected.status, rejected.problem_code().as_str()),
                (413, "response_too_large")
            );
            cluster.wait_for_unlock().await;
            for _ in 0..2 {
                // The reservation was released, or the response would not fit the budget.
                let response = post(&mut client, "/v1/txn", &[], &read("y")).await;
                assert_eq!(statuses(&response), [404, 200]);
            }
        }
    });
}

#[test]
fn write_waiting_for_lock_does_not_hold_session_floor() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split_at(cluster, &[], Limits::default()).await;
        let key = key("a");
        let holder = LockInfo {
            key: key.clone(),
            txn: FOREIGN_TXN,
            anchor: key,
            grace_ms: 0,
        };
        let locked = Fault::Reject(kv::Error::Locked(Box::new(holder)));
        let busy = Fault::Reject(kv::Error::Busy { retry_after_ms: 1 });
        cluster
            .traffic()
            .fail_after(0, [locked.clone(), locked.clone(), locked, busy]);
        assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
        let writes = cluster.traffic().writes.clone();
        let sequences = writes
            .iter()
            .map(|write| (write.sequence, write.finished_below));
        // The session's floor is `finished_below`: the range keeps the outcomes of all writes from
        // there on. A lock wait can be long, so each retry after `Locked` takes a new sequence
        // number and raises the floor. The retry after `Busy` keeps its number.
        let expected = [(1, 1), (2, 2), (3, 3), (4, 4), (4, 4)];
        assert_eq!(sequences.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn client_does_not_wait_for_read_lock_release() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        // Faults start after the lock and the commit.
        cluster
            .traffic()
            .fail_after(2, std::iter::repeat_n(Fault::Ignore, 1_000));
        let body = json!({"then": [{"put": {"key": "a", "value": "1"}}, {"get": {"key": "z"}}]});
        let response = post(&mut client, "/v1/txn?timeout_ms=60000", &[], &body).await;
        assert_eq!(statuses(&response), [200, 404]);
        cluster.traffic().faults.clear();
        cluster.wait_for_unlock().await;
        assert!(!cluster.traffic().has_resolved_locks());
    });
}

#[test]
fn aborted_txn_restarts_with_later_timestamp() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        let far_ahead = TxnTimestamp(1_000 * (clock::wall_ms() + 3_600_000));

        // Aborting a transaction raises the abort floor of its anchor range: no transaction that
        // started at or before it can commit there. Raise it to an hour from now.
        let aborted = TxnId {
            started_at: far_ahead,
            ..FOREIGN_TXN
        };
        cluster.step(key("a"), TxnStep::Decide(aborted)).await;
        write_both(&mut client, &[]).await;
        assert_committed_once(cluster).await;
        let start_times =
            Vec::from_iter(cluster.traffic().lockers.iter().map(|txn| txn.started_at));
        assert!(
            start_times.len() == 2 && start_times[0] < far_ahead && start_times[1] > far_ahead,
            "{start_times:?}"
        );
    });
}

#[test]
fn abandoned_committed_txn_is_finished() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        cluster.abandon_locks(&["z"]).await;
        let etag = format!("\"{}\"", cluster.commit_abandoned(&["z"]).await);

        // `flush` writes a marker key to wait for the disks. That write also has a later revision
        // than the commit, which "z" must not get.
        cluster.flush().await;
        assert_eq!(
            [&[keys::LOCK], &[keys::DECISION]].map(|tag| cluster.count_rows(tag)),
            [1, 1]
        );

        let read = client.get("/v1/kv/z").await;
        assert_eq!((read.text(), read.header("etag")), ("theirs", Some(&*etag)));
        cluster.wait_for_cleanup().await;
    });
}

#[test]
fn watch_resolves_abandoned_locks() {
    simulate_stores(1, async |cluster| {
        let (router, _client) = start_split(cluster).await;
        let mut watcher = WatchClient::start(&router, "prefix=z", "").await;
        cluster.abandon_locks(&["z"]).await;
        cluster.commit_abandoned(&["z"]).await;
        cluster.wait_for_cleanup().await;
        assert_eq!(watcher.event().await.data["value"], "theirs");
    });
}

#[test]
fn unavailable_range_does_not_block_other_secondaries() {
    simulate(async |cluster| {
        let (_router, mut client) = start_split_at(cluster, &["m", "s"], short_timeouts()).await;
        cluster.traffic().unavailable.insert(2);
        // More keys than are finished concurrently.
        let mut keys: Vec<_> = (0..80).map(|key| format!("m{key:02}")).collect();
        keys.push("z".to_owned());
        cluster.abandon_locks(&keys).await;
        cluster.commit_abandoned(&keys).await;
        assert_eq!(client.get("/v1/kv/z").await.text(), "theirs");
    });
}

#[test]
fn abandoned_uncommitted_txn_is_aborted() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        cluster.abandon_locks(&["z"]).await;
        write_both(&mut client, &[]).await;
        let abort = kv::Mutation::Step(TxnStep::Decide(FOREIGN_TXN));
        assert!(
            cluster
                .traffic()
                .writes
                .iter()
                .any(|it| it.mutation == abort)
        );
        assert_committed_once(cluster).await;
    });
}

#[test]
fn anchor_split_during_commit_adds_lock() {
    simulate(async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        // The router does not know of this split, so it expects the anchor range to write "f".
        cluster.split("c", 3).await;
        let keys = ["a", "f", "z"].map(|key| json!({"put": {"key": key, "value": key}}));
        let response = post(&mut client, "/v1/txn", &[], &json!({"then": keys})).await;
        assert_eq!(statuses(&response), [200, 200, 200]);
        cluster.wait_for_unlock().await;
        let lockers = cluster.traffic().lockers.clone();
        assert!(
            lockers.len() == 2 && lockers[0] == lockers[1],
            "{lockers:?}"
        );
        assert_eq!(cluster.records().await.len(), 3);
    });
}

#[test]
fn undecodable_request_fails_with_501() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        // The lock succeeds and the commit is rejected.
        cluster.traffic().fail_after(1, [Fault::BadRequest]);
        let response = post(&mut client, "/v1/txn", &[], &two_range_txn()).await;
        assert_eq!(
            (response.status, response.problem_code().as_str()),
            (501, "not_implemented")
        );
        assert!(cluster.records().await.is_empty());
    });
}

#[test]
fn replay_returns_branch_and_changes_nothing() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        let idempotency_header = ["idempotency-key: t"];
        write_both(&mut client, &idempotency_header).await;
        let replay = post(
            &mut client,
            "/v1/txn",
            &idempotency_header,
            &two_range_txn(),
        )
        .await;
        let revision = &cluster.records().await[0]["revision"];
        let put = json!({"status": 200, "revision": revision});
        let expected = json!({"succeeded": true, "revision": revision, "results": [put, put]});
        assert_eq!(replay.json(), expected);
        let other = json!({"then": [{"delete": {"key": "a"}}, {"delete": {"key": "z"}}]});
        let other = post(&mut client, "/v1/txn", &idempotency_header, &other).await;
        assert_eq!(
            (other.status, other.problem_code().as_str()),
            (422, "idempotency_key_reused")
        );
        assert_committed_once(cluster).await;
    });
}

#[test]
fn replay_needs_only_anchor_range() {
    simulate(async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        for is_repeated in [false, true] {
            if is_repeated {
                assert_committed_once(cluster).await;
                cluster.traffic().unavailable.insert(2);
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
    });
}

#[test]
fn read_only_txn_is_a_snapshot_without_locks() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split_at(cluster, &["m"], Limits::default()).await;
        cluster.put(b"a", b"old").await;
        let old = cluster.put(b"z", b"old").await;
        let before = cluster.traffic().requests;
        let gate = cluster.traffic().close_gate();
        let body = json!({
            "if": [{"key": "a", "value_equals": "old"}, {"key": "a", "exists": true}],
            "then": [{"get": {"key": "z"}}],
            "else": [{"get": {"key": "n"}}],
        });
        let overwrite = async {
            wait_until(|| cluster.traffic().requests > before).await;
            cluster.put(b"a", b"new").await;
            let new = cluster.put(b"z", b"new").await;
            gate.cancel();
            new.to_string()
        };
        let (first, new) = tokio::join!(post(&mut client, "/v1/txn", &[], &body), overwrite);
        assert_eq!(revision_of(&first.json()), old);
        assert_eq!(first.json()["results"][0]["value"], "old");
        let expected = json!({"succeeded": false, "revision": new, "results": [{"status": 404}]});
        assert_eq!(
            post(&mut client, "/v1/txn", &[], &body).await.json(),
            expected
        );
        assert!(cluster.traffic().writes.is_empty());
    });
}

#[test]
fn duplicate_repeats_its_reads_at_the_original_revision() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        for (written, read) in [("a", "b"), ("c", "z")] {
            cluster.write(read, "old").await;
            let put = json!({"put": {"key": written, "value": "1"}});
            let body = json!({"then": [put, {"get": {"key": read}}]});
            let headers = ["idempotency-key: t"];
            let first = post(&mut client, "/v1/txn", &headers, &body).await.json();
            assert_eq!(first["results"][1]["value"], "old");
            let (_, later) = cluster.write(read, "new").await;
            let duplicate = post(&mut client, "/v1/txn", &headers, &body).await;
            assert_eq!(duplicate.json(), first);

            // A store keeps its history for a minute after a compaction. So fake the error that it
            // returns later for a read at the original revision.
            let compact = Revision(later);
            cluster.traffic().rewrite = Some(Box::new(move |request, _| {
                let is_get = request.header.method == method::KV_GET;
                let get: kv::GetRequest = is_get.then(|| decode(&request.body))?;
                let is_old =
                    matches!(get.consistency, kv::Consistency::Snapshot(at) if at < compact);
                is_old.then(|| proto::encode(&Err::<(), _>(kv::Error::Compacted(compact))))
            }));
            let too_late = post(&mut client, "/v1/txn", &headers, &body).await;
            assert_eq!(too_late.problem_code(), "outcome_unknown");
            let committed = format!("committed at revision {}", revision_of(&first));
            assert!(too_late.text().contains(&committed), "{}", too_late.text());
            let record = client.get(&format!("/v1/kv/{written}")).await;
            assert_eq!(record.header("holdfast-version"), Some("1"));
        }
    });
}

#[test]
fn locked_keys_are_exported_with_their_committed_values() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split(cluster).await;
        let line = |key: &str, value: &str| format!("{}\n", json!({"key": key, "value": value}));
        cluster.write("n", "old").await;
        // Both rounds use the same transaction ID. It cannot commit once it has been aborted, so
        // the round that commits must come first.
        for has_committed in [true, false] {
            cluster.abandon_locks(&["n", "o"]).await;
            let mut expected = line("n", "old");
            if has_committed {
                cluster.commit_abandoned(&["n", "o"]).await;
                expected = line("n", "theirs") + &line("o", "theirs");
            }

            // An export at the revision of the locks would not wait for them, so advance the
            // revision.
            cluster.write("later", "").await;
            assert_eq!(
                client.get("/v1/export?start=n&end=p").await.text(),
                expected
            );
            cluster.wait_for_cleanup().await;
            cluster.delete(b"n", b"p").await;
            cluster.write("n", "old").await;
        }
    });
}

#[test]
fn reads_under_locks_wait_for_memory_and_writes_apply_once() {
    simulate_stores(1, async |cluster| {
        let limits = Limits {
            max_body_bytes_in_flight: 1 << 20,
            ..Limits::default()
        };
        let (router, mut client) = start_split_at(cluster, &["m"], limits).await;
        cluster.put(b"full", &vec![b'x'; 650_000]).await;
        cluster.put(b"row", &vec![b'x'; 100_000]).await;

        // An unread response holds the memory.
        let request = http::Request::get("http://router/v1/kv/full").body(());
        let mut http2 = connect_http2(&router, 0).await;
        let (unread, _) = http2
            .send_request(request.expect("valid request"), true)
            .expect("send");
        let unread = unread.await.expect("response");
        assert_eq!(unread.status(), 200);

        let body = json!({"then": [{"put": {"key": "a", "value": ""}}, {"get": {"key": "row"}}]});
        let response = {
            let mut response = std::pin::pin!(post(&mut client, "/v1/txn", &[], &body));
            let early = clock::timeout(Duration::from_millis(300), &mut response).await;
            assert!(early.is_err(), "the response did not wait for memory");
            drop(unread);
            response.await
        };
        assert!(statuses(&response) == [200, 200] && response.body.len() > 100_000);
        let written = client.get("/v1/kv/a").await;
        assert_eq!(written.header("holdfast-version"), Some("1"));
    });
}
