//! Tests of merges: no write is lost or applied twice, whichever store fails midway. Also covers
//! snapshots that displace replicas of merged ranges.
//!
//! The *source* range (`RIGHT`) merges into the *target* (`FIRST`). The source first *freezes*,
//! which stops its reads and writes, and then *yields*, which makes the merge irrevocable. The
//! target then commits the merge, and on each store *subsumes* (takes over) the source's rows. A
//! store that has missed that entry may get a snapshot of the target instead, which *displaces*
//! (removes) its source replica. See `docs/internals/split-merge.md`.
//!
//! The numbers that the tests pass as `bounds` are bounds versions. Both ranges have 2 after the
//! first split. The freeze raises the source's to 3, and the merge or its rollback results in 4.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_common::proto::kv::{Consistency, Error, TargetRange, WriteOutcome};
use holdfast_common::proto::placement::{Step, StepError, VoterChange};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Replica as Member, Role};
use holdfast_raft::network::RaftGroups;
use holdfast_raft::types::{ApplyResult, SnapshotData};
use tempfile::TempDir;

use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, replica};
use crate::fsm::apply::MergeResult;
use crate::fsm::command::Command;
use crate::fsm::range_row::RangeRow;
use crate::fsm::snapshot;
use crate::fsm::state::MergeState;
use crate::replica::Replica;
use crate::server::node::Store;
use crate::storage::keys;

/// Starts a cluster with two ranges split at `m`, each with one key.
pub(super) async fn two_ranges() -> Cluster {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "left").await;
    cluster.write("z", "right").await;
    cluster.split_range(FIRST, 1, "m", RIGHT).await;
    cluster
}

pub(super) fn merge(bounds: u64) -> Step {
    Step::Merge {
        range: RIGHT,
        bounds,
    }
}

impl Cluster {
    fn replica_on(&self, store: usize, range: RangeId) -> Option<Arc<Replica>> {
        self.store(store).host.replica(range)
    }

    /// Waits until every running store has only the first range, covering the whole key space.
    pub(super) async fn await_one_range(&self) {
        eventually("one range everywhere", || async {
            let merged = self.running().all(|(_, store)| {
                let whole = store.host.replica(FIRST).and_then(|left| left.descriptor());
                let whole = whole.is_some_and(|left| left.span == Span::everything());
                whole && store.host.replica(RIGHT).is_none()
            });
            merged.then_some(())
        })
        .await;
    }

    fn running_except(&self, store: usize) -> impl Iterator<Item = (StoreId, &Store)> {
        self.running().filter(move |(id, _)| id.0 as usize != store)
    }

    /// Transfers the leadership of `range` to `store`, retrying if another replica wins.
    pub(super) async fn transfer_leader_to(&self, range: RangeId, store: usize) {
        let to = super::replica(range, store);
        eventually("the new leader", || async {
            if self.leader(range)? != store {
                self.step_on_leader(range, Step::TransferLeader { range, to })
                    .await;
            }
            (self.leader(range)? == store).then_some(())
        })
        .await;
    }

    /// Splits a range whose bounds version is `bounds`.
    pub(super) async fn split_range(&self, range: RangeId, bounds: u64, at: &str, right: RangeId) {
        let replicas = (1..=3).map(|store| (StoreId(store as u64), super::replica(right, store)));
        let step = Step::Split {
            range,
            bounds,
            at: Some(key(at)),
            right,
            replicas: replicas.collect(),
        };
        self.step_on_leader(range, step).await;
        self.await_leader(right).await;
    }

    /// Writes the store's snapshot of the first range to a file, as a leader would for a lagging
    /// follower.
    pub(super) async fn snapshot_file(&self, store: usize) -> (TempDir, PathBuf) {
        let engine = &self.store(store).host.ctx.engine;
        let snapshot = snapshot::take(engine, FIRST, Default::default())
            .await
            .unwrap()
            .unwrap();
        let SnapshotData::Local(content) = snapshot.snapshot else {
            panic!("not local")
        };
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("snapshot");
        crate::tests::write_snapshot(content.parts(), &file);
        (dir, file)
    }

