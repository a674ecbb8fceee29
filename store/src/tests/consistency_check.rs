//! Consistency check tests: identical replicas pass whatever the range's history, and divergence is
//! detected and reported.

use bytes::Bytes;
use futures::FutureExt;
use holdfast_common::proto::consistency_check::{CheckOutcome, CheckReport};
use holdfast_common::proto::kv::{IdempotencyKey, IdempotentWriteRequest, Mutation, WriteOutcome};
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId};
use holdfast_lsm::ReclaimMode;

use super::split::{RIGHT, split};
use super::*;
use crate::consistency_check::checksum;
use crate::fsm::state::ReplicaIdentity;
use crate::storage::engine::WriteBatch;
use crate::storage::keys;

impl Cluster {
    /// Runs a consistency check on the current leader, retrying until it returns a report.
    async fn check_consistency(&self, range: RangeId) -> CheckReport {
        eventually("a consistency check", || async {
            let leader = self.leader(range)?;
            match self.store(leader).host.check_consistency(range).await {
                Ok(report) => Some(report),
                Err(StepError::Busy(_) | StepError::NotLeader(_)) => None,
                Err(error) => panic!("{error}"),
            }
        })
        .await
    }

    /// Repeats the check until every replica returns a checksum and all are equal.
    async fn await_consistent(&self, range: RangeId) {
        eventually("all replicas to be consistent", || async {
            let report = self.check_consistency(range).await;
            match report.outcome {
                CheckOutcome::Consistent => Some(()),
                CheckOutcome::Inconclusive => None,
                CheckOutcome::Diverged { .. } => panic!("{report:?}"),
            }
        })
        .await;
    }

    /// Issues every kind of write that leaves rows: values, TTLs, idempotency keys and deletes.
    async fn write_all_kinds(&self, prefix: &str) {
        for n in 0..20 {
            let name = format!("{prefix}{n:02}");
            self.write(&name, "value").await;
            let (address, target) = self.target(&key(&name)).unwrap();
            let mut write = self.put(target, &name, "again");
            match n % 3 {
                0 => write.mutation = Mutation::Delete,
                1 => {
                    write.mutation = Mutation::Put {
                        value: Bytes::from_static(b"short"),
                        ttl_ms: 1,
                        lease: LeaseId::NONE,
                    }
                }
                _ => {}
            }
            let idempotency = IdempotencyKey {
                bytes: Bytes::from(name),
                window_ms: 60_000,
                done_below: 0,
            };
            let request = IdempotentWriteRequest {
                write,
                idempotency_key: idempotency,
            };
            let written: Result<WriteOutcome, Error> = self
                .call(&address, method::KV_WRITE_IDEMPOTENT, &request)
                .await
                .unwrap();
            written.unwrap();
        }
    }

    fn follower(&self, range: RangeId) -> usize {
        let leader = self.leader(range);
        (1..=self.members.len())
            .find(|store| Some(*store) != leader)
            .unwrap()
    }

    /// Writes or deletes a row directly in one store's engine, bypassing the Raft log.
    fn inject_row(&self, store: usize, name: &str, value: Option<&'static [u8]>) {
        let key = Bytes::from([&[keys::RECORD], name.as_bytes()].concat());
        let mut batch = WriteBatch::default();
        match value {
            Some(value) => batch.put(key, Bytes::from_static(value)),
            None => batch.delete(key),
        }
        self.store(store).host.ctx.engine.write(batch);
    }

    /// Returns the IDs of the stores that report diverged replicas.
    fn stores_reporting_divergence(&self) -> Vec<u64> {
        let reports_divergence = |store: &Store| !store.host.diverged_ranges().is_empty();
        let stores_reporting_divergence = self
            .running()
            .filter(|(_, store)| reports_divergence(store));
        stores_reporting_divergence.map(|(id, _)| id.0).collect()
    }
}

fn suspects(report: &CheckReport) -> Option<&[ReplicaId]> {
    match &report.outcome {
        CheckOutcome::Diverged { suspects } => Some(suspects),
        CheckOutcome::Consistent | CheckOutcome::Inconclusive => None,
    }
}

#[tokio::test]
async fn consistent_after_snapshots_splits_merges_and_restarts() {
    let mut cluster = Cluster::of(3).await;
    let range = FIRST;
    let first = replica(FIRST, 1);
    cluster
        .step(
            1,
            Step::CreateFirst {
                range,
                replica: first,
            },
        )
        .await;
    cluster.await_leader(FIRST).await;
    cluster.write_all_kinds("b").await;
    cluster.await_consistent(FIRST).await;
    // Each new replica is initialized from a Raft snapshot.
    for store in [2, 3] {
        cluster.add_voter(FIRST, store).await;
        cluster.await_consistent(FIRST).await;
    }
    cluster.write_all_kinds("t").await;
    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    cluster.await_leader(RIGHT).await;
    for part in [FIRST, RIGHT] {
        cluster.await_consistent(part).await;
    }
    cluster.write_all_kinds("c").await;
    cluster.write_all_kinds("v").await;
    let restarted = cluster.follower(RIGHT);
    cluster.stop(restarted).await;
    cluster.write_all_kinds("d").await;
    cluster.start(restarted).await;
    for part in [FIRST, RIGHT] {
        cluster.await_consistent(part).await;
    }
    let merge = Step::Merge {
        range: RIGHT,
        bounds: 2,
    };
    cluster.step_on_leader(RIGHT, merge).await;
    cluster.await_consistent(FIRST).await;
    cluster.write_all_kinds("v").await;
    for store in 1..=3 {
        cluster.stop(store).await;
    }
    for store in 1..=3 {
        cluster.start(store).await;
    }
    cluster.await_consistent(FIRST).await;
    assert!(cluster.stores_reporting_divergence().is_empty());
    cluster.stop_all().await;
}

