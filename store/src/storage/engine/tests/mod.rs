//! Tests of the data engine: visibility of writes, snapshots, ingestion and crashes.
//!
//! A write first enters the in-memory *overlay*, and is committed to the database later. Taking a
//! snapshot forces that commit without an fsync, and `persist` also syncs it. An *ingest*
//! atomically replaces all rows in some intervals. Keys that start with the byte 2 have the tag of
//! user records.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_lsm::wal;
use tempfile::TempDir;

use super::*;
use crate::storage::corruption::Corruption;
use crate::storage::keys::Interval;
use crate::tests::kill::crash_image;

fn open(dir: &TempDir) -> Engine {
    Engine::open(
        dir.path(),
        Options {
            cache_bytes: 1 << 20,
            ..Options::default()
        },
    )
    .unwrap()
}

fn batch(rows: &[(&str, Option<&str>)]) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for (key, value) in rows {
        match value {
            Some(value) => batch.put(bytes(key), bytes(value)),
            None => batch.delete(bytes(key)),
        }
    }
    batch
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn interval(start: &str, end: &str) -> Interval {
    Interval {
        start: bytes(start),
        end: bytes(end),
    }
}

fn texts(rows: RowIter) -> Vec<(String, String)> {
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    rows.map(|row| row.map(|(key, value)| (text(key), text(value))).unwrap())
        .collect()
}

#[tokio::test]
async fn writes_are_immediately_visible_and_survive_reopen() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[("a", Some("1")), ("b", Some("1"))]));
    engine.write(batch(&[("a", Some("2")), ("b", None)]));
    assert_eq!(engine.get(b"a").unwrap(), Some(bytes("2")));
    assert_eq!(engine.get(b"b").unwrap(), None);
    assert_eq!(
        texts(engine.snapshot().await.unwrap().range(b"\x01", b"z")),
        [("a".into(), "2".into())]
    );
    assert_eq!(
        engine.pressure().overlay_bytes,
        0,
        "the snapshot forced a commit"
    );
    assert_eq!(
        engine.get(b"a").unwrap(),
        Some(bytes("2")),
        "the database has the same value"
    );
    engine.write(batch(&[("c", Some("3"))]));
    engine.close().await;

    let engine = open(&dir);
    assert_eq!(
        texts(engine.snapshot().await.unwrap().range(b"\x01", b"z")),
        [("a".into(), "2".into()), ("c".into(), "3".into())]
    );
}

#[tokio::test]
async fn snapshot_ignores_later_writes() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[
        ("a", Some("1")),
        ("b", Some("1")),
        ("c", Some("1")),
    ]));
    let snapshot = engine.snapshot().await.unwrap();
    engine.write(batch(&[("a", Some("2")), ("b", None)]));
    engine.persist().await.unwrap();
    assert_eq!(snapshot.get(b"a").unwrap(), Some(bytes("1")));
    assert_eq!(
        texts(snapshot.range(b"a", b"c")),
        [("a".into(), "1".into()), ("b".into(), "1".into())]
    );
    let reversed: Vec<_> = snapshot
        .range(b"a", b"z")
        .rev()
        .map(|row| row.unwrap().0)
        .collect();
    assert_eq!(reversed, [bytes("c"), bytes("b"), bytes("a")]);
    assert_eq!(
        texts(snapshot.range(b"z", b"a")),
        [],
        "an inverted interval is empty"
    );
}

#[tokio::test]
async fn ingest_invalidates_cached_rows() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[
        ("\u{2}a", Some("1")),
        ("\u{2}b", Some("1")),
        ("\u{2}z", Some("1")),
    ]));
    engine.persist().await.unwrap();
    let intervals = vec![interval("\u{2}a", "\u{2}c")];
    engine
        .ingest(IngestRequest {
            intervals,
            rows: rows(&[("\u{2}a", "2")]),
        })
        .await
        .unwrap();
    assert_eq!(engine.get(b"\x02a").unwrap(), Some(bytes("2")));
    assert_eq!(engine.get(b"\x02b").unwrap(), None);
    assert_eq!(engine.get(b"\x02z").unwrap(), Some(bytes("1")));
}

