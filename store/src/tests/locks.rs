//! Tests of how transaction locks affect reads, writes and watches.

use futures::StreamExt;
use holdfast_common::proto::feed::{FeedBatch, FeedError, FeedRequest};
use holdfast_common::proto::kv::{
    Condition, Consistency, Error, GetRequest, IdempotencyKey, IdempotentWriteRequest, Mutation,
    ScanRequest, ScanResponse, TargetRange, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::txn::{LockKeys, TxnId, TxnStep};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::{Cluster, FIRST, Timers, deadline, eventually, key, text};
use crate::context::flow::WriteLimit;
use crate::replica::read::{point, scan};

const TXN: TxnId = TxnId {
    started_at: Revision(1),
    router: 1,
};

impl Cluster {
    /// Locks `reads` and `writes` for the test transaction.
    async fn lock(&self, target: TargetRange, reads: &[&str], writes: &[&str]) {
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
        let locked: Result<WriteOutcome, Error> = self
            .call(&address, method::KV_WRITE, &request)
            .await
            .unwrap();
        assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
    }

    /// Writes a key under its lock, which releases the lock.
    async fn finish(&self, target: TargetRange, name: &str) {
        let finish = WriteRequest {
            condition: Condition::Locked(TXN),
            ..self.put(target, name, "new")
        };
        self.try_write(&self.address(1), &finish).await.unwrap();
    }

    /// Scans one page of `[start, end)`. Returns its keys and the resume key.
    async fn page(
        &self,
        target: TargetRange,
        (start, end): (&'static str, &'static str),
        reverse: bool,
    ) -> Result<(Vec<String>, Option<String>), Error> {
        let request = ScanRequest {
            reverse,
            ..scan_request(target, Span::new(start, end).unwrap())
        };
        let address = self.address(1);
        let response: Result<ScanResponse, Error> = self
            .call(&address, method::KV_SCAN, &request)
            .await
            .unwrap();
        let response = response?;
        let names = response
            .rows
            .iter()
            .map(|row| row.key.to_string())
            .collect();
        let resume = response
            .resume_key
            .map(|resume| String::from_utf8(resume.to_vec()).unwrap());
        Ok((names, resume))
    }
}

fn scan_request(target: TargetRange, span: Span) -> ScanRequest {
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
async fn write_locked_key_is_blocked_until_released() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c", "d"] {
        cluster.write(name, "old").await;
    }
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &["a"], &["c"]).await;

    let read = |name, consistency| cluster.try_read(&address, target, name, consistency);
    let unlocked = read("a", Consistency::Linearizable).await.unwrap();
    assert_eq!(
        unlocked.record.map(text).as_deref(),
        Some("old"),
        "a read lock does not block reads"
    );
    let blocked = read("c", Consistency::Linearizable).await;
    assert!(
        matches!(
            &blocked,
            Err(Error::Locked(holder)) if holder.txn == TXN && holder.anchor == key("Z")
        ),
        "{blocked:?}"
    );
    let stale = read("c", Consistency::Stale).await.unwrap();
    assert_eq!(stale.record.map(text).as_deref(), Some("old"));
    assert_eq!(stale.staleness_ms, u64::MAX);

    let replica = || cluster.store(1).host.replica(FIRST).unwrap();
    let applied = || replica().shared.get().applied;
    let before = applied();
    let rejected = cluster
        .try_write(&address, &cluster.put(target, "c", "other"))
        .await;
    assert!(matches!(rejected, Err(Error::Locked(_))), "{rejected:?}");
    assert_eq!(applied(), before, "a blocked write must not be proposed");

    let names = |names: &[&str]| {
        names
            .iter()
            .map(|name| (*name).to_owned())
            .collect::<Vec<_>>()
    };
    let before = (names(&["a", "b"]), Some("c".to_owned()));
    assert_eq!(cluster.page(target, ("a", "z"), false).await, Ok(before));
    let reverse_page = (names(&["d"]), Some("c\0".to_owned()));
    assert_eq!(
        cluster.page(target, ("a", "z"), true).await,
        Ok(reverse_page)
    );
    let first = cluster.page(target, ("c", "z"), false).await;
    assert!(matches!(first, Err(Error::Locked(_))), "{first:?}");
    let unaffected = (names(&["a", "b"]), None);
    assert_eq!(
        cluster.page(target, ("a", "c"), false).await,
        Ok(unaffected)
    );

    cluster.finish(target, "c").await;
    assert_eq!(cluster.read("c").await.as_deref(), Some("new"));
    let all = (names(&["a", "b", "c", "d"]), None);
    assert_eq!(cluster.page(target, ("a", "z"), false).await, Ok(all));
    cluster.stop_all().await;
}

