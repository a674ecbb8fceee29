//! Reads the large values of a scan. Such a value is stored outside its record, in a *value row*.
//! These rows are sorted by user key and revision.
//!
//! A step of an iterator is several times faster than a lookup, but it also visits the values of
//! other revisions. The reader therefore iterates only while it has little to skip.
//!
//! *Cost* measures the work of a scan. One unit is about the time to read one small entry.

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_lsm::{BYTES_PER_COST, SEEK_COST, Scan};

use super::{EngineSnapshot, Error};
use crate::storage::keys::{self, Interval};

/// Consecutive lookups of small values after which the reader opens an iterator.
const LOOKUPS_PER_SEEK: usize = 8;

/// Cost of the rows that the iterator may skip for one value.
const MAX_SKIP_COST: usize = 2 * SEEK_COST;

/// Reads value rows from a snapshot. It is fastest if they are requested in scan order.
pub(crate) struct ValueReader {
    view: EngineSnapshot,
    interval: Interval,
    reverse: bool,
    rows: Option<Scan>,
    lookups: usize,
    /// The scan cost of the reads so far. The caller may reset it.
    pub(crate) cost: usize,
}

impl ValueReader {
    /// Creates a reader for the values of the keys in `span`.
    pub(crate) fn new(view: EngineSnapshot, span: &Span, reverse: bool) -> Self {
        Self {
            view,
            interval: keys::value_rows(span),
            reverse,
            rows: None,
            lookups: 0,
            cost: 0,
        }
    }

    /// Returns the value row with this key.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let max_cost = self.cost + MAX_SKIP_COST;
        while self.cost < max_cost
            && let Some(row) = self.rows.as_mut().and_then(Iterator::next).transpose()?
        {
            self.cost += row.cost;
            if row.key == key {
                return Ok(row.value);
            }
        }

        let value = self.view.get(key)?;
        let cost = 1 + value.as_ref().map_or(0, Bytes::len) / BYTES_PER_COST;
        self.cost += cost;
        // Close an iterator that failed to reach the key, and open another only after several
        // consecutive lookups of small values. Skipping large values would cost more than it saves.
        let is_restarted = self.rows.take().is_some() || cost >= MAX_SKIP_COST;
        self.lookups = if is_restarted { 0 } else { self.lookups + 1 };

        if self.lookups == LOOKUPS_PER_SEEK {
            if self.reverse {
                self.interval.end = Bytes::copy_from_slice(key);
            } else {
                self.interval.start = keys::successor(key);
            }
            self.rows = Some(self.view.scan(&self.interval, self.reverse));
        }
        Ok(value)
    }
}
