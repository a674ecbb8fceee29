//! Tests of building and installing Raft snapshots.
//!
//! The leader is replica 11 on store 1, and the follower is replica 12 on store 2. `workload`
//! returns entries with puts and deletes at the given log indexes. A range starts at index 5.

use holdfast_common::proto::kv::{Action, ActionKind, Txn};
use holdfast_common::proto::txn::{LockKeys, PreparedTxn, TxnId, TxnStep, TxnTimestamp};
use openraft::storage::RaftSnapshotBuilder;

use super::*;
use crate::storage::record_index::{EXPIRY_INDEX, LEASE_INDEX, keys_for_row};

/// Writes the state machine's current snapshot to a file.
async fn save_snapshot(
    machine: &mut RangeStateMachine,
    dir: &TempDir,
    name: &str,
) -> (SnapshotMeta, std::path::PathBuf) {
    let Snapshot { meta, snapshot } = machine.get_current_snapshot().await.unwrap().unwrap();
    let SnapshotData::Local(content) = snapshot else {
        panic!("expected a local snapshot")
    };
    let path = dir.path().join(name);
    let length = crate::tests::write_snapshot(content.parts(), &path);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), length);
    (meta, path)
}

#[tokio::test]
async fn installed_snapshot_reproduces_the_range() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let mut leader = bootstrap(&dirs[0], Arc::default()).await;
    apply_all(&mut leader, workload(6..=60)).await;
    apply_all(&mut leader, [membership(61, &[(11, 1), (12, 2)])]).await;
    let (meta, path) = save_snapshot(&mut leader, &dirs[2], "one").await;
    assert_eq!(meta.last_log_id, Some(LogId::new_term_index(1, 61)));
    assert_eq!(snapshot::read_header(&path).unwrap().range, RANGE);

    let host = Arc::new(MockHost::default());
    let mut follower =
        RangeStateMachine::open(identity(12, 2), engine(dirs[1].path()), host.clone())
            .await
            .unwrap();
    follower
        .install_snapshot(&meta, SnapshotData::Staged(path.clone()))
        .await
        .unwrap();
    assert!(!path.exists(), "the file is removed after the install");
    assert_eq!(*host.events.lock(), ["changed 5"]);
    assert_same_range(&leader, &follower).await;

    // Both replicas continue identically. A second snapshot over older data removes the keys that
    // the range no longer owns.
    apply_all(&mut leader, workload(62..=70)).await;
    apply_all(&mut follower, workload(62..=70)).await;
    assert_same_range(&leader, &follower).await;
    apply_all(&mut leader, workload(71..=90)).await;
    apply_all(&mut leader, [split_two_replicas(91, "key/20")]).await;
    let (meta, path) = save_snapshot(&mut leader, &dirs[2], "two").await;
    follower
        .install_snapshot(&meta, SnapshotData::Staged(path))
        .await
        .unwrap();
    assert_same_range(&leader, &follower).await;
    assert!(
        user_keys(&follower.engine)
            .await
            .iter()
            .all(|key| key.as_str() < "key/20"),
        "keys past the new end are deleted"
    );
    assert!(
        user_keys(&leader.engine)
            .await
            .iter()
            .any(|key| key.as_str() > "key/20")
    );
}

#[tokio::test]
async fn snapshot_carries_the_version_and_an_older_binary_refuses_it() {
    let dirs = [(); 4].map(|()| TempDir::new().unwrap());
    let later = ClusterVersion(9, 0);
    let newer = Arc::new(MockHost {
        newest: Some(later),
        ..MockHost::default()
    });
    let mut leader = bootstrap(&dirs[0], newer.clone()).await;
    // Any entry that is encoded for a later cluster version raises the range to that version.
    let stamped = types::Command(Command::Unfreeze { bounds: 0 }.encode(later));
    let entries = [
        entry(6, Payload::Normal(stamped)),
        membership(7, &[(11, 1), (12, 2)]),
    ];
    apply_all(&mut leader, entries).await;

    for (dir, host, expected) in [
        (&dirs[1], newer, Some(later)),
        (&dirs[2], Arc::default(), None),
    ] {
        let (meta, path) = save_snapshot(&mut leader, &dirs[3], "snapshot").await;
        let mut follower = RangeStateMachine::open(identity(12, 2), engine(dir.path()), host)
            .await
            .unwrap();
        let result = follower
            .install_snapshot(&meta, SnapshotData::Staged(path))
            .await;
        assert_eq!(result.is_ok(), expected.is_some());
        assert_eq!(follower.shared().get().version, expected);
        let stored = follower.engine.get(&keys::range_row(RANGE)).unwrap();
        assert_eq!(stored.is_some(), expected.is_some());
    }

    let older = Arc::new(MockHost::default());
    let reopened = RangeStateMachine::open(identity(11, 1), leader.engine.clone(), older).await;
    assert!(matches!(reopened, Err(OpenError::Version(_))));
}

