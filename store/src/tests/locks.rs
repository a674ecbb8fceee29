//! What readers, writers and watchers are told of keys that a transaction holds.

use futures::StreamExt;
use holdfast_common::proto::feed::{FeedRequest, Refused, Told};
use holdfast_common::proto::kv::{
    Condition, Consistency, Error, GetRequest, Mutation, Once, OnceRequest, ScanAnswer, ScanRequest, Target,
    WriteOutcome, WriteRequest,
};
use holdfast_common::proto::txn::{LockKeys, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::{Cluster, FIRST, Timers, deadline, eventually, key, text};
use crate::replica::flow::Limit;
use crate::replica::read::{point, scan};

const TXN: TxnId = TxnId {
    begun: Revision(1),
    router: 1,
};

impl Cluster {
    /// Locks keys for the transaction, which may change some of them.
    async fn lock(&self, target: Target, reads: &[&str], writes: &[&str]) {
        let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn: TXN,
            anchor: key("Z"),
            conditions: Vec::new(),
            reads: keys(reads),
            writes: keys(writes),
        }));
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..self.put(target, writes[0], "")
        };
        let address = self.address(1);
        let locked: Result<WriteOutcome, Error> =
            self.call(&address, method::KV_WRITE, &request).await.unwrap();
        assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
    }

    /// Writes a key under its lock, which is gone then.
    async fn finish(&self, target: Target, name: &str) {
        let finish = WriteRequest {
            condition: Condition::Locked(TXN),
            ..self.put(target, name, "new")
        };
        self.try_write(&self.address(1), &finish).await.unwrap();
    }

    /// A page of `[start, end)`: its keys, and where the next one goes on.
    async fn page(
        &self,
        target: Target,
        (start, end): (&'static str, &'static str),
        reverse: bool,
    ) -> Result<(Vec<String>, Option<String>), Error> {
        let request = ScanRequest {
            reverse,
            ..page_of(target, Span::new(start, end).unwrap())
        };
        let address = self.address(1);
        let answer: Result<ScanAnswer, Error> = self.call(&address, method::KV_SCAN, &request).await.unwrap();
        let answer = answer?;
        let names = answer.rows.iter().map(|row| row.key.to_string()).collect();
        let resume = answer
            .resume
            .map(|resume| String::from_utf8(resume.to_vec()).unwrap());
        Ok((names, resume))
    }
}

fn page_of(target: Target, span: Span) -> ScanRequest {
    ScanRequest {
        target,
        consistency: Consistency::Linearizable,
        span,
        reverse: false,
        keys_only: false,
        limit: 10,
        max_bytes: 1_000,
    }
}

#[tokio::test]
async fn what_a_transaction_may_change_is_hidden_until_it_is_finished() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c", "d"] {
        cluster.write(name, "old").await;
    }
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &["a"], &["c"]).await;

    let read = |name, consistency| cluster.try_read(&address, target, name, consistency);
    let found = read("a", Consistency::Linearizable).await.unwrap();
    assert_eq!(found.record.map(text).as_deref(), Some("old"), "it is only read");
    let hidden = read("c", Consistency::Linearizable).await;
    assert!(
        matches!(&hidden, Err(Error::Locked(holder)) if holder.txn == TXN && holder.anchor == key("Z")),
        "{hidden:?}"
    );
    let stale = read("c", Consistency::Stale).await.unwrap();
    assert_eq!(stale.record.map(text).as_deref(), Some("old"));
    assert_eq!(stale.staleness_ms, u64::MAX);

    let replica = || cluster.store(1).host.replica(FIRST).unwrap();
    let applied = || replica().shared.get().applied;
    let before = applied();
    let refused = cluster
        .try_write(&address, &cluster.put(target, "c", "other"))
        .await;
    assert!(matches!(refused, Err(Error::Locked(_))), "{refused:?}");
    assert_eq!(applied(), before, "who waits is not sent through the log");

    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let before = (names(&["a", "b"]), Some("c".to_owned()));
    assert_eq!(cluster.page(target, ("a", "z"), false).await, Ok(before));
    let behind = (names(&["d"]), Some("c\0".to_owned()));
    assert_eq!(cluster.page(target, ("a", "z"), true).await, Ok(behind));
    let first = cluster.page(target, ("c", "z"), false).await;
    assert!(matches!(first, Err(Error::Locked(_))), "{first:?}");
    let elsewhere = (names(&["a", "b"]), None);
    assert_eq!(cluster.page(target, ("a", "c"), false).await, Ok(elsewhere));

    cluster.finish(target, "c").await;
    assert_eq!(cluster.read("c").await.as_deref(), Some("new"));
    let all = (names(&["a", "b", "c", "d"]), None);
    assert_eq!(cluster.page(target, ("a", "z"), false).await, Ok(all));
    cluster.stop_all().await;
}

