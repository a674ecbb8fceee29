//! Stores whose disks do not keep up.

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Consistency, Error};
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::StoreId;

use super::{Cluster, FIRST, PATIENCE, Timers, eventually, key, replica};

impl Cluster {
    /// Has a store's disk hang until what is returned is dropped.
    fn hang(&self, store: usize) -> impl Sized + use<> {
        self.store(store).log.hang(2 * PATIENCE)
    }

    /// Waits until `hearer` knows that the disk of `store` is slow.
    async fn hears_of_slow_disk(&self, hearer: usize, store: u64) {
        let disks = &self.store(hearer).host.site.slow_disks;
        eventually("a complaint", || async {
            disks.is_at(StoreId(store), clock::now()).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_slow_disk_gives_away_what_is_written_to() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let hanging = cluster.hang(1);
    cluster.write("a", "without the leader's disk").await;
    let heir = eventually("another leader", || async {
        let leads = |store: &usize| cluster.store(*store).host.replica(FIRST).unwrap().leads();
        [2, 3].into_iter().find(leads)
    })
    .await;

    // The one before has yet to write down that it leads no more.
    let written = cluster
        .try_write(&address, &cluster.put(target, "a", "late"))
        .await;
    assert!(matches!(written, Err(Error::NotLeader { .. })), "{written:?}");
    let read = cluster
        .try_read(&address, target, "a", Consistency::Linearizable)
        .await;
    assert!(matches!(read, Err(Error::NotLeader { .. })), "{read:?}");

    cluster.hears_of_slow_disk(heir, 1).await;
    drop(hanging);
    cluster.same_applied(&[1, heir]).await;
    assert_eq!(
        cluster.read("a").await.as_deref(),
        Some("without the leader's disk")
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn nobody_is_to_take_over_where_no_majority_has_faster_disks() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    cluster.same_applied(&[1, 2, 3]).await;
    // The followers can commit an entry before the leader's own fsync has returned.
    eventually("the leader has everything on disk", || async {
        leader.faster_successor().is_none().then_some(())
    })
    .await;

    let hanging = [1, 2].map(|store| cluster.hang(store));
    let (address, target) = cluster.target(&key("a")).unwrap();
    let request = cluster.put(target, "a", "1");
    let meanwhile = async {
        cluster.hears_of_slow_disk(1, 2).await;
        cluster.hears_of_slow_disk(3, 1).await;
        assert_eq!(leader.faster_successor(), None);
        drop(hanging);
    };
    // It may have been given up by then.
    let _ = tokio::join!(cluster.try_write(&address, &request), meanwhile);
    cluster.write("a", "2").await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_slow_disk_is_given_no_leadership() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let complaints = &cluster.store(1).host.site.slow_disks.elsewhere;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let (slow, other) = (replica(FIRST, 2), replica(FIRST, 3));
    let is_fit = || async { leader.successor(&[other]) };
    assert_eq!(eventually("it could lead", is_fit).await, slow);

    complaints.hear(StoreId(2), true, clock::now() + PATIENCE);
    let step = Step::TransferLeader {
        range: FIRST,
        to: slow,
    };
    let refused = cluster.try_step(1, step.clone()).await;
    assert!(matches!(refused, Err(StepError::Busy(_))), "{refused:?}");
    complaints.hear(StoreId(2), false, clock::now());
    cluster.step(1, step).await;
    cluster.stop_all().await;
}

/// From a transfer until the next leader has everything, nobody takes writes.
#[tokio::test]
async fn no_leadership_is_on_its_way_to_one_that_is_slow_to_get_the_little_that_it_lacks() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let leader = cluster.store(1).host.replica(FIRST).unwrap();
    let to = replica(FIRST, 2);
    eventually("it could lead", || async {
        leader.successor(&[replica(FIRST, 3)])
    })
    .await;
    let (term, hanging) = (leader.term(), cluster.hang(2));
    cluster.write("a", "1").await;
    let refused = cluster
        .try_step(1, Step::TransferLeader { range: FIRST, to })
        .await;
    assert!(matches!(refused, Err(StepError::Busy(_))), "{refused:?}");
    cluster.write("a", "2").await;
    assert!(leader.leads() && leader.term() == term);
    drop(hanging);
    cluster.stop_all().await;
}
