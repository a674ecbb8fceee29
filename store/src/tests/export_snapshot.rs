//! Export snapshot tests. The test code acts as the router.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::export_snapshot::{
    ExportPage, ExportScanRequest, ExportSnapshotError, ExportSnapshotId, ExportTxnStatusRequest,
    PauseWritesRequest, PauseWritesResponse, ReleaseSnapshotRequest, TakeSnapshotRequest,
};
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, Error, Mutation, Txn, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::method;
use holdfast_common::proto::txn::{
    LockInfo, LockKeys, PreparedTxn, SecondaryActions, TxnId, TxnStep,
};
use holdfast_common::types::ids::{RangeId, SessionId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::merge::{merge, two_ranges};
use super::split::RIGHT;
use super::{Cluster, FIRST, eventually, key, text};

/// The paused or captured spans of an export snapshot, each with its store's address.
struct ClusterSnapshot {
    id: ExportSnapshotId,
    parts: Vec<(Span, String)>,
}

impl ClusterSnapshot {
    fn covers_key_space(&self) -> bool {
        let mut spans = self.parts.iter().map(|(span, _)| span);
        let Some(first) = spans.next().cloned() else {
            return false;
        };
        let covered = spans.try_fold(first, |covered, next| covered.join(next));
        covered == Some(Span::everything())
    }

    /// Returns the address of the store that has a key.
    fn address(&self, name: &str) -> &str {
        let mut parts = self.parts.iter();
        let part = parts.find(|(span, _)| span.contains(name.as_bytes()));
        &part.unwrap().1
    }
}

impl Cluster {
    /// Sends a request to every running store and returns the addresses and responses.
    async fn broadcast<A: DeserializeOwned>(
        &self,
        method: u16,
        request: &impl Serialize,
    ) -> Vec<(String, A)> {
        let responses = self.running().map(|(_, store)| async move {
            let address = store.rpc.to_string();
            let response = self.call(&address, method, request).await.unwrap();
            (address, response)
        });
        join_all(responses).await
    }

    /// Pauses writes on all ranges, retrying until the spans cover the key space.
    async fn pause_all(&self) -> ClusterSnapshot {
        eventually("all ranges to be paused", || async {
            let id = ExportSnapshotId(clock::random_id());
            let responses: Vec<(String, Result<PauseWritesResponse, ExportSnapshotError>)> = self
                .broadcast(
                    method::EXPORT_PAUSE_WRITES,
                    &PauseWritesRequest { snapshot_id: id },
                )
                .await;
            let mut parts = Vec::new();
            for (address, paused) in responses {
                let spans = paused.map_or(Vec::new(), |paused| paused.spans);
                parts.extend(spans.into_iter().map(|span| (span, address.clone())));
            }
            parts.sort_by(|one, other| one.0.start().cmp(other.0.start()));
            let export = ClusterSnapshot { id, parts };
            if export.covers_key_space() {
                return Some(export);
            }
            self.release_all(&export).await;
            None
        })
        .await
    }

    /// Returns true if every store captured its engine snapshot.
    async fn capture_all(&self, export: &ClusterSnapshot) -> bool {
        let responses: Vec<(String, Result<(), ExportSnapshotError>)> = self
            .broadcast(
                method::EXPORT_TAKE_SNAPSHOT,
                &TakeSnapshotRequest {
                    snapshot_id: export.id,
                },
            )
            .await;
        responses.iter().all(|(_, captured)| captured.is_ok())
    }

    async fn release_all(&self, export: &ClusterSnapshot) {
        let _: Vec<(String, ())> = self
            .broadcast(
                method::EXPORT_RELEASE,
                &ReleaseSnapshotRequest {
                    snapshot_id: export.id,
                },
            )
            .await;
    }

    async fn export_snapshot(&self) -> ClusterSnapshot {
        eventually("an export snapshot", || async {
            let export = self.pause_all().await;
            if self.capture_all(&export).await {
                return Some(export);
            }
            self.release_all(&export).await;
            None
        })
        .await
    }

    /// Reads all rows and locked keys of an export snapshot, one row per page.
    async fn read_export(
        &self,
        export: &ClusterSnapshot,
    ) -> (BTreeMap<String, String>, Vec<LockInfo>) {
        let (mut rows, mut locked) = (BTreeMap::new(), Vec::new());
        for (span, address) in &export.parts {
            let mut next = Some(span.start().clone());
            while let Some(start) = next {
                let scan = ExportScanRequest {
                    snapshot_id: export.id,
                    span: Span::new(start, span.end().clone()).unwrap(),
                    max_bytes: 0,
                };
                let page: Result<ExportPage, ExportSnapshotError> = self
                    .call(address, method::EXPORT_SCAN, &scan)
                    .await
                    .unwrap();
                let page = page.unwrap();
                for row in page.rows {
                    let before = rows.insert(row.key.to_string(), text(row.record));
                    assert_eq!(before, None, "{} twice", row.key);
                }
                locked.extend(page.locks);
                next = page.resume_key;
            }
        }
        (rows, locked)
    }

    /// Looks up a transaction's remaining writes on its anchor range.
    async fn remaining_writes(
        &self,
        export: &ClusterSnapshot,
        anchor: &str,
        txn: TxnId,
    ) -> Option<SecondaryActions> {
        let request = ExportTxnStatusRequest {
            snapshot_id: export.id,
            anchor: key(anchor),
            txn,
        };
        let address = export.address(anchor);
        let remaining: Result<Option<SecondaryActions>, ExportSnapshotError> = self
            .call(address, method::EXPORT_TXN_STATUS, &request)
            .await
            .unwrap();
        remaining.unwrap()
    }

    /// Locks keys of one range for a transaction that may modify those in `writes`.
    async fn lock_keys(&self, txn: TxnId, anchor: &str, reads: &[&str], writes: &[&str]) {
        let keys = |names: &[&str]| names.iter().map(|name| key(name)).collect();
        let step = TxnStep::Lock(Box::new(LockKeys {
            txn,
            anchor: key(anchor),
            conditions: Vec::new(),
            reads: keys(reads),
            writes: keys(writes),
        }));
        let (address, target) = self.target(&key(writes[0])).unwrap();
        let request = WriteRequest {
            session: SessionId::NONE,
            mutation: Mutation::Step(step),
            ..self.put(target, writes[0], "")
        };
        let locked: Result<WriteOutcome, Error> = self
            .call(&address, method::KV_WRITE, &request)
            .await
            .unwrap();
        assert!(matches!(locked, Ok(WriteOutcome::Locked(_))), "{locked:?}");
    }
}

#[tokio::test]
async fn export_snapshot_is_a_consistent_prefix_of_writes() {
    let cluster = two_ranges().await;
    cluster.transfer_leader_to(FIRST, 1).await;
    cluster.transfer_leader_to(RIGHT, 2).await;
    for name in ["a", "z"] {
        cluster.write(name, "0").await;
    }
    let (written, done) = (Cell::new(0), Cell::new(false));
    let writing = async {
        while !done.get() {
            let next = written.get() + 1;
            cluster.write("a", &next.to_string()).await;
            cluster.write("z", &next.to_string()).await;
            written.set(next);
        }
    };
    let exporting = async {
        for _ in 0..20 {
            let before = written.get();
            let export = cluster.export_snapshot().await;
            let (rows, _) = cluster.read_export(&export).await;
            cluster.release_all(&export).await;
            let [first, second] = ["a", "z"].map(|name| rows[name].parse::<u32>().unwrap());
            assert!(second >= before, "{second} was {before}");
            assert!(first == second || first == second + 1, "{first}, {second}");
        }
        done.set(true);
    };
    tokio::join!(writing, exporting);
    cluster.stop_all().await;
}

#[tokio::test]
async fn leader_change_merge_or_split_fails_the_capture() {
    let cluster = two_ranges().await;
    cluster.transfer_leader_to(FIRST, 1).await;
    let export = cluster.pause_all().await;
    cluster.transfer_leader_to(FIRST, 2).await;
    assert!(!cluster.capture_all(&export).await, "the leader changed");
    cluster.release_all(&export).await;

    let export = cluster.pause_all().await;
    cluster.step_on_leader(RIGHT, merge(2)).await;
    assert!(!cluster.capture_all(&export).await, "the ranges merged");
    cluster.release_all(&export).await;
    cluster.await_one_range().await;

    let export = cluster.pause_all().await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    cluster
        .split_range(FIRST, target.bounds, "m", RangeId(3))
        .await;
    assert!(!cluster.capture_all(&export).await, "the range split");
    cluster.release_all(&export).await;
    for name in ["a", "z"] {
        cluster.write(name, "again").await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn writes_wait_until_the_snapshot_is_captured() {
    let cluster = Cluster::with_first_range(1).await;
    let replica = cluster.store(1).host.replica(FIRST).unwrap();
    // Retry if the machine stalled for longer than the pause lasts.
    loop {
        cluster.write("a", "old").await;
        let export = cluster.pause_all().await;
        let before = replica.shared.get().applied;
        let capturing = async {
            eventually("the write to block or complete", || async {
                let is_waiting = replica.pending_writes() == 1;
                (is_waiting || replica.shared.get().applied != before).then_some(())
            })
            .await;
            cluster.capture_all(&export).await
        };
        let (_, is_captured) = tokio::join!(cluster.write("a", "new"), capturing);
        if is_captured {
            let (rows, _) = cluster.read_export(&export).await;
            assert_eq!(rows["a"], "old");
            break;
        }
    }
    drop(replica);
    cluster.stop_all().await;
}

#[tokio::test]
async fn writes_resume_when_a_pause_expires_or_is_released() {
    let cluster = Cluster::with_first_range(1).await;
    let export = cluster.pause_all().await;
    cluster.write("a", "1").await;
    assert!(!cluster.capture_all(&export).await, "the pause expired");
    let export = cluster.pause_all().await;
    cluster.release_all(&export).await;
    cluster.write("a", "2").await;
    assert!(
        !cluster.capture_all(&export).await,
        "the pause was released"
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn half_finished_transaction_is_resolvable_from_the_export() {
    let cluster = two_ranges().await;
    cluster.write("y", "read").await;
    let txn = |router| TxnId {
        started_at: Revision(1),
        router,
    };
    let (committed, open) = (txn(1), txn(2));
    cluster.lock_keys(committed, "a", &["y"], &["x", "z"]).await;
    cluster.lock_keys(open, "b", &[], &["w"]).await;
    let put = ActionKind::Put {
        value: "new".into(),
        ttl_ms: 0,
    };
    let acts = [
        ("a", put.clone()),
        ("x", put),
        ("y", ActionKind::Get),
        ("z", ActionKind::Delete),
    ];
    let changes = Txn {
        conditions: Vec::new(),
        then: acts
            .map(|(name, act)| Action {
                key: key(name),
                kind: act,
            })
            .to_vec(),
        otherwise: Vec::new(),
    };
    let remaining = changes.secondary_actions(&key("x"), true);
    let (address, target) = cluster.target(&key("a")).unwrap();
    let commit = WriteRequest {
        condition: Condition::Prepared(Box::new(PreparedTxn {
            txn: committed,
            first_locked_key: key("x"),
            conditions_met: true,
        })),
        mutation: Mutation::Txn(Box::new(changes)),
        ..cluster.put(target, "a", "")
    };
    cluster.try_write(&address, &commit).await.unwrap();

    let export = cluster.export_snapshot().await;
    let (address, target) = cluster.target(&key("x")).unwrap();
    let finish = WriteRequest {
        condition: Condition::Locked(committed),
        ..cluster.put(target, "x", "new")
    };
    cluster.try_write(&address, &finish).await.unwrap();
    cluster.write("a", "later").await;

    let (rows, locked) = cluster.read_export(&export).await;
    let rows: Vec<_> = rows
        .iter()
        .map(|(key, value)| (&key[..], &value[..]))
        .collect();
    assert_eq!(rows, [("a", "new"), ("y", "read"), ("z", "right")]);
    let holder = |name, txn, anchor| LockInfo {
        key: key(name),
        txn,
        anchor: key(anchor),
    };
    let holders = [
        holder("w", open, "b"),
        holder("x", committed, "a"),
        holder("z", committed, "a"),
    ];
    assert_eq!(locked, holders);
    let actions = cluster.remaining_writes(&export, "a", committed).await;
    assert_eq!(actions, Some(SecondaryActions { actions: remaining }));
    assert_eq!(cluster.remaining_writes(&export, "b", open).await, None);
    cluster.stop_all().await;
}

#[tokio::test]
async fn locked_keys_are_paginated() {
    let cluster = two_ranges().await;
    cluster.write("z", "last").await;
    let txn = TxnId {
        started_at: Revision(1),
        router: 1,
    };
    let names: Vec<_> = (10..50).map(|number| format!("n{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    cluster.lock_keys(txn, "a", &[], &names).await;
    let export = cluster.export_snapshot().await;
    let (mut locked_keys, mut next) = (Vec::new(), Some(Bytes::from_static(b"m")));
    while let Some(start) = next {
        let scan = ExportScanRequest {
            snapshot_id: export.id,
            span: Span::new(start, "").unwrap(),
            max_bytes: u32::MAX,
        };
        let page: Result<ExportPage, ExportSnapshotError> = cluster
            .call(export.address("z"), method::EXPORT_SCAN, &scan)
            .await
            .unwrap();
        let page = page.unwrap();
        assert!(page.locks.len() <= 16, "{} on a page", page.locks.len());
        assert_eq!(
            page.rows.len(),
            usize::from(page.resume_key.is_none()),
            "z is on the last page"
        );
        locked_keys.extend(page.locks.into_iter().map(|holder| holder.key));
        next = page.resume_key;
    }
    assert_eq!(
        locked_keys,
        names.iter().map(|name| key(name)).collect::<Vec<_>>()
    );
    cluster.stop_all().await;
}