/// Stops the readers even if the writer panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// A writer increments two keys in each batch. Point reads must never see a counter missing or
/// decreasing, and snapshots must never see the two differ.
#[test]
fn reads_are_monotonic_across_overlay_and_database() {
    const ROUNDS: u64 = 20_000;
    let dir = TempDir::new().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    let engine = open(&dir);
    let count =
        |value: Option<Bytes>| u64::from_be_bytes(value.expect("missing")[..].try_into().unwrap());
    let put = |batch: &mut WriteBatch, key: &str, count: u64| {
        batch.put(bytes(key), Bytes::copy_from_slice(&count.to_be_bytes()));
    };
    let step = |index: u64| {
        let mut batch = WriteBatch::default();
        put(&mut batch, "\u{2}left", index);
        put(&mut batch, "\u{2}right", index);
        batch
    };
    engine.write(step(0));
    let done = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for key in ["\u{2}left", "\u{2}right"] {
            let engine = engine.clone();
            let done = &done;
            let written = &written;
            scope.spawn(move || {
                while !done.load(Ordering::Acquire) {
                    let minimum = written.load(Ordering::Acquire);
                    let value = count(engine.get(key.as_bytes()).unwrap());
                    assert!(value >= minimum, "{value} after {minimum} was written");
                }
            });
        }
        let reader = engine.clone();
        let done = &done;
        let written = &written;
        let handle = runtime.handle().clone();
        scope.spawn(move || {
            while !done.load(Ordering::Acquire) {
                let minimum = written.load(Ordering::Acquire);
                let snapshot = handle.block_on(reader.snapshot()).unwrap();
                let crashed = count(snapshot.get(b"\x02left").unwrap());
                let right = count(snapshot.get(b"\x02right").unwrap());
                assert_eq!(crashed, right, "torn snapshot");
                assert!(
                    crashed >= minimum,
                    "snapshot has {crashed} after {minimum} was written"
                );
            }
        });
        let _done = SetOnDrop(done);
        for index in 1..=ROUNDS {
            engine.write(step(index));
            written.store(index, Ordering::Release);
        }
    });
    runtime.block_on(engine.close());
}

#[tokio::test]
async fn crash_leaves_whole_batches_in_order() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for index in 0..5_000u32 {
        let mut batch = WriteBatch::default();
        batch.put(bytes(&format!("row/{index:05}")), bytes("x"));
        batch.put(bytes("applied"), bytes(&index.to_string()));
        engine.write(batch);
        if index % 1_000 == 999 {
            // Copy only between commits: copying files during a write could produce a state that no
            // crash leaves.
            drop(engine.snapshot().await.unwrap());
            let crashed = crash_image(dir.path());
            let reopened = open(&crashed);
            let applied: usize = std::str::from_utf8(&reopened.get(b"applied").unwrap().unwrap())
                .unwrap()
                .parse()
                .unwrap();
            let rows = reopened
                .snapshot()
                .await
                .unwrap()
                .range(b"row/", b"row0")
                .count();
            assert_eq!(rows, applied + 1, "the applied index matches the rows");
            assert_eq!(applied, index as usize, "committed writes survive");
        }
    }
}

/// The WAL writes a large batch in chunks and syncs between them.
#[tokio::test]
async fn crash_leaves_a_large_batch_whole() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let rows: Vec<_> = (0..300)
        .map(|index| (format!("row/{index:03}"), "v".repeat(index * 977 % 30_000)))
        .collect();
    let mut batch = WriteBatch::default();
    for (key, value) in &rows {
        batch.put(bytes(key), bytes(value));
    }
    engine.write(batch);
    drop(engine.snapshot().await.unwrap());
    let crashed = crash_image(dir.path());
    assert!(
        texts(
            open(&crashed)
                .snapshot()
                .await
                .unwrap()
                .range(b"row/", b"row0")
        ) == rows
    );
}

#[tokio::test]
async fn admit_applies_backpressure() {
    let dir = TempDir::new().unwrap();
    let engine = Engine::open(
        dir.path(),
        Options {
            overlay_bytes: 64 << 10,
            ..Options::default()
        },
    )
    .unwrap();
    let value = "v".repeat(10_000);
    for index in 0..500 {
        engine.admit().await;
        assert!(engine.pressure().overlay_bytes <= 64 << 10);
        engine.write(batch(&[(&format!("{index:03}"), Some(&value))]));
    }
    assert_eq!(
        engine
            .snapshot()
            .await
            .unwrap()
            .range(b"\x01", b"z")
            .count(),
        500
    );
}

#[tokio::test]
async fn closed_engine_returns_closed_errors() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let other = engine.clone();
    engine.write(batch(&[("a", Some("1"))]));
    engine.close().await;
    assert!(matches!(other.snapshot().await, Err(Error::Closed)));
    assert!(matches!(other.persist().await, Err(Error::Closed)));
    other.admit().await;
    assert!(
        other.failure().borrow().is_none(),
        "closing is not a failure"
    );
    assert!(matches!(
        Engine::open(dir.path(), Options::default()),
        Err(OpenError::Wal(wal::OpenError::Locked { .. }))
    ));
}