/// A transaction may come and go between a look at the locks and the view, and commit meanwhile.
#[tokio::test]
async fn a_page_ends_before_a_key_that_was_locked_when_its_view_was_opened() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c"] {
        cluster.write(name, "old").await;
    }
    let (_, target) = cluster.target(&key("a")).unwrap();
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    let locks = replica.shared.get().locks;
    cluster.lock(target, &[], &["b"]).await;
    let view = replica.site.engine.view().await.unwrap();
    cluster.finish(target, "b").await;
    let request = page_of(target, Span::new("a", "z").unwrap());
    let page = scan::read(&replica, &request, 0, &locks, view).await.unwrap();
    let names: Vec<_> = page.rows.iter().map(|row| row.key.to_string()).collect();
    assert_eq!((names, page.resume), (vec!["a".to_owned()], Some("b".into())));
    drop(replica);
    cluster.stop_all().await;
}

/// It may have applied more than its new leader: a read there that came later would see less.
#[tokio::test]
async fn a_read_that_has_waited_is_not_answered_by_who_leads_no_more() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let leader = cluster.await_leader(FIRST).await;
    let scan = page_of(target, Span::new("a", "b").unwrap());
    let get = GetRequest {
        target,
        consistency: Consistency::Linearizable,
        key: key("a"),
    };
    for store in 1..=3 {
        let replica = cluster.store(store).host.replica(FIRST).unwrap();
        // As if it had been found fit before the wait.
        let page = scan::scan(&replica, &scan, 0).await;
        let record = point::get_after_wait(&replica, &get, 0);
        let is_refused = (
            matches!(page, Err(Error::NotLeader { .. })),
            matches!(record, Err(Error::NotLeader { .. })),
        );
        assert_eq!(
            is_refused,
            (store != leader, store != leader),
            "{page:?}, {record:?}"
        );
    }
    cluster.stop_all().await;
}

/// It may have been applied before its key was locked, which only the log can tell; but then it need not go there again.
#[tokio::test]
async fn a_write_under_a_clients_name_waits_without_the_log() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &[], &["a"]).await;
    let applied = || {
        let replica = cluster.store(1).host.replica(FIRST).unwrap();
        replica.shared.get().applied.unwrap().index
    };
    let before = applied();
    for _ in 0..5 {
        let once = Once {
            token: "t".into(),
            window_ms: 1_000,
            done: 0,
        };
        let write = cluster.put(target, "a", "1");
        let request = OnceRequest { write, once };
        let refused: Result<WriteOutcome, Error> = cluster
            .call(&address, method::KV_WRITE_ONCE, &request)
            .await
            .unwrap();
        assert!(matches!(refused, Err(Error::Locked(_))), "{refused:?}");
    }
    assert_eq!(applied(), before + 1);
    cluster.stop_all().await;
}

/// Its answer was lost, and it was told to wait for the transaction until nobody listened any more.
#[tokio::test]
async fn what_was_written_before_its_key_was_locked_is_found() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let request = cluster.put(target, "a", "1");
    let first = cluster.try_write(&address, &request).await.unwrap();
    cluster.lock(target, &[], &["a"]).await;
    let again = eventually("what became of it", || async {
        cluster.try_write(&address, &request).await.ok()
    });
    assert_eq!(again.await, first);
    cluster.stop_all().await;
}

/// Readers would have to wait until the engine has caught up.
#[tokio::test]
async fn what_frees_keys_is_taken_under_pressure() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &[], &["a"]).await;
    // Until the next look at the engine.
    let press = || cluster.store(1).host.site.flow.set(Limit::Stopped);
    for step in [TxnStep::Decide(TXN), TxnStep::Forget(TXN)] {
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..cluster.put(target, "a", "")
        };
        press();
        cluster.try_write(&address, &request).await.unwrap();
    }
    press();
    cluster.finish(target, "a").await;
    cluster.stop_all().await;
}

/// If it was abandoned, and nobody asks for the key, its change would never be told.
#[tokio::test]
async fn who_watches_is_told_of_a_transaction_that_hides_a_key() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &["b"], &["c"]).await;
    for (end, hidden) in [("c", None), ("z", Some("c"))] {
        let request = FeedRequest {
            target,
            span: Span::new("a", end).unwrap(),
            after: None,
            keys_only: false,
        };
        let body = proto::encode(&request);
        let asked = cluster
            .client
            .stream(&address, Lane::Bulk, method::KV_FEED, body, deadline());
        let first = asked.await.unwrap().next().await.unwrap().unwrap();
        let told: Result<Told, Refused> = proto::decode(&first).unwrap();
        let held = told.unwrap().held;
        let held: Vec<_> = held.into_iter().map(|holder| holder.key).collect();
        assert_eq!(held, Vec::from_iter(hidden.map(key)));
    }
    cluster.stop_all().await;
}
