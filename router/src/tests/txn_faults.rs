//! Transactions over several ranges, a request of which fails: they happen once and whole or not at all, and leave nothing locked.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv;
use holdfast_common::types::revision::Revision;
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use super::batches::{post, statuses};
use super::cross_range_txn::{both, hurried, is_done, start_cut, until};
use super::mock_cluster::Fault;
use super::*;

/// Without a client's name, and with one.
const NAMES: [&[&str]; 2] = [&[], &["idempotency-key: t"]];

#[tokio::test]
async fn whichever_request_fails_a_transaction_happens_once_or_never() {
    let faults = [Fault::LoseRequest, Fault::LoseAnswer, Fault::Ignore, Fault::Hang];
    let not_ready = kv::Error::NotReady("as the test asked".to_owned());
    let refusals = [not_ready, kv::Error::DiskFull].map(Fault::Refuse);
    for fault in faults.into_iter().chain(refusals) {
        // Two locks, the commit, two finishes, and that it may be forgotten.
        for spared in 0..6 {
            for name in NAMES {
                fail(fault.clone(), spared, name).await;
            }
        }
    }
}

/// Has one request of a transaction over three ranges fail, behind so many that are spared.
async fn fail(fault: Fault, spared: usize, name: &[&str]) {
    let what = format!("{fault:?} behind {spared}, {name:?}");
    let (cluster, router, mut client) = start_cut(&["f", "s"], hurried()).await;
    cluster.state.lock().serve_first = spared;
    cluster.fail_next([fault]);
    let keys = ["a", "m", "z"];
    let puts = keys.map(|key| json!({"put": {"key": key, "value": "1"}}));
    let answer = post(&mut client, "/v1/txn", name, &json!({"then": puts})).await;
    until(&cluster, |state| state.faults.is_empty()).await;
    let mut found = Vec::new();
    for key in keys {
        found.push(client.get(&format!("/v1/kv/{key}")).await.status);
    }
    router.stop().await;
    let state = cluster.state.lock();
    assert!(state.transactions.locks.is_empty(), "{what}");
    match answer.status {
        200 => assert_eq!((found, state.applied), (vec![200; 3], 3), "{what}"),
        503 | 507 => assert_eq!((found, state.applied), (vec![404; 3], 0), "{what}"),
        status => panic!("{what}: {status}"),
    }
}

/// The leader dies with the commit. Before another copy comes, somebody who has met a lock has the transaction given up.
fn lose_commit(cluster: &Cluster, fault: Fault) {
    cluster.state.lock().serve_first = 1;
    let floor = Revision::ZERO;
    cluster.fail_next([fault, Fault::Refuse(kv::Error::GivenUp { floor })]);
}

#[tokio::test]
async fn a_name_tells_what_became_of_a_commit_in_doubt() {
    for fault in [Fault::LoseRequest, Fault::LoseAnswer] {
        let (cluster, _router, mut client) = start_cut(&["m"], hurried()).await;
        lose_commit(&cluster, fault);
        let answer = post(&mut client, "/v1/txn", NAMES[1], &both()).await;
        assert_eq!(statuses(&answer), [200, 200]);
        is_done(&cluster).await;
    }
}

#[tokio::test]
async fn without_a_name_a_commit_in_doubt_stays_so() {
    for (fault, written) in [(Fault::LoseRequest, 0), (Fault::LoseAnswer, 2)] {
        let (cluster, _router, mut client) = start_cut(&["m"], hurried()).await;
        lose_commit(&cluster, fault);
        let answer = post(&mut client, "/v1/txn", NAMES[0], &both()).await;
        assert_eq!(answer.problem(), "outcome_unknown");
        until(&cluster, |state| state.transactions.locks.is_empty()).await;
        assert_eq!(cluster.state.lock().applied, written);
    }
}

/// Has answers take `least` to twice as long, until this is dropped.
fn slow_down(cluster: &Cluster, least: Duration) -> AbortOnDropHandle<()> {
    let state = cluster.state.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut last = CancellationToken::new();
        loop {
            let gate = CancellationToken::new();
            state.lock().gate = Some(gate.clone());
            clock::sleep(least).await;
            last.cancel();
            last = gate;
        }
    }))
}

#[tokio::test]
async fn slow_ranges_have_more_time_to_lock_at_each_attempt() {
    let (cluster, _router, mut client) = start_cut(&["m"], hurried()).await;
    let _slow = slow_down(&cluster, Duration::from_millis(60));
    let answer = post(&mut client, "/v1/txn?timeout_ms=30000", &[], &both()).await;
    assert_eq!(statuses(&answer), [200, 200]);
    is_done(&cluster).await;
}
