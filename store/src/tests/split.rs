//! Tests of splits: both halves serve, stale epochs are rejected and no data is lost.

use futures::FutureExt as _;
use holdfast_common::proto::kv::{Consistency, Error};
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Replica, Role};
use holdfast_raft::types::Vote;
use openraft::storage::RaftLogStorage;

use super::{Cluster, FIRST, Timers, eventually, key, replica};

pub(super) const RIGHT: RangeId = RangeId(2);

pub(super) fn split(at: Option<&str>) -> Step {
    split_off(RIGHT, at)
}

fn split_off(right: RangeId, at: Option<&str>) -> Step {
    let replicas = (1..=3)
        .map(|store| (StoreId(store as u64), replica(right, store)))
        .collect();
    Step::Split {
        range: FIRST,
        bounds: 1,
        at: at.map(key),
        right,
        replicas,
    }
}

#[tokio::test]
async fn both_halves_serve_old_and_new_data() {
    let cluster = Cluster::with_first_range(3).await;
    for name in ["a", "g", "m", "z"] {
        cluster.write(name, name).await;
    }
    let (_, before) = cluster.target(&key("z")).unwrap();
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    let leader = cluster.await_leader(FIRST).await;

    // A request with the old epoch gets the descriptors of both halves.
    match cluster
        .try_read(
            &cluster.address(leader),
            before,
            "z",
            Consistency::Linearizable,
        )
        .await
    {
        Err(Error::StaleEpoch { current }) => {
            let mut epochs: Vec<_> = current
                .iter()
                .map(|range| (range.id, range.epoch.bounds))
                .collect();
            epochs.sort_unstable();
            assert_eq!(epochs, [(FIRST, 2), (RIGHT, 2)]);
        }
        other => panic!("{other:?}"),
    }
    cluster.await_leader(RIGHT).await;
    for name in ["a", "g", "m", "z"] {
        assert_eq!(cluster.read(name).await.as_deref(), Some(name));
        cluster.write(name, "again").await;
        assert_eq!(cluster.read(name).await.as_deref(), Some("again"));
    }
    // Repeating the step is a no-op, and the right half behaves like any other range.
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    let to = (1..=3)
        .find(|store| Some(*store) != cluster.leader(RIGHT))
        .unwrap();
    cluster
        .step_on_leader(
            RIGHT,
            Step::TransferLeader {
                range: RIGHT,
                to: replica(RIGHT, to),
            },
        )
        .await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn split_child_elects_leader_without_timeout() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    // The child replica on the parent leader's store campaigns once, before the other replicas
    // exist.
    cluster.await_leader(RIGHT).await;
    cluster.write("z", "served").await;
    cluster.stop_all().await;
}

/// The right half's replica on the parent leader's store normally campaigns at once. But one with a
/// stored vote has run before, and may have acknowledged a leader whose lease it no longer
/// remembers. It must not campaign, so its term stays at 5.
#[tokio::test]
async fn split_child_that_ran_before_does_not_campaign() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.await_leader(FIRST).await;
    let other = replica(RIGHT, cluster.others(leader)[0]);
    let mut log = cluster
        .store(leader)
        .log
        .group(RIGHT, replica(RIGHT, leader), None);
    log.save_vote(&Vote::new(5, other)).await.unwrap();
    drop(log);
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    let right = eventually("the right half", || async {
        cluster.store(leader).host.replica(RIGHT)
    })
    .await;
    let term = right
        .raft
        .with_raft_state(|state| state.vote_ref().leader_id().term);
    assert_eq!(term.await.unwrap(), 5);
    drop(right);
    cluster.stop_all().await;
}

#[tokio::test]
async fn split_without_key_halves_the_data() {
    let cluster = Cluster::with_first_range(3).await;
    for n in 0..100 {
        cluster.write(&format!("{n:03}"), "value").await;
    }
    cluster.step_on_leader(FIRST, split(None)).await;
    cluster.await_leader(RIGHT).await;
    let keys = |range| {
        let leader = cluster.leader(range)?;
        Some(cluster.store(leader).host.replica(range)?.shared.get().keys)
    };
    let (left, right) = eventually("both halves", || async {
        Some((keys(FIRST)?, keys(RIGHT)?))
    })
    .await;
    assert_eq!(left + right, 100);
    assert!(left.abs_diff(right) <= 10, "{left} and {right}");
    cluster.stop_all().await;
}

/// Finding the split key of a large range can take longer than any caller waits. So the split must
/// go on even though each request here is dropped after its first poll.
#[tokio::test]
async fn split_completes_after_caller_cancels() {
    let cluster = Cluster::with_first_range(3).await;
    eventually("both halves", || async {
        let leader = cluster.leader(FIRST)?;
        let request = cluster.store(leader).host.execute_step(split(Some("m")));
        let _cancelled = request.now_or_never();
        cluster.leader(RIGHT)
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn invalid_split_changes_nothing() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let Step::Split {
        range,
        bounds,
        at,
        right,
        ..
    } = split(Some("m"))
    else {
        unreachable!()
    };
    let too_few = vec![(StoreId(1), replica(RIGHT, 1))];
    let rejected = cluster
        .try_step(
            leader,
            Step::Split {
                range,
                bounds,
                at,
                right,
                replicas: too_few,
            },
        )
        .await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );
    // The split gate is open again.
    cluster.write("z", "2").await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("2"));
    cluster.stop_all().await;
}

