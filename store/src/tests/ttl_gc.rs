//! TTL GC tests: expired records, and only those, are deleted on every replica.

use holdfast_common::proto::feed::FeedRetainRequest;
use holdfast_common::proto::kv::{IdempotencyKey, IdempotentWriteRequest};
use holdfast_common::types::key::Span;

use super::*;
use crate::storage::keys;

impl Cluster {
    /// Starts three stores with the first range, the given TTL GC interval and a short hibernation
    /// delay.
    async fn with_ttl_gc(interval_ms: u64) -> Self {
        let timers = Timers {
            ttl_gc_interval: interval_ms,
            hibernate_after: 300,
            ..Timers::default()
        };
        Self::with_first_range_and(3, timers).await
    }

    /// Writes a record that expires immediately.
    async fn write_expiring(&self, name: &str) {
        eventually(&format!("writing {name}"), || async {
            let (address, target) = self.target(&key(name))?;
            let mut request = self.put(target, name, "");
            request.mutation = Mutation::Put {
                value: Bytes::from_static(b"fleeting"),
                ttl_ms: 1,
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

    /// Waits until every store has exactly these records and a matching key count.
    async fn await_stored_keys(&self, names: &[&str]) {
        for store in 1..=self.members.len() {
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
    let cluster = Cluster::with_ttl_gc(100).await;
    cluster.write("stays", "for ever").await;
    cluster.write_expiring("rewritten").await;
    eventually("the record to expire", || async {
        cluster.read("rewritten").await.is_none().then_some(())
    })
    .await;
    cluster.write("rewritten", "again").await;
    // More records than one log entry deletes.
    let names: Vec<_> = (0..200).map(|n| format!("session-{n:03}")).collect();
    futures::future::join_all(names.iter().map(|name| cluster.write_expiring(name))).await;
    cluster.await_stored_keys(&["rewritten", "stays"]).await;
    // The last scan found no record with a TTL. A new one triggers another scan.
    cluster.write_expiring("late").await;
    cluster.await_stored_keys(&["rewritten", "stays"]).await;
    assert_eq!(cluster.read("rewritten").await.as_deref(), Some("again"));
    assert_eq!(cluster.read("stays").await.as_deref(), Some("for ever"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn watched_range_is_collected_promptly() {
    let cluster = Cluster::with_ttl_gc(10 * 60 * 1_000).await;
    for store in 1..=3 {
        let ranges = vec![(FIRST, 60_000)];
        cluster
            .store(store)
            .host
            .enable_feeds(&FeedRetainRequest { ranges });
    }
    cluster.write("stays", "for ever").await;
    cluster.write_expiring("session").await;
    cluster.await_stored_keys(&["stays"]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn ttl_gc_does_not_wake_a_hibernated_range() {
    let cluster = Cluster::with_ttl_gc(1_000).await;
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
    let range = cluster.store(1).host.replica(FIRST).unwrap().shared.get();
    assert!(
        range.last_revision.millis() + 1_000 <= clock::wall_ms(),
        "the range's clock advances only to the expiry cutoff"
    );
    cluster.stop_all().await;
}

/// Otherwise every range produced by a split would keep the idempotency keys of all clients
/// forever.
#[tokio::test]
async fn idempotency_keys_expire_on_an_idle_range() {
    let cluster = Cluster::with_ttl_gc(100).await;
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
