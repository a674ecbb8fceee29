//! openraft behavior that Holdfast's safety or liveness depends on. These tests fail if an upgrade
//! changes it. `docs/internals/upstream.md` explains each case.

use std::task::Poll;

use futures::{StreamExt, stream};
use holdfast_common::types::ids::StoreId;
use openraft::ChangeMembers;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;

use super::cluster::{
    Cluster, TIMEOUT, metrics, no_election_timings, replica, same_commands, wait_until, write,
};
use super::voting::{leaderless_range, vote_request};
use crate::network::RaftTimings;
use crate::types::{Node, TypeConfig, Vote};

/// Leases and ReadIndex count from the time at which an acknowledged request was sent. An old
/// response must not be credited to a newer request that ends at the same entry.
#[tokio::test]
async fn ack_is_credited_to_the_earliest_matching_append() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    leader.runtime_config().heartbeat(false);
    let commands = write(&leader, 0, 1, 8).await;
    let (fast, slow) = (cluster.process(2), cluster.process(3));
    let has_all = |store| same_commands(&cluster.process(store).machine(1).commands(), &commands);
    wait_until("replication is idle", || has_all(2) && has_all(3)).await;

    // Commit an entry through `fast` alone. Two appends are then held for `slow`: the entry, and a
    // later, empty one that ends at the same entry.
    let mut to_fast = fast.intercept_appends();
    let mut to_slow = slow.intercept_appends();
    let commit_without_slow = async {
        let entry = to_slow.recv().await.expect("the entry");
        let after_entry = TypeConfig::now();
        fast.deliver(to_fast.recv().await.expect("the entry"));
        let commit = to_slow
            .recv()
            .await
            .expect("an empty append with the new commit index");
        (entry, after_entry, commit)
    };
    let (_, (entry, after_entry, _commit)) =
        tokio::join!(write(&leader, 1, 1, 8), commit_without_slow);

    // Deliver only the first. The leader must credit the response to its send time.
    slow.deliver(entry);
    let last = metrics(&leader).last_applied;
    let matched = || metrics(&leader).replication.expect("replica is the leader")[&replica(1, 3)];
    wait_until("the entry is acknowledged", || matched() == last).await;
    let credited = metrics(&leader).heartbeat.expect("replica is the leader")[&replica(1, 3)];
    let credited = credited.expect("acknowledged").into_inner();
    assert!(
        credited <= after_entry,
        "the follower never saw the later append"
    );
    cluster.stop().await;
}

/// A stream that openraft has replaced must end, although the entries it was sending are purged.
/// Otherwise it sends empty appends for ever and the follower never catches up.
#[tokio::test]
async fn superseded_stream_ends_and_follower_gets_a_snapshot() {
    let cluster = Cluster::start(2).await;
    let leader = cluster.create_range(1, &[1]).await;
    let learner = cluster.process(2);
    let id = replica(1, 2);
    let node = Node { store: StoreId(2) };
    learner.create(1).await;
    leader
        .add_learner(id, node, true)
        .await
        .expect("add learner");

    // Stall the learner, and write more entries than a replication stream keeps in flight. The
    // stream then still has entries to read when they are purged.
    let mut stalled = learner.intercept_appends();
    let mut commands = Vec::new();
    for number in 0..100 {
        commands.extend(write(&leader, number, 1, 8).await);
    }

    // Remove the learner, which supersedes its stream, and purge the log.
    let removal = ChangeMembers::RemoveNodes([id].into());
    leader
        .change_membership(removal, false)
        .await
        .expect("removed");
    commands.extend(write(&leader, 100, 1, 8).await);
    let last = metrics(&leader).last_applied;
    leader
        .trigger()
        .snapshot()
        .await
        .expect("trigger a snapshot");
    wait_until("the log is purged", || metrics(&leader).purged >= last).await;

    // Let the old stream continue, and add the learner again.
    stalled.close();
    while let Some(append) = stalled.recv().await {
        learner.deliver(append);
    }
    leader
        .add_learner(id, node, false)
        .await
        .expect("added again");
    let machine = learner.machine(1);
    wait_until("the learner has caught up", || {
        same_commands(&machine.commands(), &commands)
    })
    .await;
    assert!(machine.installed() > 0);
    cluster.stop().await;
}

/// openraft has no tie-break between pre-candidates, so two of them can split the vote.
#[tokio::test]
async fn granting_a_pre_vote_does_not_prevent_campaigning() {
    let cluster = Cluster::start(3).await;
    let term = leaderless_range(&cluster, 1, &no_election_timings()).await;

    // Store 2 grants a pre-vote to a made-up replica 9, and then campaigns itself.
    let mut rival = cluster
        .process(1)
        .peer_client(1, replica(1, 9), replica(1, 2), 2)
        .await;
    let response = rival.pre_vote(vote_request(term + 1, 9), RPCOption::new(TIMEOUT));
    assert!(response.await.expect("a response").vote_granted);

    let voter = cluster.process(2).raft(1);
    voter.trigger().elect(true).await.expect("start a campaign");
    wait_until("the voter is elected", || metrics(&voter).state.is_leader()).await;
    cluster.stop().await;
}

#[tokio::test]
async fn randomized_timeouts_resolve_a_split_vote() {
    let cluster = Cluster::start(3).await;
    let term = leaderless_range(&cluster, 1, &RaftTimings::default()).await;
    let candidates = [2, 3].map(|store| cluster.process(store).raft(1));

    // Both candidates vote for themselves in the same term.
    cluster.network.isolate(3);
    for candidate in &candidates {
        candidate
            .trigger()
            .elect(false)
            .await
            .expect("start a campaign");
        wait_until("the candidate has voted for itself", || {
            metrics(candidate).current_term > term
        })
        .await;
    }
    cluster.network.heal();
    for candidate in &candidates {
        candidate.runtime_config().elect(true);
    }
    let elected = || {
        candidates
            .iter()
            .any(|candidate| metrics(candidate).state.is_leader())
    };
    wait_until("one of them is elected", elected).await;
    cluster.stop().await;
}

/// openraft reads the log as the stream of requests is polled. After one attempt has failed, the
/// next must fail without polling that stream.
#[tokio::test]
async fn retries_to_an_unreachable_follower_read_no_entries() {
    let cluster = Cluster::start(2).await;
    cluster.network.isolate(2);
    let mut peer = cluster
        .process(1)
        .peer_client(1, replica(1, 1), replica(1, 2), 2)
        .await;
    let first = stream::iter([AppendEntriesRequest {
        vote: Vote::new_committed(1, replica(1, 1)),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    }]);
    let responses = peer.stream_append(first, RPCOption::new(TIMEOUT)).await;
    assert!(matches!(
        responses.expect("opens").next().await,
        Some(Err(_))
    ));

    let unread = stream::poll_fn(|_| -> Poll<Option<_>> { panic!("the log was read") });
    assert!(
        peer.stream_append(unread, RPCOption::new(TIMEOUT))
            .await
            .is_err()
    );
    cluster.stop().await;
}
