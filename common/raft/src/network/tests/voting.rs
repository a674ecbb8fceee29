//! Tests of votes, pre-votes and leadership transfers over the Raft network.
//!
//! Process `n` is store `n`, and `replica(range, store)` is the ID of its replica. Most tests use
//! range 1, which store 1 leads. `write(raft, first, count, len)` commits `count` numbered
//! commands.

use std::sync::atomic::Ordering;

use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::cluster::{Cluster, TIMEOUT, metrics, replica, same_commands, wait_until, write};
use crate::network::RaftTimings;
use crate::types::{LogId, Vote};

/// Builds a vote request that any replica that is free to vote would grant.
pub(super) fn vote_request(term: u64, from: u64) -> VoteRequest<crate::types::TypeConfig> {
    let far_ahead = LogId {
        leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
        index: 1 << 40,
    };
    VoteRequest::new(Vote::new(term, replica(1, from)), Some(far_ahead))
}

#[tokio::test]
async fn isolated_replica_fails_pre_vote_and_keeps_its_term() {
    let cluster = Cluster::start(3).await;
    // `create` sets election timeouts that never fire in a test. Only store 3 gets short ones.
    cluster.process(1).create(1).await;
    cluster.process(2).create(1).await;
    cluster
        .process(3)
        .create_with(1, &RaftTimings::default())
        .await;
    let leader = cluster.initialize(1, &[1, 2, 3]).await;
    let commands = write(&leader, 0, 10, 8).await;
    let isolated = cluster.process(3).raft(1);
    let machine = cluster.process(3).machine(1);
    wait_until("all replicas are up to date", || {
        same_commands(&machine.commands(), &commands)
    })
    .await;

    let term = metrics(&isolated).current_term;
    cluster.network.isolate(3);
    let lookups_before = cluster.network.lookups(3);
    // Each campaign looks up the addresses of both other replicas.
    wait_until("the isolated replica has campaigned several times", || {
        cluster.network.lookups(3) >= lookups_before + 6
    })
    .await;
    assert_eq!(
        metrics(&isolated).current_term,
        term,
        "a failed pre-vote must not advance the term"
    );

    cluster.network.heal();
    let more = write(&leader, 10, 10, 8).await;
    wait_until("the replica has caught up", || {
        machine.commands().len() == commands.len() + more.len()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn pre_vote_under_a_live_leader_is_denied() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    write(&leader, 0, 10, 8).await;
    let term = metrics(&leader).current_term;
    let mut peer = cluster
        .process(3)
        .peer_client(1, replica(1, 3), replica(1, 1), 1)
        .await;
    let response = peer
        .pre_vote(vote_request(term + 5, 3), RPCOption::new(TIMEOUT))
        .await
        .expect("get a response");
    assert!(!response.vote_granted);
    assert_eq!(response.vote, Vote::new_committed(term, replica(1, 1)));
    assert_eq!(metrics(&leader).current_term, term);
    cluster.stop().await;
}

/// Creates a range whose replicas on stores 2 and 3 have identical logs, no leader, no lease and no
/// election timers. Returns their term.
pub(super) async fn leaderless_range(cluster: &Cluster, range: u64, timings: &RaftTimings) -> u64 {
    cluster.process(1).create(range).await;
    for store in [2, 3] {
        let follower = cluster.process(store).create_with(range, timings).await;
        follower.runtime_config().elect(false);
    }
    let leader = cluster.initialize(range, &[1, 2, 3]).await;
    let commands = write(&leader, 0, 1, 8).await;
    let has_all =
        |store| same_commands(&cluster.process(store).machine(range).commands(), &commands);
    wait_until("both are up to date", || has_all(2) && has_all(3)).await;
    let term = metrics(&leader).current_term + 1;
    leader.shutdown().await.expect("shut down");
    // Voting for a candidate that then disappears ends the old leader's lease.
    let request = VoteRequest {
        vote: Vote::new(term, replica(range, 1)),
        leadership_transfer_from: Some(Vote::new_committed(term - 1, replica(range, 1))),
        ..vote_request(term, 1)
    };
    for store in [2, 3] {
        let (from, to) = (replica(range, 1), replica(range, store));
        let mut peer = cluster.process(1).peer_client(range, from, to, store).await;
        let response = peer.vote(request.clone(), RPCOption::new(TIMEOUT)).await;
        assert!(response.expect("get a response").vote_granted);
        let follower = cluster.process(store).raft(range);
        wait_until("the follower reports the new term", || {
            metrics(&follower).current_term == term
        })
        .await;
    }
    term
}

#[tokio::test]
async fn replica_that_may_not_vote_is_unreachable_for_candidates() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let term = metrics(&leader).current_term;
    let disable_votes = |disable_votes| {
        cluster
            .process(2)
            .host
            .votes_disabled
            .store(disable_votes, Ordering::SeqCst)
    };
    let option = RPCOption::new(TIMEOUT);
    let mut peer = cluster
        .process(3)
        .peer_client(1, replica(1, 3), replica(1, 2), 2)
        .await;

    disable_votes(true);
    // Mark the request as a leadership transfer, so that the leader lease does not block it.
    let transfer_vote = VoteRequest {
        leadership_transfer_from: Some(Vote::new_committed(term, replica(1, 1))),
        ..vote_request(term + 1, 3)
    };
    for pre_vote in [true, false] {
        let request = transfer_vote.clone();
        let response = if pre_vote {
            peer.pre_vote(request, option.clone()).await
        } else {
            peer.vote(request, option.clone()).await
        };
        assert!(
            matches!(response, Err(RPCError::Unreachable(_))),
            "{response:?}"
        );
    }
    let mut from_leader = cluster
        .process(1)
        .peer_client(1, replica(1, 1), replica(1, 2), 2)
        .await;
    let transfer = TransferLeaderRequest::new(
        Vote::new_committed(term, replica(1, 1)),
        replica(1, 2),
        None,
    );
    let response = from_leader.transfer_leader(transfer, option.clone()).await;
    assert!(
        matches!(response, Err(RPCError::Unreachable(_))),
        "the replica must not campaign either: {response:?}"
    );

    disable_votes(false);
    let response = peer
        .vote(transfer_vote, option)
        .await
        .expect("get a response");
    assert!(response.vote_granted);
    cluster.stop().await;
}

#[tokio::test]
async fn leadership_transfers_to_the_target() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let mut commands = write(&leader, 0, 100, 8).await;
    let machine = cluster.process(2).machine(1);
    wait_until("the target is up to date", || {
        same_commands(&machine.commands(), &commands)
    })
    .await;
    leader
        .trigger()
        .transfer_leader(replica(1, 2))
        .await
        .expect("start the transfer");
    let target = cluster.process(2).raft(1);
    target
        .wait(Some(TIMEOUT))
        .metrics(
            |metrics| metrics.current_leader == Some(replica(1, 2)),
            "the target is the leader",
        )
        .await
        .expect("transferred");
    commands.extend(write(&target, 100, 100, 8).await);
    assert!(same_commands(&machine.commands(), &commands));
    cluster.stop().await;
}
