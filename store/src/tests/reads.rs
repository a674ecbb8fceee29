//! Tests for lease, ReadIndex and stale reads. A linearizable read never returns a value older than
//! an acknowledged write.

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::proto::kv::{Consistency, Error, ScanRequest, ScanResponse};
use holdfast_common::proto::method;
use holdfast_common::types::key::Span;

use super::{Cluster, FIRST, eventually, key, text};
use crate::replica::read::lease::LeaseState;

/// Partitions the first range's leader while it holds its lease, then overwrites "a" through a new
/// leader. The old leader may return the old value only until that write is acknowledged.
pub(super) async fn check_no_stale_read_after_partition(cluster: &Cluster) {
    let (address, target) = cluster.target(&key("a")).unwrap();
    let partitioned = cluster.await_leader(FIRST).await;
    assert_eq!(
        cluster
            .store(partitioned)
            .host
            .replica(FIRST)
            .unwrap()
            .lease(),
        LeaseState::Valid
    );

    cluster.isolate(partitioned).await;
    let overwritten = AtomicBool::new(false);
    let overwrite = async {
        // Try the other stores directly, because the partitioned store still considers itself the
        // leader.
        let request = cluster.put(target, "a", "new");
        eventually("a write through the new leader", || async {
            for store in (1..=3).filter(|store| *store != partitioned) {
                if cluster
                    .try_write(&cluster.address(store), &request)
                    .await
                    .is_ok()
                {
                    return Some(());
                }
            }
            None
        })
        .await;
        overwritten.store(true, Ordering::SeqCst);
    };
    let read_loop = async {
        let mut served = 0;
        loop {
            let was_overwritten = overwritten.load(Ordering::SeqCst);
            match cluster
                .try_read(&address, target, "a", Consistency::Linearizable)
                .await
            {
                Ok(response) => {
                    assert!(
                        !was_overwritten,
                        "read the old value after the new one was acknowledged: {response:?}"
                    );
                    served += 1;
                }
                Err(_) if was_overwritten => return served,
                Err(_) => {}
            }
        }
    };
    let (served, ()) = futures::future::join(read_loop, overwrite).await;
    assert!(served > 0, "no read was served before the lease expired");
}

#[tokio::test]
async fn partitioned_leader_never_returns_overwritten_value() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "old").await;
    check_no_stale_read_after_partition(&cluster).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_without_lease_uses_read_index() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    replica.revoke_all_leases();
    assert_eq!(replica.lease(), LeaseState::Expired);
    let reads = futures::future::join_all((0..100).map(|_| cluster.read("a"))).await;
    assert!(reads.iter().all(|read| read.as_deref() == Some("1")));
    cluster.stop_all().await;
}

/// The monotonic clock stops while a machine is suspended, so a lease could look valid after it has
/// expired. The leader must give it up until its followers have acknowledged it again.
#[tokio::test]
async fn suspend_ends_the_lease_until_the_next_round() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leaseholder = || async {
        let leader = cluster.store(cluster.leader(FIRST)?).host.replica(FIRST)?;
        (leader.lease() == LeaseState::Valid).then_some(leader)
    };
    let leader = eventually("a lease", leaseholder).await;
    leader.ctx.hibernation.suspend.simulate_suspend();
    assert_ne!(leader.lease(), LeaseState::Valid);
    eventually("a new lease", leaseholder).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn any_replica_serves_stale_reads_with_staleness() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    for store in 1..=3 {
        let address = cluster.address(store);
        let response = eventually("a stale read", || async {
            let response = cluster
                .try_read(&address, target, "a", Consistency::Stale)
                .await
                .ok()?;
            (response.record.is_some() && response.staleness_ms < 5_000).then_some(response)
        })
        .await;
        assert_eq!(response.record.map(text).as_deref(), Some("1"));
    }
    let leader = cluster.await_leader(FIRST).await;
    let follower = (1..=3).find(|store| *store != leader).unwrap();
    let linearizable = cluster
        .try_read(
            &cluster.address(follower),
            target,
            "a",
            Consistency::Linearizable,
        )
        .await;
    assert!(matches!(linearizable, Err(Error::NotLeader { .. })));
    cluster.stop_all().await;
}

