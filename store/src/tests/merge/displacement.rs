//! What was merged away, and snapshots that come in its place.

use std::sync::atomic::Ordering;

use holdfast_common::proto::placement::Step;
use holdfast_common::raft::network::Groups;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;

use super::super::split::RIGHT;
use super::super::{Cluster, FIRST, eventually, replica};
use super::halves;
use crate::fsm::range_row::RangeRow;
use crate::fsm::snapshot;
use crate::server::node::Store;
use crate::storage::keys;

#[tokio::test]
async fn a_store_that_was_away_for_too_long_makes_way_for_a_snapshot() {
    let mut cluster = halves().await;
    cluster.give_up().await;
    let leader = cluster.await_leader(RIGHT).await;
    let left = cluster.await_leader(FIRST).await;
    let away = (1..=3).find(|store| ![leader, left].contains(store)).unwrap();
    cluster.stop(away).await;
    cluster.keep_from_driving(false);
    cluster.await_one_range().await;
    cluster.await_serving().await;
    for (_, store) in cluster.running() {
        purge(store).await;
    }
    cluster.start(away).await;
    cluster.await_one_range().await;
    assert_eq!(cluster.read("z").await.as_deref(), Some("again"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn those_that_were_taken_over_one_after_another_make_way_for_a_snapshot_over_all() {
    let mut cluster = halves().await;
    cluster.part(RIGHT, 2, "p", RangeId(3)).await;
    cluster.part(RangeId(3), 3, "t", RangeId(4)).await;
    for (range, bounds) in [(RIGHT, 3), (RangeId(3), 4), (RangeId(4), 4)] {
        cluster.give_up_of(range, bounds).await;
    }
    let left = cluster.await_leader(FIRST).await;
    let away = (1..=3).find(|store| *store != left).unwrap();
    cluster.stop(away).await;
    cluster.keep_from_driving(false);
    cluster.await_one_range().await;
    for (_, store) in cluster.running() {
        purge(store).await;
    }
    // None of the three can go before the one to its left, into which it may have gone here.
    cluster.start(away).await;
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

/// The right range was taken over while the store of its leader was cut off, which knows nothing of it: the cluster, who leads
/// what came of it, and that store.
async fn merged_behind_its_leaders_back() -> (Cluster, usize, usize) {
    let cluster = halves().await;
    let left = cluster.await_leader(FIRST).await;
    let to = (1..=3).find(|store| *store != left).unwrap();
    cluster.lead(RIGHT, to).await;
    cluster.give_up().await;
    assert_eq!(cluster.leader(RIGHT), Some(to));
    cluster.keep_from_driving(true);
    cluster.cut_off(to).await;
    for (_, store) in cluster.all_but(to) {
        let replica = store.host.replica(RIGHT).unwrap();
        replica.driving.store(false, Ordering::Release);
        replica.merging.notify_one();
    }
    eventually("one range on the others", || async {
        let mut others = cluster.all_but(to);
        others.all(|(_, store)| has_taken_over(store)).then_some(())
    })
    .await;
    (cluster, left, to)
}

/// The right range's replica ends before the entry that takes it over is applied, and the engine has what comes of that later still.
fn has_taken_over(store: &Store) -> bool {
    let row = store.host.site.engine.get(&keys::range_row(FIRST)).unwrap();
    let row = RangeRow::decode(row.unwrap()).unwrap();
    row.span == Span::everything() && store.host.replica(RIGHT).is_none()
}

#[tokio::test]
async fn the_last_of_a_merged_range_makes_way_though_it_leads() {
    let (cluster, _, to) = merged_behind_its_leaders_back().await;
    for (_, store) in cluster.all_but(to) {
        purge(store).await;
    }
    let last = cluster.held_by(to, RIGHT).unwrap();
    assert!(last.leads(), "nobody told it otherwise");
    cluster.introduce().await;
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

/// Who sent it is lost then, and the next leader has the log that the last one lacked.
#[tokio::test]
async fn a_snapshot_that_is_not_installed_leaves_what_has_yet_to_be_taken_over() {
    let (cluster, left, to) = merged_behind_its_leaders_back().await;
    let (_dir, file) = cluster.spooled(left).await;
    let host = &cluster.store(to).host;
    eventually("the snapshot is let in", || async {
        host.accept_file(FIRST, replica(FIRST, to), &file).ok()
    })
    .await;
    cluster.introduce().await;
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn what_was_about_to_give_way_to_a_snapshot_is_taken_over_after_a_restart() {
    let (mut cluster, left, to) = merged_behind_its_leaders_back().await;
    let (_dir, file) = cluster.spooled(left).await;
    let row = snapshot::read_header(&file).unwrap().row;
    let host = cluster.store(to).host.clone();
    let displaced = host.displace(replica(FIRST, to), &row).await.unwrap();
    assert_eq!(displaced, [(RIGHT, Span::new("m", "").unwrap())]);
    assert!(host.replica(RIGHT).is_none(), "it has ended");
    drop(host);
    cluster.stop(to).await;
    cluster.start(to).await;
    cluster.await_one_range().await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

/// The merged range was split again, elsewhere than before.
#[tokio::test]
async fn what_gives_way_to_a_snapshot_leaves_nothing_beyond_it() {
    let (cluster, _, to) = merged_behind_its_leaders_back().await;
    cluster.part(FIRST, 4, "p", RangeId(3)).await;
    for (_, store) in cluster.all_but(to) {
        purge(store).await;
    }
    cluster.introduce().await;
    eventually("the snapshot", || async {
        let left = cluster.held_by(to, FIRST)?.descriptor()?;
        (left.epoch.bounds == 5).then_some(())
    })
    .await;
    let engine = &cluster.store(to).host.site.engine;
    assert_eq!(engine.get(&keys::record(b"z")).unwrap(), None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn what_was_taken_over_and_split_off_again_is_not_taken_over_twice() {
    split_off_again(false).await;
}

/// Nothing in the bounds of the left range's replica says then that it has the merge behind it.
#[tokio::test]
async fn what_was_taken_over_makes_way_for_one_that_has_had_more_splits_since() {
    split_off_again(true).await;
}

/// What was taken over behind its leader's back is split off again, and once more if so wished, before that comes back.
async fn split_off_again(once_more: bool) {
    let third = RangeId(3);
    let (cluster, left, to) = merged_behind_its_leaders_back().await;
    cluster.part(FIRST, 4, "m", third).await;
    if once_more {
        cluster.part(third, 5, "t", RangeId(4)).await;
    }
    for (_, store) in cluster.all_but(to) {
        purge(store).await;
    }
    // It gets the left part by snapshot, in which nothing tells of the merge, and the right part as one that has missed the split.
    cluster.introduce().await;
    let create = Step::CreateReplica {
        range: third,
        replica: replica(third, to),
    };
    cluster.step(to, create).await;
    let last = cluster.held_by(to, RIGHT).unwrap();
    last.driving.store(false, Ordering::Release);
    last.merging.notify_one();
    eventually("three replicas of both", || async {
        let bounds = |store, range| Some(cluster.held_by(store, range)?.descriptor()?.epoch.bounds);
        let both = |store| bounds(store, FIRST) == bounds(left, FIRST) && bounds(store, third).is_some();
        ((1..=3).all(both) && cluster.held_by(to, RIGHT).is_none()).then_some(())
    })
    .await;
    cluster.await_serving().await;
    cluster.stop_all().await;
}

/// Has a store's replica of the first range make a snapshot of all that it applied, and forget that part of its log.
async fn purge(store: &Store) {
    let replica = store.host.replica(FIRST).unwrap();
    let applied = replica.shared.get().applied.unwrap().index;
    replica.raft.trigger().snapshot().await.unwrap();
    eventually("the purge", || async {
        // Not before the snapshot is there.
        replica.raft.trigger().purge_log(applied).await.unwrap();
        let bounds = store.log.log_bounds(FIRST, replica.id).unwrap();
        bounds
            .purged
            .is_some_and(|purged| purged.index >= applied)
            .then_some(())
    })
    .await;
}