fn split_two_replicas(index: u64, at: &str) -> Entry {
    let at = Key::new(at.to_owned()).unwrap();
    let replicas = vec![(StoreId(1), ReplicaId(21)), (StoreId(2), ReplicaId(22))];
    command(
        index,
        &Command::Split(Split {
            bounds: 1,
            at,
            right: RangeId(6),
            replicas,
            right_size: 10,
            right_keys: 1,
        }),
    )
}

/// Checks that two replicas have the same state, records and recorded write outcomes, and that the
/// expiry and lease indexes of `b` match its records.
async fn assert_same_range(a: &RangeStateMachine, b: &RangeStateMachine) {
    let one = a.state.as_ref().unwrap();
    let two = b.state.as_ref().unwrap();
    assert_eq!(
        RangeState {
            identity: two.identity,
            ..one.clone()
        },
        *two
    );
    assert_eq!((a.applied, &a.membership), (b.applied, &b.membership));
    let a_view = a.engine.snapshot().await.unwrap();
    let b_view = b.engine.snapshot().await.unwrap();
    let records = b_view
        .rows(&keys::records(&Span::everything()))
        .map(Result::unwrap);
    let expected = records
        .flat_map(|(key, row)| Vec::from_iter(keys_for_row(&key, &row).map(|it| it.to_vec())));
    let indexed = b_view
        .rows(&EXPIRY_INDEX.all())
        .chain(b_view.rows(&LEASE_INDEX.all()))
        .map(|row| row.unwrap().0.to_vec());
    assert_eq!(BTreeSet::from_iter(indexed), BTreeSet::from_iter(expected));
    for interval in [
        keys::records(&one.descriptor.span),
        keys::all_outcomes(RANGE),
    ] {
        let all =
            |view: &EngineSnapshot| view.rows(&interval).collect::<Result<Vec<_>, _>>().unwrap();
        assert_eq!(all(&a_view), all(&b_view));
        for (key, value) in all(&a_view) {
            assert_eq!(
                b.engine.get(&key).unwrap(),
                Some(value),
                "point read disagrees with the scan"
            );
        }
    }
}

#[tokio::test]
async fn snapshot_is_a_point_in_time_view() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let mut machine = bootstrap(&dirs[0], Arc::default()).await;
    apply_all(&mut machine, workload(6..=20)).await;
    let Snapshot { meta, snapshot } = machine.get_current_snapshot().await.unwrap().unwrap();
    apply_all(&mut machine, workload(21..=40)).await;
    let SnapshotData::Local(content) = snapshot else {
        panic!("expected a local snapshot")
    };
    let path = dirs[1].path().join("snapshot");
    crate::tests::write_snapshot(content.parts(), &path);
    let (header, _) = snapshot::verify(&path).unwrap();
    assert_eq!(header.row.applied, meta.last_log_id);
    assert_eq!(header.row.applied, Some(LogId::new_term_index(1, 20)));
    let mut builder = machine.get_snapshot_builder().await;
    assert_eq!(
        builder.build_snapshot().await.unwrap().meta.last_log_id,
        Some(LogId::new_term_index(1, 40))
    );
}

#[tokio::test]
async fn rejected_snapshot_changes_nothing() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let mut leader = bootstrap(&dirs[0], Arc::default()).await;
    apply_all(&mut leader, workload(6..=20)).await;
    let host = Arc::new(MockHost::default());
    let mut follower =
        RangeStateMachine::open(identity(12, 2), engine(dirs[1].path()), host.clone())
            .await
            .unwrap();
    let (meta, path) = save_snapshot(&mut leader, &dirs[2], "good").await;

    // Three installs fail: one overlaps another local replica, one has metadata that differs from
    // the file, and one has a flipped bit.
    *host.overlapping.lock() = Some(RangeId(9));
    let error = follower
        .install_snapshot(&meta, SnapshotData::Staged(path.clone()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
    assert!(path.exists(), "the file is kept for a retry");
    *host.overlapping.lock() = None;

    let other = SnapshotMeta {
        last_log_id: Some(LogId::new_term_index(1, 19)),
        ..meta.clone()
    };
    let error = follower
        .install_snapshot(&other, SnapshotData::Staged(path.clone()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);

    let mut corrupt = std::fs::read(&path).unwrap();
    let at = corrupt.len() - 60;
    corrupt[at] ^= 1;
    let bad = dirs[2].path().join("bad");
    std::fs::write(&bad, corrupt).unwrap();
    let error = follower
        .install_snapshot(&meta, SnapshotData::Staged(bad))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);

    let remaining = rows(&follower.engine).await;
    assert!(
        remaining.iter().all(|(key, _)| key[0] == keys::INGESTION),
        "{remaining:?}"
    );
    // Only the intent of an unfinished SST ingestion may remain. A crash now leaves that row and
    // unreferenced SSTs, which the engine removes on open.
    let crash_dir = crash_copy(&follower.engine, dirs[1].path()).await;
    assert_eq!(rows(&engine(crash_dir.path())).await, []);
    follower
        .install_snapshot(&meta, SnapshotData::Staged(path))
        .await
        .unwrap();
    assert_same_range(&leader, &follower).await;
}

#[tokio::test]
async fn snapshot_install_survives_a_crash() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let mut leader = bootstrap(&dirs[0], Arc::default()).await;
    apply_all(&mut leader, workload(6..=20)).await;
    let mut follower = RangeStateMachine::open(
        identity(12, 2),
        engine(dirs[1].path()),
        Arc::new(MockHost::default()),
    )
    .await
    .unwrap();
    let (meta, path) = save_snapshot(&mut leader, &dirs[2], "one").await;
    follower
        .install_snapshot(&meta, SnapshotData::Staged(path))
        .await
        .unwrap();
    // Truncate the WAL, so that only data made durable by the install itself survives.
    let crash_dir = crash_image(dirs[1].path());
    for wal_file in std::fs::read_dir(crash_dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if wal_file
            .extension()
            .is_some_and(|extension| extension == "jnl")
        {
            let empty = std::fs::File::create(&wal_file).unwrap();
            empty.set_len(0).unwrap();
        }
    }
    let reopened = RangeStateMachine::open(
        identity(12, 2),
        engine(crash_dir.path()),
        Arc::new(MockHost::default()),
    )
    .await
    .unwrap();
    assert_same_range(&leader, &reopened).await;
}

