//! Transactions over three ranges: two of them lock their keys at the same time, and nothing is held in the way of those who are waited for.

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;
use serde_json::json;

use super::batches::{post, statuses};
use super::cross_range_txn::{start_cut, until};
use super::*;

/// Three ranges, and a router that takes nobody for dead while a test goes on.
async fn start_three() -> (Cluster, Running, Client) {
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        ..Limits::default()
    };
    start_cut(&["f", "s"], limits).await
}

/// Writes a key of each range.
async fn write_all(client: &mut Client) {
    let puts = ["a", "m", "z"].map(|key| json!({"put": {"key": key, "value": "1"}}));
    let answer = post(client, "/v1/txn", &[], &json!({"then": puts})).await;
    assert_eq!(statuses(&answer), [200, 200, 200]);
}

/// Does so five times, as one client of many.
async fn write_often(router: &Running) {
    let mut client = router.client().await;
    for _ in 0..5 {
        write_all(&mut client).await;
    }
}

/// Somebody else holds a key.
fn hold(cluster: &Cluster, key: &'static str) {
    let txn = TxnId {
        begun: Revision(7),
        router: 99,
    };
    let holder = (txn, Key::new("a").expect("a key"));
    let mut state = cluster.state.lock();
    let locks = &mut state.transactions.locks;
    locks.insert(Bytes::from_static(key.as_bytes()), holder);
}

#[tokio::test]
async fn ranges_lock_their_keys_at_the_same_time() {
    let (cluster, _router, mut client) = start_three().await;
    let gate = CancellationToken::new();
    cluster.state.lock().gate = Some(gate.clone());
    let answer_late = async {
        until(&cluster, |state| state.transactions.locks.len() == 2).await;
        gate.cancel();
    };
    tokio::join!(write_all(&mut client), answer_late);
}

#[tokio::test]
async fn smaller_keys_are_let_go_before_anybody_is_waited_for() {
    let (cluster, _router, mut client) = start_three().await;
    hold(&cluster, "z");
    let let_go = async {
        // "m" was locked, and is not any more.
        until(&cluster, |state| {
            let transactions = &state.transactions;
            transactions.lockers.len() == 1 && transactions.locks.len() == 1
        })
        .await;
        cluster.state.lock().transactions.locks.clear();
    };
    tokio::join!(write_all(&mut client), let_go);
    let lockers = cluster.state.lock().transactions.lockers.clone();
    let [in_vain, second, third] = lockers[..] else {
        panic!("{lockers:?}");
    };
    assert!(in_vain < second && second == third, "{lockers:?}");
}

#[tokio::test]
async fn larger_keys_stay_locked_while_somebody_is_waited_for() {
    let (cluster, _router, mut client) = start_three().await;
    hold(&cluster, "m");
    let before = cluster.state.lock().requests;
    let let_go = async {
        // Both ranges were asked, and one has locked.
        until(&cluster, |state| {
            state.requests >= before + 2 && state.transactions.lockers.len() == 1
        })
        .await;
        cluster.state.lock().transactions.locks.remove(&b"m"[..]);
    };
    tokio::join!(write_all(&mut client), let_go);
    let lockers = cluster.state.lock().transactions.lockers.clone();
    assert!(lockers.len() == 2 && lockers[0] == lockers[1], "{lockers:?}");
}

/// Two who each held what the other waits for would do so until their time is over.
#[tokio::test]
async fn all_who_want_the_same_keys_have_their_turn() {
    let (cluster, router, _client) = start_three().await;
    join_all((0..4).map(|_| write_often(&router))).await;
    until(&cluster, |state| state.transactions.locks.is_empty()).await;
    assert_eq!(cluster.state.lock().applied, 3 * 4 * 5);
}
