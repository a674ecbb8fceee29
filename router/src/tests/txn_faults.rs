//! Fault injection into cross-range transactions. They must apply atomically and at most once, and
//! leave no locks behind.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv;
use holdfast_common::proto::txn::TxnTimestamp;
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use super::batches::{post, statuses};
use super::cross_range_txn::{
    assert_committed_once, short_timeouts, start_split_at, two_range_txn, wait_until,
};
use super::mock_cluster::Fault;
use super::*;

/// Request headers without and with an idempotency key.
const IDEMPOTENCY_HEADERS: [&[&str]; 2] = [&[], &["idempotency-key: t"]];

#[tokio::test]
async fn txn_is_atomic_whichever_request_fails() {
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
                run_with_fault(fault.clone(), served_first, headers).await;
            }
        }
    }
}

/// Runs a transaction over three ranges and injects `fault` after `served_first` requests.
async fn run_with_fault(fault: Fault, served_first: usize, headers: &[&str]) {
    let case = format!("{fault:?} after {served_first} requests, {headers:?}");
    let (cluster, router, mut client) = start_split_at(&["f", "s"], short_timeouts()).await;
    cluster.state.lock().serve_first = served_first;
    cluster.fail_next([fault]);
    let keys = ["a", "m", "z"];
    let puts = keys.map(|key| json!({"put": {"key": key, "value": "1"}}));
    let response = post(&mut client, "/v1/txn", headers, &json!({"then": puts})).await;
    wait_until(&cluster, |state| state.faults.is_empty()).await;
    let mut get_statuses = Vec::new();
    for key in keys {
        get_statuses.push(client.get(&format!("/v1/kv/{key}")).await.status);
    }
    router.stop().await;
    let state = cluster.state.lock();
    assert!(state.transactions.locks.is_empty(), "{case}");
    match response.status {
        200 => assert_eq!((get_statuses, state.applied), (vec![200; 3], 3), "{case}"),
        503 | 507 => assert_eq!((get_statuses, state.applied), (vec![404; 3], 0), "{case}"),
        status => panic!("{case}: {status}"),
    }
}

/// Simulates a leader that crashes during the commit. Before the retry arrives, a lock resolver
/// aborts the transaction.
fn lose_commit(cluster: &MockCluster, fault: Fault) {
    cluster.state.lock().serve_first = 1;
    let floor = TxnTimestamp(0);
    cluster.fail_next([fault, Fault::Reject(kv::Error::TxnAborted { floor })]);
}

#[tokio::test]
async fn idempotency_key_resolves_ambiguous_commit() {
    for fault in [Fault::LoseRequest, Fault::LoseResponse] {
        let (cluster, _router, mut client) = start_split_at(&["m"], short_timeouts()).await;
        lose_commit(&cluster, fault);
        let response = post(
            &mut client,
            "/v1/txn",
            IDEMPOTENCY_HEADERS[1],
            &two_range_txn(),
        )
        .await;
        assert_eq!(statuses(&response), [200, 200]);
        assert_committed_once(&cluster).await;
    }
}

#[tokio::test]
async fn ambiguous_commit_without_idempotency_key_is_unknown() {
    for (fault, written) in [(Fault::LoseRequest, 0), (Fault::LoseResponse, 2)] {
        let (cluster, _router, mut client) = start_split_at(&["m"], short_timeouts()).await;
        lose_commit(&cluster, fault);
        let response = post(
            &mut client,
            "/v1/txn",
            IDEMPOTENCY_HEADERS[0],
            &two_range_txn(),
        )
        .await;
        assert_eq!(response.problem_code(), "outcome_unknown");
        wait_until(&cluster, |state| state.transactions.locks.is_empty()).await;
        assert_eq!(cluster.state.lock().applied, written);
    }
}

/// Delays responses by one to two times `min_delay`, until the handle is dropped.
fn slow_down(cluster: &MockCluster, min_delay: Duration) -> AbortOnDropHandle<()> {
    let state = cluster.state.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut last = CancellationToken::new();
        loop {
            let gate = CancellationToken::new();
            state.lock().gate = Some(gate.clone());
            clock::sleep(min_delay).await;
            last.cancel();
            last = gate;
        }
    }))
}

#[tokio::test]
async fn lock_timeout_grows_with_each_attempt() {
    let (cluster, _router, mut client) = start_split_at(&["m"], short_timeouts()).await;
    let _slow = slow_down(&cluster, Duration::from_millis(60));
    let response = post(
        &mut client,
        "/v1/txn?timeout_ms=30000",
        &[],
        &two_range_txn(),
    )
    .await;
    assert_eq!(statuses(&response), [200, 200]);
    assert_committed_once(&cluster).await;
}
