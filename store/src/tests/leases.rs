//! Tests of client leases, which the system range stores: replica moves, leader changes and mass
//! expiry (`docs/internals/leases.md`).

use futures::future::join_all;
use holdfast_common::proto::lease::{self, LeaseState, Op};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;

use super::sequencer::replicated;
use super::*;
use crate::storage::keys;

/// The nonce of every lease here. It normally distinguishes the leases that reuse one ID.
const NONCE: u64 = 7;

type LeaseResult = Result<lease::Response, lease::Error>;

fn request(id: u64, op: Op) -> lease::Request {
    let caller = None;
    let id = LeaseId(id);
    lease::Request { caller, id, op }
}

async fn send(cluster: &Cluster, id: u64, op: Op) -> LeaseResult {
    cluster
        .sequencer
        .lease(request(id, op), clock::now() + TIMEOUT)
        .await
}

/// Grants a lease with one span. Returns false if it expired before the span was registered.
async fn grant(cluster: &Cluster, id: u64, ttl_seconds: u64) -> bool {
    let op = |known_version| Op::Grant {
        nonce: NONCE,
        ttl_seconds,
        known_version,
    };
    // A grant must carry a recent version of the leases, so that a delayed copy cannot bring back a
    // removed lease. The first attempt only obtains that version.
    let mut result = send(cluster, id, op(None)).await;
    while let Err(lease::Error::StaleGrant(version)) = result {
        result = send(cluster, id, op(Some(version))).await;
    }
    result.unwrap();
    send(cluster, id, Op::Register(Span::prefix("k")))
        .await
        .is_ok()
}

async fn transfer(cluster: &Cluster, store: usize) {
    let range = SYSTEM;
    let to = replica(SYSTEM, store);
    cluster
        .step_on_leader(range, Step::TransferLeader { range, to })
        .await;
}

async fn stored_rows(cluster: &Cluster, store: usize) -> usize {
    let view = cluster.store(store).host.ctx.engine.snapshot().await;
    view.unwrap()
        .rows(&keys::lease_rows(&Span::system()))
        .count()
}

/// The disk of the sequencer's leader fills up while another voter could take over. Grants must
/// wait for that transfer instead of failing.
#[tokio::test]
async fn grants_wait_for_the_leader_to_leave_a_full_store() {
    let cluster = replicated().await;
    let leader = cluster.store(1).host.replica(SYSTEM).unwrap();
    eventually("a successor", || async { leader.best_successor(&[]) }).await;

    // A step in progress keeps the leader on its full store.
    let step = eventually("the step guard", || async { leader.begin_step().ok() }).await;
    cluster.fill_disk(1);
    eventually("a full disk", || async { leader.fitter_successor() }).await;

    // `grant` panics if it is rejected. It must keep retrying instead.
    let early = clock::timeout(Duration::from_millis(500), grant(&cluster, 1, 600));
    assert!(early.await.is_err(), "a full store has granted a lease");

    drop(step);
    grant(&cluster, 2, 600).await;
    assert!(!leader.is_leader());
    cluster.stop_all().await;
}

#[tokio::test]
async fn leases_move_with_the_system_range() {
    let mut cluster = Cluster::without_sequencer(2, Timers::default()).await;
    cluster.create_system_range(1).await;
    assert!(grant(&cluster, u64::MAX, 600).await);
    let range = SYSTEM;
    let replica = replica(SYSTEM, 1);
    cluster.add_voter(range, 2).await;
    // The snapshot of a user range must leave the rows alone.
    cluster.create_first_range().await;
    transfer(&cluster, 2).await;
    cluster.change_voters(range, &[], &[replica]).await;
    cluster
        .step(1, Step::DestroyReplica { range, replica })
        .await;
    assert_eq!(stored_rows(&cluster, 1).await, 0);
    cluster.stop(2).await;
    cluster.start(2).await;
    let listing = send(&cluster, u64::MAX, Op::Spans).await.unwrap();
    assert_eq!(listing.leases[0].state, LeaseState::Open);
    assert_eq!(listing.spans[..], [Span::prefix("k")]);
    cluster.stop_all().await;
}

/// Lease 2 is never renewed, and must expire although the leader keeps changing.
#[tokio::test]
async fn abandoned_lease_expires_during_constant_transfers() {
    let cluster = replicated().await;
    grant(&cluster, 1, 600).await;
    grant(&cluster, 2, 1).await;
    eventually("the expiry", || async {
        transfer(&cluster, cluster.await_leader(SYSTEM).await % 3 + 1).await;
        send(&cluster, 1, Op::KeepAlive).await.unwrap();
        let mut open = send(&cluster, 0, Op::List(9)).await.unwrap().leases;
        open.retain(|lease| lease.state == LeaseState::Open);
        (open.len() == 1).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn deposed_leader_renews_nothing() {
    let cluster = replicated().await;
    grant(&cluster, 1, 600).await;
    let old = cluster.await_leader(SYSTEM).await;
    cluster.isolate(old).await;
    send(&cluster, 1, Op::Revoke(NONCE, None)).await.unwrap();
    let address = cluster.address(old);
    let request = request(1, Op::KeepAlive);
    let result: LeaseResult = cluster
        .call(&address, method::LEASE, &request)
        .await
        .unwrap();
    assert!(matches!(result, Err(lease::Error::Unavailable(_))));
    cluster.stop_all().await;
}

#[tokio::test]
async fn ten_thousand_leases_expire_in_batches() {
    let cluster = Cluster::of(0).await;

    // More concurrent requests would delay the heartbeats of the stores, which share this thread.
    for first in (1..=10_000).step_by(250) {
        join_all((first..first + 250).map(|id| grant(&cluster, id, 2))).await;
    }

    // Remove the expired leases as a router would. One row, with the lease counters, always stays.
    eventually("only the counters remain", || async {
        let ended = send(&cluster, 0, Op::ClaimEnded(1_000)).await.unwrap();
        let remove = |lease: &lease::Lease| send(&cluster, lease.id.0, Op::Remove(NONCE));
        join_all(ended.leases.iter().map(remove)).await;
        (stored_rows(&cluster, SEQUENCER_STORE).await == 1).then_some(())
    })
    .await;
    // Each lease was granted, expired and removed, so fewer entries than leases prove batching.
    let leader = cluster.store(SEQUENCER_STORE).host.replica(SYSTEM).unwrap();
    assert!(leader.shared.get().applied.unwrap().index < 10_000);
    cluster.stop_all().await;
}
