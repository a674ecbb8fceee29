//! Tests of parallel locking in transactions over three ranges. Two ranges lock their keys
//! concurrently, and a waiting transaction holds no lock that could deadlock with the one it waits
//! for.

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use holdfast_common::types::key::Key;
use serde_json::json;

use super::batches::{post, statuses};
use super::cross_range_txn::{start_split_at, wait_until};
use super::*;

/// Starts three ranges and a router whose timeout is too long to resolve any lock during a test.
async fn start_three_ranges() -> (MockCluster, TestRouter, TestClient) {
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        ..Limits::default()
    };
    start_split_at(&["f", "s"], limits).await
}

/// Writes one key in each range in a single transaction.
async fn write_all(client: &mut TestClient) {
    let puts = ["a", "m", "z"].map(|key| json!({"put": {"key": key, "value": "1"}}));
    let response = post(client, "/v1/txn", &[], &json!({"then": puts})).await;
    assert_eq!(statuses(&response), [200, 200, 200]);
}

/// Runs [`write_all`] five times on a new connection.
async fn write_repeatedly(router: &TestRouter) {
    let mut client = router.client().await;
    for _ in 0..5 {
        write_all(&mut client).await;
    }
}

/// Locks `key` for another transaction.
fn lock_key(cluster: &MockCluster, key: &'static str) {
    let txn = TxnId {
        started_at: TxnTimestamp(7),
        router: 99,
    };
    let lock_info = (txn, Key::new("a").expect("valid key"));
    let mut state = cluster.state.lock();
    let locks = &mut state.transactions.locks;
    locks.insert(Bytes::from_static(key.as_bytes()), lock_info);
}

#[tokio::test]
async fn ranges_lock_their_keys_concurrently() {
    let (cluster, _router, mut client) = start_three_ranges().await;
    let release = CancellationToken::new();
    cluster.state.lock().gate = Some(release.clone());
    let release_responses = async {
        wait_until(&cluster, |state| state.transactions.locks.len() == 2).await;
        release.cancel();
    };
    tokio::join!(write_all(&mut client), release_responses);
}

#[tokio::test]
async fn smaller_keys_are_unlocked_before_waiting() {
    let (cluster, _router, mut client) = start_three_ranges().await;
    lock_key(&cluster, "z");
    let unlock = async {
        // Wait until "m" has been locked and released again.
        wait_until(&cluster, |state| {
            let transactions = &state.transactions;
            transactions.lockers.len() == 1 && transactions.locks.len() == 1
        })
        .await;
        cluster.state.lock().transactions.locks.clear();
    };
    tokio::join!(write_all(&mut client), unlock);
    let lockers = cluster.state.lock().transactions.lockers.clone();
    let [aborted, second, third] = lockers[..] else {
        panic!("{lockers:?}");
    };
    assert!(aborted < second && second == third, "{lockers:?}");
}

#[tokio::test]
async fn larger_keys_stay_locked_while_waiting() {
    let (cluster, _router, mut client) = start_three_ranges().await;
    lock_key(&cluster, "m");
    let before = cluster.state.lock().requests;
    let unlock = async {
        // Wait until both ranges have received the request and one has locked its key.
        wait_until(&cluster, |state| {
            state.requests >= before + 2 && state.transactions.lockers.len() == 1
        })
        .await;
        cluster.state.lock().transactions.locks.remove(&b"m"[..]);
    };
    tokio::join!(write_all(&mut client), unlock);
    let lockers = cluster.state.lock().transactions.lockers.clone();
    assert!(
        lockers.len() == 2 && lockers[0] == lockers[1],
        "{lockers:?}"
    );
}

/// Two transactions that each held a lock needed by the other would deadlock until they timed out.
#[tokio::test]
async fn contending_transactions_all_commit() {
    let (cluster, router, _client) = start_three_ranges().await;
    join_all((0..4).map(|_| write_repeatedly(&router))).await;
    wait_until(&cluster, |state| state.transactions.locks.is_empty()).await;
    assert_eq!(cluster.state.lock().applied, 3 * 4 * 5);
}
