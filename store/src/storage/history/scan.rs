//! Scans at a revision: the newest records, merged with the keys that were deleted since.
//!
//! A record that is newer than the revision is replaced by the old version from the key's *undo
//! rows* (`docs/internals/history.md`). A key that was deleted since has no record at all, so the
//! scan also needs a second source of keys: see `DeletedKeys`.
//!
//! Each key has a *cost*, the work done for it: one unit for each stored version that was read, and
//! one for every `BYTES_PER_COST` bytes. Callers use it to bound the work of a scan.

use std::cmp::Ordering;
use std::iter::Peekable;

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_lsm::{BYTES_PER_COST, SEEK_COST, Scan, ScannedKey};

use super::format::{self, UndoKey};
use super::read::{ReadError, check_retained, replaced_after};
use crate::storage::engine::{Cursor, EngineSnapshot, Error};
use crate::storage::keys::{self, Interval};
use crate::storage::record::Header;

/// The source of the keys that were deleted after the revision of a scan.
pub(crate) enum DeletedKeys {
    /// A superset of those keys within the span, in any order.
    Listed(Vec<Bytes>),
    /// The scan must visit every key that has undo rows.
    Unknown,
}

/// A key that may have existed at the revision even if it has no record.
struct Candidate {
    key: Bytes,
    /// False if the key is known to be unchanged since the revision.
    may_have_changed: bool,
    cost: usize,
}

type Candidates = Box<dyn Iterator<Item = Result<Candidate, Error>> + Send>;

/// Iterator over user keys and their stored records at a revision. Like [`Cursor`], it also yields
/// the absent keys that it visits, so that each step does bounded work.
pub(crate) struct RevisionCursor {
    view: EngineSnapshot,
    revision: Revision,
    reverse: bool,
    records: Peekable<Cursor>,
    candidates: Peekable<Candidates>,
}

impl RevisionCursor {
    /// Creates a cursor at the start of `span`, or at its end if `reverse` is set.
    pub(crate) fn new(
        view: &EngineSnapshot,
        span: &Span,
        reverse: bool,
        revision: Revision,
        deleted: DeletedKeys,
    ) -> Result<Self, ReadError> {
        check_retained(view, revision)?;

        let candidates: Candidates = match deleted {
            DeletedKeys::Listed(mut keys) => {
                keys.sort_unstable_by(|a, b| scan_order(a, b, reverse));
                keys.dedup();
                Box::new(keys.into_iter().map(|key| {
                    Ok(Candidate {
                        key,
                        may_have_changed: true,
                        cost: 1,
                    })
                }))
            }
            DeletedKeys::Unknown => {
                let interval = keys::undo_rows(span);
                let rows = view.scan(&interval, reverse).peekable();
                Box::new(KeysWithHistory {
                    view: view.clone(),
                    rows,
                    interval,
                    revision,
                    reverse,
                })
            }
        };

        Ok(Self {
            view: view.clone(),
            revision,
            reverse,
            records: Cursor::new(view, keys::records(span), reverse).peekable(),
            candidates: candidates.peekable(),
        })
    }

    /// Merges the records and the candidates by key, and returns the next key as of the revision.
    fn advance(&mut self) -> Result<Option<ScannedKey>, ReadError> {
        // The engine key of a record is a one-byte tag followed by the user key.
        let order = match (self.records.peek(), self.candidates.peek()) {
            (Some(Ok(record)), Some(Ok(candidate))) => {
                scan_order(&record.key[1..], &candidate.key, self.reverse)
            }
            // Take from both: one has ended or failed.
            _ => Ordering::Equal,
        };
        let record = self.records.next_if(|_| order.is_le()).transpose()?;
        let candidate = self.candidates.next_if(|_| order.is_ge()).transpose()?;

        let mut row = match (record, &candidate) {
            (Some(record), _) => ScannedKey {
                key: record.key.slice(1..),
                ..record
            },
            (None, Some(candidate)) => ScannedKey {
                key: candidate.key.clone(),
                value: None,
                cost: 0,
            },
            (None, None) => return Ok(None),
        };
        row.cost += candidate.as_ref().map_or(0, |candidate| candidate.cost);

        // The first change after the revision holds the record that the scan must return.
        let needs_undo = match &row.value {
            Some(stored) => Header::read(stored)?.0.revision > self.revision,
            None => candidate.is_some_and(|candidate| candidate.may_have_changed),
        };
        if needs_undo {
            row.value = replaced_after(&self.view, &row.key, self.revision)?;
            row.cost += SEEK_COST + row.value.as_ref().map_or(0, Bytes::len) / BYTES_PER_COST;
        }
        Ok(Some(row))
    }
}

impl Iterator for RevisionCursor {
    type Item = Result<ScannedKey, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

fn scan_order(a: &[u8], b: &[u8], reverse: bool) -> Ordering {
    if reverse { b.cmp(a) } else { a.cmp(b) }
}

/// Iterator over the distinct user keys of undo rows. It seeks past a key with many versions.
struct KeysWithHistory {
    view: EngineSnapshot,
    rows: Peekable<Scan>,
    interval: Interval,
    revision: Revision,
    reverse: bool,
}

impl KeysWithHistory {
    /// Consumes all undo rows of the key that `row` is the first of.
    fn read_key(&mut self, mut row: ScannedKey) -> Result<Candidate, Error> {
        let key = UndoKey::decode(&row.key)?.key.into_bytes();
        let versions = format::versions(&key, Revision::ZERO, Revision::MAX);
        let mut may_have_changed = false;
        let mut cost = 0;
        // Step through the key's versions for as long as that is cheaper than a seek.
        while cost < SEEK_COST {
            cost += row.cost;
            may_have_changed |= !format::is_below(&row.key, self.revision.next());
            // Consume an error too: the unreadable row may be another version of this key.
            match self
                .rows
                .next_if(|next| !matches!(next, Ok(next) if !versions.contains(&next.key)))
            {
                Some(next) => row = next?,
                None => {
                    return Ok(Candidate {
                        key,
                        may_have_changed,
                        cost,
                    });
                }
            }
        }

        // The key has many versions. Seek past them, and assume that one is after the revision.
        if self.reverse {
            self.interval.end = versions.start;
        } else {
            self.interval.start = versions.end;
        }
        self.rows = self.view.scan(&self.interval, self.reverse).peekable();
        Ok(Candidate {
            key,
            may_have_changed: true,
            cost: cost + SEEK_COST,
        })
    }
}

impl Iterator for KeysWithHistory {
    type Item = Result<Candidate, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = self.rows.next()?.map_err(Error::from);
        Some(first.and_then(|first| self.read_key(first)))
    }
}