/// Returns an entry that locks a key for one transaction, and commits another that has a remaining
/// write in another range.
fn lock_and_commit_entry(index: u64) -> Entry {
    let key = |name: &str| Key::new(name.to_owned()).unwrap();
    let id = |router| TxnId {
        started_at: TxnTimestamp(1),
        router,
    };
    let lock = LockKeys {
        txn: id(1),
        anchor: key("a"),
        conditions: Vec::new(),
        reads: Vec::new(),
        writes: vec![key("m")],
        spans: Vec::new(),
        grace_ms: 0,
        wait: false,
        leases: Default::default(),
    };
    let prepared = PreparedTxn {
        txn: id(2),
        first_locked_key: key("n"),
        conditions_met: true,
    };
    let delete = Action {
        key: key("n"),
        kind: ActionKind::DeleteSpan {
            end: "z".into(),
            lease: LeaseId::NONE,
            is_expiry: false,
        },
    };
    let txn = Txn {
        conditions: Vec::new(),
        then: vec![delete],
        otherwise: Vec::new(),
    };
    let writes = vec![
        Write {
            session: SessionId::NONE,
            ..write(0, "m", Mutation::Step(TxnStep::Lock(Box::new(lock))))
        },
        Write {
            condition: Condition::Prepared(Box::new(prepared)),
            ..write(1, "n", Mutation::Txn(Box::new(txn)))
        },
    ];
    let header = header(index, index);
    command(index, &Command::Writes { header, writes })
}

async fn count_txn_rows(engine: &Engine) -> usize {
    let rows = rows(engine).await;
    let tags = rows.iter().map(|(key, _)| key[0]);
    tags.filter(|tag| [keys::LOCK, keys::DECISION].contains(tag))
        .count()
}

#[tokio::test]
async fn locks_and_decisions_follow_the_range() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let host = MockHost {
        superseded: [RangeId(6)].into(),
        ..MockHost::default()
    };
    let mut leader = bootstrap(&dirs[0], Arc::new(host)).await;
    apply_all(
        &mut leader,
        [membership(6, &[(11, 1), (12, 2)]), lock_and_commit_entry(7)],
    )
    .await;
    assert_eq!(count_txn_rows(&leader.engine).await, 2);

    let crash_dir = crash_copy(&leader.engine, dirs[0].path()).await;
    let reopened = RangeStateMachine::open(
        identity(11, 1),
        engine(crash_dir.path()),
        Arc::new(MockHost::default()),
    );
    assert_eq!(reopened.await.unwrap().state, leader.state);

    let (meta, path) = save_snapshot(&mut leader, &dirs[2], "one").await;
    let mut follower = RangeStateMachine::open(
        identity(12, 2),
        engine(dirs[1].path()),
        Arc::new(MockHost::default()),
    )
    .await
    .unwrap();
    follower
        .install_snapshot(&meta, SnapshotData::Staged(path))
        .await
        .unwrap();
    assert_same_range(&leader, &follower).await;

    // The lock and the decision are in the right half. The mock host reports that range as
    // superseded, so the split does not create it on this store, and its rows must be deleted.
    apply_all(&mut leader, [split_two_replicas(8, "c")]).await;
    assert_eq!(count_txn_rows(&leader.engine).await, 0);
}
