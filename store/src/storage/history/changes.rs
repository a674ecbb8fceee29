//! Lists the changes to a span in revision order, through the revision index.
//!
//! * An *undo row* holds the record that a change replaced. Its key, the *undo key*, names the
//!   change: user key, revision, position and kind. A put that creates its key replaces nothing, so
//!   it has an undo key but no row.
//! * A change's *position* is the index of its action in its transaction. Changes are listed by
//!   revision, position and key, and a `FeedCursor` is a point in that order.
//! * The *revision index* has the undo key of every change, in *buckets* of 1,024 revisions. Within
//!   a bucket they are in key order, so a reader collects the entries of its span and sorts them.
//! * A *run* is the many deletes of one span delete. Its entries are stored apart from the rest of
//!   the bucket, and are already sorted.
//!
//! See `docs/internals/history.md`.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use bytes::Bytes;
use holdfast_common::proto::feed::{FeedChange, FeedCursor, FeedPage, Projection};
use holdfast_common::proto::history::Change;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::format::{self, BUCKET_REVISIONS, INDEX_PREFIX_BYTES, UndoKey};
use super::read::{self, ReadError};
use crate::storage::corruption::Corruption;
use crate::storage::engine::{self, EngineSnapshot};
use crate::storage::keys::{self, Interval};
use crate::storage::record::Header;

/// Number of buckets and runs after which a call starts no other bucket.
const MAX_VISITS: usize = 1024;

/// Returns a page of the changes to `span` from `start` up to `end`. The page ends early if it
/// exceeds `max_bytes` or reaches [`MAX_VISITS`], but always after `start`, so that the caller
/// makes progress. Blocks on I/O.
pub(crate) fn changes(
    view: &EngineSnapshot,
    span: &Span,
    Range { mut start, end }: Range<FeedCursor>,
    max_bytes: usize,
    projection: Projection,
) -> Result<FeedPage, ReadError> {
    read::check_retained(view, start.revision)?;

    let mut changes = Vec::new();
    let mut bytes = 0;
    // Returns false if the page was already full.
    let mut add = |undo_key: &[u8], value: Bytes| -> Result<bool, ReadError> {
        if bytes > max_bytes {
            return Ok(false);
        }
        let mut change = read::read_change(view, undo_key, projection.keys_only)?;
        if projection.previous
            && let Some(stored) = read::previous(undo_key, value)?
        {
            let previous = view.load(change.key.as_bytes(), stored, projection.keys_only)?;
            change.previous = Some(read::detach(previous));
        }
        bytes += change.size();
        changes.push(FeedChange::new(change, projection));
        Ok(true)
    };

    // A single key needs no index, because its undo rows are already in revision order. A put that
    // creates the key has no undo row, so derive it from the record that it wrote, which is in the
    // next undo row or is the current record. An undo row may lack its record (`DISCARDED`), for
    // example if the disk was almost full. In that case, continue with the index below.
    'single_key: {
        let key = span.start();
        if *span.end() != keys::successor(key) {
            break 'single_key;
        }
        let newest = view
            .get(&keys::record(key))?
            .map(|stored| Ok((None, stored)));
        let rows = view.rows(&format::versions(key, start.revision, Revision::MAX));
        for row in rows
            .map(|row| row.map(|(key, value)| (Some(key), value)))
            .chain(newest)
        {
            let (undo_key, stored) = row?;
            if stored == format::DISCARDED {
                break 'single_key;
            }
            let creation = creation_of(view, key, &stored, start.revision)?;
            let creation = creation.map(|undo_key| (undo_key, Bytes::new()));
            for (undo_key, value) in creation.into_iter().chain(undo_key.zip(Some(stored))) {
                let at = cursor(&undo_key)?;
                if at >= end || (at >= start && !add(&undo_key, value)?) {
                    return Ok(FeedPage {
                        changes,
                        end: at.min(end),
                    });
                }
                start = start.max(at.next_position()).min(end.clone());
            }
        }
        return Ok(FeedPage { changes, end });
    }

    // Read one bucket at a time. `last` is its last revision within the requested interval.
    let mut visits = 0;
    while let Some(last) = next_bucket(view, start.last_whole(), end.last_started())? {
        let mut sorter = Sorter {
            interval: start..FeedCursor::after(last).min(end.clone()),
            undo_keys: BTreeMap::new(),
            bytes: 0,
            max_bytes,
        };
        visits += 1 + sorter.read_bucket(view, span, last)?;
        for (at, undo_key) in sorter.undo_keys {
            debug_assert!(
                sorter.interval.contains(&at),
                "another page would repeat the change"
            );

            if let Some(value) = undo_value(view, &undo_key, &at)?
                && !add(&undo_key, value)?
            {
                return Ok(FeedPage { changes, end: at });
            }
        }

        start = sorter.interval.end;
        if start.last_whole() < last || visits >= MAX_VISITS {
            return Ok(FeedPage {
                changes,
                end: start,
            });
        }
    }
    Ok(FeedPage { changes, end })
}

