//! Ranges that are led undisturbed sleep, and work in their sleep; what needs timers wakes them, and so does the loss of their leader.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::Consistency;
use holdfast_common::proto::placement::Step;
use holdfast_common::types::ids::StoreId;

use super::split::RIGHT;
use super::{Cluster, FIRST, Timers, eventually, key};
use crate::hibernate::liveness::Contact;
use crate::metrics::Cause;
use crate::replica::Replica;
use crate::replica::read::lease;
use crate::replica::read::lease::Lease;

/// How soon ranges fall asleep in these tests, milliseconds.
const SOON: u64 = 300;

impl Cluster {
    /// As [`with_first_range`](Self::with_first_range), of stores whose ranges fall asleep soon.
    pub(super) async fn drowsy(count: usize) -> Self {
        let timers = Timers {
            hibernate_after: SOON,
            ..Timers::default()
        };
        Self::with_first_range_and(count, timers).await
    }

    fn sleeps(&self, store: usize) -> bool {
        let replica = self.store(store).host.replica(FIRST);
        replica.is_some_and(|replica| replica.bed().is_some())
    }

    pub(super) async fn all_asleep(&self, stores: &[usize]) {
        eventually("sleep", || async {
            stores.iter().all(|store| self.sleeps(*store)).then_some(())
        })
        .await;
    }

    fn applied(&self, store: usize) -> Option<u64> {
        let replica = self.store(store).host.replica(FIRST)?;
        let applied = replica.shared.read().applied;
        applied.map(|applied| applied.index)
    }

    pub(super) async fn same_applied(&self, stores: &[usize]) {
        eventually("the same is applied", || async {
            let applied = self.applied(stores[0])?;
            let same = stores.iter().all(|store| self.applied(*store) == Some(applied));
            same.then_some(())
        })
        .await;
    }

    pub(super) fn others(&self, store: usize) -> Vec<usize> {
        (1..=self.members.len()).filter(|other| *other != store).collect()
    }
}

