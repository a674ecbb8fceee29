//! Tests of parallel locking in transactions over three ranges (`docs/internals/transactions.md`).
//!
//! Each transaction writes "a", "m" and "z". "a" is its anchor, so the router locks only the other
//! two, and tries both at once. To rule out deadlocks, a transaction may wait for a key only while
//! all keys that it holds are larger. Otherwise it releases them and starts again under a new ID.
//!
//! The tests observe the router's traffic: `lockers` has the transaction ID of each lock request
//! that was granted, and `finishes()` counts the requests that release locks.

use futures::future::join_all;

use super::cross_range_txn::start_split_at;
use super::*;

/// Starts three ranges and a router whose timeout is too long to resolve any lock during a test.
async fn start_three_ranges(cluster: &TestCluster) -> (TestRouter, TestClient) {
    let limits = Limits {
        attempt_timeout_ms: 120_000,
        ..Limits::default()
    };
    start_split_at(cluster, &["f", "s"], limits).await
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

#[test]
fn ranges_lock_their_keys_concurrently() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_three_ranges(cluster).await;
        // Hold back the stores' responses. Both ranges then grant a lock only if the router has
        // sent the second request without waiting for the first.
        let release = cluster.traffic().close_gate();
        let release_responses = async {
            wait_until(|| cluster.traffic().lockers.len() == 2).await;
            release.cancel();
        };
        tokio::join!(write_all(&mut client), release_responses);
    });
}

#[test]
fn smaller_keys_are_unlocked_before_waiting() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_three_ranges(cluster).await;
        cluster.abandon_locks(&["z"]).await;
        let unlock = async {
            // Wait until "m" has been locked and released again.
            wait_until(|| cluster.traffic().finishes() == 1).await;
            assert_eq!(cluster.traffic().lockers.len(), 1);
            cluster.unlock("z").await;
        };
        tokio::join!(write_all(&mut client), unlock);
        // The first attempt locked only "m". The second, with a newer ID, locked both keys.
        let lockers = cluster.traffic().lockers.clone();
        let [aborted, second, third] = lockers[..] else {
            panic!("{lockers:?}");
        };
        assert!(aborted < second && second == third, "{lockers:?}");
    });
}

#[test]
fn larger_keys_stay_locked_while_waiting() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_three_ranges(cluster).await;
        cluster.abandon_locks(&["m"]).await;
        let before = cluster.traffic().requests;
        let unlock = async {
            // Wait until one range has locked its key, and the router has asked the other again.
            wait_until(|| {
                let traffic = cluster.traffic();
                traffic.requests >= before + 3 && traffic.lockers.len() == 1
            })
            .await;
            assert_eq!(cluster.traffic().finishes(), 0);
            cluster.unlock("m").await;
        };
        tokio::join!(write_all(&mut client), unlock);
        let lockers = cluster.traffic().lockers.clone();
        assert!(
            lockers.len() == 2 && lockers[0] == lockers[1],
            "{lockers:?}"
        );
    });
}

/// Two transactions that each held a lock needed by the other would deadlock until they timed out.
#[test]
fn contending_transactions_all_commit() {
    simulate(async |cluster| {
        let (router, _client) = start_three_ranges(cluster).await;
        join_all((0..4).map(|_| write_repeatedly(&router))).await;
        cluster.wait_for_unlock().await;
        let records = cluster.records().await;
        assert_eq!(
            Vec::from_iter(records.iter().map(|it| &it["version"])),
            [4 * 5; 3]
        );
    });
}
