//! Tests of how the locks of cross-range transactions (2PC) affect reads and writes.
//!
//! The tests act as the router of the transaction `TXN`, whose anchor is the key `Z`. They lock
//! keys, choose a commit revision, and then *finish* each key: they write it at that revision and
//! release its lock.

use futures::FutureExt;
use holdfast_common::proto::feed::{FeedCursor, FeedRequest, FeedResponse, Projection};
use holdfast_common::proto::kv::{
    Action, ActionKind, Consistency, Error, Mutation, ScanRequest, ScanResponse, TargetRange,
    WriteOutcome, WriteRequest,
};
use holdfast_common::proto::method;
use holdfast_common::proto::txn::{LockKeys, TxnId, TxnStep, TxnTimestamp};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::{Cluster, FIRST, deadline, eventually, key, text};
use crate::context::flow::WriteLimit;

pub(super) const TXN: TxnId = TxnId {
    started_at: TxnTimestamp(1),
    router: 1,
};

impl Cluster {
    /// Returns the sequencer's current revision.
    async fn sequencer_revision(&self) -> Revision {
        let sequencer = &self.store(1).host.ctx.sequencer;
        sequencer.current(deadline()).await.unwrap().current
    }

    /// Returns the consistency of a read at the current revision.
    pub(super) async fn snapshot(&self) -> Consistency {
        Consistency::Snapshot(self.sequencer_revision().await)
    }

    /// Sends a write to the leader. Retries only after a leader change or a sequencer timeout, so
    /// that the tests still see rejections for locks and write stalls.
    async fn write_when_ready(&self, request: &WriteRequest) -> Result<WriteOutcome, Error> {
        eventually("a leader that accepts writes", || async {
            let (address, _) = self.target(&request.key)?;
            match self.try_write(&address, request).await {
                Err(Error::NotReady(_) | Error::NotLeader { .. }) => None,
                result => Some(result),
            }
        })
        .await
    }

    /// Locks `reads` and `writes` for the test transaction. Returns a revision for its commit.
    pub(super) async fn lock(
        &self,
        target: TargetRange,
        reads: &[&str],
        writes: &[&str],
    ) -> Revision {
        let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn: TXN,
            anchor: key("Z"),
            conditions: Vec::new(),
            reads: keys(reads),
            writes: keys(writes),
            spans: Vec::new(),
            grace_ms: 0,
            wait: true,
            leases: Default::default(),
        }));
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..self.put(target, writes[0], "")
        };
        let locked = self.write_when_ready(&request).await;
        assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
        // This write stands for the commit in the anchor's range. It gets a revision above the
        // lock's.
        self.write("Z", "anchor").await;
        self.sequencer_revision().await
    }

    /// Locks `[start, end)` for the test transaction, and returns the lock's revision.
    pub(super) async fn lock_span(&self, start: &'static str, end: &'static str) -> Revision {
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn: TXN,
            anchor: key("Z"),
            conditions: Vec::new(),
            reads: Vec::new(),
            writes: Vec::new(),
            spans: vec![Span::new(start, end).unwrap()],
            grace_ms: 0,
            wait: true,
            leases: Default::default(),
        }));
        let (_, target) = eventually("a leader", || async { self.target(&key(start)) }).await;
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..self.put(target, start, "")
        };
        match self.write_when_ready(&request).await {
            Ok(WriteOutcome::Locked(locked)) => locked.revision,
            other => panic!("{other:?}"),
        }
    }

    /// Writes a key under its lock, and releases the key.
    async fn finish(&self, target: TargetRange, name: &str, commit: Revision) {
        let put = Action {
            key: key(name),
            kind: ActionKind::Put {
                value: "new".into(),
                ttl_ms: 0,
                lease: LeaseId::NONE,
            },
        };
        let finish = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(TxnStep::finish(TXN, put.span(), commit, vec![(0, put)])),
            ..self.put(target, name, "new")
        };
        self.write_when_ready(&finish).await.unwrap();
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
            target,
            consistency: self.snapshot().await,
            span: Span::new(start, end).unwrap(),
            keys_only: false,
            limit: 10,
            max_bytes: 1_000,
            count_rest: false,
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