#[tokio::test]
async fn dropped_engine_commits_and_unlocks_the_directory() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[("a", Some("1"))]));
    drop(engine);
    let engine = loop {
        match Engine::open(dir.path(), Options::default()) {
            Ok(engine) => break engine,
            Err(OpenError::Wal(wal::OpenError::Locked { .. })) => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(engine.get(b"a").unwrap(), Some(bytes("1")));
}

fn rows(rows: &[(&str, &str)]) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes), Error>> + Send> {
    let rows: Vec<_> = rows
        .iter()
        .map(|(key, value)| Ok((bytes(key), bytes(value))))
        .collect();
    Box::new(rows.into_iter())
}

#[tokio::test]
async fn ingest_changes_only_its_intervals() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[
        ("a", Some("1")),
        ("c", Some("1")),
        ("d", Some("1")),
        ("m", Some("1")),
        ("z", Some("1")),
    ]));
    let before = engine.snapshot().await.unwrap();
    let intervals = vec![interval("b", "e"), interval("m", "p")];
    engine
        .ingest(IngestRequest {
            intervals,
            rows: rows(&[("b", "2"), ("d", "2"), ("n", "2")]),
        })
        .await
        .unwrap();
    let expected = [("a", "1"), ("b", "2"), ("d", "2"), ("n", "2"), ("z", "1")];
    let expected = expected.map(|(key, value)| (key.to_string(), value.to_string()));
    assert_eq!(
        texts(engine.snapshot().await.unwrap().range(b"\x01", b"~")),
        expected
    );
    assert_eq!(engine.get(b"c").unwrap(), None);
    assert_eq!(
        texts(before.range(b"\x01", b"~")).len(),
        5,
        "an earlier snapshot is unaffected"
    );
    assert_eq!(before.get(b"c").unwrap(), Some(bytes("1")));

    let crashed = crash_image(dir.path());
    let reopened = open(&crashed);
    assert_eq!(
        texts(reopened.snapshot().await.unwrap().range(b"\x01", b"~")),
        expected,
        "the ingest is durable when it returns"
    );
    engine.write(batch(&[("b", Some("3"))]));
    assert_eq!(
        engine.get(b"b").unwrap(),
        Some(bytes("3")),
        "later writes win"
    );
}

#[tokio::test]
async fn invalid_ingest_changes_nothing() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[("a", Some("1")), ("b", Some("1"))]));
    let broken =
        rows(&[("a", "2")]).chain(std::iter::once(Err(
            Corruption::new("test", "on purpose").into()
        )));
    for (name, intervals, rows) in [
        (
            "unordered rows",
            vec![interval("a", "z")],
            rows(&[("c", "2"), ("b", "2")]),
        ),
        (
            "duplicate row",
            vec![interval("a", "z")],
            rows(&[("c", "2"), ("c", "2")]),
        ),
        (
            "row outside the intervals",
            vec![interval("a", "c")],
            rows(&[("c", "2")]),
        ),
        (
            "overlapping intervals",
            vec![interval("a", "c"), interval("b", "d")],
            rows(&[("a", "2")]),
        ),
        ("corrupt source", vec![interval("a", "z")], Box::new(broken)),
    ] {
        assert!(
            engine
                .ingest(IngestRequest { intervals, rows })
                .await
                .is_err(),
            "{name}"
        );
        let snapshot = engine.snapshot().await.unwrap();
        assert_eq!(
            texts(snapshot.range(b"\x01", b"z")),
            [("a".into(), "1".into()), ("b".into(), "1".into())],
            "{name}"
        );
    }
}

#[tokio::test]
async fn writes_to_other_keys_continue_during_ingest() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let writer = engine.clone();
    let done = Arc::new(AtomicBool::new(false));
    let stop = done.clone();
    let runtime = tokio::runtime::Handle::current();
    let writing = tokio::task::spawn_blocking(move || {
        let mut index = 0u64;
        while !stop.load(Ordering::Acquire) {
            // Without backpressure the writer outruns the disk, and the requests below queue behind
            // a growing backlog.
            runtime.block_on(writer.admit());
            index += 1;
            writer.write(batch(&[("other", Some(&index.to_string()))]));
            assert_eq!(
                writer.get(b"other").unwrap(),
                Some(bytes(&index.to_string()))
            );
        }
        index
    });
    for round in 0..5 {
        let new: Vec<_> = (0..2_000)
            .map(|index| Ok((bytes(&format!("row/{index:05}")), bytes(&round.to_string()))))
            .collect();
        let rows = Box::new(new.into_iter());
        engine
            .ingest(IngestRequest {
                intervals: vec![interval("row/", "row0")],
                rows,
            })
            .await
            .unwrap();
        let snapshot = engine.snapshot().await.unwrap();
        assert!(
            texts(snapshot.range(b"row/", b"row0"))
                .iter()
                .all(|(_, value)| *value == round.to_string())
        );
    }
    done.store(true, Ordering::Release);
    let last = writing.await.unwrap();
    engine.persist().await.unwrap();
    let crashed = crash_image(dir.path());
    assert_eq!(
        open(&crashed).get(b"other").unwrap(),
        Some(bytes(&last.to_string()))
    );
}

