//! Expiry tests: expired records, and only those, are deleted on every replica.

use holdfast_common::proto::kv::{IdempotencyKey, IdempotentWriteRequest};
use holdfast_common::proto::txn::{LockKeys, TxnId, TxnStep, TxnTimestamp};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::Command;

use super::split::{RIGHT, split};
use super::*;
use crate::fsm::command::{BatchHeader, Write, encode_writes};
use crate::storage::keys;
use crate::storage::record_index::EXPIRY_INDEX;

impl Cluster {
    /// Starts three stores with the first range and a short hibernation delay.
    async fn with_quick_hibernation() -> Self {
        let timers = Timers {
            hibernate_after: 300,
            ..Timers::default()
        };
        Self::with_first_range_and(3, timers).await
    }

    /// Writes a record that expires immediately.
    async fn write_expiring(&self, name: &str) {
        let put = Mutation::Put {
            value: Bytes::from_static(b"fleeting"),
            ttl_ms: 1,
            lease: LeaseId::NONE,
        };
        self.send_mutation(name, Condition::None, put).await;
    }

    async fn send_mutation(&self, name: &str, condition: Condition, mutation: Mutation) {
        eventually(&format!("writing {name}"), || async {
            let (address, target) = self.target(&key(name))?;
            let request = WriteRequest {
                session: SessionId::NONE,
                condition: condition.clone(),
                mutation: mutation.clone(),
                ..self.put(target, name, "")
            };
            self.try_write(&address, &request).await.ok()
        })
        .await;
    }

    /// Returns the keys of all records on a store, including expired ones.
    async fn stored_keys(&self, store: usize) -> Vec<String> {
        let snapshot = self.store(store).host.ctx.engine.snapshot().await.unwrap();
        let rows = snapshot.rows(&keys::records(&Span::everything()));
        let name = |row: Bytes| String::from_utf8(keys::user_key(&row).unwrap().to_vec()).unwrap();
        rows.map(|row| name(row.unwrap().0)).collect()
    }

    /// Waits until every running store has exactly these records and a matching key count.
    async fn await_stored_keys(&self, names: &[&str]) {
        for store in self.running().map(|(id, _)| id.0 as usize) {
            eventually(
                &format!("store {store} to have exactly {names:?}"),
                || async {
                    let counted = self.store(store).host.replica(FIRST)?.shared.get().keys;
                    (counted == names.len() as u64 && self.stored_keys(store).await == names)
                        .then_some(())
                },
            )
            .await;
        }
    }
}

#[tokio::test]
async fn only_expired_records_are_deleted_on_every_replica() {
    let cluster = Cluster::with_quick_hibernation().await;
    cluster.write("stays", "for ever").await;
    cluster.write_expiring("rewritten").await;
    eventually("the record to expire", || async {
        cluster.read("rewritten").await.is_none().then_some(())
    })
    .await;
    cluster.write("rewritten", "again").await;
    // More records than one log entry deletes.
    let names: Vec<_> = (0..300).map(|n| format!("session-{n:03}")).collect();
    futures::future::join_all(names.iter().map(|name| cluster.write_expiring(name))).await;
    cluster.await_stored_keys(&["rewritten", "stays"]).await;
    // The scan for expired records has reached the end of the expiry index. It must still find a
    // record that is added now.
    cluster.write_expiring("late").await;
    cluster.await_stored_keys(&["rewritten", "stays"]).await;
    assert_eq!(cluster.read("rewritten").await.as_deref(), Some("again"));
    assert_eq!(cluster.read("stays").await.as_deref(), Some("for ever"));
    cluster.stop_all().await;
}