/// Returns the undo key of the put that wrote the record `stored`, if that put created the key at
/// revision `first` or later. The record lacks the put's position, so this looks in the index.
fn creation_of(
    view: &EngineSnapshot,
    key: &[u8],
    stored: &[u8],
    first: Revision,
) -> Result<Option<Bytes>, engine::Error> {
    if stored.is_empty() {
        return Ok(None);
    }
    let Header {
        revision, version, ..
    } = Header::read(stored)?.0;
    if version != 1 || revision < first {
        return Ok(None);
    }
    let entries =
        format::versions(key, revision, revision).prefixed(&format::index_prefix(revision));
    let entry = view.keys(&entries).next().transpose()?;
    Ok(entry
        .filter(|it| format::is_creation(it))
        .map(|it| it.slice(INDEX_PREFIX_BYTES..)))
}

/// Returns the value of an indexed undo row, or `None` if this store does not have the change. An
/// index entry does not prove that it does: installing a Raft snapshot adds the entries before the
/// rows, and does not remove the entries of the rows that it replaces.
fn undo_value(
    view: &EngineSnapshot,
    undo_key: &[u8],
    at: &FeedCursor,
) -> Result<Option<Bytes>, ReadError> {
    if !format::is_creation(undo_key) {
        return Ok(view.get(undo_key)?);
    }
    let record = read::record_at(view, &at.key, at.revision, true)?;
    Ok(record
        .filter(|it| it.revision == at.revision)
        .map(|_| Bytes::new()))
}

/// Finds the first bucket that may have entries after `after` and up to `through`. Returns its last
/// revision, or `through` if that is less. One seek skips a gap of any size. Blocks.
pub(crate) fn next_bucket(
    view: &EngineSnapshot,
    after: Revision,
    through: Revision,
) -> Result<Option<Revision>, engine::Error> {
    if after >= through {
        return Ok(None);
    }
    let entries = format::index_interval(after.next(), through);
    let Some(entry) = view.rows(&entries).next() else {
        return Ok(None);
    };
    let found = order(&entry?.0)?.0.max(after.next());
    Ok(Some(
        Revision(found.0 | (BUCKET_REVISIONS - 1)).min(through),
    ))
}

/// Returns ascending intervals that contain the index entries of `span` in the bucket of `last`, up
/// to that revision. Blocks.
pub(crate) fn bucket_intervals(
    view: &EngineSnapshot,
    span: &Span,
    last: Revision,
) -> impl Iterator<Item = Result<Interval, engine::Error>> {
    let rows = keys::undo_rows(span);
    let runs = runs(view, FeedCursor::default(), last).map(move |run| {
        run.map(|run| rows.prefixed(&format::run_prefix(run.revision, run.position)))
    });
    iter::once(Ok(format::index_entries(span, last))).chain(runs)
}

