//! What has expired goes from disk, on every replica, and nothing else does.

use holdfast_common::proto::feed::Keep;
use holdfast_common::proto::kv::{Once, OnceRequest};
use holdfast_common::types::key::Span;

use super::*;
use crate::storage::keys;

impl Cluster {
    /// Three stores with the first range, which is passed over that often, in milliseconds, and falls asleep soon.
    async fn forgetful(expire_every: u64) -> Self {
        let timers = Timers {
            expire_every,
            hibernate_after: 300,
            ..Timers::default()
        };
        Self::with_first_range_and(3, timers).await
    }

    /// Writes a record that ceases to exist at once.
    async fn write_fleeting(&self, name: &str) {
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

    /// The keys of all records that a store has, expired ones too.
    async fn stored(&self, store: usize) -> Vec<String> {
        let view = self.store(store).host.site.engine.view().await.unwrap();
        let rows = view.rows(&keys::records(&Span::everything()));
        let name = |row: Bytes| String::from_utf8(keys::user_key(&row).unwrap().to_vec()).unwrap();
        rows.map(|row| name(row.unwrap().0)).collect()
    }

    /// Waits until every store has these records and no other, and counts them so.
    async fn all_have(&self, names: &[&str]) {
        for store in 1..=self.members.len() {
            eventually(&format!("store {store} to have {names:?} alone"), || async {
                let counted = self.store(store).host.replica(FIRST)?.shared.get().keys;
                (counted == names.len() as u64 && self.stored(store).await == names).then_some(())
            })
            .await;
        }
    }
}

#[tokio::test]
async fn what_has_expired_goes_from_every_disk_and_nothing_else_does() {
    let cluster = Cluster::forgetful(100).await;
    cluster.write("stays", "for ever").await;
    cluster.write_fleeting("anew").await;
    eventually("it expires", || async {
        cluster.read("anew").await.is_none().then_some(())
    })
    .await;
    cluster.write("anew", "again").await;
    // More than one entry removes.
    let names: Vec<_> = (0..200).map(|n| format!("session-{n:03}")).collect();
    futures::future::join_all(names.iter().map(|name| cluster.write_fleeting(name))).await;
    cluster.all_have(&["anew", "stays"]).await;
    // It was found to have none that expire, and is looked through again once it has.
    cluster.write_fleeting("late").await;
    cluster.all_have(&["anew", "stays"]).await;
    assert_eq!(cluster.read("anew").await.as_deref(), Some("again"));
    assert_eq!(cluster.read("stays").await.as_deref(), Some("for ever"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn where_somebody_watches_it_goes_soon() {
    let cluster = Cluster::forgetful(10 * 60 * 1_000).await;
    for store in 1..=3 {
        let ranges = vec![(FIRST, 60_000)];
        cluster.store(store).host.keep(&Keep { ranges });
    }
    cluster.write("stays", "for ever").await;
    cluster.write_fleeting("session").await;
    cluster.all_have(&["stays"]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_range_is_rid_of_what_has_expired_in_its_sleep() {
    let cluster = Cluster::forgetful(1_000).await;
    cluster.write("stays", "for ever").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let beds = || [1, 2, 3].map(|store| cluster.store(store).host.replica(FIRST).unwrap().bed());
    let before = beds();
    cluster.write_fleeting("session").await;
    cluster.all_have(&["stays"]).await;
    assert_eq!(beds(), before, "nobody woke");
    let range = cluster.store(1).host.replica(FIRST).unwrap().shared.get();
    assert!(
        range.last_revision.millis() + 1_000 <= clock::wall_ms(),
        "its time is no later than that by which the record had expired"
    );
    cluster.stop_all().await;
}

/// They stayed for good, with those of all clients in each part that a range was ever split into.
#[tokio::test]
async fn where_nobody_writes_any_more_clients_names_are_forgotten_too() {
    let cluster = Cluster::forgetful(100).await;
    eventually("writing under a name", || async {
        let (address, target) = cluster.target(&key("k"))?;
        let write = cluster.put(target, "k", "v");
        let once = Once {
            token: "client/1".into(),
            window_ms: 1,
            done: 1,
        };
        let request = OnceRequest { write, once };
        let written = cluster.call(&address, method::KV_WRITE_ONCE, &request).await;
        written.ok().and_then(Result::<WriteOutcome, Error>::ok)
    })
    .await;
    for store in 1..=3 {
        eventually("the name to be forgotten", || async {
            let host = &cluster.store(store).host;
            let view = host.site.engine.view().await.unwrap();
            let names = view.rows(&keys::tokens(&Span::everything())).count();
            let is_known = host.replica(FIRST)?.shared.get().names_end_ms.is_some();
            (names == 0 && !is_known).then_some(())
        })
        .await;
    }
    cluster.stop_all().await;
}
