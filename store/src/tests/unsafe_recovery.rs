//! Tests of unsafe recovery: after a permanent quorum loss, a range continues from one survivor,
//! and returning replicas cannot disturb it.
//!
//! The *survivor* is replaced by a new replica, the *successor*, which is the only voter of a new
//! *generation* of the range. The store first records this as a durable *intent*, so that a restart
//! can complete it. `Step::Fence` destroys a replica of the old generation.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::proto::recovery::{LogEnd, RecoverRequest, SurvivingReplica};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;

use super::merge::two_ranges;
use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, replica};
use crate::fsm::apply::MergeResult;
use crate::fsm::command::{Command, CommitMerge};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::MergeState;
use crate::lifecycle::local_state::RecoveryIntent;
use crate::storage::{keys, split_check};

/// ID of the replica that replaces the survivor.
const SUCCESSOR: ReplicaId = ReplicaId(900);

impl Cluster {
    async fn survivor(&self, store: usize) -> SurvivingReplica {
        let survivors = self.store(store).host.survey(&[FIRST]).await;
        survivors.unwrap().remove(0)
    }

    /// Builds the step that recovers the range from `survivor`.
    fn recover_step(&self, survivor: &SurvivingReplica) -> Step {
        let order = RecoverRequest {
            from: survivor.replica,
            to: SUCCESSOR,
            log_end: survivor.log_end,
            epoch: survivor.descriptor.epoch.after_unsafe_recovery(),
            span: Span::everything(),
        };
        Step::Recover {
            range: FIRST,
            request: Box::new(order),
        }
    }

    /// Stops stores 2 and 3, leaving store 1 without a quorum and with an uncommitted log entry.
    async fn lose_quorum(&mut self) {
        for n in 0..20 {
            self.write(&format!("k{n}"), &n.to_string()).await;
        }
        // A stall of the machine may have caused an election.
        while self.await_leader(FIRST).await != 1 {
            let range = FIRST;
            let to = replica(FIRST, 1);
            self.step_on_leader(range, Step::TransferLeader { range, to })
                .await;
            self.read("k0").await;
        }
        let before = self.survivor(1).await.log_end;
        self.stop(2).await;
        self.stop(3).await;
        let (address, target) = self.target(&key("tail")).unwrap();
        let client = self.client.clone();
        let request = self.put(target, "tail", "maybe");
        let body = holdfast_common::proto::encode(&request);
        let deadline = super::deadline();
        tokio::spawn(async move {
            let write = holdfast_common::proto::method::KV_WRITE;
            let lane = holdfast_common::rpc::Lane::Fast;
            drop(client.call(&address, lane, write, body, deadline).await);
        });
        self.await_uncommitted_entry(before).await;
    }

    /// Waits until store 1's log extends past `before` and it reports that it has no quorum.
    async fn await_uncommitted_entry(&self, before: LogEnd) {
        eventually("the entry to be appended", || async {
            (self.survivor(1).await.log_end > before).then_some(())
        })
        .await;
        eventually("the leader to detect quorum loss", || async {
            (!self.survivor(1).await.has_quorum).then_some(())
        })
        .await;
    }

    /// Asserts that the store's replica reports a live quorum and that a recovery step is rejected.
    async fn assert_recovery_rejected(&self, store: usize) {
        let survivor = eventually(&format!("store {store} to report a quorum"), || async {
            Some(self.survivor(store).await).filter(|survivor| survivor.has_quorum)
        })
        .await;
        let rejected = self.try_step(store, self.recover_step(&survivor)).await;
        assert!(
            matches!(rejected, Err(StepError::Rejected(_))),
            "{rejected:?}"
        );
        assert_eq!(
            self.survivor(store).await.replica,
            survivor.replica,
            "the replica must keep running"
        );
    }

    /// Returns true if a recovery after `revision` and the wall-clock time `ms` has invalidated
    /// what the lost replicas may have known. They may have had other changes, so the history must
    /// be compacted beyond `revision`. They may have aborted transactions, so store 1 must refuse
    /// to commit any that started by `ms`.
    async fn has_invalidated_history(
        &self,
        range: RangeId,
        (revision, ms): (Revision, u64),
    ) -> bool {
        let bounds = self.sequencer.current(super::deadline()).await.unwrap();
        let engine = &self.store(1).host.ctx.engine;
        let row = engine.get(&keys::range_row(range)).unwrap().unwrap();
        let row = RangeRow::decode(row).unwrap();
        bounds.compact.min(engine.gc_revision()) > revision.next()
            && row.txn_watermarks.abort_floor.0 >= ms * 1_000
    }

