//! Engine snapshots: point-in-time read views of the database.
//!
//! The database consists of *keyspaces*, which are separate LSM trees for large values, for the
//! index of changes by revision, and for all other rows. The first byte of a key selects its
//! keyspace. A read of an interval uses only the keyspace of its start key.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::kv::Record;
use holdfast_common::types::revision::Revision;
use holdfast_lsm as lsm;
use holdfast_lsm::Snapshot;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::committer::EngineShared;
use super::empty_spans::{EmptySpanCache, EmptySpans};
use super::error::Error;
use super::{KEYSPACES, keyspace_of};
use crate::storage::keys::Interval;
use crate::storage::record::StoredRecord;

/// A point-in-time view of the database. It contains only whole batches, including every batch
/// written before it was requested.
///
/// A snapshot pins memtables, up to [`Options::memtable_bytes`](super::Options::memtable_bytes)
/// each, and SSTs, even after they are compacted. So only the few Raft snapshots in transit may
/// hold one for more than seconds.
#[derive(Clone)]
pub struct EngineSnapshot {
    keyspaces: Arc<[Arc<dyn Snapshot>; KEYSPACES]>,
    /// The *GC revision*, below which compactions may have dropped MVCC history.
    gc_revision: Revision,
    /// Receives read errors. Such an engine failure stops the store.
    pub(super) failure: watch::Sender<Option<Error>>,
    /// Spans that are known to hold only tombstones in this snapshot. A scan seeks past them.
    pub(super) empty_spans: EmptySpans,
    /// The engine's cache of such spans, to which a scan reports those that it finds.
    pub(super) empty_span_cache: Arc<Mutex<EmptySpanCache>>,
}

impl EngineSnapshot {
    /// Opens a snapshot of the latest commit. The keyspaces are opened one after another, so no
    /// commit or ingestion may finish during the call.
    pub(super) fn new(shared: &EngineShared) -> Self {
        Self {
            keyspaces: Arc::new(std::array::from_fn(|id| shared.db.snapshot(id))),
            // Read this after opening the snapshots. Compactions drop only rows below the GC
            // revision, so the snapshots then have every history row from this one on.
            gc_revision: shared.history.gc_revision(),
            failure: shared.failure.clone(),
            empty_spans: shared.empty_spans.lock().snapshot(),
            empty_span_cache: shared.empty_spans.clone(),
        }
    }

    /// Returns the keys of an interval, without reading large values.
    pub(crate) fn keys(
        &self,
        Interval { start, end }: &Interval,
    ) -> impl Iterator<Item = Result<Bytes, Error>> + use<> {
        let keyspace = &self.keyspaces[keyspace_of(start)];
        let rows = keyspace.keys((Bound::Included(start), Bound::Excluded(end.max(start))));
        let failure = self.failure.clone();
        RowIter { rows, failure }.map(|row| Ok(row?.0))
    }

    /// Divides a non-empty interval after every `stride` SST blocks. Unlike those of other reads,
    /// an error here is not recorded as an engine failure, so it does not stop the store.
    pub(crate) fn block_bounds(
        &self,
        interval: &Interval,
        stride: usize,
    ) -> Result<lsm::BlockBounds, Error> {
        let Interval { start, end } = interval;
        Ok(self.keyspaces[keyspace_of(start)].block_bounds(start, end, stride)?)
    }

    /// Returns the revision below which this snapshot may lack history rows.
    pub(crate) fn gc_revision(&self) -> Revision {
        self.gc_revision
    }

    /// Returns the keys of an interval, including deleted ones. The caller must report errors.
    pub(crate) fn scan(&self, Interval { start, end }: &Interval, reverse: bool) -> lsm::Scan {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        self.keyspaces[keyspace_of(start)]
            .scan((Bound::Included(start), Bound::Excluded(end)), reverse)
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let stored = self.keyspaces[keyspace_of(key)].get(key);
        stored.map_err(|error| super::record_failure(&self.failure, error.into()))
    }

    /// Decodes a record of `user_key` from this snapshot, and reads its value unless `keys_only`.
    pub(crate) fn load(
        &self,
        user_key: &[u8],
        stored: Bytes,
        keys_only: bool,
    ) -> Result<Record, Error> {
        let stored = StoredRecord::decode(stored)?;
        if keys_only {
            Ok(stored.without_value())
        } else {
            stored.load(user_key, |key| self.get(key))
        }
    }

    /// Returns a double-ended iterator over the rows of an interval.
    pub fn rows(&self, interval: &Interval) -> RowIter {
        self.range(&interval.start, &interval.end)
    }

    /// Returns a double-ended iterator over the rows of `[start, end)`.
    pub fn range(&self, start: &[u8], end: &[u8]) -> RowIter {
        // The database panics on an inverted interval.
        let end = if end < start { start } else { end };
        RowIter {
            rows: self.keyspaces[keyspace_of(start)]
                .range((Bound::Included(start), Bound::Excluded(end))),
            failure: self.failure.clone(),
        }
    }
}

impl fmt::Debug for EngineSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EngineSnapshot")
    }
}

/// Iterator over a snapshot's rows. It keeps the underlying data alive and may outlive the
/// snapshot. One step may skip any number of tombstones, so use it only on a blocking thread. Async
/// tasks use a `Cursor`.
pub struct RowIter {
    rows: lsm::Iter,
    failure: watch::Sender<Option<Error>>,
}

impl RowIter {
    fn check_row(&self, row: fjall::Result<(Bytes, Bytes)>) -> Result<(Bytes, Bytes), Error> {
        row.map_err(|error| super::record_failure(&self.failure, error.into()))
    }
}

impl Iterator for RowIter {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next()?;
        Some(self.check_row(row))
    }
}

impl DoubleEndedIterator for RowIter {
    fn next_back(&mut self) -> Option<Self::Item> {
        let row = self.rows.next_back()?;
        Some(self.check_row(row))
    }
}
