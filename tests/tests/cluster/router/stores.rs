//! Direct access to the stores: their disks, and requests that no healthy router would send.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::StreamExt;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::kv::{
    self, Action, ActionKind, Condition, Mutation, TargetRange, Txn, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::proto::sequencer::{self, RevisionBounds};
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnId, TxnStep, TxnTimestamp};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, Lane, PeerInfo};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::testing::simulation::volume::Rows;
use holdfast_common::types::ids::{LeaseId, SessionId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::role::Role;
use holdfast_store::storage::keys;

use super::cluster::rpc_address;
use super::proxy::decode;
use super::*;

/// A transaction of a router that has crashed.
pub(super) const FOREIGN_TXN: TxnId = TxnId {
    started_at: TxnTimestamp(7),
    router: 99,
};

/// The anchor of [`FOREIGN_TXN`].
const ANCHOR: &str = "a";

pub(super) fn key(name: &str) -> Key {
    Key::new(name.to_owned()).expect("valid key")
}

impl TestCluster {
    /// Waits until no replica has a lock.
    pub(super) async fn wait_for_unlock(&self) {
        self.flush().await;
        wait_until(|| self.count_rows(&[keys::LOCK]) == 0).await;
    }

    /// Waits until no replica has a lock or a *decision*: the row in the anchor's range that holds
    /// the remaining writes of a committed transaction.
    pub(super) async fn wait_for_cleanup(&self) {
        self.wait_for_unlock().await;
        wait_until(|| self.count_rows(&[keys::DECISION]) == 0).await;
    }

    /// Waits until the disks have everything that the leaders have applied. A store writes applied
    /// rows to its disk with a delay, but in order. So it is enough to write a new key and wait
    /// until every disk has it.
    pub(super) async fn flush(&self) {
        let marker = format!("~{}", clock::random_id());
        self.write(&marker, "").await;
        let row = keys::record(marker.as_bytes());
        wait_until(|| self.disks().all(|rows| rows.contains_key(&row))).await;
    }

    /// Counts the distinct rows with this prefix on the disks. A request would be no substitute,
    /// because its router resolves the locks that it finds.
    pub(super) fn count_rows(&self, prefix: &'static [u8]) -> usize {
        let mut found = BTreeSet::new();
        for rows in self.disks() {
            let later = rows
                .range(Bytes::from_static(prefix)..)
                .map(|(key, _)| key.clone());
            found.extend(later.take_while(|key| key.starts_with(prefix)));
        }
        found.len()
    }

    fn disks(&self) -> impl Iterator<Item = Rows> {
        self.store_dirs.iter().map(|dir| {
            let volume = self.world.volumes().for_dir(&dir.join("data"));
            volume.lock().rows("data")
        })
    }

    /// Returns an RPC client that identifies itself as the router `name`.
    pub(super) fn rpc_client(&self, name: &str) -> Client {
        let cluster = holdfast_store::cluster_of(&self.store_dirs[0]).expect("cluster ID");
        let identity = PeerInfo::new(Role::Router, 0, name);
        Client::new(
            ClientConfig::default(),
            ClusterIdCell::known(cluster),
            identity,
        )
    }

    /// Returns the current range map.
    pub(super) async fn map(&self) -> MapEvent {
        let placement = PlacementClient::new(vec![rpc_address(0)], self.rpc_client("direct"));
        placement.watch_map().next().await.expect("endless stream")
    }

    /// Sends a request to the sequencer.
    pub(super) async fn sequencer(&self, request: sequencer::Request) -> RevisionBounds {
        let stores = Vec::from_iter((1..=self.store_dirs.len()).map(|it| rpc_address(it).into()));
        let client = SequencerClient::new(self.rpc_client("direct"), move || stores.clone());
        let bounds = client.call(request, clock::now() + DEFAULT_DEADLINE).await;
        bounds.expect("the sequencer responds")
    }

    /// Leaves `names` locked by [`FOREIGN_TXN`].
    pub(super) async fn abandon_locks(&self, names: &[impl AsRef<str>]) {
        let keys = Vec::from_iter(names.iter().map(|name| key(name.as_ref())));
        for range in self.map().await.ranges {
            let mut writes = keys.clone();
            writes.retain(|key| range.descriptor.span.contains(key.as_bytes()));
            let Some(first) = writes.first().cloned() else {
                continue;
            };
            let lock = LockKeys {
                txn: FOREIGN_TXN,
                anchor: key(ANCHOR),
                conditions: Vec::new(),
                reads: Vec::new(),
                writes,
                spans: Vec::new(),
                leases: Default::default(),
                grace_ms: 0,
                wait: false,
            };
            self.step(first, TxnStep::Lock(Box::new(lock))).await;
        }
    }

    /// Commits [`FOREIGN_TXN`], which writes "theirs" to the sorted and locked `names`, and leaves
    /// it unfinished. Returns its revision.
    pub(super) async fn commit_abandoned(&self, names: &[impl AsRef<str>]) -> u64 {
        let put = |name: &str| Action {
            key: key(name),
            kind: ActionKind::Put {
                value: "theirs".into(),
                ttl_ms: 0,
                lease: LeaseId::NONE,
            },
        };
        let txn = Txn {
            conditions: vec![(key(ANCHOR), Condition::Absent)],
            then: names.iter().map(|name| put(name.as_ref())).collect(),
            otherwise: Vec::new(),
        };
        let prepared = Condition::Prepared(Box::new(PreparedTxn {
            txn: FOREIGN_TXN,
            first_locked_key: key(names[0].as_ref()),
            conditions_met: true,
        }));
        match self
            .send(key(ANCHOR), prepared, Mutation::Txn(Box::new(txn)))
            .await
        {
            WriteOutcome::Committed(committed) if committed.conditions_met => committed.revision.0,
            other => panic!("{other:?}"),
        }
    }

    /// Releases the lock of [`FOREIGN_TXN`] on `name` without a write.
    pub(super) async fn unlock(&self, name: &str) {
        let span = Span::single(&key(name));
        let finish = TxnStep::finish(FOREIGN_TXN, span, Revision::default(), Vec::new());
        self.step(key(name), finish).await;
    }

    /// Sends a 2PC step to the range of `key`.
    pub(super) async fn step(&self, key: Key, step: TxnStep) {
        self.send(key, Condition::None, Mutation::Step(step)).await;
    }

    async fn send(&self, key: Key, condition: Condition, mutation: Mutation) -> WriteOutcome {
        let map = self.map().await;
        let mut ranges = map.ranges.iter();
        let range = ranges.find(|range| range.descriptor.span.contains(key.as_bytes()));
        let range = range.expect("the ranges cover all keys");
        let leader = map.stores.iter().find(|it| Some(it.id) == range.leader);
        let address = &leader.expect("the range has a leader").rpc_address;

        // As in the router, a 2PC step has no session, because it is safe to repeat.
        let (session, sequence) = match mutation {
            Mutation::Step(_) => (SessionId::NONE, 0),
            _ => (SessionId(clock::random_id()), 1),
        };
        let request = proto::encode(&WriteRequest {
            target: TargetRange {
                range: range.descriptor.id,
                bounds: range.descriptor.epoch.bounds,
            },
            origin: kv::Origin::default(),
            session,
            sequence,
            finished_below: sequence,
            known_revision: None,
            key,
            condition,
            mutation,
        });
        let (client, deadline) = (self.rpc_client("direct"), clock::now() + DEFAULT_DEADLINE);
        let response = client.call(address, Lane::Fast, method::KV_WRITE, request, deadline);
        let outcome: Result<_, kv::Error> = decode(&response.await.expect("the store responds"));
        outcome.expect("the leader accepts the write")
    }
}
