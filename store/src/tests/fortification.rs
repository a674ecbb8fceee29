//! Tests for fortified leases (`holdfast_raft::fortification`). A hibernated leader sends no
//! heartbeats. Its followers instead *fortify* it: they do not vote against it while their stores
//! renew a promise, the *support*, to the leader's store. The leader serves reads on that basis.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::method;
use holdfast_common::proto::raft::{LogId, RaftRejection, Route, VoteReply, VoteRequest};

use super::reads::check_no_stale_read_after_partition;
use super::{Cluster, FIRST, eventually, replica};
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;

impl Cluster {
    /// Reads "a" until the hibernated leader holds a lease that does not come from heartbeats.
    async fn read_until_fortified(&self) -> Arc<Replica> {
        self.write("a", "old").await;
        self.await_hibernated(&[1, 2, 3]).await;
        let leader = self.await_leader(FIRST).await;
        let leader = self.store(leader).host.replica(FIRST).unwrap();
        eventually("a lease without heartbeats", || async {
            assert_eq!(self.read("a").await.as_deref(), Some("old"));
            let had_heartbeats =
                leader.leader_status().quorum_ack_age? < 2 * leader.ctx.lease_config.duration;
            (!had_heartbeats && leader.lease() == LeaseState::Valid).then_some(())
        })
        .await;
        assert!(leader.hibernate_state().is_some());
        leader
    }
}

#[tokio::test]
async fn partitioned_fortified_leader_never_returns_old_value() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    cluster.read_until_fortified().await;
    check_no_stale_read_after_partition(&cluster).await;
    cluster.stop_all().await;
}

/// Isolates the leader, and keeps asking a follower to vote for a candidate with a longer log. By
/// the time that the follower votes or follows another leader, the old lease must have expired.
#[tokio::test]
async fn followers_do_not_vote_during_fortified_lease() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    let leader = cluster.read_until_fortified().await;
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
        pre_vote: false,
        transfer_from: None,
    };
    cluster.isolate(store).await;
    eventually("a vote against the leader", || async {
        let address = cluster.address(voter);
        let response: Result<Result<VoteReply, RaftRejection>, _> =
            cluster.call(&address, method::RAFT_VOTE, &request).await;
        let is_granted =
            response.is_ok_and(|response| response.is_ok_and(|response| response.granted));
        let known_leader = cluster.store(voter).host.replica(FIRST)?.leader();
        (is_granted || known_leader.is_some_and(|other| other != leader.id)).then_some(())
    })
    .await;
    assert_eq!(leader.lease(), LeaseState::Expired);
    cluster.stop_all().await;
}

/// Delivers late responses from the previous term, with a support epoch (0) that is not current. If
/// they replaced those of this term, the leader would lose its quorum's support.
#[tokio::test]
async fn fortification_from_other_term_is_ignored() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    let leader = cluster.read_until_fortified().await;
    let requests = leader.fortification_requests();
    assert_eq!(requests.len(), 2);
    for (_, mut request) in requests {
        request.term -= 1;
        leader.record_fortifier(&request, 0);
    }
    assert!(leader.quorum_support_since(clock::now()).is_some());
    cluster.stop_all().await;
}