    async fn assert_serving(&self) {
        for (name, value) in [("a", "left"), ("z", "right")] {
            assert_eq!(self.read(name).await.as_deref(), Some(value));
        }
        self.write("z", "again").await;
        assert_eq!(self.read("z").await.as_deref(), Some("again"));
    }

    /// Proposes a command directly on the range's leader, bypassing the merge task.
    async fn propose_on_leader(&self, range: RangeId, command: Command) -> u64 {
        let (index, response) = eventually("a leader with a lease", || async {
            let leader = self.await_leader(range).await;
            let replica = self.replica_on(leader, range)?;
            let term = replica.leader_status().term;
            let proposed = replica.propose_in_term::<MergeResult>(term, &command, || {});
            proposed.await.ok()
        })
        .await;
        assert_eq!(response, Ok(()));
        index
    }

    /// Pauses or resumes the merge task on every replica of all ranges except the first. A replica
    /// starts no such task while `merge_in_progress` claims that one is running.
    fn pause_merges(&self, paused: bool) {
        for (_, store) in self.running() {
            let others = (RIGHT.0..=4).map(RangeId);
            for replica in others.filter_map(|range| store.host.replica(range)) {
                replica.merge_in_progress.store(paused, Ordering::Release);
                replica.merge_changed.notify_one();
            }
        }
    }

    /// Freezes the right range, waits until all its replicas have the freeze, and yields the range.
    pub(super) async fn freeze_and_yield(&self) {
        self.freeze_and_yield_range(RIGHT, 2).await;
    }

    /// Like [`freeze_and_yield`](Self::freeze_and_yield), for any range with bounds version
    /// `bounds`.
    async fn freeze_and_yield_range(&self, range: RangeId, bounds: u64) {
        self.pause_merges(true);
        let frozen = self
            .propose_on_leader(range, Command::Freeze { bounds })
            .await;
        let leader = self.await_leader(range).await;
        let replica = self.replica_on(leader, range).unwrap();
        eventually("the freeze to reach all replicas", || async {
            let caught_up = replica
                .peers()
                .iter()
                .all(|peer| peer.lag_entries == Some(0));
            caught_up.then_some(())
        })
        .await;
        assert_eq!(
            replica.shared.merge_state(),
            MergeState::Frozen {
                freeze_index: frozen
            }
        );
        self.propose_on_leader(range, Command::Yield { bounds: bounds + 1 })
            .await;
    }
}

