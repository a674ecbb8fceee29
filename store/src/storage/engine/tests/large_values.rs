//! Tests of ingestion, which replaces key intervals with the rows of a Raft snapshot.
//!
//! A large value is stored in a *value row*. Its *owner* is the record that refers to it, or the
//! *undo row* that keeps that record as MVCC history. Value rows are in another keyspace than their
//! owners, so an ingestion cannot replace both atomically. It first writes an *intent* row, then
//! adds the new value rows, then replaces the other rows, and finally deletes the value rows
//! without an owner. After a crash, the intent makes the next start do that.

use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::*;
use crate::storage::history::{UndoKind, format};
use crate::storage::record::StoredRecord;

const VALUE: [u8; 2_000] = [7; 2_000];

/// Returns the record of `key` and its value row.
fn large_rows(key: &str, revision: u64) -> [(Bytes, Bytes); 2] {
    let record = StoredRecord::created_at(revision, &VALUE).disk_form();
    let value_key = keys::value_row(key.as_bytes(), Revision(revision));
    [
        (keys::record(key.as_bytes()), record),
        (value_key, VALUE.to_vec().into()),
    ]
}

fn replace_all(
    rows: impl Iterator<Item = Result<(Bytes, Bytes), Error>> + Send + 'static,
) -> IngestRequest {
    let intervals =
        [keys::records, keys::value_rows, keys::undo_rows].map(|rows| rows(&Span::everything()));
    IngestRequest {
        intervals: intervals.into(),
        rows: Box::new(rows),
    }
}

async fn value_keys(engine: &Engine) -> Vec<Bytes> {
    let view = engine.snapshot().await.unwrap();
    view.keys(&Interval::of_tag(keys::VALUE))
        .map(Result::unwrap)
        .collect()
}

#[tokio::test]
async fn ingestion_deletes_the_value_rows_that_it_replaces() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    for (key, revision) in [("a", 1), ("a", 2), ("b", 3)] {
        let rows = large_rows(key, revision);
        let value_key = rows[1].0.clone();
        engine
            .ingest(replace_all(rows.into_iter().map(Ok)))
            .await
            .unwrap();
        assert_eq!(value_keys(&engine).await, [value_key]);
    }
}

#[tokio::test]
async fn restart_deletes_the_value_rows_of_an_interrupted_ingestion() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let old = large_rows("a", 1);
    engine
        .ingest(replace_all(old.clone().into_iter().map(Ok)))
        .await
        .unwrap();

    // Simulate a crash between two steps. An ingestion that fails leaves its intent. Then add the
    // value row of revision 2 by hand, as its next step would have, but not the owner.
    let failure = std::iter::once(Err(Error::Closed));
    engine.ingest(replace_all(failure)).await.unwrap_err();
    let [_, (key, value)] = large_rows("a", 2);
    let mut ingestion = engine.0.shared.db.ingest(VALUES).unwrap();
    ingestion.write(&key, Some(value)).unwrap();
    ingestion.finish().unwrap();

    let crashed = crash_image(dir.path());
    assert_eq!(value_keys(&open(&crashed)).await, [old[1].0.clone()]);
}

#[tokio::test]
async fn ingestion_that_runs_out_of_space_is_undone_and_repeated() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let new = large_rows("a", 2);
    let attempts = parking_lot::Mutex::new(Vec::new());
    let request = || async {
        let found = value_keys(&engine).await;
        let mut attempts = attempts.lock();
        attempts.push(found);
        if attempts.len() > 1 {
            return Ok(replace_all(new.clone().into_iter().map(Ok)));
        }

        // The first attempt fails after it has added the value row, but not the owner.
        let (db, [_, (key, value)]) = (engine.0.shared.db.clone(), new.clone());
        Ok(replace_all(std::iter::once_with(move || {
            let mut ingestion = db.ingest(VALUES)?;
            ingestion.write(&key, Some(value))?;
            ingestion.finish()?;
            Err(fjall::Error::Io(std::io::ErrorKind::StorageFull.into()).into())
        })))
    };
    engine.ingest_with_retries(request).await.unwrap();

    assert_eq!(*attempts.lock(), [Vec::<Bytes>::new(), Vec::new()]);
    assert_eq!(value_keys(&engine).await, [new[1].0.clone()]);
}

#[tokio::test]
async fn ingestion_keeps_the_values_that_the_history_owns() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let [record, value] = large_rows("a", 1);
    let replaced = StoredRecord::created_at(1, &VALUE);
    let undo_key = format::undo_key(b"a", Revision(2), 0, UndoKind::Delete, Some(&replaced));

    // In the second ingestion, the key was deleted at revision 2, and an undo row owns the value.
    let deleted = [value.clone(), (undo_key, replaced.disk_form())];
    for rows in [[record, value.clone()], deleted] {
        engine
            .ingest(replace_all(rows.into_iter().map(Ok)))
            .await
            .unwrap();
        assert_eq!(value_keys(&engine).await, std::slice::from_ref(&value.0));
    }
}
