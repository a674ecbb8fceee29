//! Leaders that are read from in their sleep, on the word of their followers' stores.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::method;
use holdfast_common::proto::raft::{LogId, Refusal, Route, VoteAnswer, VoteRequest};

use super::reads::overwrite_behind_the_leader;
use super::{Cluster, FIRST, eventually, replica};
use crate::replica::Replica;
use crate::replica::read::lease::Lease;

impl Cluster {
    /// Reads "a" until the leader, which sleeps, has a lease that comes of no heartbeat.
    async fn read_asleep(&self) -> Arc<Replica> {
        self.write("a", "old").await;
        self.all_asleep(&[1, 2, 3]).await;
        let leader = self.await_leader(FIRST).await;
        let leader = self.store(leader).host.replica(FIRST).unwrap();
        eventually("a lease without heartbeats", || async {
            assert_eq!(self.read("a").await.as_deref(), Some("old"));
            let had_heartbeats = leader.standing().quorum_acked? < 2 * leader.site.terms.lease;
            (!had_heartbeats && leader.lease() == Lease::Held).then_some(())
        })
        .await;
        assert!(leader.bed().is_some());
        leader
    }
}

#[tokio::test]
async fn a_leader_that_is_cut_off_in_its_sleep_never_answers_with_what_was_overwritten_elsewhere() {
    let cluster = Cluster::drowsy(3).await;
    cluster.read_asleep().await;
    overwrite_behind_the_leader(&cluster).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn nobody_votes_for_another_while_a_leader_reads_on_its_word() {
    let cluster = Cluster::drowsy(3).await;
    let leader = cluster.read_asleep().await;
    let store = cluster.await_leader(FIRST).await;
    let (voter, candidate) = (cluster.others(store)[0], cluster.others(store)[1]);
    let request = VoteRequest {
        route: Route {
            range: FIRST,
            from: replica(FIRST, candidate),
            to: replica(FIRST, voter),
        },
        term: leader.term() + 1,
        last: Some(LogId {
            term: leader.term(),
            index: 1 << 40,
        }),
        pre: false,
        transfer_from: None,
    };
    cluster.cut_off(store).await;
    eventually("a vote against the leader", || async {
        let address = cluster.address(voter);
        let answer: Result<Result<VoteAnswer, Refusal>, _> =
            cluster.call(&address, method::RAFT_VOTE, &request).await;
        let is_granted = answer.is_ok_and(|answer| answer.is_ok_and(|answer| answer.granted));
        let follows = cluster.store(voter).host.replica(FIRST)?.leader();
        (is_granted || follows.is_some_and(|other| other != leader.id)).then_some(())
    })
    .await;
    assert_eq!(leader.lease(), Lease::Lapsed);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_word_that_was_asked_for_in_another_term_changes_nothing() {
    let cluster = Cluster::drowsy(3).await;
    let leader = cluster.read_asleep().await;
    let asked = leader.seek_support();
    assert_eq!(asked.len(), 2);
    for (_, mut bedtime) in asked {
        bedtime.term -= 1;
        leader.note_supporter(&bedtime, 0);
    }
    assert!(leader.majority_since(clock::now()).is_some());
    cluster.stop_all().await;
}
