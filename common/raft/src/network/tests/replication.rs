//! Tests of log replication and heartbeats over the Raft network, and of invalid messages.
//!
//! `write(leader, from, count, len)` proposes `count` commands of `len` bytes, numbered from
//! `from`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::method;
use holdfast_common::proto::raft::{AppendRequest, Entry, LogId, Membership, Payload, Route};
use holdfast_common::rpc::{Error, ErrorCode, Lane};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;

use super::cluster::{Cluster, TIMEOUT, metrics, replica, same_commands, wait_until, write};
use crate::types::Vote;

#[tokio::test]
async fn entries_replicate_to_all_followers_in_order() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let commands = write(&leader, 0, 10_000, 32).await;
    let order = cluster.process(1).machine(1).commands();
    assert!(same_commands(&order, &commands));
    for store in 2..=3 {
        let machine = cluster.process(store).machine(1);
        wait_until("every replica applies everything", || {
            machine.commands().len() == commands.len()
        })
        .await;
        assert!(
            machine.commands() == order,
            "store {store} should apply commands in the leader's order"
        );
        assert_eq!(
            machine.installed(),
            0,
            "store {store} should not need a snapshot"
        );
    }
    cluster.stop().await;
}

/// A command larger than the pipeline's in-flight limit is replicated, and so are those after it.
#[tokio::test]
async fn large_commands_are_replicated() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let mut commands = write(&leader, 0, 1, 8 << 20).await;
    commands.extend(write(&leader, 1, 4, 3 << 20).await);
    for store in 1..=3 {
        let machine = cluster.process(store).machine(1);
        wait_until("every replica applies everything", || {
            same_commands(&machine.commands(), &commands)
        })
        .await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn partitioned_follower_catches_up() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let mut commands = write(&leader, 0, 10, 32).await;
    cluster.network.isolate(3);
    commands.extend(write(&leader, 10, 1_000, 32).await);
    cluster.network.heal();
    // Breaking the connections under a pipeline only causes a retry.
    for store in [2, 3] {
        cluster
            .process(1)
            .client
            .disconnect(&cluster.network.address(store));
    }
    commands.extend(write(&leader, 1_010, 1_000, 32).await);
    let machine = cluster.process(3).machine(1);
    wait_until("the follower has caught up", || {
        machine.commands().len() == commands.len()
    })
    .await;
    assert!(same_commands(&machine.commands(), &commands));
    cluster.stop().await;
}

