//! Tests of membership changes and leader transfers.

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::proto::compaction::CompactionRequest;
use holdfast_common::proto::hibernation::HibernateRequest;
use holdfast_common::proto::kv::{Consistency, Error};
use holdfast_common::proto::placement::{Step, StepError, VoterChange};
use holdfast_common::proto::recovery::RecoveryStatusRequest;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Replica, Role};
use openraft::async_runtime::watch::WatchReceiver;

use super::{Cluster, FIRST, TIMEOUT, Timers, eventually, key, replica};
use crate::replica::read::lease::LeaseState;

/// A store can get the address that another one had, and receive requests that are meant for that
/// store. If it executed them, two stores could run one replica. The copy without the log could
/// then elect a leader that lacks acknowledged writes.
#[tokio::test]
async fn store_refuses_requests_for_another_store() {
    let cluster = Cluster::of(1).await;
    let address = cluster.address(1);
    let other = StoreId(2);
    let create = Step::CreateReplica {
        range: FIRST,
        replica: replica(FIRST, 2),
    };
    let survey = RecoveryStatusRequest {
        ranges: vec![FIRST],
    };
    let hibernate = HibernateRequest {
        incarnation: 1,
        replicas: Vec::new(),
    };
    let compact = CompactionRequest {
        start: true,
        wait: false,
    };

    for (method, body) in [
        (method::STORE_HIBERNATE, proto::encode(&(other, hibernate))),
        (method::STORE_COMPACT, proto::encode(&(other, compact))),
        (method::STORE_STEP, proto::encode(&(other, create))),
        (
            method::STORE_RECOVERY_STATUS,
            proto::encode(&(other, survey)),
        ),
        (method::STORE_PROBE, proto::encode(&other)),
    ] {
        eventually("the refusal", || async {
            let body = body.clone();
            let deadline = clock::now() + TIMEOUT;
            let call = cluster
                .client
                .call(&address, Lane::Fast, method, body, deadline);
            let error = call.await.unwrap_err().to_string();
            error.contains("another store listens").then_some(())
        })
        .await;
    }
    assert!(cluster.store(1).host.replica(FIRST).is_none());
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_transfer_gives_up_the_lease() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let old = cluster.await_leader(FIRST).await;
    let new = (1..=3).find(|store| *store != old).unwrap();
    let old_leader = cluster.store(old).host.replica(FIRST).unwrap();

    cluster
        .step_on_leader(
            FIRST,
            Step::TransferLeader {
                range: FIRST,
                to: replica(FIRST, new),
            },
        )
        .await;
    assert_ne!(old_leader.lease(), LeaseState::Valid);
    eventually("the new leader", || async {
        (cluster.leader(FIRST)? == new).then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    let old_leader_read = cluster
        .try_read(&address, target, "a", Consistency::Linearizable)
        .await;
    assert!(
        matches!(old_leader_read, Err(Error::NotLeader { .. })),
        "{old_leader_read:?}"
    );
    assert_eq!(cluster.read("a").await.as_deref(), Some("2"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn transfer_falls_back_when_target_is_unreachable() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let old = cluster.await_leader(FIRST).await;
    let others: Vec<usize> = (1..=3).filter(|store| *store != old).collect();
    cluster.isolate(others[0]).await;
    let to = replica(FIRST, others[0]);
    let rejected = cluster
        .try_step(old, Step::TransferLeader { range: FIRST, to })
        .await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    cluster.write("a", "still").await;
    // Start the transfer directly, as if the target had failed right after responding.
    let leader = cluster.store(old).host.replica(FIRST).unwrap();
    let transfer = clock::timeout(TIMEOUT, leader.force_transfer_leader(to));
    assert_eq!(transfer.await, Ok(Ok(())));
    eventually("the other follower to become leader", || async {
        (cluster.leader(FIRST)? == others[1]).then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    cluster.stop_all().await;
}

/// A transfer first revokes the leader's lease for all terms (`revoked_term` is `u64::MAX`), and
/// later narrows that to one term. If it stopped when its caller is canceled, the replica could
/// never hold a lease again.
#[tokio::test]
async fn transfer_completes_after_caller_cancels() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let to = replica(FIRST, 2);
    leader.wait_until_caught_up(to, TIMEOUT).await;
    eventually("the target to catch up", || async {
        let last = leader.raft.metrics().borrow_watched().last_log_index;
        (leader.match_index(to) >= last).then_some(())
    })
    .await;
    assert!(leader.force_transfer_leader(to).now_or_never().is_none());
    eventually(
        "a new leader, and leases to be allowed again in later terms",
        || async {
            let renounced = leader.leader_status().revoked_term;
            (cluster.leader(FIRST)? != 1 && renounced < u64::MAX).then_some(())
        },
    )
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn transfer_to_ineligible_replica_is_rejected() {
    let mut cluster = Cluster::with_first_range(3).await;
    let leader = cluster.await_leader(FIRST).await;
    let stopped = (1..=3).find(|store| *store != leader).unwrap();
    cluster.stop(stopped).await;
    let to = replica(FIRST, stopped);
    eventually("the leader to detect the failure", || async {
        let replica = cluster.store(leader).host.replica(FIRST)?;
        replica
            .peers()
            .iter()
            .any(|peer| peer.replica == to && !peer.live)
            .then_some(())
    })
    .await;
    let rejected = cluster
        .try_step(leader, Step::TransferLeader { range: FIRST, to })
        .await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    let to_non_member = Step::TransferLeader {
        range: FIRST,
        to: replica(FIRST, 9),
    };
    assert!(matches!(
        cluster.try_step(leader, to_non_member).await,
        Err(StepError::Rejected(_))
    ));
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

/// Two of five voters are stopped. Removing a third, live one would leave two live voters of four,
/// which is no quorum.
#[tokio::test]
async fn voter_removal_requires_live_quorum_of_remaining() {
    let mut cluster = Cluster::with_first_range(5).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let others = cluster.others(leader);
    for stopped in &others[..2] {
        cluster.stop(*stopped).await;
    }
    let leader_replica = cluster.store(leader).host.replica(FIRST).unwrap();
    eventually("the leader to detect the failure", || async {
        let live = leader_replica
            .peers()
            .iter()
            .filter(|peer| peer.live)
            .count();
        (live == 2).then_some(())
    })
    .await;
    let change = VoterChange {
        from: leader_replica.membership().voter_ids().collect(),
        promote: Vec::new(),
        remove: vec![replica(FIRST, others[2])],
    };
    let step = Step::ChangeVoters {
        range: FIRST,
        change,
    };
    let rejected = cluster.try_step(leader, step.clone()).await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    cluster.write("a", "2").await;

    cluster.start(others[0]).await;
    cluster.step_on_leader(FIRST, step).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("2"));
    cluster.stop_all().await;
}

/// Store 3 is live, and its replica has responded recently and lacks no entry. But that replica has
/// stopped, so the range would have no quorum without store 2.
#[tokio::test]
async fn voter_removal_does_not_count_on_a_stopped_replica() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let (range, replica_on) = (FIRST, |store| replica(FIRST, store));
    let leader = cluster.store(1).host.replica(range).unwrap();
    assert!(leader.wait_until_caught_up(replica_on(3), TIMEOUT).await);
    let replica = replica_on(3);
    cluster
        .step(3, Step::DestroyReplica { range, replica })
        .await;

    let change = VoterChange {
        from: leader.membership().voter_ids().collect(),
        promote: Vec::new(),
        remove: vec![replica_on(2)],
    };
    let step = Step::ChangeVoters { range, change };
    let rejected = cluster.try_step(1, step).await;
    assert!(matches!(rejected, Err(StepError::Busy(_))), "{rejected:?}");
    cluster.write("a", "2").await;

    // The stopped replica itself can be removed.
    cluster.change_voters(range, &[], &[replica]).await;
    cluster.write("a", "3").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn removed_replica_cannot_be_recreated() {
    let cluster = Cluster::with_first_range(4).await;
    for n in 0..50 {
        cluster.write(&format!("{n}"), "value").await;
    }
    // Remove the leader itself, which must transfer leadership first.
    let old = cluster.await_leader(FIRST).await;
    let remove = vec![replica(FIRST, old)];
    cluster.change_voters(FIRST, &[], &remove).await;
    assert_ne!(cluster.await_leader(FIRST).await, old);
    cluster
        .step(
            old,
            Step::DestroyReplica {
                range: FIRST,
                replica: replica(FIRST, old),
            },
        )
        .await;
    assert!(cluster.store(old).host.replica(FIRST).is_none());

    let recreate = Step::CreateReplica {
        range: FIRST,
        replica: replica(FIRST, old),
    };
    let rejected = cluster.try_step(old, recreate).await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );

    // The store can hold the range again under a new replica ID, by snapshot.
    let id = replica(FIRST, 10 + old);
    let member = Replica {
        id,
        store: StoreId(old as u64),
        role: Role::Learner,
    };
    cluster
        .step(
            old,
            Step::CreateReplica {
                range: FIRST,
                replica: id,
            },
        )
        .await;
    cluster
        .step_on_leader(
            FIRST,
            Step::AddLearner {
                range: FIRST,
                replica: member,
            },
        )
        .await;
    cluster.change_voters(FIRST, &[id], &[]).await;
    eventually("all rows on the new replica", || async {
        (cluster.store(old).host.replica(FIRST)?.shared.get().keys == 50).then_some(())
    })
    .await;
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn completed_steps_are_idempotent() {
    let cluster = Cluster::with_first_range(3).await;
    cluster
        .step(
            1,
            Step::CreateFirst {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
    for store in 2..=3 {
        cluster.add_voter(FIRST, store).await;
    }
    let second_first = Step::CreateFirst {
        range: super::RangeId(9),
        replica: replica(FIRST, 99),
    };
    assert!(matches!(
        cluster.try_step(2, second_first).await,
        Err(StepError::Rejected(_))
    ));
    cluster.stop_all().await;
}

/// The store's failure detector, and not Raft's election timer, must start the election.
#[tokio::test]
async fn fast_failover_does_not_wait_for_election_timeout() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let isolated = cluster.await_leader(FIRST).await;
    cluster.isolate(isolated).await;
    eventually("a successor to become leader", || async {
        let others = (1..=3).filter(|store| *store != isolated);
        let mut successors = others.filter_map(|store| cluster.store(store).host.replica(FIRST));
        successors
            .any(|successor| {
                // Disable timer-driven elections while the replica still follows a leader. This is
                // repeated because the store enables them once, some time after startup. On a busy
                // machine two successors may campaign simultaneously and both lose; timers then
                // resolve the election.
                successor
                    .raft
                    .runtime_config()
                    .elect(successor.leader_store_and_rank().is_none());
                successor.is_leader()
            })
            .then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_is_destroyed_only_without_quorum() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let destroy = Step::DestroyReplica {
        range: FIRST,
        replica: replica(FIRST, leader),
    };
    let rejected = cluster.try_step(leader, destroy.clone()).await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));

    for other in (1..=3).filter(|store| *store != leader) {
        cluster.stop(other).await;
    }
    let stale_leader = cluster.store(leader).host.replica(FIRST).unwrap();
    assert!(
        stale_leader.is_leader(),
        "the isolated replica still considers itself leader"
    );
    cluster.step(leader, destroy).await;
    assert!(cluster.store(leader).host.replica(FIRST).is_none());
    cluster.stop_all().await;
}
