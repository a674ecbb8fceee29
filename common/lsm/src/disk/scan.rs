//! A scan that does a bounded amount of work in each step.
//!
//! lsm-tree's iterator skips tombstones and overwritten values internally, so its caller can
//! neither count them nor stop among them. This one merges the same sources and reports every key.
//!
//! Each key comes with its *cost*, the work that it took: one unit for each stored version, and one
//! for every `BYTES_PER_COST` bytes. The caller can thus yield or stop after a fixed amount of
//! work.

use std::iter::Peekable;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use fjall::{Result, SeqNo};
use lsm_tree::merge::Merger;
use lsm_tree::{BoxedIterator, InternalValue, Memtable, Slice, ValueType};

use super::reclaim::is_padding;
use super::version::VersionAt;
use crate::{BYTES_PER_COST, KeyRange, SEEK_COST, ScannedKey, Snapshot as _};

/// Versions of one key after which the scan seeks past the rest, like RocksDB's
/// `max_sequential_skip_in_iterations`.
const MAX_VERSIONS: usize = 16;

pub(super) type OwnedRange = (Bound<Slice>, Bound<Slice>);

/// See [`Snapshot::scan`](crate::Snapshot::scan).
pub(super) struct KeyScan {
    entries: Peekable<BoxedIterator<'static>>,
    // Dropped after `entries`, so that a reader never frees a memtable or deletes an SST.
    snapshot: VersionAt,
    range: OwnedRange,
    reverse: bool,
}

impl KeyScan {
    pub(super) fn new(snapshot: VersionAt, range: KeyRange<'_>, reverse: bool) -> Self {
        let range = (range.0.map(Slice::from), range.1.map(Slice::from));
        Self {
            entries: merge(&snapshot, &range, reverse).peekable(),
            snapshot,
            range,
            reverse,
        }
    }

    /// Consumes all versions of the key of `entry`, which is the first of them in scan order.
    fn read_key(&mut self, mut entry: InternalValue) -> Result<ScannedKey> {
        let key = entry.key.user_key.clone();
        let mut newest: Option<InternalValue> = None;
        let mut cost = 0;
        for _ in 0..MAX_VERSIONS {
            cost += 1 + (key.len() + entry.value.len()) / BYTES_PER_COST;
            let seqno = entry.key.seqno;
            if seqno < self.snapshot.seqno && newest.as_ref().is_none_or(|it| it.key.seqno < seqno)
            {
                newest = Some(entry);
            }

            // Consume an error too: the unreadable entry may be a newer version of this key.
            let next = self
                .entries
                .next_if(|next| !matches!(next, Ok(next) if next.key.user_key != key));
            match next {
                Some(next) => entry = next?,
                None => {
                    // If the value is in a blob file, the entry was only a pointer. Add the cost of
                    // the bytes that are not counted yet.
                    let counted = newest.as_ref().map_or(0, |entry| entry.value.len());
                    let value = self.snapshot.version.value(newest)?;
                    let blob_bytes = value
                        .as_ref()
                        .map_or(0, |it| it.len().saturating_sub(counted));
                    cost += blob_bytes / BYTES_PER_COST;
                    return Ok(ScannedKey {
                        key: key.into(),
                        value,
                        cost,
                    });
                }
            }
        }

        // The key has many versions. Seek past them, and find its value with a point lookup.
        if self.reverse {
            self.range.1 = Excluded(key.clone());
        } else {
            self.range.0 = Excluded(key.clone());
        }
        self.entries = merge(&self.snapshot, &self.range, self.reverse).peekable();
        Ok(ScannedKey {
            value: self.snapshot.get(&key)?,
            key: key.into(),
            cost: cost + SEEK_COST,
        })
    }
}

impl Iterator for KeyScan {
    type Item = Result<ScannedKey>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = self.entries.next()?.map_err(Into::into);
        Some(first.and_then(|first| self.read_key(first)))
    }
}

/// Returns all entries of the memtables and SSTs in `range`, in scan order.
fn merge(snapshot: &VersionAt, range: &OwnedRange, reverse: bool) -> BoxedIterator<'static> {
    let runs = snapshot.version.runs.iter();
    let mut sources: Vec<_> = runs.filter_map(|run| run.read(range)).collect();
    for memtable in snapshot.version.memtables() {
        let entries = MemtableEntries::new(Arc::clone(memtable), |memtable| {
            read_memtable(memtable, range)
        });
        sources.push(Box::new(entries));
    }
    // Hide padding: tombstones that only extend the key range of a rewritten SST.
    let merged = Merger::new(sources).filter(|entry| !entry.as_ref().is_ok_and(is_padding));
    if reverse {
        Box::new(merged.rev())
    } else {
        Box::new(merged)
    }
}

/// Returns all entries of a memtable in a key range.
pub(super) fn read_memtable<'a>(
    memtable: &'a Memtable,
    (start, end): &OwnedRange,
) -> BoxedIterator<'a> {
    // lsm-tree exports no constructor for its keys, and the one for entries rejects an empty key.
    let template = InternalValue::from_components("-", "", 0, ValueType::Value).key;
    let at = |key: &Slice, seqno| {
        let mut position = template.clone();
        (position.user_key, position.seqno) = (key.clone(), seqno);
        position
    };
    let bound = |bound: &Bound<Slice>, outer, inner| match bound {
        Included(key) => Included(at(key, outer)),
        Excluded(key) => Excluded(at(key, inner)),
        Unbounded => Unbounded,
    };
    // The versions of a key are ordered newest first. An included bound takes the `outer` sequence
    // number, which keeps all versions of its key in the range. An excluded bound takes the `inner`
    // one.
    let range = (bound(start, SeqNo::MAX, 0), bound(end, 0, SeqNo::MAX));
    Box::new(memtable.items.range(range).map(|entry| {
        Ok(InternalValue {
            key: entry.key().clone(),
            value: entry.value().clone(),
        })
    }))
}

self_cell::self_cell!(
    /// An iterator together with the memtable that it borrows.
    struct MemtableEntries {
        owner: Arc<Memtable>,
        #[covariant]
        dependent: BoxedIterator,
    }
);

impl Iterator for MemtableEntries {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        self.with_dependent_mut(|_, entries| entries.next())
    }
}

impl DoubleEndedIterator for MemtableEntries {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.with_dependent_mut(|_, entries| entries.next_back())
    }
}
