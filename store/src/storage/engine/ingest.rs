//! SST ingestion: atomically replaces whole key intervals, to install a Raft snapshot.
//!
//! The rows are written directly to new SSTs, with tombstones for the existing rows that they do
//! not overwrite. The SSTs are then added to the manifest in one synced step. A crash therefore
//! leaves either all old rows or all new ones, and no intent record is needed.
//! The same SSTs update the [record indexes](crate::storage::record_index).

use std::cmp::Ordering;
use std::iter::Peekable;
use std::sync::mpsc;

use bytes::Bytes;
use holdfast_common::env::blocking;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use tokio::sync::oneshot;

use super::committer::CommitterRequest;
use super::error::Error;
use super::snapshot::EngineSnapshot;
use super::{DATA, Engine};
use crate::storage::corruption::Corruption;
use crate::storage::keys::{Interval, REVISION_INDEX};
use crate::storage::record_index::{EXPIRY_INDEX, IndexChanges, LEASE_INDEX};

/// Rows that replace the entire contents of some intervals.
///
/// The intervals must not be written from the call to [`Engine::ingest`] until it returns.
/// Snapshots opened in the meantime see either all old rows or all new ones.
pub struct IngestRequest {
    /// The intervals to replace, ascending and disjoint.
    pub intervals: Vec<Interval>,
    /// The new rows, ascending and each within one of the intervals. Entries of the revision index
    /// need no interval: they are added to the existing ones. An error from the iterator
    /// leaves the database unchanged.
    pub rows: Box<dyn Iterator<Item = Result<(Bytes, Bytes), Error>> + Send>,
}

/// Writes the SSTs on a blocking thread. The data thread is paused only for the final step.
pub(super) async fn run(engine: &Engine, request: IngestRequest) -> Result<(), Error> {
    let ingestions = engine.0.shared.history.value_gc.ingestions.clone();
    let guard = ingestions.read_owned().await;
    let snapshot = engine.snapshot().await?;
    let engine = engine.clone();
    // The thread drops its engine handle before it returns, so that closing the engine next unlocks
    // the directory.
    let result = blocking::run(move || {
        let _guard = guard;
        write(&engine, snapshot, request)
    });
    result.await.unwrap_or(Err(Error::Closed))
}

fn write(engine: &Engine, snapshot: EngineSnapshot, request: IngestRequest) -> Result<(), Error> {
    let shared = &engine.0.shared;
    let mut intervals = request.intervals.clone();
    let mut ingestion = shared.db.ingest(DATA)?;
    let mut rows = merge_rows(&snapshot, request)?;
    for row in &mut rows {
        let (key, value) = row?;
        shared.history.value_gc.record_put(&key);
        ingestion.write(&key, value)?;
    }

    // SSTs need ascending keys, and the indexes have the highest tags.
    let mut earliest_ms = None;
    for (key, value) in rows.index.sorted() {
        earliest_ms = earliest_ms.or(EXPIRY_INDEX.decode_key(key).map(|(ms, _)| ms));
        ingestion.write(key, value)?;
    }
    intervals.extend(earliest_ms.map(|_| EXPIRY_INDEX.all()));
    intervals.push(LEASE_INDEX.all());
    drop((rows, snapshot));
    failpoint::reached(CrashPoint::SnapshotStaged);

    let _paused = pause(engine)?;
    // All rows in the intervals are committed and none is being written, so this removes all of
    // them from the overlay.
    shared.pending.write().invalidate(&intervals);
    shared.empty_spans.lock().record_ingestion(&intervals);
    ingestion.finish()?;
    engine.announce_expiry(earliest_ms);
    Ok(())
}

/// Pauses the data thread until the returned sender is dropped.
fn pause(engine: &Engine) -> Result<mpsc::Sender<()>, Error> {
    let (resume, resumed) = mpsc::channel();
    #[cfg(feature = "simulation")]
    if holdfast_common::testing::simulation::is_active() {
        return Ok(resume); // The simulation is single-threaded, so nothing else is running.
    }
    let (reply, paused) = oneshot::channel();
    engine
        .0
        .committer
        .request(&engine.0.shared, CommitterRequest::Pause(reply, resumed));
    paused
        .blocking_recv()
        .unwrap_or_else(|_| Err(engine.0.shared.stop_error()))?;
    Ok(resume)
}

/// Returns the new rows merged with tombstones for the existing rows that they do not overwrite, in
/// key order.
fn merge_rows(snapshot: &EngineSnapshot, request: IngestRequest) -> Result<IngestRows, Error> {
    let ordered = request
        .intervals
        .windows(2)
        .all(|pair| pair[0].end <= pair[1].start);
    if !ordered {
        return Err(
            Corruption::new("ingest request", "intervals are not ascending and disjoint").into(),
        );
    }
    let snapshot = snapshot.clone();
    let intervals = request.intervals.clone();
    let existing = intervals
        .into_iter()
        .flat_map(move |interval| snapshot.rows(&interval));
    let existing: Box<dyn Iterator<Item = _> + Send> = Box::new(existing);
    let rows = request.rows.peekable();
    Ok(IngestRows {
        intervals: request.intervals,
        existing: existing.peekable(),
        rows,
        last_key: None,
        index: IndexChanges::default(),
    })
}

type Fallible<T> = Box<dyn Iterator<Item = Result<T, Error>> + Send>;

struct IngestRows {
    intervals: Vec<Interval>,
    existing: Peekable<Fallible<(Bytes, Bytes)>>,
    rows: Peekable<Fallible<(Bytes, Bytes)>>,
    last_key: Option<Bytes>,
    index: IndexChanges,
}

impl Iterator for IngestRows {
    type Item = Result<(Bytes, Option<Bytes>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let order = match (self.existing.peek(), self.rows.peek()) {
            (None, None) => return None,
            (Some(Ok((existing, _))), Some(Ok((key, _)))) => existing.cmp(key),
            (_, None) | (Some(Err(_)), _) => Ordering::Less,
            (_, Some(_)) => Ordering::Greater,
        };

        if order != Ordering::Greater
            && let Some(Ok(replaced)) = self.existing.peek()
        {
            self.index.record(replaced, false);
        }
        if order != Ordering::Less
            && let Some(Ok(added)) = self.rows.peek()
        {
            self.index.record(added, true);
        }

        if order == Ordering::Less {
            return self
                .existing
                .next()
                .map(|existing| existing.map(|(key, _)| (key, None)));
        }
        if order == Ordering::Equal {
            self.existing.next();
        }
        self.rows
            .next()
            .map(|row| row.and_then(|row| self.validate(row)))
    }
}

impl IngestRows {
    /// Validates a row read from a file, since the database does not tolerate unordered input.
    fn validate(&mut self, (key, value): (Bytes, Bytes)) -> Result<(Bytes, Option<Bytes>), Error> {
        if self
            .last_key
            .as_ref()
            .is_some_and(|last_key| *last_key >= key)
        {
            return Err(
                Corruption::new("ingest request", "rows are not in ascending order").into(),
            );
        }
        if key.first() != Some(&REVISION_INDEX)
            && !self
                .intervals
                .iter()
                .any(|interval| interval.contains(&key))
        {
            return Err(Corruption::new("ingest request", "a row is outside the intervals").into());
        }
        self.last_key = Some(key.clone());
        Ok((key, Some(value)))
    }
}
