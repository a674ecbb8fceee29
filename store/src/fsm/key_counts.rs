//! Exact key counts for spans of one replica (`docs/internals/etcd-api.md`). Performs no I/O.
//!
//! A count request scans a span once, and apply then keeps the result current. The counts are
//! neither replicated nor stored, so they can be dropped at any time.
//!
//! For example, a scan at revision 10 finds five keys. The replica then applies a creation at 14,
//! and a transaction's delete at 12. The span has five keys now, and a count at 13 subtracts the
//! later creation to get four.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use holdfast_common::env::table_limit;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use crate::storage::engine::WriteBatch;
use crate::storage::history::format::{self, UndoKey};
use crate::storage::keys::{RECORD, UNDO};

/// Number of logged changes, in all spans, above which each span drops its older half.
const MAX_CHANGES: usize = 2_048;

/// Maximum memory of all spans, not counting their changes.
const MAX_SPANS_BYTES: usize = 256 << 10;

/// Memory of one span, in addition to its start and end keys.
const SPAN_BYTES: usize = 192;

/// The counted spans of a replica.
#[derive(Debug, Default)]
pub(crate) struct KeyCounts {
    /// Disjoint spans, by their start. Those that a split has left partly or wholly outside the
    /// range become stale, but no request covers them until a merge or a snapshot resets them.
    spans: BTreeMap<Bytes, CountedSpan>,
    /// No applied creation or delete has a higher revision.
    newest: Revision,
    /// Upper bound on the total length of the spans' `changes`.
    logged: usize,
}

#[derive(Debug)]
struct CountedSpan {
    span: Span,
    /// The number of records now, or `None` until a scan at `floor` or later has counted them.
    keys: Option<i64>,
    /// The change in the number of keys at each revision, in the order of applying.
    changes: Vec<(Revision, i64)>,
    /// `changes` is complete above this revision.
    floor: Revision,
}

/// The first part of a span to count.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CountStep {
    /// The part has this many keys.
    Known(Span, u64),
    /// The part is a counted span, but its count at this revision is unknown, so it must be
    /// scanned. Only a scan with the same bounds completes the count, so the scan should not end
    /// early.
    Tracked(Span),
    /// The part must be scanned, and no counted span has its bounds.
    Untracked(Span),
}

impl CountedSpan {
    /// Returns the net change since `revision`, or `None` if that is too old.
    fn added_after(&self, revision: Revision) -> Option<i64> {
        let later = self.changes.iter().filter(|change| change.0 > revision);
        (revision >= self.floor).then(|| later.map(|change| change.1).sum())
    }

    fn keys_at(&self, revision: Revision) -> Option<u64> {
        u64::try_from(self.keys? - self.added_after(revision)?).ok()
    }
}

impl KeyCounts {
    /// Drops all counts, because records have changed in an unknown way up to `last_revision`.
    pub(crate) fn reset(&mut self, last_revision: Revision) {
        *self = Self {
            newest: self.newest.max(last_revision),
            ..Self::default()
        };
    }

    /// Adds the rows of a write entry. Must be called before reads can see them.
    pub(crate) fn apply(&mut self, rows: &WriteBatch, last_revision: Revision) {
        let keys = |tag| {
            let keys = rows.rows().iter().map(|row| &row.key[..]);
            keys.filter(move |key| key.first() == Some(&tag))
        };

        // An ordinary change writes one record and one *undo row*, the MVCC history row from which
        // the previous state is read. A restore writes records without undo rows. That changes the
        // counts of past revisions too, so drop them all.
        if keys(RECORD).count() != keys(UNDO).count() {
            return self.reset(last_revision);
        }

        for undo_key in keys(UNDO) {
            let added = match (format::is_creation(undo_key), format::is_delete(undo_key)) {
                (true, _) => 1,
                (_, true) => -1,
                _ => continue,
            };
            let revision = format::revision_of(undo_key).unwrap_or(last_revision);
            self.newest = self.newest.max(revision);
            if !self.spans.is_empty() {
                match UndoKey::decode(undo_key) {
                    Ok(undo) => self.log(undo.key.as_bytes(), revision, added),
                    Err(_) => self.reset(last_revision),
                }
            }
        }
    }

