//! Rows that are written over in memory, and who reads them.

use super::*;

/// Commits a row.
async fn commit(engine: &Engine, key: &str, value: &str) {
    engine.write(batch(&[(key, Some(value))]));
    drop(engine.view().await.unwrap());
}

#[tokio::test]
async fn an_old_version_stays_only_for_views_that_read_it() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for value in ["1", "2", "3"] {
        commit(&engine, "a", value).await;
    }
    assert_eq!(engine.rows(), 2, "the row and the seal");

    let view = engine.view().await.unwrap();
    for value in ["4", "5", "6"] {
        commit(&engine, "a", value).await;
    }
    assert_eq!(engine.rows(), 4, "the view has its own");
    assert_eq!(view.get(b"a").unwrap(), Some(bytes("3")));
    assert_eq!(engine.get(b"a").unwrap(), Some(bytes("6")));
}

#[tokio::test]
async fn a_removal_that_takes_the_place_of_a_value_hides_older_tables() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    commit(&engine, "a", "1").await;
    engine.0.shared.data.rotate_memtable_and_wait().unwrap();
    commit(&engine, "a", "2").await;
    engine.write(batch(&[("a", None)]));
    let view = engine.view().await.unwrap();
    assert_eq!(view.get(b"a").unwrap(), None);
    assert_eq!(texts(view.range(b"\x01", b"z")), []);
}

const ROWS: usize = 500;

/// Writes over all rows, and commits that.
async fn commit_all(engine: &Engine, value: &str) {
    let mut batch = Batch::default();
    for at in 0..ROWS {
        batch.put(bytes(&format!("row/{at:03}")), bytes(value));
    }
    engine.write(batch);
    drop(engine.view().await.unwrap());
}

fn values(rows: impl Iterator<Item = Result<(Bytes, Bytes), Error>>) -> Vec<Bytes> {
    rows.map(|row| row.unwrap().1).collect()
}

#[tokio::test]
async fn who_walks_through_a_view_finds_what_was_there_when_he_began() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let mut walks = Vec::new();
    for value in ["1", "2", "3", "4"] {
        commit_all(&engine, value).await;
        let view = engine.view().await.unwrap();
        let rows = || view.range(b"row/", b"row0");
        let (mut forth, mut back) = (rows(), rows().rev());
        assert!(forth.next().is_some() && back.next().is_some());
        walks.push((value, forth, back));
    }
    // The newest ends first: what the others read has to stay.
    while let Some((value, forth, back)) = walks.pop() {
        commit_all(&engine, "5").await;
        let expected = vec![bytes(value); ROWS - 1];
        assert!(values(forth) == expected && values(back) == expected, "{value}");
    }
}

/// Its journal has each version until then, and would grow without end.
#[tokio::test]
async fn a_row_that_is_written_over_and_over_is_written_out_at_times() {
    let dir = TempDir::new().unwrap();
    let options = Options {
        memtable_bytes: 1 << 20,
        ..Options::default()
    };
    let engine = Engine::open(dir.path(), options).unwrap();
    let value = "v".repeat(256 << 10);
    for _ in 0..8 {
        commit(&engine, "a", &value).await;
    }
    let shared = engine.0.shared.clone();
    engine.close().await;
    assert!(shared.data.table_count() + shared.data.sealed_memtable_count() > 0);
}
