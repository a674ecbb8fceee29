//! A majority is lost for good: the range goes on with one survivor, and nothing that comes back disturbs it.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::proto::recovery::{LogEnd, Recover, Survivor};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;

use super::merge::halves;
use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, replica};
use crate::fsm::apply::MergeAnswer;
use crate::fsm::command::{Absorb, Command};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::Merge;
use crate::lifecycle::local_state::Succession;
use crate::storage::{keys, split_check};

/// The replica that takes a survivor's place, as these tests number it.
const SUCCESSOR: ReplicaId = ReplicaId(900);

impl Cluster {
    async fn survivor(&self, store: usize) -> Survivor {
        let said = self.store(store).host.survey(&[FIRST]).await;
        said.unwrap().remove(0)
    }

    /// The order to go on with what `survivor` has.
    fn order(&self, survivor: &Survivor) -> Step {
        let order = Recover {
            from: survivor.replica,
            to: SUCCESSOR,
            last: survivor.last,
            epoch: survivor.descriptor.epoch.after_loss(),
            span: Span::everything(),
        };
        Step::Recover {
            range: FIRST,
            order: Box::new(order),
        }
    }

    /// Stops the last two of three stores, so that the first has no majority, and an entry of its log that it can't commit.
    async fn lose_two(&mut self) {
        for n in 0..20 {
            self.write(&format!("k{n}"), &n.to_string()).await;
        }
        assert_eq!(self.leader(FIRST), Some(1));
        let before = self.survivor(1).await.last;
        self.stop(2).await;
        self.stop(3).await;
        let (address, target) = self.target(&key("tail")).unwrap();
        let (client, request) = (self.client.clone(), self.put(target, "tail", "maybe"));
        let body = holdfast_common::proto::encode(&request);
        let deadline = super::deadline();
        tokio::spawn(async move {
            let write = holdfast_common::proto::method::KV_WRITE;
            let lane = holdfast_common::rpc::Lane::Fast;
            drop(client.call(&address, lane, write, body, deadline).await);
        });
        self.await_tail(before).await;
    }

    /// Waits until the first store's log goes on behind `before`, and nobody answers its leader.
    async fn await_tail(&self, before: LogEnd) {
        eventually("the entry is in the log", || async {
            (self.survivor(1).await.last > before).then_some(())
        })
        .await;
        eventually("the leader knows that nobody answers", || async {
            (!self.survivor(1).await.has_majority).then_some(())
        })
        .await;
    }

    /// Nobody is told that it could go on with this store's replica alone, and whoever tries all the same is refused.
    async fn assert_left_alone(&self, store: usize) {
        let survivor = eventually(&format!("a majority answers store {store}"), || async {
            Some(self.survivor(store).await).filter(|survivor| survivor.has_majority)
        })
        .await;
        let refused = self.try_step(store, self.order(&survivor)).await;
        assert!(matches!(refused, Err(StepError::Refused(_))), "{refused:?}");
        assert_eq!(self.survivor(store).await.replica, survivor.replica, "it runs on");
    }

    /// Whether the first store remembers nothing of a range's changes until then, and lets no transaction commit that is as old. Others
    /// may have had other changes, and may have given it up.
    fn has_forgotten(&self, range: RangeId, until: Revision) -> bool {
        let engine = &self.store(1).host.site.engine;
        let row = engine.get(&keys::range_row(range)).unwrap().unwrap();
        let row = RangeRow::decode(row).unwrap();
        row.last_revision >= until && row.given_up.floor >= until
    }

    async fn assert_all_there(&self) {
        for n in 0..20 {
            assert_eq!(self.read(&format!("k{n}")).await, Some(n.to_string()));
        }
        assert_eq!(
            self.read("tail").await.as_deref(),
            Some("maybe"),
            "it may have been acknowledged"
        );
    }
}

