//! Tests of writes: acknowledgement, ordering, deduplication and rejection.

use holdfast_common::proto::kv::{Condition, Error, Mutation, TargetRange, WriteOutcome};

use super::{Cluster, FIRST, eventually, key};

#[tokio::test]
async fn write_is_readable_and_revision_increases() {
    let cluster = Cluster::with_first_range(3).await;
    let WriteOutcome::Created(first) = cluster.write("a", "1").await else {
        panic!("not created")
    };
    let WriteOutcome::Replaced(second) = cluster.write("a", "2").await else {
        panic!("not replaced")
    };
    assert!(second > first);
    assert_eq!(cluster.read("a").await.as_deref(), Some("2"));
    assert_eq!(cluster.read("b").await, None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_succeed_on_multiple_threads() {
    let cluster = Cluster::with_first_range(3).await;
    let names: Vec<String> = (0..300).map(|n| format!("key-{n:03}")).collect();
    futures::future::join_all(names.iter().map(|name| cluster.write(name, name))).await;
    for name in &names {
        assert_eq!(cluster.read(name).await.as_ref(), Some(name));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn retried_write_is_applied_once() {
    let cluster = Cluster::with_first_range(3).await;
    let (address, target) = cluster.target(&key("counter")).unwrap();
    let create = cluster.put(target, "counter", "1");
    let first = cluster.try_write(&address, &create).await.unwrap();
    cluster.write("counter", "2").await;
    assert_eq!(cluster.try_write(&address, &create).await.unwrap(), first);
    assert_eq!(cluster.read("counter").await.as_deref(), Some("2"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn conditions_are_evaluated_in_order() {
    let cluster = Cluster::with_first_range(1).await;
    let (address, target) = cluster.target(&key("lock")).unwrap();
    let claims = (0..20).map(|claim| {
        let mut request = cluster.put(target, "lock", &claim.to_string());
        request.condition = Condition::Absent;
        request
    });
    let claims: Vec<_> = claims.collect();
    let outcomes = futures::future::join_all(
        claims
            .iter()
            .map(|claim| cluster.try_write(&address, claim)),
    )
    .await;
    let won = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Ok(WriteOutcome::Created(_))))
        .count();
    let lost = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Ok(WriteOutcome::ConditionFailed(Some(_)))))
        .count();
    assert_eq!((won, lost), (1, 19));
    cluster.stop_all().await;
}

#[tokio::test]
async fn misrouted_write_is_rejected_with_the_reason() {
    let cluster = Cluster::with_first_range(3).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let stale = cluster.put(
        TargetRange {
            bounds: target.bounds + 1,
            ..target
        },
        "a",
        "1",
    );
    match cluster.try_write(&address, &stale).await {
        Err(Error::StaleEpoch { current }) => assert_eq!(current[0].epoch.bounds, target.bounds),
        other => panic!("{other:?}"),
    }
    let unknown = cluster.put(
        TargetRange {
            range: super::RangeId(99),
            ..target
        },
        "a",
        "1",
    );
    match cluster.try_write(&address, &unknown).await {
        Err(Error::StaleEpoch { current }) => assert_eq!(current[0].id, FIRST),
        other => panic!("{other:?}"),
    }

    let leader = cluster.await_leader(FIRST).await;
    let follower = (1..=3).find(|store| *store != leader).unwrap();
    match cluster
        .try_write(&cluster.address(follower), &cluster.put(target, "a", "1"))
        .await
    {
        Err(Error::NotLeader {
            leader: Some(hint), ..
        }) => assert_eq!(hint.address, Some(address)),
        other => panic!("{other:?}"),
    }
    cluster.stop_all().await;

    let empty = Cluster::of(1).await;
    assert_eq!(
        empty.try_write(&empty.address(1), &unknown).await,
        Err(Error::NoSuchRange)
    );
    empty.stop_all().await;
}

#[tokio::test]
async fn deleting_absent_key_succeeds() {
    let cluster = Cluster::with_first_range(1).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let mut delete = cluster.put(target, "a", "");
    delete.mutation = Mutation::Delete;
    assert_eq!(
        cluster.try_write(&address, &delete).await,
        Ok(WriteOutcome::WasAbsent)
    );
    cluster.stop_all().await;
}

/// A replica normally purges its Raft log only once it can drop 256 entries or 128 KiB.
/// `checkpoint_and_purge` must drop even a single small entry, on followers too. The log stays
/// shorter than 256 entries, so that the periodic purge cannot explain the result.
#[tokio::test]
async fn early_purge_ignores_the_minimum_size_on_every_replica() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "far below the minimum of a purge").await;
    let leader = cluster.await_leader(FIRST).await;
    let leader = cluster.store(leader).host.replica(FIRST).unwrap();
    let written = leader.shared.get().applied;

    for (_, store) in cluster.running() {
        let replica = store.host.replica(FIRST).unwrap();
        eventually("the entry is purged", || async {
            // A follower keeps the entries that its leader still keeps for lagging replicas. It
            // learns from the next append that the leader has released them, so write again.
            leader.checkpoint_and_purge().await;
            cluster.write("b", "").await;
            replica.checkpoint_and_purge().await;
            let log = store.host.db.log.log_bounds(FIRST, replica.id).unwrap();
            assert!(
                log.last.unwrap().index < 250,
                "the tick purges at this length"
            );
            (log.purged >= written).then_some(())
        })
        .await;
    }
    cluster.stop_all().await;
}
