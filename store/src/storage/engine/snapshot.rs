//! Views: the database at one moment.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::storage::lsm;
use holdfast_common::storage::lsm::Snapshot;
use tokio::sync::watch;

use super::error::Error;
use crate::storage::keys::Interval;

/// The database at one moment: whole batches, and every batch that was written before the view was asked for.
///
/// A view keeps what there was at its moment: memtables, up to [`Options::memtable_bytes`](super::Options::memtable_bytes) each, in memory, and
/// tables on disk, also when they are merged. So hold it for seconds at most, and never across the network; cuts, which are read for longer,
/// are few, and end when the disk has little left.
#[derive(Clone)]
pub struct View {
    snapshot: Arc<dyn Snapshot>,
    failure: watch::Sender<Option<Error>>,
}

impl View {
    pub(super) fn new(snapshot: Arc<dyn Snapshot>, failure: watch::Sender<Option<Error>>) -> Self {
        Self { snapshot, failure }
    }

    /// The value under `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let stored = self.snapshot.get(key);
        stored.map_err(|error| super::note(&self.failure, error.into()))
    }

    /// The rows of an interval, in order from either end.
    pub fn rows(&self, interval: &Interval) -> Rows {
        self.range(&interval.start, &interval.end)
    }

    /// The rows of `[start, end)`, in order from either end.
    pub fn range(&self, start: &[u8], end: &[u8]) -> Rows {
        // An iterator over an inverted interval panics deep inside the database.
        let end = if end < start { start } else { end };
        Rows {
            rows: self
                .snapshot
                .range((Bound::Included(start), Bound::Excluded(end))),
            failure: self.failure.clone(),
        }
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("View")
    }
}

/// Rows of a view. It keeps what it iterates alive by itself.
pub struct Rows {
    rows: lsm::Iter,
    failure: watch::Sender<Option<Error>>,
}

impl Rows {
    fn read(&self, row: fjall::Result<(Bytes, Bytes)>) -> Result<(Bytes, Bytes), Error> {
        row.map_err(|error| super::note(&self.failure, error.into()))
    }
}

impl Iterator for Rows {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next()?;
        Some(self.read(row))
    }
}

impl DoubleEndedIterator for Rows {
    fn next_back(&mut self) -> Option<Self::Item> {
        let row = self.rows.next_back()?;
        Some(self.read(row))
    }
}