#[tokio::test]
async fn the_range_goes_on_with_all_that_the_survivor_had() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_two().await;
    // Chosen, but then its log went on.
    let mut stale = cluster.survivor(1).await;
    stale.last.index -= 1;
    let refused = cluster.try_step(1, cluster.order(&stale)).await;
    assert!(matches!(refused, Err(StepError::Refused(_))), "{refused:?}");
    assert_eq!(cluster.survivor(1).await.replica, stale.replica, "it runs on");

    let order = cluster.order(&cluster.survivor(1).await);
    let lost = Revision::at_millis(clock::wall_ms());
    cluster.step(1, order.clone()).await;
    assert!(cluster.has_forgotten(FIRST, lost));
    cluster.assert_all_there().await;
    cluster.write("after", "1").await;
    // A repeated order is done already, and one that comes when all is over names a buried replica.
    cluster.step(1, order).await;
    let epoch = cluster.survivor(1).await.descriptor.epoch;
    assert_eq!(epoch.generation(), 1);

    // The lost two have a majority of the old group between them. They are fenced, whoever of them leads it.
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
    // They are welcome as new replicas.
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
            .led_step(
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
    cluster.assert_all_there().await;
    assert_eq!(cluster.read("after").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_that_is_not_dead_is_left_alone() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    for store in 1..=3 {
        cluster.assert_left_alone(store).await;
    }
    cluster.stop(leader).await;
    cluster.write("b", "2").await;
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_that_has_split_unseen_by_a_replica_is_not_dead() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let behind = cluster.others(leader)[0];
    let replica = |store: usize| cluster.store(store).host.replica(FIRST).unwrap();
    eventually("it has applied all", || async {
        (replica(behind).shared.get().applied == replica(leader).shared.get().applied).then_some(())
    })
    .await;
    // As if the last change of the range's bounds were yet to come here.
    replica(behind).shared.update(|view| {
        let descriptor = view.descriptor.as_mut().map(Arc::make_mut);
        descriptor.unwrap().epoch.bounds -= 1;
    });
    cluster.assert_left_alone(behind).await;
    // And as if the range were about to go into its neighbour: it serves nothing then, and its log stands still.
    let frozen = Merge::Frozen { at: 1 };
    replica(leader).shared.update(|view| view.merge = frozen);
    cluster.assert_left_alone(behind).await;
    cluster.stop_all().await;
}

/// Nobody hears from anybody in it, its leader has no lease, and no log moves.
#[tokio::test]
async fn a_range_that_sleeps_is_not_dead() {
    let cluster = Cluster::drowsy(3).await;
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    let order = cluster.order(&cluster.survivor(leader).await);
    cluster.all_asleep(&[1, 2, 3]).await;
    let replica = cluster.store(leader).host.replica(FIRST).unwrap();
    eventually("the end of the lease", || async {
        let age = replica.standing().quorum_acked?;
        (age > replica.site.terms.lease).then_some(())
    })
    .await;
    let refused = cluster.try_step(leader, order).await;
    assert!(matches!(refused, Err(StepError::Refused(_))), "{refused:?}");
    for store in 1..=3 {
        cluster.assert_left_alone(store).await;
    }
    assert_eq!(cluster.read("a").await.as_deref(), Some("1"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_crash_anywhere_in_the_middle_is_finished_at_the_next_start() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_two().await;
    let survivor = cluster.survivor(1).await;
    let succession = Succession {
        from: survivor.replica,
        to: SUCCESSOR,
        epoch: survivor.descriptor.epoch.after_loss(),
        span: Span::everything(),
    };
    // The intent is recorded, and nothing else has been done.
    let store = cluster.store(1);
    let ledger = store.host.ledger_for_tests();
    ledger.begin_recovery(FIRST, succession.clone()).await.unwrap();
    drop(ledger);
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.assert_all_there().await;
    assert_eq!(cluster.survivor(1).await.replica, SUCCESSOR);
    let born = cluster.survivor(1).await.descriptor;

    // All is done but for the intent.
    let ledger = cluster.store(1).host.ledger_for_tests();
    ledger.begin_recovery(FIRST, succession).await.unwrap();
    drop(ledger);
    cluster.write("after", "1").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.assert_all_there().await;
    assert_eq!(
        cluster.read("after").await.as_deref(),
        Some("1"),
        "it did not begin anew"
    );
    assert_eq!(cluster.survivor(1).await.descriptor, born);
    cluster.stop_all().await;
}

/// What the others had split off unseen counted as the range's own for good. So it seemed large however little it had, and was split again and
/// again.
#[tokio::test]
async fn what_a_survivor_does_not_keep_is_not_counted() {
    let mut cluster = Cluster::with_first_range(3).await;
    cluster.lose_two().await;
    let Step::Recover { range, mut order } = cluster.order(&cluster.survivor(1).await) else {
        unreachable!("that is the order");
    };
    order.span = Span::new("", "k5").unwrap();
    cluster.step(1, Step::Recover { range, order }).await;
    let counted = cluster.store(1).host.replica(FIRST).unwrap().shared.get();
    let view = cluster.store(1).host.site.engine.view().await.unwrap();
    let (bytes, rows) = split_check::total(&view, &Span::everything()).unwrap();
    assert_eq!(rows, 15);
    assert_eq!((counted.size_bytes, counted.keys), (bytes, rows));
    drop(view);
    cluster.stop_all().await;
}

/// The first store is left alone with both halves, and the log of the left one, whose survivor is returned as it was before, ends in taking
/// the right one over.
async fn left_alone_in_a_merge() -> (Cluster, Survivor) {
    let mut cluster = halves().await;
    cluster.lead(FIRST, 1).await;
    cluster.lead(RIGHT, 1).await;
    cluster.give_up().await;
    let merge = cluster.store(1).host.replica(RIGHT).unwrap().shared.merge();
    let Merge::Yielded { frozen } = merge else {
        panic!("{merge:?}");
    };
    cluster.stop(2).await;
    cluster.stop(3).await;
    let before = cluster.survivor(1).await;
    let absorb = Command::Absorb(Absorb {
        bounds: before.descriptor.epoch.bounds,
        membership: before.descriptor.epoch.membership,
        source: RIGHT,
        frozen,
    });
    let left = cluster.store(1).host.replica(FIRST).unwrap();
    tokio::spawn(async move {
        let term = left.standing().term;
        drop(left.propose_in::<MergeAnswer>(term, &absorb, || {}).await);
    });
    cluster.await_tail(before.last).await;
    (cluster, before)
}

/// Nobody had told the placement driver of it, and what had just been taken over was deleted.
#[tokio::test]
async fn what_the_survivors_log_takes_over_at_its_end_is_kept() {
    let (cluster, before) = left_alone_in_a_merge().await;
    let Step::Recover { range, mut order } = cluster.order(&cluster.survivor(1).await) else {
        unreachable!("that is the order");
    };
    order.span = before.descriptor.span;
    cluster.step(1, Step::Recover { range, order }).await;
    assert_eq!(cluster.survivor(1).await.descriptor.span, Span::everything());
    assert_eq!(cluster.read("a").await.as_deref(), Some("left"));
    assert_eq!(cluster.read("z").await.as_deref(), Some("right"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn neighbours_that_were_both_being_brought_back_may_be_one_after_a_crash() {
    let (mut cluster, left) = left_alone_in_a_merge().await;
    let host = cluster.store(1).host.clone();
    let right = host.survey(&[RIGHT]).await.unwrap().remove(0);
    let ledger = host.ledger_for_tests();
    drop(host);
    // Both intents are recorded, and nothing else has been done.
    for (survivor, to) in [(left, SUCCESSOR), (right, ReplicaId(901))] {
        let Descriptor { id, span, epoch, .. } = survivor.descriptor;
        let succession = Succession {
            from: survivor.replica,
            to,
            epoch: epoch.after_loss(),
            span,
        };
        ledger.begin_recovery(id, succession).await.unwrap();
    }
    drop(ledger);
    cluster.stop(1).await;
    cluster.start(1).await;
    assert_eq!(cluster.survivor(1).await.descriptor.span, Span::everything());
    assert_eq!(cluster.read("a").await.as_deref(), Some("left"));
    assert_eq!(cluster.read("z").await.as_deref(), Some("right"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_of_which_nothing_is_left_begins_anew() {
    let mut cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let order = Recover {
        from: ReplicaId::NONE,
        to: SUCCESSOR,
        last: LogEnd::default(),
        epoch: cluster.survivor(1).await.descriptor.epoch.after_loss(),
        span: Span::new("k", "").unwrap(),
    };
    let step = |range| Step::Recover {
        range,
        order: Box::new(order.clone()),
    };
    let refused = cluster.try_step(1, step(FIRST)).await;
    assert!(refused.is_err(), "another replica of it is here");
    let other = RangeId(2);
    let refused = cluster.try_step(1, step(other)).await;
    assert!(refused.is_err(), "its keys are held by another range here");
    cluster
        .step(
            1,
            Step::Fence {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
    let lost = Revision::at_millis(clock::wall_ms());
    cluster.step(1, step(other)).await;
    cluster.step(1, step(other)).await;
    assert!(cluster.has_forgotten(other, lost));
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
    assert_eq!((descriptor.span, descriptor.epoch), (order.span, order.epoch));
    cluster.stop_all().await;
}