#[tokio::test]
async fn write_locked_key_is_blocked_until_released() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "b", "c", "d"] {
        cluster.write(name, "old").await;
    }
    let (address, target) = cluster.target(&key("a")).unwrap();
    let earlier = cluster.snapshot().await;
    let commit = cluster.lock(target, &["a"], &["c"]).await;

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

    let before_lock = read("c", earlier).await.unwrap();
    assert_eq!(before_lock.record.map(text).as_deref(), Some("old"));
    let at_commit = read("c", Consistency::Snapshot(commit)).await;
    assert!(matches!(at_commit, Err(Error::Locked(_))), "{at_commit:?}");

    let rejected = cluster
        .write_when_ready(&cluster.put(target, "c", "other"))
        .await;
    assert!(matches!(rejected, Err(Error::Locked(_))), "{rejected:?}");

    let names = |names: &[&str]| {
        names
            .iter()
            .map(|name| (*name).to_owned())
            .collect::<Vec<_>>()
    };
    // A scan in either direction stops at the locked key `c`. It fails only if that key is first.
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

    cluster.finish(target, "c", commit).await;
    let committed = read("c", Consistency::Snapshot(commit)).await.unwrap();
    assert_eq!(committed.record.unwrap().revision, commit);
    assert_eq!(cluster.read("c").await.as_deref(), Some("new"));
    let all = (names(&["a", "b", "c", "d"]), None);
    assert_eq!(cluster.page(target, ("a", "z"), false).await, Ok(all));
    cluster.stop_all().await;
}

#[tokio::test]
async fn span_lock_blocks_reads_and_inserts_until_released() {
    let cluster = Cluster::with_first_range(1).await;
    for name in ["a", "d", "g"] {
        cluster.write(name, "old").await;
    }
    let (address, target) = cluster.target(&key("a")).unwrap();
    // Lock `[x, ∞)` and `[c, f)`, and finish only `d`. The rest of both spans stays locked.
    cluster.lock_span("x", "").await;
    let locked_at = cluster.lock_span("c", "f").await;
    cluster.write("a", "later").await;
    let commit = cluster.sequencer_revision().await;
    cluster.finish(target, "d", commit).await;

    let read = |name, consistency| cluster.try_read(&address, target, name, consistency);
    let own = read("d", Consistency::Snapshot(locked_at)).await.unwrap();
    assert_eq!(own.record.map(text).as_deref(), Some("old"));
    for (reverse, row, resume) in [(false, "a", "c"), (true, "g", "f")] {
        let page = cluster.page(target, ("a", "x"), reverse).await;
        assert_eq!(page, Ok((vec![row.to_owned()], Some(resume.to_owned()))));
    }
    // `e` does not exist, but a span lock covers it. Each of these scans starts in a locked span.
    let insert = cluster.put(target, "e", "other");
    let errors = tokio::join!(
        read("e", Consistency::Linearizable).map(Result::err),
        cluster.write_when_ready(&insert).map(Result::err),
        cluster.page(target, ("e", "h"), false).map(Result::err),
        cluster.page(target, ("a", "ee"), true).map(Result::err),
        cluster.page(target, ("a", ""), true).map(Result::err),
    );
    for error in <[_; 5]>::from(errors) {
        assert!(matches!(error, Some(Error::Locked(_))), "{error:?}");
    }
    {
        let replica = cluster.store(1).host.replica(FIRST).unwrap();
        let span = Span::prefix("e");
        let mut waiting = std::pin::pin!(replica.wait_for_locks(&span, commit));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let unlock = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(TxnStep::finish(TXN, Span::everything(), commit, vec![])),
            ..cluster.put(target, "y", "")
        };
        cluster.write_when_ready(&unlock).await.unwrap();
        assert_eq!(waiting.await, Ok(()));
    }
    assert_eq!(cluster.read("d").await.as_deref(), Some("new"));
    cluster.stop_all().await;
}

