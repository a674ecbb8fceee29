//! Merges: nothing is lost or done twice, whoever dies in the middle.

mod displacement;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_common::proto::kv::{Consistency, Error, WriteOutcome};
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::raft::types::{SnapshotData, Told};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Replica as Member, Role};
use tempfile::TempDir;

use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key};
use crate::fsm::apply::MergeAnswer;
use crate::fsm::command::Command;
use crate::fsm::snapshot;
use crate::fsm::state::Merge;
use crate::replica::Replica;
use crate::server::node::Store;

/// Two ranges that meet at `m`, with something on both sides.
pub(super) async fn halves() -> Cluster {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "left").await;
    cluster.write("z", "right").await;
    cluster.part(FIRST, 1, "m", RIGHT).await;
    cluster
}

pub(super) fn merge(bounds: u64) -> Step {
    Step::Merge { range: RIGHT, bounds }
}

impl Cluster {
    fn held_by(&self, store: usize, range: RangeId) -> Option<Arc<Replica>> {
        self.store(store).host.replica(range)
    }

    /// Waits until all running stores have the first range alone, over everything.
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

    fn all_but(&self, store: usize) -> impl Iterator<Item = (StoreId, &Store)> {
        self.running().filter(move |(id, _)| id.0 as usize != store)
    }

    /// Hands the leadership of a range to a store's replica: again if another has taken over in its place.
    pub(super) async fn lead(&self, range: RangeId, store: usize) {
        let to = super::replica(range, store);
        eventually("the new leader", || async {
            if self.leader(range)? != store {
                self.led_step(range, Step::TransferLeader { range, to }).await;
            }
            (self.leader(range)? == store).then_some(())
        })
        .await;
    }

    /// Splits a range whose version of the bounds is `bounds`.
    pub(super) async fn part(&self, range: RangeId, bounds: u64, at: &str, right: RangeId) {
        let replicas = (1..=3).map(|store| (StoreId(store as u64), super::replica(right, store)));
        let parted = Step::Split {
            range,
            bounds,
            at: Some(key(at)),
            right,
            replicas: replicas.collect(),
        };
        self.led_step(range, parted).await;
        self.await_leader(right).await;
    }

    /// A file with what a store has of the first range: what its leader sends to one that lacks the log.
    async fn spooled(&self, store: usize) -> (TempDir, PathBuf) {
        let engine = &self.store(store).host.site.engine;
        let taken = snapshot::take(engine, FIRST).await.unwrap().unwrap();
        let SnapshotData::Local(spool) = taken.snapshot else {
            panic!("not local")
        };
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("snapshot");
        spool.spool(&file).unwrap();
        (dir, file)
    }

    async fn await_serving(&self) {
        for (name, value) in [("a", "left"), ("z", "right")] {
            assert_eq!(self.read(name).await.as_deref(), Some(value));
        }
        self.write("z", "again").await;
        assert_eq!(self.read("z").await.as_deref(), Some("again"));
    }

    /// Has a range's leader propose a command, with nobody driving the merge.
    async fn undriven(&self, range: RangeId, command: Command) -> u64 {
        let (index, answer) = eventually("a leader with a lease", || async {
            let leader = self.await_leader(range).await;
            let replica = self.held_by(leader, range)?;
            let term = replica.standing().term;
            let proposed = replica.propose_in::<MergeAnswer>(term, &command, || {});
            proposed.await.ok()
        })
        .await;
        assert_eq!(answer, Ok(()));
        index
    }

    /// Keeps every replica of all ranges but the first from driving its merge, or lets it.
    fn keep_from_driving(&self, keep: bool) {
        for (_, store) in self.running() {
            let others = (RIGHT.0..=4).map(RangeId);
            for replica in others.filter_map(|range| store.host.replica(range)) {
                replica.driving.store(keep, Ordering::Release);
                replica.merging.notify_one();
            }
        }
    }

    /// Freezes the right range, waits until every replica has that, and gives the range up.
    pub(super) async fn give_up(&self) {
        self.give_up_of(RIGHT, 2).await;
    }

    /// As [`give_up`](Self::give_up), of any range under `bounds`.
    async fn give_up_of(&self, range: RangeId, bounds: u64) {
        self.keep_from_driving(true);
        let frozen = self.undriven(range, Command::Freeze { bounds }).await;
        let leader = self.await_leader(range).await;
        let replica = self.held_by(leader, range).unwrap();
        eventually("the freeze everywhere", || async {
            let all = replica.peers().iter().all(|peer| peer.lag == Some(0));
            all.then_some(())
        })
        .await;
        assert_eq!(replica.shared.merge(), Merge::Frozen { at: frozen });
        self.undriven(range, Command::Yield { bounds: bounds + 1 }).await;
    }
}