    async fn assert_data_intact(&self) {
        for n in 0..20 {
            assert_eq!(self.read(&format!("k{n}")).await, Some(n.to_string()));
        }
        assert_eq!(
            self.read("tail").await.as_deref(),
            Some("maybe"),
            "the uncommitted entry may have been acknowledged"
        );
    }
}

#[tokio::test]
async fn recovery_keeps_the_survivors_entire_log() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_quorum().await;
    // The survivor's log grew after the survivor was chosen.
    let mut stale = cluster.survivor(1).await;
    stale.log_end.index -= 1;
    let rejected = cluster.try_step(1, cluster.recover_step(&stale)).await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );
    assert_eq!(
        cluster.survivor(1).await.replica,
        stale.replica,
        "the replica must keep running"
    );

    let order = cluster.recover_step(&cluster.survivor(1).await);
    let loss_time = (cluster.revision().await, clock::wall_ms());
    cluster.step(1, order.clone()).await;
    assert!(cluster.has_invalidated_history(FIRST, loss_time).await);
    cluster.assert_data_intact().await;
    cluster.write("after", "1").await;
    // Repeating the step is a no-op, although it now names a tombstoned replica.
    cluster.step(1, order).await;
    let epoch = cluster.survivor(1).await.descriptor.epoch;
    assert_eq!(epoch.generation(), 1);

    // The two lost replicas form a quorum of the old group. Both are destroyed, even the one that
    // leads.
    cluster.start(2).await;
    cluster.start(3).await;
    for store in [2, 3] {
        cluster
            .step(
                store,
                Step::Fence {
                    range: FIRST,
                    replica: replica(FIRST, store),
                },
            )
            .await;
        assert!(cluster.store(store).host.replica(FIRST).is_none());
        assert!(
            cluster
                .store(store)
                .host
                .survey(&[FIRST])
                .await
                .unwrap()
                .is_empty()
        );
    }
    // Their stores can rejoin with new replicas.
    for store in [2, 3] {
        let id = ReplicaId(900 + store as u64);
        let member = holdfast_common::types::range::Replica {
            id,
            store: holdfast_common::types::ids::StoreId(store as u64),
            role: holdfast_common::types::range::Role::Learner,
        };
        cluster
            .step(
                store,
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
    }
    cluster.stop(1).await;
    cluster.assert_data_intact().await;
    assert_eq!(cluster.read("after").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn recovery_of_live_range_is_rejected() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    for store in 1..=3 {
        cluster.assert_recovery_rejected(store).await;
    }
    cluster.stop(leader).await;
    cluster.write("b", "2").await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn recovery_is_rejected_on_replica_with_stale_epoch() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let lagging = cluster.others(leader)[0];
    let replica = |store: usize| cluster.store(store).host.replica(FIRST).unwrap();
    eventually("the follower to catch up", || async {
        (replica(lagging).shared.get().applied == replica(leader).shared.get().applied)
            .then_some(())
    })
    .await;
    // Simulate a follower that has not yet applied the latest bounds change.
    replica(lagging).shared.update(|view| {
        let descriptor = view.descriptor.as_mut().map(Arc::make_mut);
        descriptor.unwrap().epoch.bounds -= 1;
    });
    cluster.assert_recovery_rejected(lagging).await;
    // Also simulate a freeze for a merge: the range serves nothing and its log does not advance.
    let frozen = MergeState::Frozen { freeze_index: 1 };
    replica(leader).shared.update(|view| view.merge = frozen);
    cluster.assert_recovery_rejected(lagging).await;
    cluster.stop_all().await;
}

/// A hibernated group looks like one without a quorum: it exchanges no messages, its leader has no
/// lease and its log does not advance.
#[tokio::test]
async fn recovery_of_hibernated_range_is_rejected() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let order = cluster.recover_step(&cluster.survivor(leader).await);
    cluster.await_hibernated(&[1, 2, 3]).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    eventually("the lease to expire", || async {
        let age = replica.leader_status().quorum_ack_age?;
        (age > replica.ctx.lease_config.duration).then_some(())
    })
    .await;
    let rejected = cluster.try_step(leader, order).await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );
    for store in 1..=3 {
        cluster.assert_recovery_rejected(store).await;
    }
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn interrupted_recovery_completes_at_restart() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_quorum().await;
    let survivor = cluster.survivor(1).await;
    let intent = RecoveryIntent {
        from: survivor.replica,
        to: SUCCESSOR,
        epoch: survivor.descriptor.epoch.after_unsafe_recovery(),
        span: Span::everything(),
    };
    // Crash right after recording the intent.
    let store = cluster.store(1);
    let local_state = store.host.db.local_state.clone();
    local_state
        .begin_recovery(FIRST, intent.clone())
        .await
        .unwrap();
    drop(local_state);
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.assert_data_intact().await;
    assert_eq!(cluster.survivor(1).await.replica, SUCCESSOR);
    let recovered = cluster.survivor(1).await.descriptor;

    // Crash with only the intent left to delete.
    let local_state = cluster.store(1).host.db.local_state.clone();
    local_state.begin_recovery(FIRST, intent).await.unwrap();
    drop(local_state);
    cluster.write("after", "1").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.assert_data_intact().await;
    assert_eq!(
        cluster.read("after").await.as_deref(),
        Some("1"),
        "recovery must not run twice"
    );
    assert_eq!(cluster.survivor(1).await.descriptor, recovered);
    cluster.stop_all().await;
}