#[tokio::test]
async fn merge_keeps_data_and_sessions_of_both_ranges() {
    let cluster = two_ranges().await;
    let (address, target) = cluster.target(&key("z")).unwrap();
    let mut write = cluster.put(target, "y", "once");
    let Ok(WriteOutcome::Created(revision)) = cluster.try_write(&address, &write).await else {
        panic!("not written")
    };
    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;

    // A request to the old right range gets the descriptor of the range that now owns its keys.
    let points_to_target = |rejection: Error| match rejection {
        Error::StaleEpoch { current } => current.iter().any(|range| range.id == FIRST),
        _ => false,
    };
    assert!(
        cluster
            .try_write(&address, &write)
            .await
            .is_err_and(points_to_target)
    );
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let read = cluster.try_read(&address, target, "y", consistency).await;
        assert!(read.is_err_and(points_to_target));
    }
    let (address, target) = cluster.target(&key("y")).unwrap();
    assert_eq!((target.range, target.bounds), (FIRST, 4));
    // Retry the write on the new owner, as if the response had been lost.
    write.target = target;
    let retry = cluster.try_write(&address, &write).await;
    assert_eq!(retry, Ok(WriteOutcome::Created(revision)), "applied once");
    let later = cluster.put(target, "y", "later");
    match cluster.try_write(&address, &later).await {
        Ok(WriteOutcome::Replaced(later)) => assert!(later > revision),
        other => panic!("{other:?}"),
    }
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn merge_survives_restart() {
    let mut cluster = two_ranges().await;
    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    for store in 1..=3 {
        cluster.stop(store).await;
    }
    for store in 1..=3 {
        cluster.start(store).await;
    }
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn merged_range_can_be_split_and_merged_again() {
    let cluster = two_ranges().await;
    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    let third = RangeId(3);
    cluster.split_range(FIRST, 4, "m", third).await;
    let merge = Step::Merge {
        range: third,
        bounds: 5,
    };
    cluster.step_on_leader(third, merge).await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn frozen_range_rejects_requests_until_rolled_back() {
    let cluster = two_ranges().await;
    cluster.pause_merges(true);
    cluster
        .propose_on_leader(RIGHT, Command::Freeze { bounds: 2 })
        .await;
    let (address, target) = cluster.target(&key("z")).unwrap();
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let read = cluster.try_read(&address, target, "z", consistency).await;
        assert!(matches!(read, Err(Error::NotReady(_))), "{read:?}");
    }
    let written = cluster
        .try_write(&address, &cluster.put(target, "z", "no"))
        .await;
    assert!(matches!(written, Err(Error::NotReady(_))), "{written:?}");
    let leader = cluster.replica_on(cluster.await_leader(RIGHT).await, RIGHT);
    let stale = TargetRange {
        bounds: 1,
        ..target
    };
    let scan = leader.unwrap().admit_span(stale, &Span::everything());
    assert!(matches!(scan, Err(Error::StaleEpoch { .. })), "{scan:?}");

    cluster.pause_merges(false);
    cluster.assert_serving().await;
    let (_, target) = cluster.target(&key("z")).unwrap();
    assert_eq!((target.range, target.bounds), (RIGHT, 4));
    // The first attempt was rolled back. A second one succeeds.
    cluster.step_on_leader(RIGHT, merge(4)).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn write_logged_after_freeze_is_not_applied() {
    let cluster = two_ranges().await;
    cluster.pause_merges(true);
    let leader = cluster.await_leader(RIGHT).await;
    let replica = cluster.replica_on(leader, RIGHT).unwrap();
    cluster
        .propose_on_leader(RIGHT, Command::Freeze { bounds: 2 })
        .await;
    let write = crate::fsm::command::encode_writes(
        replica.ctx.versions.active(),
        crate::fsm::command::BatchHeader {
            first_revision: cluster.revision().await.next(),
            term: replica.term(),
            bounds: replica.descriptor().unwrap().epoch.bounds,
            time_ms: 1,
            clock_ms: 1,
        },
        [cluster
            .put(cluster.target(&key("z")).unwrap().1, "z", "late")
            .into()]
        .iter(),
    );
    let command = holdfast_raft::types::Command(write);
    let response = replica.raft.client_write(command).await.unwrap();
    let responses = response.data.0;
    assert!(
        matches!(
            &responses,
            ApplyResult::Writes(responses) if matches!(responses[..], [Err(Error::NotReady(_))])
        ),
        "{responses:?}"
    );
    cluster.pause_merges(false);
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn yielded_range_is_merged_without_its_leader() {
    let mut cluster = two_ranges().await;
    cluster.freeze_and_yield().await;
    let leader = cluster.await_leader(RIGHT).await;
    cluster.stop(leader).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.start(leader).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

/// A merge needs both ranges on the same stores. If a yielded source could move away from its
/// target, the merge could neither complete nor be rolled back.
#[tokio::test]
async fn yielded_range_rejects_membership_change() {
    let cluster = two_ranges().await;
    cluster.freeze_and_yield().await;
    let leader = cluster.await_leader(RIGHT).await;
    let add_learner = Step::AddLearner {
        range: RIGHT,
        replica: Member {
            id: super::replica(RIGHT, 4),
            store: StoreId(4),
            role: Role::Learner,
        },
    };
    let busy = cluster.try_step(leader, add_learner).await;
    assert!(matches!(busy, Err(StepError::Busy(_))), "{busy:?}");
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// A yielded range may follow its target to another store. Its learner there is on the right store,
/// but has no data until its snapshot arrives, so that store could not apply the merge.
#[tokio::test]
async fn yielded_range_is_merged_only_after_its_learner_is_promoted() {
    let cluster = two_ranges().await;
    let leader = cluster.await_leader(RIGHT).await;
    let store = cluster.others(leader)[0];
    let (old, new) = (replica(RIGHT, store), replica(RIGHT, 4));
    let mut voters = Vec::from_iter((1..=3).map(|store| replica(RIGHT, store)));
    let change_voters = |from: &[_], promote: &[_], remove: &[_]| Step::ChangeVoters {
        range: RIGHT,
        change: VoterChange {
            from: from.to_vec(),
            promote: promote.to_vec(),
            remove: remove.to_vec(),
        },
    };

    // The range yields while one store has only the target.
    let remove = change_voters(&voters, &[], &[old]);
    cluster.step_on_leader(RIGHT, remove).await;
    voters.retain(|voter| *voter != old);
    let destroy = Step::DestroyReplica {
        range: RIGHT,
        replica: old,
    };
    cluster.step(store, destroy).await;
    cluster.freeze_and_yield().await;

    // With the learner, both ranges are on the same stores.
    let add_learner = Step::AddLearner {
        range: RIGHT,
        replica: Member {
            id: new,
            store: StoreId(store as u64),
            role: Role::Learner,
        },
    };
    cluster.step_on_leader(RIGHT, add_learner).await;
    cluster.pause_merges(false);

    let create = Step::CreateReplica {
        range: RIGHT,
        replica: new,
    };
    cluster.step(store, create).await;
    let promote = change_voters(&voters, &[new], &[]);
    eventually("the promotion and the merge", || async {
        // The merge can stop the replica before it reports the promotion.
        match cluster.leader(RIGHT) {
            Some(leader) => cluster.try_step(leader, promote.clone()).await.ok(),
            None => has_merged(cluster.store(store)).then_some(()),
        }
    })
    .await;
    cluster.await_one_range().await;

    // The store has merged its own copy of the data.
    let engine = &cluster.store(store).host.ctx.engine;
    let has_record = || async { engine.get(&keys::record(b"z")).unwrap() };
    eventually("the source's data", has_record).await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn offline_store_completes_merge_from_local_data() {
    let mut cluster = two_ranges().await;
    cluster.freeze_and_yield().await;
    let leader = cluster.await_leader(RIGHT).await;
    let left = cluster.await_leader(FIRST).await;
    let offline = (1..=3)
        .find(|store| ![leader, left].contains(store))
        .unwrap();
    cluster.stop(offline).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.start(offline).await;
    cluster.await_one_range().await;
    let keys = |store| {
        cluster
            .replica_on(store, FIRST)
            .map(|left| left.shared.get().keys)
    };
    eventually("the key counts to match", || async {
        (keys(offline)? == keys(left)?).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn range_is_not_frozen_if_merge_cannot_succeed() {
    let mut cluster = two_ranges().await;
    let leader = cluster.await_leader(RIGHT).await;
    let rejected = cluster.try_step(leader, merge(1)).await;
    assert!(
        matches!(rejected, Err(StepError::Rejected(_))),
        "{rejected:?}"
    );
    let offline = (1..=3).find(|store| *store != leader).unwrap();
    cluster.stop(offline).await;
    let id = super::replica(RIGHT, offline);
    eventually("the leader to detect the failure", || async {
        let peers = cluster.replica_on(leader, RIGHT)?.peers();
        peers
            .iter()
            .any(|peer| peer.replica == id && !peer.live)
            .then_some(())
    })
    .await;
    let busy = cluster.try_step(leader, merge(2)).await;
    assert!(
        matches!(busy, Err(StepError::Busy(_) | StepError::NotLeader(_))),
        "{busy:?}"
    );
    let (_, target) = cluster.target(&key("z")).unwrap();
    assert_eq!(target.bounds, 2, "the range must never have been frozen");
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn snapshot_displaces_source_on_lagging_store() {
    let mut cluster = two_ranges().await;
    cluster.freeze_and_yield().await;
    let leader = cluster.await_leader(RIGHT).await;
    let left = cluster.await_leader(FIRST).await;
    let offline = (1..=3)
        .find(|store| ![leader, left].contains(store))
        .unwrap();
    cluster.stop(offline).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    for (_, store) in cluster.running() {
        purge_log(store).await;
    }
    cluster.start(offline).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn snapshot_displaces_a_chain_of_merged_ranges() {
    let mut cluster = two_ranges().await;
    cluster.split_range(RIGHT, 2, "p", RangeId(3)).await;
    cluster.split_range(RangeId(3), 3, "t", RangeId(4)).await;
    for (range, bounds) in [(RIGHT, 3), (RangeId(3), 4), (RangeId(4), 4)] {
        cluster.freeze_and_yield_range(range, bounds).await;
    }
    let left = cluster.await_leader(FIRST).await;
    let offline = (1..=3).find(|store| *store != left).unwrap();
    cluster.stop(offline).await;
    cluster.pause_merges(false);
    cluster.await_one_range().await;
    for (_, store) in cluster.running() {
        purge_log(store).await;
    }
    // None of the three can be removed before its left neighbor, which may still have to subsume
    // it locally.
    cluster.start(offline).await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// Merges the right range while its leader's store is partitioned and unaware of the merge. Returns
/// the cluster, the merged range's leader and the partitioned store.
async fn merge_with_isolated_source_leader() -> (Cluster, usize, usize) {
    let cluster = two_ranges().await;
    let left = cluster.await_leader(FIRST).await;
    let isolated = (1..=3).find(|store| *store != left).unwrap();
    cluster.transfer_leader_to(RIGHT, isolated).await;
    cluster.freeze_and_yield().await;
    assert_eq!(cluster.leader(RIGHT), Some(isolated));
    cluster.pause_merges(true);
    cluster.isolate(isolated).await;
    for (_, store) in cluster.running_except(isolated) {
        let replica = store.host.replica(RIGHT).unwrap();
        replica.merge_in_progress.store(false, Ordering::Release);
        replica.merge_changed.notify_one();
    }
    eventually("the other stores to merge", || async {
        let mut others = cluster.running_except(isolated);
        others.all(|(_, store)| has_merged(store)).then_some(())
    })
    .await;
    (cluster, left, isolated)
}

/// Checks the range row as well, because the source replica stops before the merge entry is applied
/// and the engine sees the result later still.
fn has_merged(store: &Store) -> bool {
    let row = store.host.ctx.engine.get(&keys::range_row(FIRST)).unwrap();
    let row = RangeRow::decode(row.unwrap()).unwrap();
    row.span == Span::everything() && store.host.replica(RIGHT).is_none()
}

#[tokio::test]
async fn stale_source_leader_is_displaced() {
    let (cluster, _, isolated) = merge_with_isolated_source_leader().await;
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    let stale_source = cluster.replica_on(isolated, RIGHT).unwrap();
    assert!(
        stale_source.is_leader(),
        "the isolated replica still considers itself leader"
    );
    cluster.connect_all().await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// A store has accepted a snapshot that includes the merge, but has not installed it. The sender
/// may fail, and the next leader may send the merge entry instead, so the store must keep its
/// source replica.
#[tokio::test]
async fn uninstalled_snapshot_keeps_source_replica() {
    let (cluster, left, isolated) = merge_with_isolated_source_leader().await;
    let (_dir, file) = cluster.snapshot_file(left).await;
    let host = &cluster.store(isolated).host;
    eventually("the snapshot to be accepted", || async {
        host.accept_file(FIRST, replica(FIRST, isolated), &file)
            .ok()
    })
    .await;
    cluster.connect_all().await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn interrupted_displacement_merges_after_restart() {
    let (mut cluster, left, isolated) = merge_with_isolated_source_leader().await;
    let (_dir, file) = cluster.snapshot_file(left).await;
    let row = snapshot::read_header(&file).unwrap().row;
    let host = cluster.store(isolated).host.clone();
    let displaced = host.displace(replica(FIRST, isolated), &row).await.unwrap();
    assert_eq!(displaced, [(RIGHT, Span::new("m", "").unwrap())]);
    assert!(
        host.replica(RIGHT).is_none(),
        "the source replica must be stopped"
    );
    drop(host);
    cluster.stop(isolated).await;
    cluster.start(isolated).await;
    cluster.await_one_range().await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// The merged range is split again at `p`, so the snapshot covers only a part of the displaced
/// source. The source's rows from `p` on belong to no local replica, and must be deleted.
#[tokio::test]
async fn displaced_data_outside_snapshot_is_deleted() {
    let (cluster, _, isolated) = merge_with_isolated_source_leader().await;
    cluster.split_range(FIRST, 4, "p", RangeId(3)).await;
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    cluster.connect_all().await;
    eventually("the snapshot", || async {
        let left = cluster.replica_on(isolated, FIRST)?.descriptor()?;
        (left.epoch.bounds == 5).then_some(())
    })
    .await;
    let engine = &cluster.store(isolated).host.ctx.engine;
    assert_eq!(engine.get(&keys::record(b"z")).unwrap(), None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn resplit_range_is_not_merged_twice() {
    split_off_again(false).await;
}

/// After the second split, the new range has a higher bounds version than the left replica. The
/// versions alone then do not show that the left replica is past the merge.
#[tokio::test]
async fn stale_source_is_displaced_after_further_splits() {
    split_off_again(true).await;
}

/// Splits the merged span off again, once or twice, before the partitioned source leader returns.
async fn split_off_again(split_twice: bool) {
    let third = RangeId(3);
    let (cluster, left, isolated) = merge_with_isolated_source_leader().await;
    cluster.split_range(FIRST, 4, "m", third).await;
    if split_twice {
        cluster.split_range(third, 5, "t", RangeId(4)).await;
    }
    for (_, store) in cluster.running_except(isolated) {
        purge_log(store).await;
    }
    // The store receives the left range in a snapshot that shows no trace of the merge, and the
    // right range as a replica that missed the split.
    cluster.connect_all().await;
    let create = Step::CreateReplica {
        range: third,
        replica: replica(third, isolated),
    };
    cluster.step(isolated, create).await;
    let stale_source = cluster.replica_on(isolated, RIGHT).unwrap();
    stale_source
        .merge_in_progress
        .store(false, Ordering::Release);
    stale_source.merge_changed.notify_one();
    eventually("three replicas of both ranges", || async {
        let bounds =
            |store, range| Some(cluster.replica_on(store, range)?.descriptor()?.epoch.bounds);
        let both =
            |store| bounds(store, FIRST) == bounds(left, FIRST) && bounds(store, third).is_some();
        ((1..=3).all(both) && cluster.replica_on(isolated, RIGHT).is_none()).then_some(())
    })
    .await;
    cluster.assert_serving().await;
    cluster.stop_all().await;
}

/// Makes the store's replica of the first range take a snapshot and purge its applied log entries.
async fn purge_log(store: &Store) {
    let replica = store.host.replica(FIRST).unwrap();
    let applied = replica.shared.get().applied.unwrap().index;
    replica.raft.trigger().snapshot().await.unwrap();
    eventually("the purge", || async {
        // The purge takes effect only once the snapshot exists.
        replica.raft.trigger().purge_log(applied).await.unwrap();
        let bounds = store.log.log_bounds(FIRST, replica.id).unwrap();
        bounds
            .purged
            .is_some_and(|purged| purged.index >= applied)
            .then_some(())
    })
    .await;
}