    /// Adds a creation (1) or a delete (-1) to the span that contains `key`, if there is one.
    fn log(&mut self, key: &[u8], revision: Revision, added: i64) {
        let mut before = self.spans.range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((_, counted)) = before.next_back().filter(|it| it.1.span.contains(key)) else {
            return;
        };
        counted.keys = counted.keys.map(|keys| keys + added);
        match counted.changes.last_mut() {
            Some(last) if last.0 == revision => last.1 += added,
            _ => {
                counted.changes.push((revision, added));
                self.logged += 1;
            }
        }

        if self.logged > table_limit(MAX_CHANGES, 8) {
            self.logged /= 2;
            for CountedSpan { changes, floor, .. } in self.spans.values_mut() {
                let dropped = changes.drain(..changes.len().div_ceil(2));
                *floor = dropped.map(|change| change.0).fold(*floor, Revision::max);
                changes.shrink_to_fit();
            }
        }
    }

    /// Returns the first step of counting `span`. The span must be *resolved* at `revision`: all
    /// its changes up to that revision are applied.
    pub(crate) fn first_step(&self, span: &Span, revision: Revision) -> CountStep {
        let start = &span.start()[..];
        if let Some(counted) = self.spans.get(start).filter(|it| span.covers(&it.span)) {
            return match counted.keys_at(revision) {
                Some(keys) => CountStep::Known(counted.span.clone(), keys),
                None => CountStep::Tracked(counted.span.clone()),
            };
        }
        let mut later = self.spans.range::<[u8], _>((Excluded(start), Unbounded));
        let gap = later.next().and_then(|(next, _)| span.before(next));
        CountStep::Untracked(gap.unwrap_or_else(|| span.clone()))
    }