/// The lost replicas had split the range, so the recovery keeps only a part of the survivor's span.
/// If the dropped data stayed in the range's stats, the range would always look large and be split
/// repeatedly.
#[tokio::test]
async fn dropped_span_is_excluded_from_range_stats() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_quorum().await;
    let Step::Recover {
        range,
        request: mut order,
    } = cluster.recover_step(&cluster.survivor(1).await)
    else {
        unreachable!("expected a recovery step");
    };
    order.span = Span::new("", "k5").unwrap();
    cluster
        .step(
            1,
            Step::Recover {
                range,
                request: order,
            },
        )
        .await;
    let stats = cluster.store(1).host.replica(FIRST).unwrap().shared.get();
    let view = cluster.store(1).host.ctx.engine.snapshot().await.unwrap();
    let (bytes, rows) = split_check::span_size(&view, &Span::everything()).unwrap();

    // `k0` to `k4` and `k10` to `k19` sort before `k5`.
    assert_eq!(rows, 15);
    assert_eq!((stats.size_bytes, stats.keys), (bytes, rows));
    drop(view);
    cluster.stop_all().await;
}

/// A transaction has locked all of `[b, f)`, but the recovered range keeps only the prefix `c`.
#[tokio::test]
async fn span_lock_is_cut_to_the_recovered_span() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    cluster.lock_span("b", "f").await;
    cluster.lose_quorum().await;
    let mut step = cluster.recover_step(&cluster.survivor(1).await);
    let kept = Span::prefix("c");
    if let Step::Recover { request, .. } = &mut step {
        request.span = kept.clone();
    }
    cluster.step(1, step).await;
    let state = cluster.store(1).host.replica(FIRST).unwrap().shared.get();
    let locked = state.locks.iter().map(|(key, lock)| lock.extent(key));
    assert_eq!(Vec::from_iter(locked), [kept]);
    cluster.stop_all().await;
}

/// Leaves store 1 as the only survivor of both ranges, with an uncommitted commit-merge entry at
/// the end of the left range's log. Returns the left survivor as it was before that entry.
async fn lose_quorum_during_merge() -> (Cluster, SurvivingReplica) {
    let mut cluster = two_ranges().await;
    cluster.transfer_leader_to(FIRST, 1).await;
    cluster.transfer_leader_to(RIGHT, 1).await;
    cluster.freeze_and_yield().await;
    let merge = cluster
        .store(1)
        .host
        .replica(RIGHT)
        .unwrap()
        .shared
        .merge_state();
    let MergeState::Yielded {
        freeze_index: frozen,
    } = merge
    else {
        panic!("{merge:?}");
    };

    // A leader accepts proposals only for a moment after it has lost its quorum, and stopping a
    // store can take longer. So the last follower is cut off first, and stopped afterwards.
    cluster.stop(2).await;
    cluster.transfer_leader_to(FIRST, 1).await;
    let before = cluster.survivor(1).await;
    cluster.isolate(3).await;
    let commit_merge = Command::CommitMerge(CommitMerge {
        bounds: before.descriptor.epoch.bounds,
        membership: before.descriptor.epoch.membership,
        source: RIGHT,
        freeze_index: frozen,
    });
    let left = cluster.store(1).host.replica(FIRST).unwrap();
    tokio::spawn(async move {
        let term = left.leader_status().term;
        drop(
            left.propose_in_term::<MergeResult>(term, &commit_merge, || {})
                .await,
        );
    });
    cluster.await_uncommitted_entry(before.log_end).await;
    cluster.stop(3).await;
    (cluster, before)
}

