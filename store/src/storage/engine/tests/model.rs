//! Flushes, compactions, ingestions and restarts, checked against a model.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use tokio::runtime::Builder;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    /// Keys to put (true) or delete (false).
    Write(Vec<(u8, bool)>),
    Flush,
    /// Ingests an SST that replaces the rows between two keys with a single row.
    Ingest(u8, u8),
    /// Compacts to reclaim the space of deleted rows.
    Compact,
    /// Opens a snapshot that stays open for some later events.
    Snapshot,
    Reopen,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => vec((0u8..24, any::<bool>()), 1..12).prop_map(Event::Write),
        4 => Just(Event::Flush),
        2 => (0u8..24, 1u8..12).prop_map(|(key, count)| Event::Ingest(key, key + count)),
        4 => Just(Event::Compact),
        2 => Just(Event::Snapshot),
        1 => Just(Event::Reopen),
    ]
}

type Model = BTreeMap<String, String>;

fn assert_matches_model(snapshot: &EngineSnapshot, model: &Model) {
    let expected: Vec<_> = model.clone().into_iter().collect();
    assert_eq!(texts(snapshot.range(b"\x01", b"z")), expected);
    for key in 0..24 {
        let key = name(key);
        let value = snapshot.get(key.as_bytes()).unwrap();
        assert_eq!(value, model.get(&key).map(|value| bytes(value)), "{key}");
    }
}

fn name(key: u8) -> String {
    format!("k{key:02}")
}

async fn flush(engine: &Engine) {
    engine.persist().await.unwrap();
    assert!(engine.0.shared.db.flush().unwrap());
}

async fn run_events(events: Vec<Event>) {
    let dir = TempDir::new().unwrap();
    let mut engine = open(&dir);
    let mut model = Model::new();
    let mut snapshots = Vec::new();
    for (step, event) in events.into_iter().enumerate() {
        match event {
            Event::Write(rows) => {
                let mut batch = WriteBatch::default();
                for (key, is_put) in rows {
                    let (key, value) = (name(key), step.to_string());
                    if is_put {
                        batch.put(bytes(&key), bytes(&value));
                        model.insert(key, value);
                    } else {
                        batch.delete(bytes(&key));
                        model.remove(&key);
                    }
                }
                engine.write(batch);
            }
            Event::Flush => flush(&engine).await,
            Event::Ingest(start, end) => {
                let start = name(start);
                let end = name(end);
                let value = step.to_string();
                let request = IngestRequest {
                    intervals: vec![interval(&start, &end)],
                    rows: rows(&[(&start, &value)]),
                };
                engine.ingest(request).await.unwrap();
                model.retain(|key, _| *key < start || *key >= end);
                model.insert(start, value);
            }
            Event::Compact => assert!(engine.reclaim_space(ReclaimMode::Manual).await),
            Event::Snapshot => {
                snapshots.push((engine.snapshot().await.unwrap(), model.clone()));
                if snapshots.len() > 3 {
                    snapshots.remove(0);
                }
            }
            Event::Reopen => {
                snapshots.clear();
                engine.close().await;
                engine = open(&dir);
            }
        }
        snapshots
            .iter()
            .for_each(|(snapshot, expected)| assert_matches_model(snapshot, expected));
        assert_matches_model(&engine.snapshot().await.unwrap(), &model);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]
    #[test]
    fn engine_matches_the_model(events in vec(any_event(), 1..48)) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run_events(events));
    }
}

/// An ingest writes SSTs directly, so the WAL still has the original rows and no record of it.
/// Replaying the WAL after a crash must not bring them back.
#[tokio::test]
async fn replaced_rows_do_not_reappear_after_a_crash() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[("a", Some("1")), ("b", Some("1"))]));
    flush(&engine).await;
    let request = IngestRequest {
        intervals: vec![interval("a", "c")],
        rows: rows(&[("b", "2")]),
    };
    engine.ingest(request).await.unwrap();
    assert!(engine.reclaim_space(ReclaimMode::Manual).await);
    let crashed = crash_image(dir.path());
    let snapshot = open(&crashed).snapshot().await.unwrap();
    assert_eq!(
        texts(snapshot.range(b"\x01", b"z")),
        [("b".into(), "2".into())]
    );
}

#[tokio::test]
async fn ingest_drops_its_engine_handle_before_returning() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for _ in 0..24 {
        let request = IngestRequest {
            intervals: vec![interval("a", "c")],
            rows: rows(&[("b", "2")]),
        };
        engine.ingest(request).await.unwrap();
        assert_eq!(Arc::strong_count(&engine.0), 1);
    }
}