/// openraft does not purge entries that a replication stream may still read. This follower is slow
/// but responds, so its stream never breaks by itself. The leader must still purge its log, and
/// send the follower a snapshot.
#[tokio::test]
async fn slow_follower_does_not_pin_the_leaders_log() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.create_range(1, &[1, 2, 3]).await;
    let slow = cluster.process(3);
    let watermark = cluster.process(1).purge_watermark(1);
    slow.delay_appends(Duration::from_millis(300));
    let mut commands = Vec::new();
    let started = clock::now();
    while slow.service.offers.load(Ordering::SeqCst) == 0 {
        assert!(
            started.elapsed() < TIMEOUT,
            "the slow follower was never offered a snapshot"
        );
        let from = commands.len() as u64;
        commands.extend(write(&leader, from, 100, 32).await);
        leader
            .trigger()
            .snapshot()
            .await
            .expect("trigger a snapshot");
        // In these tests, all entries covered by a snapshot are purged immediately.
        watermark.set(metrics(&leader).snapshot.map_or(0, |last| last.index));
    }
    wait_until("the log is purged", || metrics(&leader).purged.is_some()).await;
    let machine = slow.machine(1);
    wait_until("the slow follower has caught up", || {
        same_commands(&machine.commands(), &commands)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn heartbeats_of_many_groups_are_batched() {
    let cluster = Cluster::start(3).await;
    for range in 1..=50 {
        cluster.create_range(range, &[1, 2, 3]).await;
    }
    let service = &cluster.process(2).service;
    let heartbeats_before = service.heartbeats.load(Ordering::SeqCst);
    let messages_before = service.messages(method::RAFT_HEARTBEATS);
    let heartbeats = || service.heartbeats.load(Ordering::SeqCst) - heartbeats_before;
    wait_until("every group has sent some heartbeats", || {
        heartbeats() >= 500
    })
    .await;
    let messages = service.messages(method::RAFT_HEARTBEATS) - messages_before;
    assert!(
        2 * messages <= heartbeats(),
        "{messages} messages for {} heartbeats",
        heartbeats()
    );
    for range in 1..=50 {
        let metrics = metrics(&cluster.process(1).raft(range));
        assert_eq!(
            metrics.current_leader,
            Some(replica(range, 1)),
            "batched heartbeats should keep the leader in place"
        );
        assert!(metrics.last_quorum_acked.is_some());
    }
    cluster.stop().await;
}

#[tokio::test]
async fn unknown_replica_is_unreachable() {
    let cluster = Cluster::start(2).await;
    cluster.create_range(1, &[1]).await;
    let rpc = || AppendEntriesRequest {
        vote: Vote::new_committed(9, replica(1, 2)),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    };
    let option = RPCOption::new(TIMEOUT);
    // First the right range with the wrong replica, then a range that does not exist.
    for (range, to) in [(1, ReplicaId(999)), (7, replica(7, 1))] {
        let mut peer = cluster
            .process(2)
            .peer_client(range, replica(1, 2), to, 1)
            .await;
        let response = peer.append_entries(rpc(), option.clone()).await;
        assert!(
            matches!(response, Err(RPCError::Unreachable(_))),
            "{response:?}"
        );
    }
    let mut unknown_store = cluster
        .process(2)
        .peer_client(1, replica(1, 2), replica(1, 1), 9)
        .await;
    let response = unknown_store.append_entries(rpc(), option.clone()).await;
    assert!(
        matches!(response, Err(RPCError::Unreachable(_))),
        "{response:?}"
    );
    let raft = cluster.process(1).raft(1);
    assert!(
        metrics(&raft).current_term < 9,
        "the misaddressed appends must not advance the term"
    );

    // The replica is still registered, but has stopped.
    raft.shutdown().await.expect("shut down");
    let mut peer = cluster
        .process(2)
        .peer_client(1, replica(1, 2), replica(1, 1), 1)
        .await;
    let response = peer.append_entries(rpc(), option).await;
    assert!(
        matches!(response, Err(RPCError::Unreachable(_))),
        "{response:?}"
    );
    cluster.process(2).client.close();
}

#[tokio::test]
async fn malformed_messages_are_rejected() {
    let cluster = Cluster::start(2).await;
    cluster.create_range(1, &[1]).await;
    let route = Route {
        range: RangeId(1),
        from: replica(1, 2),
        to: replica(1, 1),
    };
    let voterless = Membership {
        configs: vec![vec![]],
        members: Vec::new(),
    };
    let invalid_append = AppendRequest {
        released: 0,
        route,
        term: 9,
        prev: Some(LogId { term: 1, index: 1 }),
        commit: None,
        entries: vec![Entry {
            term: 9,
            payload: Payload::Membership(voterless),
        }],
    };
    let client = &cluster.process(2).client;
    let address = cluster.network.address(1);
    let methods = [
        method::RAFT_APPEND,
        method::RAFT_VOTE,
        method::RAFT_TRANSFER,
        method::RAFT_HEARTBEATS,
    ];
    let garbage = methods.map(|method| (method, vec![1, 0xff, 0xff].into()));
    for (method, body) in garbage
        .into_iter()
        .chain([(method::RAFT_APPEND, invalid_append.encode())])
    {
        let response = client
            .call(&address, Lane::Fast, method, body, clock::now() + TIMEOUT)
            .await;
        let rejected = matches!(
            response,
            Err(Error::Remote {
                code: ErrorCode::BadRequest,
                ..
            })
        );
        assert!(rejected, "{method:#x}: {response:?}");
    }
    write(&cluster.process(1).raft(1), 0, 1, 8).await;
    cluster.stop().await;
}