/// A transaction may lock, commit and unlock between the lock check and the engine snapshot.
#[tokio::test]
async fn scan_stops_at_key_locked_in_its_snapshot() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c"] {
        cluster.write(name, "old").await;
    }
    let (_, target) = cluster.target(&key("a")).unwrap();
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    let locks = replica.shared.get().locks;
    cluster.lock(target, &[], &["b"]).await;
    let view = replica.ctx.engine.snapshot().await.unwrap();
    cluster.finish(target, "b").await;
    let request = scan_request(target, Span::new("a", "z").unwrap());
    let page = scan::scan_view(&replica, &request, 0, &locks, view, true)
        .await
        .unwrap()
        .unwrap();
    let names: Vec<_> = page.rows.iter().map(|row| row.key.to_string()).collect();
    assert_eq!(
        (names, page.resume_key),
        (vec!["a".to_owned()], Some("b".into()))
    );
    drop(replica);
    cluster.stop_all().await;
}

/// A deposed leader may have applied more than the new leader, so a later read at the new leader
/// could see older data.
#[tokio::test]
async fn delayed_read_is_rejected_by_non_leader() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    cluster.write("a", "1").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let leader = cluster.await_leader(FIRST).await;
    let scan = scan_request(target, Span::new("a", "b").unwrap());
    let get = GetRequest {
        target,
        consistency: Consistency::Linearizable,
        key: key("a"),
    };
    for store in 1..=3 {
        let replica = cluster.store(store).host.replica(FIRST).unwrap();
        // Call the read paths as if the leadership check had passed before the wait.
        let page = scan::scan(&replica, &scan, 0).await;
        let record = point::get_after_wait(&replica, &get, 0);
        let is_rejected = (
            matches!(page, Err(Error::NotLeader { .. })),
            matches!(record, Err(Error::NotLeader { .. })),
        );
        assert_eq!(
            is_rejected,
            (store != leader, store != leader),
            "{page:?}, {record:?}"
        );
    }
    cluster.stop_all().await;
}

/// The write may have been applied before the key was locked, which only the log can determine.
/// Later retries need not be proposed again.
#[tokio::test]
async fn blocked_idempotent_write_is_proposed_only_once() {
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
        let idempotency_key = IdempotencyKey {
            bytes: "t".into(),
            window_ms: 1_000,
            done_below: 0,
        };
        let write = cluster.put(target, "a", "1");
        let request = IdempotentWriteRequest {
            write,
            idempotency_key,
        };
        let rejected: Result<WriteOutcome, Error> = cluster
            .call(&address, method::KV_WRITE_IDEMPOTENT, &request)
            .await
            .unwrap();
        assert!(matches!(rejected, Err(Error::Locked(_))), "{rejected:?}");
    }
    assert_eq!(applied(), before + 1);
    cluster.stop_all().await;
}

/// If the response was lost, the retry must return the original result instead of waiting for the
/// lock until it times out.
#[tokio::test]
async fn retry_of_write_applied_before_lock_succeeds() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let request = cluster.put(target, "a", "1");
    let first = cluster.try_write(&address, &request).await.unwrap();
    cluster.lock(target, &[], &["a"]).await;
    let retry = eventually("the original result", || async {
        cluster.try_write(&address, &request).await.ok()
    });
    assert_eq!(retry.await, first);
    cluster.stop_all().await;
}

/// Otherwise reads of the locked keys would block until the engine catches up.
#[tokio::test]
async fn lock_release_is_admitted_during_write_stall() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &[], &["a"]).await;
    // The stall lasts until the next store tick.
    let stall_writes = || {
        cluster
            .store(1)
            .host
            .ctx
            .flow
            .set_limit(WriteLimit::Stopped)
    };
    for step in [TxnStep::Decide(TXN), TxnStep::Forget(TXN)] {
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..cluster.put(target, "a", "")
        };
        stall_writes();
        cluster.try_write(&address, &request).await.unwrap();
    }
    stall_writes();
    cluster.finish(target, "a").await;
    cluster.stop_all().await;
}

/// If the transaction was abandoned and no client accesses the key, its change would otherwise
/// never be delivered.
#[tokio::test]
async fn watcher_is_notified_of_blocking_lock() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    cluster.lock(target, &["b"], &["c"]).await;
    for (end, blocked) in [("c", None), ("z", Some("c"))] {
        let request = FeedRequest {
            target,
            span: Span::new("a", end).unwrap(),
            after: None,
            keys_only: false,
        };
        let body = proto::encode(&request);
        let stream = cluster
            .client
            .stream(&address, Lane::Bulk, method::KV_FEED, body, deadline());
        let first = stream.await.unwrap().next().await.unwrap().unwrap();
        let message: Result<FeedBatch, FeedError> = proto::decode(&first).unwrap();
        let locks = message.unwrap().locks;
        let locks: Vec<_> = locks.into_iter().map(|holder| holder.key).collect();
        assert_eq!(locks, Vec::from_iter(blocked.map(key)));
    }
    cluster.stop_all().await;
}
