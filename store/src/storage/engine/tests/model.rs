//! Flushes, compactions, ingestions and restarts, checked against a model.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use tokio::runtime::Builder;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    /// Keys, and whether each is put or removed.
    Write(Vec<(u8, bool)>),
    WriteOut,
    /// What lies between two keys makes way for another row, in a table of its own.
    Replace(u8, u8),
    /// A full compaction.
    Compact,
    /// A view is opened, and stays open for some events.
    Look,
    Reopen,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => vec((0u8..24, any::<bool>()), 1..12).prop_map(Event::Write),
        4 => Just(Event::WriteOut),
        2 => (0u8..24, 1u8..12).prop_map(|(key, many)| Event::Replace(key, key + many)),
        4 => Just(Event::Compact),
        2 => Just(Event::Look),
        1 => Just(Event::Reopen),
    ]
}

type Model = BTreeMap<String, String>;

fn holds(view: &View, model: &Model) {
    let expected: Vec<_> = model.clone().into_iter().collect();
    assert_eq!(texts(view.range(b"\x01", b"z")), expected);
    for key in 0..24 {
        let key = name(key);
        let value = view.get(key.as_bytes()).unwrap();
        assert_eq!(value, model.get(&key).map(|value| bytes(value)), "{key}");
    }
}

fn name(key: u8) -> String {
    format!("k{key:02}")
}

async fn written_out(engine: &Engine) {
    engine.persist().await.unwrap();
    assert!(engine.0.shared.db.flush().unwrap());
}

async fn play(events: Vec<Event>) {
    let dir = TempDir::new().unwrap();
    let mut engine = open(&dir);
    let mut model = Model::new();
    let mut views = Vec::new();
    for (at, event) in events.into_iter().enumerate() {
        match event {
            Event::Write(rows) => {
                let mut batch = Batch::default();
                for (key, is_put) in rows {
                    let (key, value) = (name(key), at.to_string());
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
            Event::WriteOut => written_out(&engine).await,
            Event::Replace(start, end) => {
                let (start, end, value) = (name(start), name(end), at.to_string());
                let replacement = Replacement {
                    intervals: vec![interval(&start, &end)],
                    rows: rows(&[(&start, &value)]),
                };
                engine.replace(replacement).await.unwrap();
                model.retain(|key, _| *key < start || *key >= end);
                model.insert(start, value);
            }
            Event::Compact => assert!(engine.reclaim_space().await),
            Event::Look => {
                views.push((engine.view().await.unwrap(), model.clone()));
                if views.len() > 3 {
                    views.remove(0);
                }
            }
            Event::Reopen => {
                views.clear();
                engine.close().await;
                engine = open(&dir);
            }
        }
        views.iter().for_each(|(view, then)| holds(view, then));
        holds(&engine.view().await.unwrap(), &model);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]
    #[test]
    fn no_row_is_lost_and_none_comes_back(events in vec(any_event(), 1..48)) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(play(events));
    }
}

/// The journal still has the first rows, and not that they were replaced.
#[tokio::test]
async fn what_was_replaced_does_not_come_back_after_a_kill() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    engine.write(batch(&[("a", Some("1")), ("b", Some("1"))]));
    written_out(&engine).await;
    let replacement = Replacement {
        intervals: vec![interval("a", "c")],
        rows: rows(&[("b", "2")]),
    };
    engine.replace(replacement).await.unwrap();
    assert!(engine.reclaim_space().await);
    let left = left_behind(dir.path());
    let view = open(&left).view().await.unwrap();
    assert_eq!(texts(view.range(b"\x01", b"z")), [("b".into(), "2".into())]);
}

#[tokio::test]
async fn who_has_replaced_rows_has_the_last_handle() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for _ in 0..24 {
        let replacement = Replacement {
            intervals: vec![interval("a", "c")],
            rows: rows(&[("b", "2")]),
        };
        engine.replace(replacement).await.unwrap();
        assert_eq!(Arc::strong_count(&engine.0), 1);
    }
}