#[tokio::test]
async fn a_sleeping_range_reads_and_writes_in_its_sleep() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let beds = || [1, 2, 3].map(|store| cluster.store(store).host.replica(FIRST).unwrap().bed());
    let before = beds();
    for round in 0..20 {
        cluster.write("a", &round.to_string()).await;
        assert_eq!(cluster.read("a").await, Some(round.to_string()));
    }
    // Nothing follows the last commit, and no heartbeat tells of it by itself.
    cluster.same_applied(&[1, 2, 3]).await;
    // The lease has run out by the clock: a majority confirms it.
    clock::sleep(Duration::from_millis(700)).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("19"));
    assert!(before.iter().all(Option::is_some));
    assert_eq!(beds(), before, "nobody woke");
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_that_slept_does_as_it_is_told_at_once() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    let terms = replica.site.lease_terms();
    eventually("the lease of its heartbeats runs out", || async {
        (lease::judge(&replica.standing(), &terms) == Lease::Lapsed).then_some(())
    })
    .await;
    let replicas = (1..=3).map(|store| (StoreId(store as u64), super::replica(RIGHT, store)));
    let split = Step::Split {
        range: FIRST,
        bounds: 1,
        at: Some(key("m")),
        right: RIGHT,
        replicas: replicas.collect(),
    };
    cluster.try_step(leader, split).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_sleeping_leader_whom_nobody_answers_wakes() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster.cut_off(leader).await;
    let request = cluster.put(target, "a", "1");
    let address = cluster.address(leader);
    let write = cluster.try_write(&address, &request);
    let woke = eventually("the leader wakes", || async {
        (!cluster.sleeps(leader)).then_some(())
    });
    let (written, ()) = tokio::join!(write, woke);
    assert!(written.is_err(), "no majority has it: {written:?}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_follower_that_wakes_has_its_leader_wake() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = |store| cluster.store(store).host.replica(FIRST).unwrap();
    let before = replica(leader).bed().unwrap();
    replica(cluster.others(leader)[0]).wake(Cause::Step);
    eventually("the leader wakes", || async {
        let bed = replica(leader).bed();
        bed.is_none_or(|bed| !Arc::ptr_eq(&bed, &before)).then_some(())
    })
    .await;
    cluster.all_asleep(&[1, 2, 3]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_single_replica_sleeps_and_wakes() {
    let cluster = Cluster::drowsy(1).await;
    cluster.all_asleep(&[1]).await;
    cluster.write("a", "1").await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.all_asleep(&[1]).await;
    cluster.stop_all().await;
}

/// openraft has a leader that has long heard of no majority keep silent for a while, and one that slept would be taken for
/// such a one: the first to ask something of it would wait for the end of the silence, and in vain.
#[tokio::test]
async fn a_leader_does_not_wake_into_a_silence() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    let lease = replica.site.terms.lease;
    eventually("the end of the lease", || async {
        let age = replica.standing().quorum_acked?;
        (age > lease + Duration::from_millis(100)).then_some(())
    })
    .await;
    assert_eq!(replica.lease(), Lease::Lapsed, "the lease ends by the clock");
    let (address, target) = cluster.target(&key("a")).unwrap();
    let read = cluster
        .try_read(&address, target, "a", Consistency::Linearizable)
        .await;
    assert!(read.is_ok(), "{read:?}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_group_whose_sleeping_leader_is_lost_elects_another() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "old").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let lost = cluster.await_leader(FIRST).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster.cut_off(lost).await;
    // Nobody asks anything of the range: it must come to this by itself.
    let heir = eventually("another leader", || async {
        let leads = |store: &usize| {
            let replica = cluster.store(*store).host.replica(FIRST);
            replica.is_some_and(|replica| replica.leads())
        };
        cluster.others(lost).into_iter().find(leads)
    })
    .await;
    let request = cluster.put(target, "a", "new");
    eventually("a write", || async {
        cluster.try_write(&cluster.address(heir), &request).await.ok()
    })
    .await;
    let stale = cluster
        .try_read(&cluster.address(lost), target, "a", Consistency::Linearizable)
        .await;
    assert!(stale.is_err(), "the lost leader answered: {stale:?}");

    // The two of them sleep without the third, and wake for it.
    cluster.all_asleep(&cluster.others(lost)).await;
    cluster.introduce().await;
    cluster.all_asleep(&[1, 2, 3]).await;
    cluster.same_applied(&[lost, heir]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("new"));
    cluster.stop_all().await;
}

/// Has the log of the range's leader hang until another store leads, and then go on. All the while somebody writes and reads there:
/// whatever the other two acknowledge keeps them loyal.
async fn lead_elsewhere_while_the_log_hangs(cluster: Cluster) {
    let hung = cluster.await_leader(FIRST).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let log = cluster.store(hung).log.progress();
    let since = clock::now() - Duration::from_secs(60);
    let heir = eventually("another leader", || async {
        let request = cluster.put(target, "b", "meanwhile");
        // Both may be refused.
        let _ = cluster.try_write(&address, &request).await;
        let _ = cluster
            .try_read(&address, target, "a", Consistency::Linearizable)
            .await;
        // Again and again: whatever is written there comes to an end.
        log.begin(since, since);
        let leads = |store: &usize| {
            let replica = cluster.store(*store).host.replica(FIRST);
            replica.is_some_and(|replica| replica.leads())
        };
        cluster.others(hung).into_iter().find(leads)
    })
    .await;
    log.end();
    cluster.write("a", "new").await;
    cluster.same_applied(&[hung, heir]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("new"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_sleeping_range_is_led_elsewhere_while_its_leaders_log_hangs() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "old").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    lead_elsewhere_while_the_log_hangs(cluster).await;
}

#[tokio::test]
async fn a_range_that_never_sleeps_is_led_elsewhere_while_its_leaders_log_hangs() {
    let timers = Timers {
        hibernate_after: 0,
        ..Timers::default()
    };
    let cluster = Cluster::with_first_range_and(3, timers).await;
    cluster.write("a", "old").await;
    lead_elsewhere_while_the_log_hangs(cluster).await;
}

#[tokio::test]
async fn a_follower_that_was_left_behind_is_told_what_it_missed() {
    let mut cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let leader = cluster.await_leader(FIRST).await;
    let gone = cluster.others(leader)[0];
    cluster.stop(gone).await;
    cluster.write("a", "1").await;
    let stay: Vec<_> = (1..=3).filter(|store| *store != gone).collect();
    cluster.all_asleep(&stay).await;
    cluster.start(gone).await;
    cluster.all_asleep(&[1, 2, 3]).await;
    cluster.same_applied(&[gone, stay[0]]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_stale_read_at_a_sleeping_follower_says_how_stale_and_wakes_the_group() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "1").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let follower = cluster.others(cluster.await_leader(FIRST).await)[0];
    let (_, target) = cluster.target(&key("a")).unwrap();
    let address = cluster.address(follower);
    let read = || cluster.try_read(&address, target, "a", Consistency::Stale);
    // A leader tells of its last commit in its sleep, which may fall into the first silence.
    let first = eventually("an answer as stale as the silence was long", || async {
        cluster.all_asleep(&[1, 2, 3]).await;
        clock::sleep(Duration::from_millis(700)).await;
        Some(read().await.unwrap()).filter(|answer| answer.staleness_ms >= 700)
    })
    .await;
    eventually("a fresher answer", || async {
        let staleness_ms = read().await.ok()?.staleness_ms;
        (staleness_ms < first.staleness_ms).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn steps_find_a_sleeping_range_awake() {
    let cluster = Cluster::drowsy(2).await;
    cluster.write("a", "1").await;
    cluster.all_asleep(&[1, 2]).await;
    let leader = cluster.await_leader(FIRST).await;
    let other = cluster.others(leader)[0];
    let transfer = holdfast_common::proto::placement::Step::TransferLeader {
        range: FIRST,
        to: super::replica(FIRST, other),
    };
    cluster.try_step(leader, transfer).await.unwrap();
    eventually("the other leads", || async {
        (cluster.leader(FIRST) == Some(other)).then_some(())
    })
    .await;
    cluster.all_asleep(&[1, 2]).await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_client_that_asks_for_a_lost_leader_rouses_the_first_heir_ahead_of_the_watch() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "0").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let followers = cluster.others(cluster.await_leader(FIRST).await).into_iter();
    let mut heirs: Vec<_> = followers
        .filter_map(|store| cluster.store(store).host.replica(FIRST))
        .collect();
    heirs.sort_by_key(|heir| heir.bed().unwrap().rank);
    // All stores run on this thread: none answers meanwhile, and no watch looks.
    let is_bereft = |heir: &Arc<Replica>| {
        let (dormitory, (store, rank)) = (&heir.site.dormitory, heir.follows().unwrap());
        let contact = dormitory.liveness.contact(store, clock::now());
        matches!(contact, Contact::Suspected(since) if since >= rank * dormitory.heartbeat)
    };
    while !heirs.iter().all(is_bereft) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let is_roused = |heir: &Arc<Replica>| {
        heir.refer();
        !heir.is_still()
    };
    assert_eq!(heirs.iter().map(is_roused).collect::<Vec<_>>(), [true, false]);
    cluster.write("a", "1").await;
    cluster.stop_all().await;
}