#[tokio::test]
async fn history_collected_at_different_times_is_no_divergence() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write_all_kinds("k").await;
    cluster.await_consistent(FIRST).await;
    let revision = cluster.revision().await;
    let follower = &cluster.store(cluster.follower(FIRST)).host.ctx.engine;
    follower.advance_gc_revision(revision).await.unwrap();
    assert!(follower.reclaim_space(ReclaimMode::Manual).await);
    assert_eq!(suspects(&cluster.check_consistency(FIRST).await), None);
    // The other stores keep their rows until a compaction.
    for (_, store) in cluster.running() {
        store
            .host
            .ctx
            .engine
            .advance_gc_revision(revision)
            .await
            .unwrap();
    }
    cluster.await_consistent(FIRST).await;
    cluster.stop_all().await;
}

/// Fails if an engine snapshot does not reflect exactly the entries up to the check entry.
#[tokio::test]
async fn consistent_under_concurrent_writes() {
    let cluster = Cluster::with_first_range(3).await;
    let writing = async |writer: u32| {
        for n in 0.. {
            let name = format!("{writer}-{}", n % 20);
            cluster.write(&name, &n.to_string()).await;
        }
    };
    let checking = async {
        for _ in 0..10 {
            cluster.await_consistent(FIRST).await;
        }
    };
    tokio::select! {
        () = writing(1) => {}
        () = writing(2) => {}
        () = writing(3) => {}
        () = checking => {}
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn extra_row_on_one_replica_is_reported_to_all_stores() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write_all_kinds("k").await;
    cluster.await_consistent(FIRST).await;
    for store in [cluster.follower(FIRST), cluster.leader(FIRST).unwrap()] {
        cluster.inject_row(
            store,
            "planted",
            Some(b"\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00"),
        );
        let report = cluster.check_consistency(FIRST).await;
        assert_eq!(
            suspects(&report),
            Some(&[replica(FIRST, store)][..]),
            "{report:?}"
        );
        assert_eq!(cluster.stores_reporting_divergence(), [1, 2, 3]);
        // A second check reports the same divergence.
        assert!(suspects(&cluster.check_consistency(FIRST).await).is_some());
        cluster.inject_row(store, "planted", None);
        cluster.await_consistent(FIRST).await;
        assert!(
            cluster.stores_reporting_divergence().is_empty(),
            "a passing check clears the divergence"
        );
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn divergence_without_a_majority_has_no_suspects() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    for (store, value) in [(1, b"one"), (2, b"two")] {
        cluster.inject_row(store, "planted", Some(value));
    }
    let report = cluster.check_consistency(FIRST).await;
    assert_eq!(suspects(&report), Some(&[][..]), "{report:?}");
    assert_eq!(cluster.stores_reporting_divergence(), [1, 2, 3]);
    cluster.stop_all().await;
}

#[tokio::test]
async fn removing_the_diverged_replica_clears_the_divergence() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.leader(FIRST).unwrap();
    let diverged = cluster.follower(FIRST);
    cluster.inject_row(diverged, "planted", Some(b"more"));
    assert!(suspects(&cluster.check_consistency(FIRST).await).is_some());
    cluster
        .change_voters(FIRST, &[], &[replica(FIRST, diverged)])
        .await;
    assert!(cluster.store(leader).host.diverged_ranges().is_empty());
    cluster.stop_all().await;
}

#[tokio::test]
async fn unreachable_replica_makes_the_check_inconclusive() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let unreachable = cluster.follower(FIRST);
    cluster.isolate(unreachable).await;
    let report = cluster.check_consistency(FIRST).await;
    assert_eq!(report.outcome, CheckOutcome::Inconclusive, "{report:?}");
    let with_checksum = report
        .replicas
        .iter()
        .filter(|member| member.checksum.is_ok());
    assert_eq!(with_checksum.count(), 2, "{report:?}");
    cluster.connect_all().await;
    cluster.await_consistent(FIRST).await;
    cluster.stop_all().await;
}

/// A hanging check would block the checks of the store's other ranges.
#[tokio::test]
async fn check_times_out_after_quorum_loss() {
    // The leader's lease long outlasts the quorum, so it accepts the proposal, which never commits.
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.await_consistent(FIRST).await;
    let leader = cluster.await_leader(FIRST).await;
    cluster.isolate(leader).await;
    let result = clock::timeout(TIMEOUT, cluster.store(leader).host.check_consistency(FIRST)).await;
    assert!(matches!(result, Ok(Err(StepError::Busy(_)))), "{result:?}");
    cluster.connect_all().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn checksum_of_a_replica_without_data_does_not_stop_the_store() {
    let cluster = Cluster::of(1).await;
    let ctx = &cluster.store(1).host.ctx;
    let identity = ReplicaIdentity {
        range: FIRST,
        replica: replica(FIRST, 1),
        store: ctx.store,
    };
    checksum::start_checksum(ctx, identity, 1, Revision::MAX).await;
    let tasks = &ctx.consistency_checks.tasks;
    tasks.close();
    tasks.wait().await;
    assert_eq!(ctx.fatal.wait().now_or_never(), None);
    assert!(ctx.engine.failure().borrow().is_none());
    cluster.stop_all().await;
}