#[tokio::test]
async fn two_ranges_become_one_that_remembers_both() {
    let cluster = halves().await;
    let (address, target) = cluster.target(&key("z")).unwrap();
    let mut once = cluster.put(target, "y", "once");
    let Ok(WriteOutcome::Created(revision)) = cluster.try_write(&address, &once).await else {
        panic!("not written")
    };
    cluster.led_step(RIGHT, merge(2)).await;
    cluster.await_one_range().await;

    // Whoever still believes in the right range learns who holds its keys.
    let is_told = |refusal: Error| match refusal {
        Error::StaleEpoch { current } => current.iter().any(|range| range.id == FIRST),
        _ => false,
    };
    assert!(cluster.try_write(&address, &once).await.is_err_and(is_told));
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let read = cluster.try_read(&address, target, "y", consistency).await;
        assert!(read.is_err_and(is_told));
    }
    let (address, target) = cluster.target(&key("y")).unwrap();
    assert_eq!((target.range, target.bounds), (FIRST, 4));
    // The answer was lost, and the write is sent again to the new owner.
    once.target = target;
    let again = cluster.try_write(&address, &once).await;
    assert_eq!(again, Ok(WriteOutcome::Created(revision)), "applied once");
    let later = cluster.put(target, "y", "later");
    match cluster.try_write(&address, &later).await {
        Ok(WriteOutcome::Replaced(later)) => assert!(later > revision),
        other => panic!("{other:?}"),
    }
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn what_was_merged_is_one_range_after_a_restart() {
    let mut cluster = halves().await;
    cluster.led_step(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    for store in 1..=3 {
        cluster.stop(store).await;
    }
    for store in 1..=3 {
        cluster.start(store).await;
    }
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_merged_range_can_be_split_and_merged_again() {
    let cluster = halves().await;
    cluster.led_step(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    let third = RangeId(3);
    cluster.part(FIRST, 4, "m", third).await;
    let merge = Step::Merge {
        range: third,
        bounds: 5,
    };
    cluster.led_step(third, merge).await;
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_frozen_range_serves_nothing_and_its_next_leader_thaws_it() {
    let cluster = halves().await;
    cluster.keep_from_driving(true);
    cluster.undriven(RIGHT, Command::Freeze { bounds: 2 }).await;
    let (address, target) = cluster.target(&key("z")).unwrap();
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let read = cluster.try_read(&address, target, "z", consistency).await;
        assert!(matches!(read, Err(Error::NotReady(_))), "{read:?}");
    }
    let written = cluster.try_write(&address, &cluster.put(target, "z", "no")).await;
    assert!(matches!(written, Err(Error::NotReady(_))), "{written:?}");

    cluster.keep_from_driving(false);
    cluster.await_serving().await;
    let (_, target) = cluster.target(&key("z")).unwrap();
    assert_eq!((target.range, target.bounds), (RIGHT, 4));
    // The first attempt was taken back; a second one goes through.
    cluster.led_step(RIGHT, merge(4)).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_write_in_the_log_behind_the_freeze_is_not_applied() {
    let cluster = halves().await;
    cluster.keep_from_driving(true);
    let leader = cluster.await_leader(RIGHT).await;
    let replica = cluster.held_by(leader, RIGHT).unwrap();
    cluster.undriven(RIGHT, Command::Freeze { bounds: 2 }).await;
    let write = crate::fsm::command::encode_writes(
        holdfast_common::types::revision::Revision(1),
        [cluster
            .put(cluster.target(&key("z")).unwrap().1, "z", "late")
            .into()]
        .iter(),
    );
    let command = holdfast_common::raft::types::Command(write);
    let response = replica.raft.client_write(command).await.unwrap();
    let answers = response.data.0;
    assert!(
        matches!(&answers, Told::Writes(answers) if matches!(answers[..], [Err(Error::NotReady(_))])),
        "{answers:?}"
    );
    cluster.keep_from_driving(false);
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_that_gave_itself_up_is_taken_over_without_its_leader() {
    let mut cluster = halves().await;
    cluster.give_up().await;
    let leader = cluster.await_leader(RIGHT).await;
    cluster.stop(leader).await;
    cluster.keep_from_driving(false);
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.start(leader).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

/// The two would lie on different stores then, and neither could follow the other.
#[tokio::test]
async fn a_range_that_gave_itself_up_stays_where_it_can_be_taken_over() {
    let cluster = halves().await;
    cluster.give_up().await;
    let leader = cluster.await_leader(RIGHT).await;
    let elsewhere = Step::AddLearner {
        range: RIGHT,
        replica: Member {
            id: super::replica(RIGHT, 4),
            store: StoreId(4),
            role: Role::Learner,
        },
    };
    let busy = cluster.try_step(leader, elsewhere).await;
    assert!(matches!(busy, Err(StepError::Busy(_))), "{busy:?}");
    cluster.keep_from_driving(false);
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_store_that_was_away_takes_over_what_it_has_itself() {
    let mut cluster = halves().await;
    cluster.give_up().await;
    let leader = cluster.await_leader(RIGHT).await;
    let left = cluster.await_leader(FIRST).await;
    let away = (1..=3).find(|store| ![leader, left].contains(store)).unwrap();
    cluster.stop(away).await;
    cluster.keep_from_driving(false);
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.start(away).await;
    cluster.await_one_range().await;
    let keys = |store| cluster.held_by(store, FIRST).map(|left| left.shared.get().keys);
    eventually("the same on all", || async {
        (keys(away)? == keys(left)?).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn nothing_is_frozen_in_vain() {
    let mut cluster = halves().await;
    let leader = cluster.await_leader(RIGHT).await;
    let refused = cluster.try_step(leader, merge(1)).await;
    assert!(matches!(refused, Err(StepError::Refused(_))), "{refused:?}");
    let away = (1..=3).find(|store| *store != leader).unwrap();
    cluster.stop(away).await;
    let id = super::replica(RIGHT, away);
    eventually("the leader to notice", || async {
        let peers = cluster.held_by(leader, RIGHT)?.peers();
        peers.iter().any(|peer| peer.id == id && !peer.live).then_some(())
    })
    .await;
    let busy = cluster.try_step(leader, merge(2)).await;
    assert!(
        matches!(busy, Err(StepError::Busy(_) | StepError::NotLeader(_))),
        "{busy:?}"
    );
    let (_, target) = cluster.target(&key("z")).unwrap();
    assert_eq!(target.bounds, 2, "it was never frozen");
    cluster.await_serving().await;
    cluster.stop_all().await;
}