/// Returns the path of a database's active WAL file.
fn active_wal(dir: &TempDir) -> std::path::PathBuf {
    let files = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "jnl"))
        .max()
        .unwrap()
}

/// Returns the offset of `text` in a file.
fn position(file: &Path, text: &str) -> usize {
    let content = std::fs::read(file).unwrap();
    content
        .windows(text.len())
        .position(|window| window == text.as_bytes())
        .unwrap()
}

fn overwrite(file: &Path, index: usize) {
    let mut content = std::fs::read(file).unwrap();
    content[index..index + 4].fill(0);
    std::fs::write(file, content).unwrap();
}

#[tokio::test]
async fn lost_synced_writes_fail_open_but_unsynced_are_dropped() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for text in ["first", "second", "third"] {
        engine.write(batch(&[(text, Some(&format!("value of {text}")))]));
        engine.persist().await.unwrap();
    }
    for text in ["fourth", "fifth"] {
        engine.write(batch(&[(text, Some(&format!("value of {text}")))]));
        drop(engine.snapshot().await.unwrap());
    }
    // The loss of a synced batch is corruption. Two things show that the second batch was synced:
    // the `acknowledged` file, and the marker row in the fourth batch, which records that the third
    // was synced. A power failure can leave the file out of date, so invalidate it to check that
    // the marker is enough.
    let corrupted = crash_image(dir.path());
    overwrite(&corrupted.path().join("acknowledged"), 8);
    let wal = active_wal(&corrupted);
    overwrite(&wal, position(&wal, "value of second"));
    let result = Engine::open(corrupted.path(), Options::default());
    assert!(matches!(
        result,
        Err(OpenError::Wal(wal::OpenError::Corrupt { .. }))
    ));

    // A power failure may lose the fourth batch and keep the fifth, since neither was synced.
    let torn = crash_image(dir.path());
    let wal = active_wal(&torn);
    overwrite(&wal, position(&wal, "value of fourth"));
    let snapshot = open(&torn).snapshot().await.unwrap();
    let keys: Vec<_> = texts(snapshot.range(b"\x01", b"z"))
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    assert_eq!(keys, ["first", "second", "third"]);
}

#[tokio::test]
async fn prefetched_rows_are_served_from_the_block_cache() {
    let dir = TempDir::new().unwrap();
    let keys: Vec<Bytes> = (0..500).map(|key| bytes(&format!("{key:04}"))).collect();
    let value = bytes(&"x".repeat(1_000));
    let engine = open(&dir);
    let mut batch = WriteBatch::default();
    for key in &keys {
        batch.put(key.clone(), value.clone());
    }
    engine.write(batch);
    engine.persist().await.unwrap();
    engine.0.shared.db.flush().unwrap();
    engine.close().await;

    let engine = open(&dir);
    // Each call returns the blocks that were loaded since the previous one.
    let loaded = || engine.0.shared.db.take_io().blocks_loaded;
    loaded();
    let (even, odd): (Vec<_>, Vec<_>) = keys.iter().cloned().partition(|key| key[3] % 2 == 0);
    futures::future::join(engine.prefetch(even, true), engine.prefetch(odd, false)).await;
    assert!(loaded() > 20, "the prefetch loaded blocks from the SST");
    for key in &keys {
        assert_eq!(engine.get(key).unwrap(), Some(value.clone()));
    }
    assert_eq!(loaded(), 0, "the reads loaded no blocks");
}

#[tokio::test]
async fn memtable_size_follows_the_latest_open_options() {
    let dir = TempDir::new().unwrap();
    let value = "v".repeat(1 << 20);
    for (memtable_bytes, is_flushed) in [(64 << 20, false), (2 << 20, true)] {
        let options = Options {
            memtable_bytes,
            ..Options::default()
        };
        let engine = Engine::open(dir.path(), options).unwrap();
        engine.write(batch(&[
            ("a", Some(&value)),
            ("b", Some(&value)),
            ("c", Some(&value)),
        ]));
        let shared = engine.0.shared.clone();
        engine.close().await;
        let stats = shared.db.stats();
        let written = stats.files + stats.full_memtables;
        assert_eq!(written > 0, is_flushed, "with {memtable_bytes} bytes");
    }
}

mod cursor;
mod large_values;
mod model;
