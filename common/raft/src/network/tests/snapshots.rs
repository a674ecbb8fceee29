//! Tests of Raft snapshot transfers.
//!
//! A sender *offers* a snapshot, sends it in chunks, and asks the receiver to install it. The
//! receiver *stages* the chunks in a file, and responds with the number of bytes that it has. Each
//! incoming transfer takes one of its two *slots*. The *host* stands for the store, which may
//! reject a snapshot, for example for lack of space.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::proto::raft::{
    LogId, Membership, RaftRejection, Route, SnapshotAck, SnapshotChunk, SnapshotHeader,
    SnapshotMessage,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{RangeId, StoreId};

use super::cluster::{Cluster, TIMEOUT, metrics, replica, same_commands, wait_until, write};
use super::memory::MemoryStateMachine;
use crate::types::{Node, Raft};

/// Creates a range on store 1 and purges its log, so that a new replica needs a snapshot of about 2
/// MiB.
async fn range_with_purged_log(cluster: &Cluster) -> (Arc<Raft<MemoryStateMachine>>, Vec<Bytes>) {
    let leader = cluster.create_range(1, &[1]).await;
    let commands = write(&leader, 0, 2_000, 1_024).await;
    leader
        .trigger()
        .snapshot()
        .await
        .expect("trigger a snapshot");
    let last = metrics(&leader).last_applied.expect("an entry is applied");
    leader
        .wait(Some(TIMEOUT))
        .metrics(|metrics| metrics.purged >= Some(last), "the log is purged")
        .await
        .expect("purged");
    (leader, commands)
}

async fn add_learner(leader: &Raft<MemoryStateMachine>, store: u64) {
    leader
        .add_learner(
            replica(1, store),
            Node {
                store: StoreId(store),
            },
            false,
        )
        .await
        .expect("add learner");
}

