//! SST ingestion: atomically replaces whole key intervals, to install a Raft snapshot.
//!
//! The rows are written directly to new SSTs, with tombstones for the existing rows that they do
//! not overwrite. The same SSTs update the [record indexes](crate::storage::record_index). Adding
//! SSTs is atomic in only one keyspace, so the steps have this order:
//!
//! 1. Write an intent with the intervals of the value rows.
//! 2. Add the new value rows and index entries. Readers ignore them until step 3.
//! 3. Replace all other rows. A crash leaves either all old ones or all new ones.
//! 4. Delete the value rows without an owner, and the intent. After a crash, the next start does
//!    so.
//!
//! If the disk runs out of space before step 3, step 4 undoes step 2, and the ingestion can be
//! repeated.
//!
//! A *value row* holds a large value, and is in a keyspace (an LSM tree) of its own. Its *owner* is
//! the record or *undo row* (an old version of a record) that refers to it. The *intent* is a row
//! that marks where values may lack an owner. See `docs/internals/storage.md`.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::io;
use std::iter::Peekable;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::{blocking, clock};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::key::Span;
use holdfast_lsm::ReclaimMode;
use tokio::sync::oneshot;

use super::committer::CommitterRequest;
use super::error::Error;
use super::snapshot::EngineSnapshot;
use super::{DATA, Engine, KEYSPACES, VALUES, WriteBatch, keyspace_of};
use crate::storage::corruption::Corruption;
use crate::storage::keys::{Interval, REVISION_INDEX};
use crate::storage::record_index::{EXPIRY_INDEX, IndexChanges, LEASE_INDEX};
use crate::storage::{history, keys};

/// Size at which a batch of deletes is written, in bytes.
const MAX_DELETE_BATCH_BYTES: usize = 1 << 20;

/// Bytes that a tombstone takes in an SST and its filter, apart from its key.
const TOMBSTONE_OVERHEAD_BYTES: usize = 8;

/// Delays before the retries of an ingestion that has run out of space, in seconds.
const RETRY_DELAY_SECONDS: [u64; 6] = [1, 2, 4, 8, 16, 32];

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