/// The survivor's last entry merges the right range into it. The placement driver has not heard of
/// that, so its order names the old span. The merged data must not be deleted.
#[tokio::test]
async fn merge_at_end_of_survivors_log_is_kept() {
    let (cluster, before) = lose_quorum_during_merge().await;
    let Step::Recover {
        range,
        request: mut order,
    } = cluster.recover_step(&cluster.survivor(1).await)
    else {
        unreachable!("expected a recovery step");
    };
    order.span = before.descriptor.span;
    cluster
        .step(
            1,
            Step::Recover {
                range,
                request: order,
            },
        )
        .await;
    assert_eq!(
        cluster.survivor(1).await.descriptor.span,
        Span::everything()
    );
    assert_eq!(cluster.read("a").await.as_deref(), Some("left"));
    assert_eq!(cluster.read("z").await.as_deref(), Some("right"));
    cluster.stop_all().await;
}

/// Both ranges are being recovered when the store crashes. At the restart, the left range applies
/// the rest of its log, and so merges the right one, which has an intent of its own.
#[tokio::test]
async fn recovering_neighbors_may_merge_after_crash() {
    let (mut cluster, left) = lose_quorum_during_merge().await;
    let host = cluster.store(1).host.clone();
    let right = host.survey(&[RIGHT]).await.unwrap().remove(0);
    let local_state = host.db.local_state.clone();
    drop(host);
    // Crash right after recording both intents.
    for (survivor, to) in [(left, SUCCESSOR), (right, ReplicaId(901))] {
        let Descriptor {
            id, span, epoch, ..
        } = survivor.descriptor;
        let intent = RecoveryIntent {
            from: survivor.replica,
            to,
            epoch: epoch.after_unsafe_recovery(),
            span,
        };
        local_state.begin_recovery(id, intent).await.unwrap();
    }
    drop(local_state);
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(
        cluster.survivor(1).await.descriptor.span,
        Span::everything()
    );
    assert_eq!(cluster.read("a").await.as_deref(), Some("left"));
    assert_eq!(cluster.read("z").await.as_deref(), Some("right"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn range_without_survivors_is_recreated_empty() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let order = RecoverRequest {
        from: ReplicaId::NONE,
        to: SUCCESSOR,
        log_end: LogEnd::default(),
        epoch: cluster
            .survivor(1)
            .await
            .descriptor
            .epoch
            .after_unsafe_recovery(),
        span: Span::new("k", "").unwrap(),
    };
    let step = |range| Step::Recover {
        range,
        request: Box::new(order.clone()),
    };
    let rejected = cluster.try_step(1, step(FIRST)).await;
    assert!(
        rejected.is_err(),
        "another replica of the range is on this store"
    );
    let other = RangeId(2);
    let rejected = cluster.try_step(1, step(other)).await;
    assert!(
        rejected.is_err(),
        "another range on this store holds its keys"
    );
    cluster
        .step(
            1,
            Step::Fence {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
    let loss_time = (cluster.revision().await, clock::wall_ms());
    cluster.step(1, step(other)).await;
    cluster.step(1, step(other)).await;
    assert!(cluster.has_invalidated_history(other, loss_time).await);
    assert_eq!(cluster.read("m").await, None);
    cluster.write("m", "2").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.read("m").await.as_deref(), Some("2"));
    let descriptor = cluster
        .store(1)
        .host
        .survey(&[other])
        .await
        .unwrap()
        .remove(0)
        .descriptor;
    assert_eq!(
        (descriptor.span, descriptor.epoch),
        (order.span, order.epoch)
    );
    cluster.stop_all().await;
}
