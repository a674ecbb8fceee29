//! A scan that does bounded work in each step, so that an async task can yield between steps.
//!
//! An ordinary iterator may skip any number of tombstones in one step. This one returns the deleted
//! keys too, each with its *cost*: the work done for it, in units of about one stored version. A
//! *run* is a series of deleted keys with no live row between them. A costly run is recorded as an
//! [empty span](super::empty_spans), and later scans seek past it.

use std::mem;

use bytes::Bytes;
use holdfast_lsm::{SEEK_COST, Scan, ScannedKey};

use super::{EngineSnapshot, Error};
use crate::storage::keys::{self, Interval};

/// Cost from which a run of tombstones is worth recording.
const MIN_RUN_COST: usize = 4 * SEEK_COST;

/// Iterator over all rows of an interval, and over the deleted keys that it visits between them.
///
/// Do not use it for MVCC history or for the rows of large values. Their puts do not update the
/// empty spans, so it could skip live rows.
pub(crate) struct Cursor {
    snapshot: EngineSnapshot,
    keys: Scan,
    interval: Interval,
    reverse: bool,
    /// The first and the last deleted key since the last row, in scan order.
    run: Option<(Bytes, Bytes)>,
    run_cost: usize,
}

impl Cursor {
    /// Creates a cursor at the start of `interval`, or at its end if `reverse` is set.
    pub(crate) fn new(snapshot: &EngineSnapshot, interval: Interval, reverse: bool) -> Self {
        Self {
            keys: snapshot.scan(&interval, reverse),
            snapshot: snapshot.clone(),
            interval,
            reverse,
            run: None,
            run_cost: 0,
        }
    }

    /// Adds a deleted key to the run, and seeks past the known empty span that contains it.
    fn skip(&mut self, deleted: &mut ScannedKey) {
        if let Some(empty) = self.snapshot.empty_spans.find(&deleted.key) {
            if self.reverse {
                self.interval.end = empty.start.clone();
            } else {
                self.interval.start = empty.end.clone();
            }
            self.keys = self.snapshot.scan(&self.interval, self.reverse);
            deleted.cost += SEEK_COST;
        }
        let first = self
            .run
            .take()
            .map_or_else(|| deleted.key.clone(), |(first, _)| first);
        self.run = Some((first, deleted.key.clone()));
        self.run_cost += deleted.cost;
    }

    /// Ends the current run, and records it as an empty span if it was costly and has several keys.
    fn end_run(&mut self) {
        if let Some((first, last)) = self.run.take()
            && mem::take(&mut self.run_cost) >= MIN_RUN_COST
            && first != last
        {
            // The keys are copied so that they do not pin their blocks in memory.
            let empty = Interval {
                start: Bytes::copy_from_slice(first.as_ref().min(&last)),
                end: keys::successor(first.as_ref().max(&last)),
            };
            let mut cache = self.snapshot.empty_span_cache.lock();
            cache.record_empty(&self.snapshot.empty_spans, empty);
        }
    }
}

impl Iterator for Cursor {
    type Item = Result<ScannedKey, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut next = self.keys.next()?;
        match &mut next {
            Ok(deleted) if deleted.value.is_none() => self.skip(deleted),
            _ => self.end_run(),
        }
        Some(next.map_err(|error| super::record_failure(&self.snapshot.failure, error.into())))
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        self.end_run();
    }
}