#[tokio::test]
async fn new_replica_gets_a_snapshot_and_then_entries() {
    let cluster = Cluster::start(2).await;
    let (leader, mut commands) = range_with_purged_log(&cluster).await;
    let learner = cluster.process(2);
    learner.create(1).await;
    add_learner(&leader, 2).await;
    let machine = learner.machine(1);
    wait_until("the snapshot is installed", || machine.installed() == 1).await;
    commands.extend(write(&leader, 2_000, 100, 8).await);
    wait_until("the learner has caught up", || {
        machine.commands().len() == commands.len()
    })
    .await;
    assert!(same_commands(&machine.commands(), &commands));
    assert!(
        learner.service.chunk_offsets.lock().len() > 4,
        "the snapshot should take several chunks"
    );
    wait_until("no file is left", || {
        cluster.process(1).staged_files() + learner.staged_files() == 0
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn snapshot_resumes_after_a_broken_connection() {
    let cluster = Cluster::start(2).await;
    let (leader, commands) = range_with_purged_log(&cluster).await;
    let (sender, learner) = (cluster.process(1), cluster.process(2));
    learner.create(1).await;
    let client = sender.client.clone();
    let address = cluster.network.address(2);
    *learner.service.on_third_chunk.lock() = Some(Box::new(move || client.disconnect(&address)));
    add_learner(&leader, 2).await;
    let machine = learner.machine(1);
    wait_until("the snapshot is installed", || machine.installed() == 1).await;
    assert!(same_commands(&machine.commands(), &commands));
    assert!(
        learner.service.offers.load(Ordering::SeqCst) >= 3,
        "expected the slot reservation, the offer and a repeated offer"
    );
    let offsets = learner.service.chunk_offsets.lock().clone();
    assert_eq!(
        offsets.iter().filter(|&&offset| offset == 0).count(),
        1,
        "the transfer should not restart from offset 0: {offsets:?}"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn no_further_snapshot_is_taken_while_the_follower_is_unreachable() {
    let cluster = Cluster::start(2).await;
    let (leader, _) = range_with_purged_log(&cluster).await;
    let (sender, learner) = (cluster.process(1).machine(1), cluster.process(2));
    learner.create(1).await;
    learner.host.rejects_snapshots.store(true, Ordering::SeqCst);
    add_learner(&leader, 2).await;
    wait_until("a snapshot is taken", || sender.taken() > 0).await;

    // Only the snapshot's task looks up the address, once for each attempt or probe.
    cluster.network.isolate(2);
    leader.runtime_config().heartbeat(false);
    let (taken, lookups) = (sender.taken(), cluster.network.lookups(1));
    let has_retried = || cluster.network.lookups(1) >= lookups + 5;
    wait_until("the follower was tried five times", has_retried).await;
    // One attempt may already have been running.
    assert!(sender.taken() <= taken + 1);

    learner
        .host
        .rejects_snapshots
        .store(false, Ordering::SeqCst);
    cluster.network.heal();
    let machine = learner.machine(1);
    wait_until("the snapshot is installed", || machine.installed() == 1).await;
    cluster.stop().await;
}

#[tokio::test]
async fn rejected_snapshot_is_retried() {
    let cluster = Cluster::start(2).await;
    let (leader, commands) = range_with_purged_log(&cluster).await;
    let learner = cluster.process(2);
    learner.create(1).await;
    learner.host.rejects_snapshots.store(true, Ordering::SeqCst);
    add_learner(&leader, 2).await;
    let service = &learner.service;
    wait_until("the snapshot is offered and rejected", || {
        service.offers.load(Ordering::SeqCst) >= 2
    })
    .await;
    assert!(
        service.chunk_offsets.lock().is_empty(),
        "a rejected snapshot must not be sent"
    );
    assert_eq!(
        cluster.process(1).machine(1).opened(),
        0,
        "a rejected snapshot must not be opened"
    );
    learner
        .host
        .rejects_snapshots
        .store(false, Ordering::SeqCst);
    let machine = learner.machine(1);
    wait_until("the snapshot is installed", || {
        same_commands(&machine.commands(), &commands)
    })
    .await;
    cluster.stop().await;
}

/// Sends handcrafted snapshot messages from store 2 to store 1, in place of a leader.
struct FakeLeader<'c> {
    cluster: &'c Cluster,
    header: SnapshotHeader,
    len: u64,
    checksum: u64,
}

impl<'c> FakeLeader<'c> {
    /// Creates a sender for range 1. Its install request claims this `len` and `checksum`.
    fn new(cluster: &'c Cluster, transfer_id: u64, len: u64, checksum: u64) -> Self {
        let route = Route {
            range: RangeId(1),
            from: replica(1, 2),
            to: replica(1, 1),
        };
        let last = Some(LogId {
            term: 90,
            index: 1_000,
        });
        let membership = Membership::default();
        let header = SnapshotHeader {
            route,
            term: 90,
            transfer_id,
            last,
            membership_log_id: None,
            membership,
        };
        Self {
            cluster,
            header,
            len,
            checksum,
        }
    }

    /// Retargets the sender at another range.
    fn for_range(mut self, range: u64) -> Self {
        self.header.route = Route {
            range: RangeId(range),
            from: replica(range, 2),
            to: replica(range, 1),
        };
        self
    }

    async fn send(&self, message: SnapshotMessage) -> Result<SnapshotAck, RaftRejection> {
        let client = &self.cluster.process(2).client;
        let address = self.cluster.network.address(1);
        let body = proto::encode(&message);
        let deadline = clock::now() + TIMEOUT;
        let response = client
            .call(&address, Lane::Bulk, method::RAFT_SNAPSHOT, body, deadline)
            .await;
        proto::decode(&response.expect("get a response")).expect("decode the response")
    }

    async fn offer(&self) -> Result<SnapshotAck, RaftRejection> {
        self.send(SnapshotMessage::Offer(self.header.clone())).await
    }

    async fn chunk(&self, offset: u64, data: &'static [u8]) -> Result<SnapshotAck, RaftRejection> {
        let SnapshotHeader {
            route, transfer_id, ..
        } = self.header;
        let data = Bytes::from_static(data);
        self.send(SnapshotMessage::Chunk(SnapshotChunk {
            route,
            transfer_id,
            offset,
            data,
        }))
        .await
    }

    async fn install(&self) -> Result<SnapshotAck, RaftRejection> {
        let SnapshotHeader {
            route, transfer_id, ..
        } = self.header;
        self.send(SnapshotMessage::Install {
            route,
            transfer_id,
            len: self.len,
            checksum: self.checksum,
        })
        .await
    }
}

#[tokio::test]
async fn corrupt_snapshot_is_not_installed() {
    let cluster = Cluster::start(2).await;
    cluster.process(1).create(1).await;
    // The length matches the six bytes that are sent, but the checksum does not.
    let sender = FakeLeader::new(&cluster, 7, 6, 12345);
    assert_eq!(sender.offer().await, Ok(SnapshotAck::Received(0)));
    assert_eq!(sender.chunk(0, b"abc").await, Ok(SnapshotAck::Received(3)));
    assert_eq!(
        sender.install().await,
        Ok(SnapshotAck::Received(3)),
        "an incomplete snapshot must not be installed"
    );
    assert_eq!(
        sender.chunk(5, b"f").await,
        Ok(SnapshotAck::Received(3)),
        "a chunk after a gap must be ignored"
    );
    assert_eq!(
        sender.chunk(0, b"xyz").await,
        Ok(SnapshotAck::Received(3)),
        "a duplicate chunk must be ignored"
    );
    assert_eq!(sender.chunk(3, b"def").await, Ok(SnapshotAck::Received(6)));
    assert!(matches!(
        sender.install().await,
        Err(RaftRejection::Snapshot(_))
    ));
    assert_eq!(cluster.process(1).machine(1).installed(), 0);
    wait_until("the staged file is removed", || {
        cluster.process(1).staged_files() == 0
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn chunk_that_the_host_has_no_room_for_ends_the_transfer() {
    let cluster = Cluster::start(2).await;
    cluster.process(1).create(1).await;
    let sender = FakeLeader::new(&cluster, 7, 2, 0);
    assert_eq!(sender.offer().await, Ok(SnapshotAck::Received(0)));
    cluster
        .process(1)
        .host
        .rejects_snapshots
        .store(true, Ordering::SeqCst);
    assert!(matches!(
        sender.chunk(0, b"abc").await,
        Err(RaftRejection::Snapshot(_))
    ));
    assert!(
        matches!(
            sender.chunk(0, b"ab").await,
            Err(RaftRejection::Snapshot(_))
        ),
        "the transfer has ended"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn new_offer_replaces_the_transfer_unless_its_term_is_older() {
    let cluster = Cluster::start(2).await;
    cluster.process(1).create(1).await;
    let first = FakeLeader::new(&cluster, 1, 3, 0);
    let second = FakeLeader::new(&cluster, 2, 3, 0);
    let mut older = FakeLeader::new(&cluster, 3, 3, 0);
    older.header.term -= 1;
    assert_eq!(first.offer().await, Ok(SnapshotAck::Received(0)));
    assert_eq!(first.chunk(0, b"ab").await, Ok(SnapshotAck::Received(2)));
    assert_eq!(second.offer().await, Ok(SnapshotAck::Received(0)));
    assert!(matches!(
        first.chunk(2, b"c").await,
        Err(RaftRejection::Snapshot(_))
    ));
    assert!(matches!(
        older.offer().await,
        Err(RaftRejection::Snapshot(_))
    ));
    assert_eq!(second.chunk(0, b"a").await, Ok(SnapshotAck::Received(1)));
    assert_eq!(
        second.offer().await,
        Ok(SnapshotAck::Received(1)),
        "repeating an offer should resume its transfer"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn replacement_offer_inherits_the_receive_slot() {
    let cluster = Cluster::start(2).await;
    for range in 1..=3 {
        cluster.process(1).create(range).await;
    }
    let [first, second, third] =
        [1, 2, 3].map(|range| FakeLeader::new(&cluster, range, 3, 0).for_range(range));
    assert_eq!(first.offer().await, Ok(SnapshotAck::Received(0)));
    assert_eq!(first.chunk(0, b"ab").await, Ok(SnapshotAck::Received(2)));
    assert_eq!(second.offer().await, Ok(SnapshotAck::Received(0)));
    assert_eq!(
        third.offer().await,
        Err(RaftRejection::Busy),
        "only two snapshots may be received concurrently"
    );

    let mut later = FakeLeader::new(&cluster, 4, 3, 0);
    later.header.term += 1;
    assert_eq!(later.offer().await, Ok(SnapshotAck::Received(0)));
    assert_eq!(
        third.offer().await,
        Err(RaftRejection::Busy),
        "the replacement must not free a slot"
    );

    // A rejected offer does not disturb the current transfer.
    cluster
        .process(1)
        .host
        .rejects_snapshots
        .store(true, Ordering::SeqCst);
    let mut rejected = FakeLeader::new(&cluster, 5, 3, 0);
    rejected.header.term += 2;
    assert!(matches!(
        rejected.offer().await,
        Err(RaftRejection::Snapshot(_))
    ));
    cluster
        .process(1)
        .host
        .rejects_snapshots
        .store(false, Ordering::SeqCst);
    assert_eq!(later.chunk(0, b"abc").await, Ok(SnapshotAck::Received(3)));
    cluster.stop().await;
}
