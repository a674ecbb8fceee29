//! Fault injection into cross-range transactions. They must apply atomically and at most once, and
//! leave no locks behind.

use holdfast_common::proto::kv;
use holdfast_common::proto::txn::TxnTimestamp;

use super::cross_range_txn::{
    assert_committed_once, short_timeouts, start_split_at, two_range_txn,
};
use super::proxy::Fault;
use super::*;

/// Request headers without and with an idempotency key.
const IDEMPOTENCY_HEADERS: [&[&str]; 2] = [&[], &["idempotency-key: t"]];

#[test]
fn txn_is_atomic_whichever_request_fails() {
    simulate_stores(1, async |cluster| {
        cluster.split("f", 2).await;
        cluster.split("s", 3).await;
        let mut cases = 0..;
        let faults = [
            Fault::LoseRequest,
            Fault::LoseResponse,
            Fault::Ignore,
            Fault::Hang,
        ];
        let not_ready = kv::Error::NotReady("injected fault".to_owned());
        let rejections = [not_ready, kv::Error::DiskFull].map(Fault::Reject);
        for fault in faults.into_iter().chain(rejections) {
            // Six requests: two locks, the commit, two secondary commits and the deletion of the
            // record.
            for served_first in 0..6 {
                for headers in IDEMPOTENCY_HEADERS {
                    let number = cases.next().expect("endless range");
                    run_with_fault(cluster, number, fault.clone(), served_first, headers).await;
                }
            }
        }

        // No router touches the keys of a case again, so a lock that it left would still be there.
        cluster.wait_for_unlock().await;
    });
}

/// Runs a transaction over three ranges and injects `fault` after `served_first` requests. Each
/// case has its own router, and keys that end with its `number`.
async fn run_with_fault(
    cluster: &TestCluster,
    number: usize,
    fault: Fault,
    served_first: usize,
    headers: &[&str],
) {
    let case = format!("{fault:?} after {served_first} requests, {headers:?}");
    *cluster.traffic() = Default::default();
    let (router, mut client) = start_split_at(cluster, &[], short_timeouts()).await;
    cluster.traffic().fail_after(served_first, [fault]);
    let keys = ["a", "m", "z"].map(|key| format!("{key}{number}"));
    let puts = keys
        .each_ref()
        .map(|key| json!({"put": {"key": key, "value": "1"}}));
    let response = post(&mut client, "/v1/txn", headers, &json!({"then": puts})).await;
    wait_until(|| cluster.traffic().faults.is_empty()).await;
    let expected = match response.status {
        200 => (200, Some("1")),
        503 | 507 => (404, None),
        status => panic!("{case}: {status}"),
    };
    for key in keys {
        let read = client.get(&format!("/v1/kv/{key}")).await;
        assert_eq!(
            (read.status, read.header("holdfast-version")),
            expected,
            "{case}"
        );
    }
    router.stop().await;
}

/// Simulates a leader that crashes during the commit. Before the retry arrives, a lock resolver
/// aborts the transaction.
fn lose_commit(cluster: &TestCluster, fault: Fault) {
    let floor = TxnTimestamp(0);
    cluster
        .traffic()
        .fail_after(1, [fault, Fault::Reject(kv::Error::TxnAborted { floor })]);
}

#[test]
fn idempotency_key_resolves_ambiguous_commit() {
    for fault in [Fault::LoseRequest, Fault::LoseResponse] {
        simulate_stores(1, async move |cluster| {
            let (_router, mut client) = start_split_at(cluster, &["m"], short_timeouts()).await;
            lose_commit(cluster, fault);
            let response = post(
                &mut client,
                "/v1/txn",
                IDEMPOTENCY_HEADERS[1],
                &two_range_txn(),
            )
            .await;
            assert_eq!(statuses(&response), [200, 200]);
            assert_committed_once(cluster).await;
        });
    }
}

#[test]
fn ambiguous_commit_without_idempotency_key_is_unknown() {
    for (fault, written) in [(Fault::LoseRequest, 0), (Fault::LoseResponse, 2)] {
        simulate_stores(1, async move |cluster| {
            let (_router, mut client) = start_split_at(cluster, &["m"], short_timeouts()).await;
            lose_commit(cluster, fault);
            let response = post(
                &mut client,
                "/v1/txn",
                IDEMPOTENCY_HEADERS[0],
                &two_range_txn(),
            )
            .await;
            assert_eq!(response.problem_code(), "outcome_unknown");
            cluster.wait_for_unlock().await;
            let records = cluster.records().await;
            assert_eq!(records.len(), written);
            assert!(records.iter().all(|it| it["version"] == 1), "{records:?}");
        });
    }
}

#[test]
fn lock_timeout_grows_with_each_attempt() {
    simulate_stores(1, async |cluster| {
        let (_router, mut client) = start_split_at(cluster, &["m"], short_timeouts()).await;
        cluster.traffic().delay = Duration::from_millis(90);
        let response = post(
            &mut client,
            "/v1/txn?timeout_ms=30000",
            &[],
            &two_range_txn(),
        )
        .await;
        assert_eq!(statuses(&response), [200, 200]);
        assert_committed_once(cluster).await;
    });
}