/// A second split that was planned for the same bounds arrives after the first. Its right half will
/// never exist, so the step must not report success as a repeated step does.
#[tokio::test]
async fn superseded_split_fails() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    let leader = cluster.await_leader(FIRST).await;
    let result = cluster
        .try_step(leader, split_off(RangeId(3), Some("g")))
        .await;
    assert!(result.is_err());
    cluster.stop_all().await;
}

#[tokio::test]
async fn offline_replica_catches_up_with_both_halves() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let lagging = (1..=3)
        .find(|store| Some(*store) != cluster.leader(FIRST))
        .unwrap();
    cluster.stop(lagging).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.await_leader(RIGHT).await;
    cluster.write("z", "2").await;
    cluster.start(lagging).await;
    eventually("both halves on the restarted store", || async {
        let keys = |range| {
            Some(
                cluster
                    .store(lagging)
                    .host
                    .replica(range)?
                    .shared
                    .get()
                    .keys,
            )
        };
        (keys(FIRST)? == 1 && keys(RIGHT)? == 1).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

/// Moves the right half off a store and back before that store has applied the split. Returns the
/// cluster, the store and its new replica ID.
async fn moved_away_and_back() -> (Cluster, usize, ReplicaId) {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let lagging = (1..=3)
        .find(|store| Some(*store) != cluster.leader(FIRST))
        .unwrap();
    cluster.isolate(lagging).await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster
        .change_voters(RIGHT, &[], &[replica(RIGHT, lagging)])
        .await;
    cluster.write("z", "2").await;
    let newer_replica = ReplicaId(replica(RIGHT, 3).0 + 7);
    cluster
        .step(
            lagging,
            Step::CreateReplica {
                range: RIGHT,
                replica: newer_replica,
            },
        )
        .await;
    let before = cluster.store(lagging).host.replica(FIRST).unwrap();
    assert_eq!(
        before.descriptor().unwrap().span,
        Span::everything(),
        "the store must not have applied the split"
    );
    (cluster, lagging, newer_replica)
}

/// When the lagging store applies the split, it must not create the right half's original replica
/// in place of the newer one.
#[tokio::test]
async fn split_child_does_not_replace_newer_replica() {
    let (mut cluster, lagging, newer_replica) = moved_away_and_back().await;
    let range = RIGHT;
    let store = StoreId(lagging as u64);
    let before = cluster.store(lagging).host.replica(FIRST).unwrap();
    cluster.connect_all().await;
    eventually("the lagging store to apply the split", || async {
        (before.descriptor()?.epoch.bounds == 2).then_some(())
    })
    .await;
    assert_eq!(
        cluster.store(lagging).host.replica(RIGHT).unwrap().id,
        newer_replica
    );
    let member = Replica {
        id: newer_replica,
        store,
        role: Role::Learner,
    };
    cluster
        .step_on_leader(
            RIGHT,
            Step::AddLearner {
                range,
                replica: member,
            },
        )
        .await;
    cluster.change_voters(RIGHT, &[newer_replica], &[]).await;
    let both = |cluster: &Cluster| {
        let keys = |range| {
            Some(
                cluster
                    .store(lagging)
                    .host
                    .replica(range)?
                    .shared
                    .get()
                    .keys,
            )
        };
        (keys(FIRST) == Some(1) && keys(RIGHT) == Some(1)).then_some(())
    };
    eventually("both halves on the lagging store", || async {
        both(&cluster)
    })
    .await;
    drop(before);
    cluster.stop(lagging).await;
    cluster.start(lagging).await;
    eventually("both halves after a restart", || async { both(&cluster) }).await;
    assert_eq!(
        cluster.store(lagging).host.replica(RIGHT).unwrap().id,
        newer_replica
    );
    cluster.stop_all().await;
}

/// Here the newer replica has voted and its store has restarted.
#[tokio::test]
async fn split_child_does_not_replace_newer_after_restart() {
    let (mut cluster, lagging, newer_replica) = moved_away_and_back().await;
    let mut log = cluster.store(lagging).log.group(RIGHT, newer_replica, None);
    log.save_vote(&Vote::new(1, newer_replica)).await.unwrap();
    drop(log);
    cluster.stop(lagging).await;
    cluster.start(lagging).await;
    eventually("the lagging store to apply the split", || async {
        let parent = cluster.store(lagging).host.replica(FIRST)?;
        (parent.descriptor()?.epoch.bounds == 2).then_some(())
    })
    .await;
    assert_eq!(
        cluster
            .store(lagging)
            .host
            .replica(RIGHT)
            .map(|right| right.id),
        Some(newer_replica)
    );
    cluster.stop_all().await;
}