/// Returns the starts of the runs in the bucket of `last`, from the position of `start` up to that
/// revision. Each takes one seek.
fn runs(
    view: &EngineSnapshot,
    start: FeedCursor,
    last: Revision,
) -> impl Iterator<Item = Result<FeedCursor, engine::Error>> {
    let first = Revision(last.0 - last.0 % BUCKET_REVISIONS);
    let start = start.max(FeedCursor::at(first, 0));
    let mut next = Some(format::run_prefix(start.revision, start.position));
    let end = format::run_end(last, u32::MAX);
    iter::from_fn(move || {
        let entry = view.range(&next.take()?, &end).next()?;
        Some(entry.and_then(|(key, _)| {
            let (revision, position) = order(&key)?;
            next = Some(format::run_end(revision, position));
            Ok(FeedCursor::at(revision, position))
        }))
    })
}

/// Sorts the first changes of a bucket: as many as can fit in a page, and at least one.
struct Sorter {
    /// The changes to keep. The end is lowered when there are too many.
    interval: Range<FeedCursor>,
    undo_keys: BTreeMap<FeedCursor, Vec<u8>>,
    /// Size of the changes without their values.
    bytes: usize,
    max_bytes: usize,
}

impl Sorter {
    /// Adds the changes to `span` in the bucket of `last`. Returns the number of runs visited.
    fn read_bucket(
        &mut self,
        view: &EngineSnapshot,
        span: &Span,
        last: Revision,
    ) -> Result<usize, engine::Error> {
        // Runs are already sorted, so only the entries for this page are read.
        let start = self.interval.start.clone();
        let mut visited = 0;
        'runs: for run in runs(view, start.clone(), last) {
            let run = run?.max(start.clone());
            visited += 1;
            let Some(unread) = run.narrow(span, &run.next_position()) else {
                continue;
            };
            let prefix = format::run_prefix(run.revision, run.position);
            for entry in view.rows(&keys::undo_rows(&unread).prefixed(&prefix)) {
                if !self.offer(&entry?.0[prefix.len()..])? {
                    break 'runs;
                }
            }
        }

        // The entries outside runs are in key order, so any of them may belong in this page. But if
        // the whole page lies at one position, as inside a run, only the keys between its bounds
        // can. Read only those, or each page of a large run would read the whole bucket.
        if let Some(span) = start.narrow(span, &self.interval.end) {
            for entry in view.rows(&format::index_entries(&span, last)) {
                self.offer(&entry?.0[INDEX_PREFIX_BYTES..])?;
            }
        }
        Ok(visited)
    }

    /// Adds a change, or returns false if it is outside the interval.
    fn offer(&mut self, undo_key: &[u8]) -> Result<bool, Corruption> {
        // Most entries are rejected here, without decoding their keys.
        let Range { start, end } = &self.interval;
        if !(start.revision..=end.revision).contains(&order(undo_key)?.0) {
            return Ok(false);
        }
        let at = cursor(undo_key)?;
        if !self.interval.contains(&at) {
            return Ok(false);
        }

        self.bytes += size_of::<Change>() + at.key.len();
        self.undo_keys.insert(at, undo_key.to_vec());
        while self.bytes > self.max_bytes
            && self.undo_keys.len() > 1
            && let Some((highest, _)) = self.undo_keys.pop_last()
        {
            self.bytes -= size_of::<Change>() + highest.key.len();
            self.interval.end = highest;
        }
        Ok(true)
    }
}

fn cursor(undo_key: &[u8]) -> Result<FeedCursor, Corruption> {
    let undo = UndoKey::decode(undo_key)?;
    Ok(FeedCursor {
        revision: undo.revision,
        position: undo.position,
        key: undo.key.into_bytes(),
    })
}

/// Returns the revision and the position in an undo key or an index key.
fn order(key: &[u8]) -> Result<(Revision, u32), Corruption> {
    format::order_of(key).ok_or_else(|| Corruption::truncated("history key"))
}