/// A transaction's lock keeps the expired record `x` from being deleted. Every store has to return
/// to it once the lock is released.
#[tokio::test]
async fn overdue_record_is_deleted_after_a_restart_a_split_and_a_failover() {
    let mut cluster = Cluster::with_first_range(3).await;
    let txn = TxnId {
        started_at: TxnTimestamp(1),
        router: 1,
    };
    let lock = LockKeys {
        txn,
        anchor: key("a"),
        conditions: Vec::new(),
        reads: vec![key("x")],
        writes: Vec::new(),
        spans: Vec::new(),
        grace_ms: 0,
        wait: false,
        leases: Default::default(),
    };
    let put = Mutation::Put {
        value: Bytes::new(),
        ttl_ms: 1,
        lease: LeaseId::NONE,
    };
    // In one entry, so that the record cannot expire before it is locked.
    let writes = [put, Mutation::Step(TxnStep::Lock(Box::new(lock)))].map(|mutation| Write {
        mutation,
        ..Write::expire(key("x"))
    });
    eventually("the record to be locked", || async {
        let leader = cluster.store(cluster.leader(FIRST)?).host.replica(FIRST)?;
        let header = BatchHeader {
            first_revision: Revision(1),
            term: leader.term(),
            bounds: 1,
            time_ms: 1,
            clock_ms: 1,
        };
        leader
            .raft
            .client_write(Command(encode_writes(
                ClusterVersion::V0_3,
                header,
                writes.iter(),
            )))
            .await
            .ok()?;
        leader.shared.get().has_locks.then_some(())
    })
    .await;
    for store in 1..=3 {
        cluster.stop(store).await;
        cluster.start(store).await;
        cluster.connect_all().await;
    }
    cluster.write_expiring("unlocked").await;
    cluster.await_stored_keys(&["x"]).await;

    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    let leader = cluster.await_leader(RIGHT).await;
    cluster.stop(leader).await;
    let unlock = Mutation::Step(TxnStep::finish(
        txn,
        Span::prefix("x"),
        Revision::ZERO,
        vec![],
    ));
    cluster.send_mutation("x", Condition::None, unlock).await;
    cluster.await_stored_keys(&[]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn expiry_index_moves_with_a_replica() {
    let cluster = Cluster::of(2).await;
    cluster.create_first_range().await;
    let put = Mutation::Put {
        value: Bytes::new(),
        ttl_ms: 3_600_000,
        lease: LeaseId::NONE,
    };
    cluster.send_mutation("k", Condition::None, put).await;
    let await_rows = |count| {
        let engine = &cluster.store(2).host.ctx.engine;
        eventually("the index to match the records", move || async move {
            let rows = engine.snapshot().await.unwrap().rows(&EXPIRY_INDEX.all());
            (rows.count() == count).then_some(())
        })
    };
    cluster.add_voter(FIRST, 2).await;
    await_rows(1).await;
    let range = FIRST;
    let replica = replica(FIRST, 2);
    cluster.change_voters(range, &[], &[replica]).await;
    cluster
        .step(2, Step::DestroyReplica { range, replica })
        .await;
    await_rows(0).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn expiry_does_not_wake_a_hibernated_range() {
    let cluster = Cluster::with_quick_hibernation().await;
    cluster.write("stays", "for ever").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let hibernate_states = || {
        [1, 2, 3].map(|store| {
            cluster
                .store(store)
                .host
                .replica(FIRST)
                .unwrap()
                .hibernate_state()
        })
    };
    let before = hibernate_states();
    cluster.write_expiring("session").await;
    cluster.await_stored_keys(&["stays"]).await;
    assert_eq!(hibernate_states(), before, "no replica woke");
    cluster.stop_all().await;
}

/// Idempotency keys must expire even if a range gets no more writes. Otherwise every idle range
/// that a split leaves behind would keep the keys of all clients forever.
#[tokio::test]
async fn idempotency_keys_expire_on_an_idle_range() {
    let cluster = Cluster::with_quick_hibernation().await;
    eventually("a write with an idempotency key", || async {
        let (address, target) = cluster.target(&key("k"))?;
        let write = cluster.put(target, "k", "v");
        let idempotency = IdempotencyKey {
            bytes: "client/1".into(),
            window_ms: 1,
            done_below: 1,
        };
        let request = IdempotentWriteRequest {
            write,
            idempotency_key: idempotency,
        };
        let written = cluster
            .call(&address, method::KV_WRITE_IDEMPOTENT, &request)
            .await;
        written.ok().and_then(Result::<WriteOutcome, Error>::ok)
    })
    .await;
    for store in 1..=3 {
        eventually("the idempotency key to expire", || async {
            let host = &cluster.store(store).host;
            let snapshot = host.ctx.engine.snapshot().await.unwrap();
            let key_count = snapshot
                .rows(&keys::idempotency_keys(&Span::everything()))
                .count();
            let is_known = host
                .replica(FIRST)?
                .shared
                .get()
                .idempotency_expiry_ms
                .is_some();
            (key_count == 0 && !is_known).then_some(())
        })
        .await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn leaders_count_the_keys_with_a_ttl() {
    let cluster = Cluster::with_first_range(3).await;
    let write_with_ttl = async |name| {
        let put = Mutation::Put {
            value: Bytes::new(),
            ttl_ms: 3_600_000,
            lease: LeaseId::NONE,
        };
        cluster.send_mutation(name, Condition::None, put).await;
    };
    let await_count = async |range, keys| {
        eventually(&format!("{keys} indexed keys in range {range}"), || async {
            let leader = cluster.store(cluster.leader(range)?).host.replica(range)?;
            let extension = leader.shared.read().extension;
            (extension.is_size_exact && extension.indexed_keys == keys).then_some(())
        })
        .await;
    };

    // The leader first counts the keys with a scan. From then on, apply keeps the count current.
    cluster.write("plain", "").await;
    await_count(FIRST, 0).await;
    for name in ["a", "a", "b", "c", "z"] {
        write_with_ttl(name).await;
    }
    cluster.write("c", "no TTL any more").await;
    await_count(FIRST, 3).await;

    cluster.step_on_leader(FIRST, split(Some("m"))).await;
    await_count(FIRST, 2).await;
    await_count(RIGHT, 1).await;
    cluster.stop_all().await;
}