    /// Records that a scan found `keys` in `span`, which was resolved at `revision`. It replaces
    /// the spans that it overlaps.
    pub(crate) fn insert(&mut self, span: &Span, revision: Revision, keys: u64) {
        let keys = keys.cast_signed();
        let same = self.spans.get_mut(&span.start()[..]);
        if let Some(counted) = same.filter(|it| it.span == *span) {
            if let Some(added) = counted.added_after(revision) {
                debug_assert!(counted.keys.is_none_or(|known| known == keys + added));
                counted.keys = Some(keys + added);
            }
            return;
        }

        // A read of the past must not displace the counts of the present.
        let is_newer = |it: &CountedSpan| it.floor > revision && it.span.overlaps(span);
        if self.spans.values().any(is_newer) {
            return;
        }
        self.spans.retain(|_, it| !it.span.overlaps(span));
        let size = |it: &CountedSpan| SPAN_BYTES + it.span.start().len() + it.span.end().len();
        if self.spans.values().map(size).sum::<usize>() > MAX_SPANS_BYTES {
            self.reset(self.newest);
        }

        // The span was not tracked until now. If any key has been created or deleted since the
        // scan's revision, it may be in this span, and the current count is unknown. Track the span
        // from here on, so that the next scan completes the count.
        let counted = CountedSpan {
            span: span.copied(),
            keys: (revision >= self.newest).then_some(keys),
            changes: Vec::new(),
            floor: self.newest,
        };
        self.spans.insert(counted.span.start().clone(), counted);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::key::Key;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::storage::history::{self, UndoKind};
    use crate::storage::keys;

    /// Returns the rows of a creation or a delete.
    fn change(key: u8, revision: u64, creates: bool) -> WriteBatch {
        let mut rows = WriteBatch::default();
        let kind = if creates {
            UndoKind::Put
        } else {
            UndoKind::Delete
        };
        let name = Key::new(vec![key]).unwrap();
        history::record_change(&mut rows, &name, Revision(revision), 0, kind, None);
        rows.put(keys::record(&[key]), Bytes::new());
        rows
    }

    fn count_at(counts: &KeyCounts, revision: u64) -> Option<u64> {
        match counts.first_step(&Span::everything(), Revision(revision)) {
            CountStep::Known(_, keys) => Some(keys),
            _ => None,
        }
    }

    #[test]
    fn count_follows_changes_in_any_order() {
        let mut counts = KeyCounts::default();
        counts.reset(Revision(10));
        counts.insert(&Span::everything(), Revision(10), 5);
        counts.apply(&change(1, 14, true), Revision(14));
        counts.apply(&change(2, 12, false), Revision(15));
        assert_eq!(
            [9, 11, 12, 13, 14].map(|revision| count_at(&counts, revision)),
            [None, Some(5), Some(4), Some(4), Some(5)]
        );
    }

    #[test]
    fn span_that_is_written_during_every_scan_needs_two() {
        let mut counts = KeyCounts::default();
        counts.apply(&change(1, 11, true), Revision(11));
        counts.insert(&Span::everything(), Revision(10), 5);
        assert_eq!(count_at(&counts, 11), None);

        counts.apply(&change(2, 12, true), Revision(12));
        counts.insert(&Span::everything(), Revision(11), 6);
        assert_eq!(count_at(&counts, 12), Some(7));
    }

    #[test]
    fn log_is_bounded_and_serves_only_recent_revisions() {
        let mut counts = KeyCounts::default();
        counts.insert(&Span::everything(), Revision::ZERO, 0);
        for revision in 1..=10_000 {
            counts.apply(&change(1, revision, revision % 2 == 1), Revision(revision));
            assert!(counts.spans[&b""[..]].changes.len() <= MAX_CHANGES);
        }
        assert_eq!(
            [1, 9_001, 10_000].map(|revision| count_at(&counts, revision)),
            [None, Some(1), Some(0)]
        );
    }

    #[test]
    fn restored_record_drops_the_counts() {
        let mut counts = KeyCounts::default();
        counts.insert(&Span::everything(), Revision(10), 5);
        let mut rows = WriteBatch::default();
        rows.put(keys::record(b"a"), Bytes::new());
        counts.apply(&rows, Revision(11));

        // A scan that began before the restored record arrived is not used either.
        counts.insert(&Span::everything(), Revision(10), 5);
        assert_eq!([10, 11].map(|at| count_at(&counts, at)), [None, None]);
    }

    proptest! {
        /// Each step creates or deletes a key, and then counts a span at a recent revision.
        #[test]
        fn counts_equal_scans(steps in vec((1..9u8, 1..9u8, 1..9u8, 0..4usize), 1..80)) {
            let mut counts = KeyCounts::default();
            let mut versions = vec![[false; 9]];
            for (key, start, len, age) in steps {
                let newest = versions.len();
                let mut exists = versions[newest - 1];
                exists[usize::from(key)] ^= true;
                versions.push(exists);
                let rows = change(key, newest as u64, exists[usize::from(key)]);
                counts.apply(&rows, Revision(newest as u64));

                let at = newest.saturating_sub(age);
                let scan = |span: &Span| {
                    let keys = (1..9u8).filter(|key| span.contains(&[*key]));
                    keys.filter(|key| versions[at][usize::from(*key)]).count() as u64
                };
                let mut rest = Span::new(vec![start], vec![start + len]).ok();
                while let Some(span) = rest {
                    let part = match counts.first_step(&span, Revision(at as u64)) {
                        CountStep::Known(part, keys) => {
                            prop_assert_eq!(keys, scan(&part));
                            part
                        }
                        CountStep::Tracked(part) | CountStep::Untracked(part) => {
                            counts.insert(&part, Revision(at as u64), scan(&part));
                            part
                        }
                    };
                    prop_assert!(span.covers(&part) && span.start() == part.start());
                    rest = span.after(&part);
                }
            }
        }
    }
}
