//! Replica destruction: deletes a replica's rows and Raft log, and leaves a tombstone so that it
//! can never be recreated.
//!
//! The order of steps makes a crash safe at any point:
//!
//! 1. Write the tombstone and the destroy intent, and sync.
//! 2. Delete the rows in chunks, so that other ranges' writes can interleave, and sync.
//! 3. Delete the Raft log.
//! 4. Delete the intent.
//!
//! The *intent* is a durable note that the destruction has begun, and startup repeats the procedure
//! for every intent it finds. The *range row*, which holds the replica's descriptor and applied
//! index, is deleted in the first chunk, so a partially deleted range is never opened. No other
//! replica may claim the span until the intent is gone (`LocalState::overlapping_intent`).

use bytes::Bytes;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;

use super::databases::Databases;
use super::error::Error;
use crate::storage::disk_budget::WriteKind;
use crate::storage::engine::{Engine, EngineSnapshot, WriteBatch};
use crate::storage::keys::Interval;
use crate::storage::{engine, history, keys, record_index};

/// Maximum number of rows deleted per chunk. Bounds the size of the write batch.
const CHUNK_ROWS: usize = 4096;

/// Number of bytes after which a chunk ends, since the scan reads values along with keys. Bounds
/// how long an engine snapshot is held.
const CHUNK_BYTES: usize = 4 << 20;

/// Destroys a replica whose Raft group has been shut down. If the replica never existed on this
/// store, only writes its tombstone. Idempotent.
pub(crate) async fn destroy(
    db: &Databases,
    range: RangeId,
    replica: ReplicaId,
) -> Result<(), Error> {
    let row = db.range_row(range).await?;
    let span = row.filter(|row| row.replica == replica).map(|row| row.span);

    // The intent stores the span, because the range row is the first to be deleted.
    db.local_state
        .begin_destroy(range, replica, span.clone())
        .await?;
    failpoint::reached(CrashPoint::DestroyStarted);
    finish_destroy(db, range, replica, span).await
}

/// Completes destructions that a crash interrupted. Call at startup, before any replica runs.
pub(crate) async fn resume(db: &Databases) -> Result<(), Error> {
    for (range, replica, span) in db.local_state.destroy_intents() {
        tracing::info!(%range, %replica, "resuming interrupted replica destruction");
        finish_destroy(db, range, replica, span).await?;
    }
    Ok(())
}

async fn finish_destroy(
    db: &Databases,
    range: RangeId,
    replica: ReplicaId,
    span: Option<Span>,
) -> Result<(), Error> {
    if let Some(span) = span {
        delete_interval(&db.engine, keys::range_row_interval(range)).await?;
        delete_interval(&db.engine, keys::all_outcomes(range)).await?;
        // Delete each kind of row in the span. Two kinds need no pass of their own. A *value row*,
        // which holds a large value, is deleted with the row that refers to it. An entry of the
        // revision index is deleted with its *undo row*, the history of one change.
        for interval in keys::SPAN_INTERVALS.map(|rows| rows(&span)) {
            if interval != keys::value_rows(&span) {
                delete_interval(&db.engine, interval).await?;
            }
        }
        // Make the deletions durable before dropping the log: a replica must never have rows
        // without a log.
        db.engine.persist().await?;
    }
    failpoint::reached(CrashPoint::RowsDeleted);

    db.log.drop_group(range, replica).await?;
    failpoint::reached(CrashPoint::LogDeleted);
    db.local_state.finish_destroy(range, replica).await
}

async fn delete_interval(engine: &Engine, mut interval: Interval) -> Result<(), engine::Error> {
    loop {
        engine.admit().await;
        let remaining = interval.clone();
        let batch = engine
            .read(move |view| next_delete_batch(view, &remaining))
            .await?;
        let Some(last) = batch.rows().last() else {
            return Ok(());
        };
        interval.start = keys::successor(&last.key);

        // Wait for disk space. The LSM tombstones of these deletes take space until they are
        // compacted away with their rows.
        engine.disk_budget().admit(WriteKind::Finish, 0).await;
        engine.write(batch);
    }
}

/// Builds a batch that deletes the first chunk of rows in `interval`.
fn next_delete_batch(
    view: &EngineSnapshot,
    interval: &Interval,
) -> Result<WriteBatch, engine::Error> {
    let mut batch = WriteBatch::default();
    let mut bytes = 0;
    for row in view.rows(interval).take(CHUNK_ROWS) {
        let (key, value) = row?;
        bytes += key.len() + value.len();
        // Also delete the row's entries in the expiry and lease indexes, and its value row.
        for index_key in record_index::keys_for_row(&key, &value) {
            batch.delete(index_key);
        }
        if let Some((value_key, _)) = history::owned_value(&key, &value) {
            batch.delete(value_key);
        }
        // Copy the key so that it does not pin its whole block in memory.
        batch.delete(Bytes::copy_from_slice(&key));
        if bytes >= CHUNK_BYTES {
            break;
        }
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::engine::Options;

    #[tokio::test]
    async fn large_rows_are_deleted_in_small_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let value = Bytes::from(vec![7; 1 << 20]);
        let mut batch = WriteBatch::default();
        for name in b'a'..=b'j' {
            batch.put(keys::record(&[name]), value.clone());
        }
        engine.write(batch);
        let all = keys::records(&Span::everything());
        let view = engine.snapshot().await.unwrap();
        assert_eq!(next_delete_batch(&view, &all).unwrap().rows().len(), 4);
        assert_eq!(view.rows(&all).count(), 10);

        delete_interval(&engine, all.clone()).await.unwrap();
        assert_eq!(engine.snapshot().await.unwrap().rows(&all).count(), 0);
    }
}