/// A *sealed* batch is closed to new writes and has requested its revisions, so a read must wait
/// until it is applied. The test seals one by polling `expire` once. It then polls the read without
/// yielding, so the batch cannot have been applied in between.
#[tokio::test]
async fn read_waits_for_a_sealed_batch() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    {
        let replica = cluster.store(1).host.replica(FIRST).unwrap();
        let span = Span::everything();
        let revision = cluster.sequencer_revision().await;
        let resolve = || replica.resolve(target, &span, revision);
        assert_eq!(resolve().now_or_never(), Some(Ok(())));
        assert!(replica.expire(vec![key("a")]).now_or_never().is_none());
        assert_eq!(resolve().now_or_never(), None);
        eventually("the resolved revision", || async { resolve().await.ok() }).await;
    }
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
    let first = cluster.write_when_ready(&request).await.unwrap();
    cluster.lock(target, &[], &["a"]).await;
    let retry = eventually("the original result", || async {
        cluster.try_write(&address, &request).await.ok()
    });
    assert_eq!(retry.await, first);
    cluster.stop_all().await;
}

/// If a write stall rejected the steps that release locks, reads of the locked keys would block
/// until the engine catches up.
#[tokio::test]
async fn lock_release_is_admitted_during_write_stall() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let commit = cluster.lock(target, &[], &["a"]).await;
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
    cluster.finish(target, "a", commit).await;
    cluster.stop_all().await;
}

/// A *feed* read lists the changes for a watch. The transaction's writes to its locked keys are
/// applied after a later write to `a`, and `d` before `c`. They must still be listed in the order
/// of their revisions and keys.
#[tokio::test]
async fn feed_reports_locks_and_orders_secondary_writes_by_revision() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let commit = cluster.lock(target, &["b"], &["c", "d"]).await;
    cluster.write("a", "later").await;
    let request = FeedRequest {
        ranges: vec![(target, Span::everything())],
        start: FeedCursor::at(commit, 0),
        end: FeedCursor::after(cluster.revision().await),
        projection: Projection::default(),
        max_bytes: 10_000,
        subscription: None,
    };
    let read = async || -> FeedResponse {
        cluster
            .call(&address, method::KV_FEED, &request)
            .await
            .unwrap()
    };
    let blocked = read().await;
    assert!(matches!(blocked.failures[..], [(0, Error::Locked(_))]));
    let locked = blocked.locks.into_iter().map(|lock| lock.key);
    assert_eq!(Vec::from_iter(locked), ["c", "d"].map(key));

    cluster.finish(target, "d", commit).await;
    cluster.finish(target, "c", commit).await;
    let changed = read()
        .await
        .page
        .changes
        .into_iter()
        .map(|item| item.change.key);
    assert_eq!(Vec::from_iter(changed), ["Z", "c", "d", "a"].map(key));
    cluster.stop_all().await;
}

/// A `Local` read is served by any replica, and must not see half of a transaction. While `b` is
/// still locked, the replica therefore serves only revisions before the commit.
#[tokio::test]
async fn local_read_precedes_an_unfinished_transaction() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "old").await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    let span = Span::new("a", "c").unwrap();
    let values_at = async |revision| {
        let request = ScanRequest {
            reverse: false,
            target,
            consistency: Consistency::Local(revision),
            span: span.clone(),
            keys_only: false,
            limit: 10,
            max_bytes: 1_000,
            count_rest: false,
        };
        let page = crate::replica::read::scan::scan(&replica, &request, 0)
            .await
            .ok()?;
        Some(Vec::from_iter(
            page.rows.into_iter().map(|row| row.record.value),
        ))
    };
    let local = || replica.local_revision(target, &span).unwrap();

    let commit = cluster.lock(target, &[], &["a", "b"]).await;
    cluster.finish(target, "a", commit).await;
    assert!(local() < commit);
    assert_eq!(values_at(local()).await.unwrap(), ["old"]);
    assert_eq!(values_at(commit).await, None);

    cluster.finish(target, "b", commit).await;
    assert_eq!(values_at(local()).await.unwrap(), ["new", "new"]);
    cluster.stop_all().await;
}