/// Writes the SSTs on a blocking thread. The data thread, which commits all other writes, is paused
/// only for step 3.
pub(super) async fn run(engine: &Engine, request: IngestRequest) -> Result<(), Error> {
    // The garbage collection of value rows must not run meanwhile. It could delete a row to which
    // this ingestion gives a new owner.
    let ingestions = engine.0.shared.history.value_gc.ingestions.clone();
    let guard = ingestions.read_owned().await;

    // Step 1.
    let values = Vec::from_iter(
        request
            .intervals
            .iter()
            .filter(|it| holds_values(it))
            .cloned(),
    );
    let mut intent = WriteBatch::default();
    for values in &values {
        intent.put(intent_key(values), values.end.clone());
    }
    engine.write(intent);
    let snapshot = engine.snapshot().await?;
    let engine = engine.clone();
    // The thread drops its engine handle before it returns, so that closing the engine next unlocks
    // the directory.
    let result = blocking::run(move || {
        let _guard = guard;

        // If the intervals had no value rows before, step 4 need not look for any without an owner.
        let is_replacing = values.iter().any(|it| snapshot.keys(it).next().is_some());
        let finish = |view: Option<EngineSnapshot>| {
            let mut values = values.iter();
            values.try_for_each(|values| finish_intent(&engine, view.as_ref(), values))
        };
        match write(&engine, snapshot, request) {
            Ok(view) => finish(is_replacing.then_some(view)),
            Err(error) if error.is_out_of_space() => {
                // Make room for the tombstones. The unused SSTs stay while another job is running.
                engine.0.shared.db.release_old_files()?;
                finish(Some(EngineSnapshot::new(&engine.0.shared)))?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    });
    result.await.unwrap_or(Err(Error::Closed))
}

impl Engine {
    /// Like [`ingest`](Self::ingest), but retries for about a minute if the disk runs out of space.
    /// `request` is called for each attempt.
    ///
    /// The caller's reservation in the disk budget holds back other writes, but not compactions. A
    /// compaction may therefore take the space for a while.
    pub(crate) async fn ingest_with_retries<F>(&self, request: impl Fn() -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<IngestRequest>>,
    {
        for seconds in RETRY_DELAY_SECONDS {
            let attempt = request().await?;
            match self.ingest(attempt).await {
                Err(error) if error.is_out_of_space() => {
                    tracing::warn!(
                        seconds,
                        "an ingestion ran out of disk space; retrying later"
                    );
                    // Free the values of the undone attempt meanwhile.
                    let _round = self.0.shared.db.reclaim(ReclaimMode::LowSpace);
                    clock::sleep(Duration::from_secs(seconds)).await;
                }
                result => return Ok(result?),
            }
        }
        let attempt = request().await?;
        Ok(self.ingest(attempt).await?)
    }

    /// Returns an upper bound for the bytes of the tombstones that an ingestion writes to replace
    /// the rows of `span`. Blocks while it reads their keys.
    pub(crate) fn tombstone_bytes(&self, span: &Span) -> Result<u64, Error> {
        // An estimate needs no consistent view, so this does not wait for the data thread.
        let view = EngineSnapshot::new(&self.0.shared);
        let mut bytes = 0;
        for interval in keys::SPAN_INTERVALS.map(|rows| rows(span)) {
            for key in view.keys(&interval) {
                bytes += (key?.len() + TOMBSTONE_OVERHEAD_BYTES) as u64;
            }
        }
        Ok(bytes)
    }
}

fn holds_values(interval: &Interval) -> bool {
    keyspace_of(&interval.start) == VALUES
}

fn intent_key(values: &Interval) -> Vec<u8> {
    [&[keys::INGESTION], &values.start[..]].concat()
}

/// Cleans up after the ingestions that a crash has interrupted. Call it before any write.
pub(super) fn resume(engine: &Engine) -> Result<(), Error> {
    let view = EngineSnapshot::new(&engine.0.shared);
    for intent in view.rows(&Interval::of_tag(keys::INGESTION)) {
        let (key, end) = intent?;
        let start = key.slice(1..);
        finish_intent(engine, Some(&view), &Interval { start, end })?;
    }
    Ok(())
}

/// Deletes the intent for `values`, and those of them that have no owner in `view`, if it is given.
fn finish_intent(
    engine: &Engine,
    view: Option<&EngineSnapshot>,
    values: &Interval,
) -> Result<(), Error> {
    let mut deletes = WriteBatch::default();
    if let Some(view) = view {
        let mut owned = HashSet::new();
        let mut last_user_key = None;
        for key in view.keys(values) {
            let key = key?;
            let (user_key, _) = keys::unescape(keys::VALUE, &key)
                .ok_or_else(|| Corruption::truncated("value key"))?;
            if last_user_key.as_ref() != Some(&user_key) {
                owned = history::owned_values(view, last_user_key.insert(user_key))?;
            }
            if !owned.contains(&key) {
                deletes.delete(key);
            }
            if deletes.bytes() > MAX_DELETE_BATCH_BYTES {
                engine.write(std::mem::take(&mut deletes));
            }
        }
    }
    deletes.delete(intent_key(values));
    engine.write(deletes);
    Ok(())
}

/// Runs steps 2 and 3, and returns a snapshot of the result.
fn write(
    engine: &Engine,
    snapshot: EngineSnapshot,
    request: IngestRequest,
) -> Result<EngineSnapshot, Error> {
    let shared = &engine.0.shared;
    let mut intervals = request.intervals.clone();
    let mut ingestion = shared.db.ingest(DATA)?;
    // The ingestions of the other keyspaces start with their first rows.
    let mut others = [const { None }; KEYSPACES];
    let mut rows = merge_rows(&snapshot, request)?;
    for row in &mut rows {
        let (key, value) = row?;
        shared.history.value_gc.record_put(&key);
        let keyspace = keyspace_of(&key);
        let target = match &mut others[keyspace] {
            _ if keyspace == DATA => &mut ingestion,
            Some(started) => started,
            slot => slot.insert(shared.db.ingest(keyspace)?),
        };
        target.write(&key, value)?;
    }

    // Then update the indexes of the records' expiry times and leases. They come last because an
    // SST needs ascending keys, and their keys sort after all others.
    let mut earliest_ms = None;
    for (key, value) in rows.index.sorted() {
        earliest_ms = earliest_ms.or(EXPIRY_INDEX.decode_key(key).map(|(ms, _)| ms));
        ingestion.write(key, value)?;
    }
    intervals.extend(earliest_ms.map(|_| EXPIRY_INDEX.all()));
    intervals.push(LEASE_INDEX.all());
    drop((rows, snapshot));

    // Step 2.
    for ingestion in others.into_iter().flatten() {
        ingestion.finish()?;
    }
    failpoint::reached(CrashPoint::SnapshotStaged);

    // Step 3.
    ingestion.prepare();
    let _paused = pause(engine)?;
    // The new SSTs bypass two caches: the overlay of recent rows, and the spans that are known to
    // be empty. All rows in the intervals are committed and none is being written, so this removes
    // all of them from the overlay.
    shared.pending.write().invalidate(&intervals);
    shared.empty_spans.lock().record_ingestion(&intervals);
    ingestion.finish()?;
    engine.announce_expiry(earliest_ms);
    Ok(EngineSnapshot::new(shared))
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

    // Old value rows get no tombstones here, because their owners are readable until step 3.
    let existing = intervals
        .into_iter()
        .filter(|interval| !holds_values(interval))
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

/// The iterator of `merge_rows`. It also collects the changes to the record indexes.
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
        // `Less` takes an existing row, which becomes a tombstone. `Greater` takes a new row, and
        // `Equal` takes a new row that overwrites an existing one. An error is returned at once.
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
