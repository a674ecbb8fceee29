//! Tests of cursors and the cache of empty spans.
//!
//! A cursor scans an engine snapshot in bounded steps, so it also returns deleted keys, without a
//! value. It records a long run of them as an *empty span*, which later cursors skip. A wrong span
//! would hide live rows, so random events are checked against a model.

use std::collections::BTreeMap;
use std::ops::Range;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use tokio::runtime::Builder;

use super::*;

const KEYS: usize = 40;

/// Odd keys are the immediate successors of even ones, which exposes errors in bounds.
fn name(key: usize) -> String {
    format!("k{:05}{}", key / 2, "\0".repeat(key % 2))
}

#[derive(Clone, Debug)]
enum Event {
    /// Puts the keys this many times, in separate commits.
    Put(Range<usize>, usize),
    Delete(Range<usize>),
    /// Replaces the keys with the one in their middle.
    Ingest(Range<usize>),
    Flush,
    Compact,
    /// Opens a cursor, possibly in reverse, on the snapshot after any earlier event.
    Open(Index, Range<usize>, bool),
    /// Advances an open cursor by some steps.
    Advance(Index, usize),
    /// Scans the latest snapshot, possibly in reverse.
    Scan(bool),
}

fn any_event() -> impl Strategy<Value = Event> {
    let keys =
        |most: usize| (0..KEYS, 1..=most).prop_map(|(key, count)| key..KEYS.min(key + count));
    prop_oneof![
        4 => keys(2).prop_map(|keys| Event::Put(keys, 1)),
        2 => keys(KEYS).prop_map(|keys| Event::Put(keys, 1)),
        1 => keys(2).prop_map(|keys| Event::Put(keys, 20)),
        6 => keys(KEYS).prop_map(Event::Delete),
        2 => keys(12).prop_map(Event::Ingest),
        1 => prop_oneof![3 => Just(Event::Flush), 1 => Just(Event::Compact)],
        6 => (any::<Index>(), keys(KEYS), any::<bool>())
            .prop_map(|(snapshot, keys, reverse)| Event::Open(snapshot, keys, reverse)),
        8 => (any::<Index>(), 1..KEYS).prop_map(|(cursor, steps)| Event::Advance(cursor, steps)),
        6 => any::<bool>().prop_map(Event::Scan),
    ]
}

type Model = BTreeMap<usize, Bytes>;

/// A cursor and the rows that it has yet to return, the next one last.
struct CheckedCursor(Cursor, Vec<(Bytes, Bytes)>);

impl CheckedCursor {
    fn new((snapshot, model): &(EngineSnapshot, Model), keys: Range<usize>, reverse: bool) -> Self {
        let interval = interval(&name(keys.start), &name(keys.end));
        let rows = model
            .range(keys)
            .map(|(key, value)| (name(*key).into(), value.clone()));
        let rows = if reverse {
            rows.collect()
        } else {
            rows.rev().collect()
        };
        Self(Cursor::new(snapshot, interval, reverse), rows)
    }

    /// Returns the cursor unless it has reached its end.
    fn advance(mut self, steps: usize) -> Option<Self> {
        for _ in 0..steps {
            let Some(next) = self.0.next().transpose().unwrap() else {
                assert_eq!(self.1.len(), 0, "rows are missing");
                return None;
            };
            if let Some(value) = next.value {
                assert!(self.1.pop() == Some((next.key, value)), "wrong row");
            }
        }
        Some(self)
    }
}

fn write(engine: &Engine, keys: Range<usize>, value: Option<&Bytes>) {
    let mut batch = WriteBatch::default();
    for key in keys.map(name) {
        match value {
            Some(value) => batch.put(key, value.clone()),
            None => batch.delete(key),
        }
    }
    engine.write(batch);
}

async fn run_events(events: Vec<Event>) {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let mut model = Model::new();
    let mut history = Vec::new();
    let mut cursors = Vec::new();
    let prelude = [Event::Put(0..KEYS, 1), Event::Delete(0..KEYS)];
    for (step, event) in prelude.into_iter().chain(events).enumerate() {
        // Large values make even short runs of deleted keys worth recording.
        let value = |version| Bytes::from(format!("{step:04}{version:04}").repeat(1024));
        match event {
            Event::Put(keys, versions) => {
                for value in (0..versions).map(value) {
                    write(&engine, keys.clone(), Some(&value));
                    model.extend(keys.clone().map(|key| (key, value.clone())));
                    engine.snapshot().await.unwrap();
                }
            }
            Event::Delete(keys) => {
                model.retain(|key, _| !keys.contains(key));
                write(&engine, keys, None);
            }
            Event::Ingest(keys) => {
                let middle = keys.start.midpoint(keys.end);
                let request = IngestRequest {
                    intervals: vec![interval(&name(keys.start), &name(keys.end))],
                    rows: rows(&[(&name(middle), "ingested")]),
                };
                engine.ingest(request).await.unwrap();
                model.retain(|key, _| !keys.contains(key));
                model.insert(middle, "ingested".into());
            }
            Event::Flush => assert!(engine.0.shared.db.flush().unwrap()),
            Event::Compact => assert!(engine.reclaim_space(ReclaimMode::Manual).await),
            Event::Open(snapshot, keys, reverse) => {
                cursors.push(CheckedCursor::new(snapshot.get(&history), keys, reverse));
            }
            Event::Advance(_, _) if cursors.is_empty() => {}
            Event::Advance(cursor, steps) => {
                let cursor = cursors.swap_remove(cursor.index(cursors.len()));
                cursors.extend(cursor.advance(steps));
            }
            Event::Scan(reverse) => {
                CheckedCursor::new(&history[step - 1], 0..KEYS, reverse).advance(usize::MAX);
            }
        }

        // No empty span may contain a live key.
        let snapshot = engine.snapshot().await.unwrap();
        for key in model.keys() {
            assert_eq!(snapshot.empty_spans.find(name(*key).as_bytes()), None);
        }
        history.push((snapshot, model.clone()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]
    #[test]
    fn cursors_match_the_model(events in vec(any_event(), 1..96)) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run_events(events));
    }
}

/// A consumer repeatedly reads the first job of a queue, and deletes the jobs that are done. The
/// tombstones before the first job grow to 3,000, but each scan must visit only a few.
#[tokio::test]
async fn polling_a_queue_does_not_get_more_expensive() {
    for reverse in [false, true] {
        let dir = TempDir::new().unwrap();
        let engine = open(&dir);
        let job = bytes("job");
        let batch = |round: usize| {
            let first = 10 * if reverse { 300 - round } else { round };
            first..first + 10
        };
        for round in 0..300 {
            let snapshot = engine.snapshot().await.unwrap();
            // Every scan overlaps with a commit.
            write(&engine, batch(round), None);
            write(&engine, batch(round + 1), Some(&job));
            engine.snapshot().await.unwrap();
            let keys = Cursor::new(&snapshot, interval("k", "l"), reverse);
            let skipped = keys.take_while(|key| key.as_ref().unwrap().value.is_none());
            assert!(skipped.count() < 100, "round {round}");
        }
    }
}