#[tokio::test]
async fn restarted_follower_without_leader_has_unknown_staleness() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let leader = cluster.await_leader(FIRST).await;
    let others = cluster.others(leader);
    for store in [others[0], others[1], leader] {
        cluster.stop(store).await;
    }
    cluster.start(others[0]).await;
    let address = cluster.address(others[0]);
    let response = cluster
        .try_read(&address, target, "a", Consistency::Stale)
        .await;
    assert_eq!(response.unwrap().staleness_ms, u64::MAX);
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_messages_do_not_reduce_staleness() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    cluster.await_same_applied(&[1, 2, 3]).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let leader = cluster.await_leader(FIRST).await;
    let others = cluster.others(leader);
    cluster.stop(others[1]).await;
    cluster.isolate(leader).await;

    // The follower has applied all that it received, but cannot tell how old that is.
    let address = cluster.address(others[0]);
    let response = cluster
        .try_read(&address, target, "a", Consistency::Stale)
        .await;
    assert_eq!(response.unwrap().staleness_ms, u64::MAX);
    cluster.stop_all().await;
}

#[tokio::test]
async fn scan_is_paginated() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c", "d", "e"] {
        cluster.write(name, name).await;
    }
    let (address, target) = cluster.target(&key("a")).unwrap();
    for reverse in [false, true] {
        let mut span = Span::new("a", "e").unwrap();
        let mut names = Vec::new();
        loop {
            let request = ScanRequest {
                target,
                consistency: cluster.snapshot().await,
                span: span.clone(),
                reverse,
                keys_only: false,
                limit: 2,
                max_bytes: 1_000,
                count_rest: false,
            };
            let response: Result<ScanResponse, Error> = cluster
                .call(&address, method::KV_SCAN, &request)
                .await
                .unwrap();
            let response = response.unwrap();
            names.extend(response.rows.iter().map(|row| row.key.to_string()));
            span = match response.resume_key {
                None => break,
                Some(resume) if reverse => Span::new(span.start().clone(), resume).unwrap(),
                Some(resume) => Span::new(resume, span.end().clone()).unwrap(),
            };
        }
        if reverse {
            names.reverse();
        }
        assert_eq!(names, ["a", "b", "c", "d"]);
    }
    cluster.stop_all().await;
}

/// While lookups are slow, the engine prefetches rows on a separate *read pool*, so that they do
/// not block a shared thread. Only those prefetches then update the mean lookup latency, so a
/// change in it shows that the pool was used.
#[tokio::test]
async fn slow_disk_reads_use_read_pool() {
    let cluster = Cluster::with_first_range(3).await;
    let mut before = Vec::new();
    for (id, store) in cluster.running() {
        let engine = store.host.replica(FIRST).unwrap().ctx.engine.clone();
        engine.simulate_slow_reads();
        before.push((id, engine.mean_lookup_ns(), engine));
    }
    for name in ["a", "b", "c"] {
        assert_eq!(cluster.read(name).await, None);
        cluster.write(name, "1").await;
        cluster.write(name, "2").await;
        assert_eq!(cluster.read(name).await.as_deref(), Some("2"));
    }
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    assert!(
        replica.ctx.engine.is_slow(),
        "the engine should still count as slow"
    );
    for (id, before, engine) in &before {
        let fetched = || async { (engine.mean_lookup_ns() < *before).then_some(()) };
        eventually(&format!("read pool reads on store {id}"), fetched).await;
    }
    let (address, target) = cluster.target(&key("cold")).unwrap();
    let revision = replica.shared.read().last_revision;
    for consistency in [Consistency::Snapshot(revision), Consistency::Stale] {
        let before = replica.ctx.engine.mean_lookup_ns();
        eventually("a read through the read pool", || async {
            cluster
                .try_read(&address, target, "cold", consistency)
                .await
                .ok()?;
            (replica.ctx.engine.mean_lookup_ns() != before).then_some(())
        })
        .await;
    }
    cluster.write("a", "3").await;
    let overwritten = eventually("a read of the history", || async {
        let read = cluster.try_read(&address, target, "a", Consistency::Snapshot(revision));
        read.await.ok()
    });
    assert_eq!(overwritten.await.record.unwrap().value, "2");
    assert!(replica.ctx.engine.is_slow());
    drop(before);
    cluster.stop_all().await;
}
