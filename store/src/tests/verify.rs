//! Tests of the offline verification of a stopped store's data directory.
//!
//! An *undo row* holds the record that one change replaced, and the report counts these as
//! `changes`. A *value row* holds a large value, and must belong to a record or an undo row. An
//! *orphan* is a row outside all ranges of the store.

use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;

use super::*;
use crate::server::verify::{VerifyReport, verify_databases};
use crate::storage::engine::{Engine, WriteBatch};
use crate::storage::history::format::{UndoKind, undo_key};
use crate::storage::{engine, keys};

/// Returns a stopped store with `rows` rows in its first range.
async fn stopped_store_with_rows(rows: usize) -> Cluster {
    let mut cluster = Cluster::with_first_range(1).await;
    for row in 0..rows {
        cluster.write(&format!("k{row:03}"), "value").await;
    }
    cluster.stop(1).await;
    cluster
}

async fn verify_store(cluster: &Cluster) -> VerifyReport {
    verify_databases(cluster.members[0].dir.path(), Some(StoreId(1)), |_| {})
        .await
        .unwrap()
}

/// Writes arbitrary rows directly into the data engine.
async fn inject_rows(dir: &Path, rows: &[(Bytes, &'static [u8])]) {
    let engine = Engine::open(&dir.join("data"), engine::Options::default()).unwrap();
    let mut batch = WriteBatch::default();
    for (key, value) in rows {
        batch.put(key.clone(), Bytes::from_static(value));
    }
    engine.write(batch);
    engine.persist().await.unwrap();
    engine.close().await;
}

fn record(key: &str) -> Bytes {
    [&[keys::RECORD], key.as_bytes()].concat().into()
}

#[tokio::test]
async fn healthy_store_is_fully_read_and_unchanged() {
    let mut cluster = stopped_store_with_rows(50).await;
    let report = verify_store(&cluster).await;
    assert_eq!((report.corrupt, report.orphans), (0, 0), "{report:?}");
    assert_eq!((report.ranges, report.logs, report.records), (1, 1, 50));
    assert_eq!(report.changes, 0, "a new key replaces no record");
    assert!(report.entries >= 50 && report.outcomes > 0, "{report:?}");
    assert_eq!(
        verify_store(&cluster).await,
        report,
        "a second run gives the same report"
    );
    cluster.start(1).await;
    assert_eq!(cluster.read("k049").await.as_deref(), Some("value"));
    cluster.stop_all().await;
}

#[tokio::test]
async fn corrupt_rows_are_reported_and_the_rest_is_read() {
    let cluster = stopped_store_with_rows(10).await;
    let rows: [(Bytes, &[u8]); 3] = [
        (record("k003"), b"\x09garbage"),
        (record("k004"), b"\x01"),
        (
            Bytes::copy_from_slice(&keys::range_row(RangeId(77))),
            b"\x01",
        ),
    ];
    inject_rows(cluster.members[0].dir.path(), &rows).await;
    let report = verify_store(&cluster).await;
    assert_eq!(
        (report.corrupt, report.corruptions.len()),
        (3, 3),
        "{report:?}"
    );
    for expected in ["k003", "k004", "range 77"] {
        assert!(
            report
                .corruptions
                .iter()
                .any(|corruption| corruption.contains(expected)),
            "{report:?}"
        );
    }
    assert_eq!(report.records, 10);
}

#[tokio::test]
async fn corrupt_history_is_reported() {
    let cluster = stopped_store_with_rows(3).await;
    let undo = |name: &[u8]| undo_key(name, Revision(1 << 60), 0, UndoKind::Delete, None);
    // The first row does not decode. The second holds a record with revision 2^61, which a change
    // at revision 2^60 cannot have replaced.
    let newer = b"\x01\0\0\0\0\0\0\0\0\x20";
    let rows: [(Bytes, &[u8]); 2] = [(undo(b"k000"), b"garbage"), (undo(b"k001"), newer)];
    inject_rows(cluster.members[0].dir.path(), &rows).await;
    let report = verify_store(&cluster).await;
    assert_eq!((report.changes, report.corrupt), (2, 2), "{report:?}");
}

#[tokio::test]
async fn damaged_and_unowned_value_rows_are_reported() {
    let mut cluster = Cluster::with_first_range(1).await;
    let mut rows = Vec::new();
    // Write a large value twice, so that an undo row owns one value row and the record another.
    // Both are then overwritten with a value of the wrong length.
    for _ in 0..2 {
        cluster.write("a", &"v".repeat(2_000)).await;
        rows.push((
            keys::value_row(b"a", cluster.revision().await),
            &b"short"[..],
        ));
    }
    cluster.stop(1).await;
    assert_eq!(verify_store(&cluster).await.corrupt, 0);

    rows.push((keys::value_row(b"b", Revision(1)), b"no owner"));
    inject_rows(cluster.members[0].dir.path(), &rows).await;
    let report = verify_store(&cluster).await;
    assert_eq!(report.corrupt, 3, "{report:?}");
}

#[tokio::test]
async fn missing_file_is_reported_once() {
    let cluster = stopped_store_with_rows(10).await;
    let data = cluster.members[0].dir.path().join("data");
    // Delete one file of the data engine.
    let file = holdfast_lsm::wal::list_files(&data).unwrap().pop().unwrap();
    std::fs::remove_file(file.path).unwrap();
    let report = verify_store(&cluster).await;
    assert_eq!(report.corrupt, 1, "{report:?}");
    assert!(report.corruptions[0].contains("is missing"), "{report:?}");
}

#[tokio::test]
async fn orphan_rows_are_counted() {
    let cluster = stopped_store_with_rows(10).await;
    let dir = cluster.members[0].dir.path();
    std::fs::remove_dir_all(dir.join("data")).unwrap();
    inject_rows(dir, &[(record("k003"), b"\x09garbage")]).await;
    let report = verify_store(&cluster).await;
    assert_eq!((report.ranges, report.orphans), (0, 1), "{report:?}");
}

#[tokio::test]
async fn bit_flip_in_the_log_is_reported_without_truncation() {
    let cluster = stopped_store_with_rows(50).await;
    let dir = cluster.members[0].dir.path().join("raft");
    let wal_files = std::fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let wal_files =
        wal_files.filter(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    let active = wal_files.max().unwrap();
    let file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(&active)
        .unwrap();
    let middle = wal_end(&file) / 2;
    assert!(middle > 1_000);
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], middle).unwrap();
    let report = verify_store(&cluster).await;
    assert_eq!((report.corrupt, report.logs), (1, 0), "{report:?}");
    assert_eq!(report.records, 50, "the data is still verified");
    file.write_all_at(&byte, middle).unwrap();
    assert_eq!(verify_store(&cluster).await.corrupt, 0);
}

/// Returns the offset after the last non-zero byte, since WAL files are preallocated.
fn wal_end(file: &std::fs::File) -> u64 {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |offset| offset as u64 + 1)
}
