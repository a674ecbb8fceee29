//! The keys that a store deleted last. Performs no I/O.
//!
//! A scan at a revision must return the keys that were deleted since, and those exist only in the
//! history, which has one *undo row* for each change. Searching it means visiting the undo rows of
//! every key in the span that was deleted within the retention time, even if the revision is only a
//! millisecond old. So the store lists its latest deletes in memory, and a scan at a recent
//! revision looks up only those keys.
//!
//! The list may contain extra keys, but a missing one would drop a row from the scan. So it records
//! how far back it is complete, and a scan at an older revision searches the history.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

/// Memory limit. It also bounds the work of one lookup.
const MAX_BYTES: usize = 1 << 20;

/// Approximate memory of an entry beyond its key.
const ENTRY_BYTES: usize = 64;

/// A bounded list of deleted keys, in commit order.
#[derive(Default)]
pub(crate) struct RecentDeletes {
    /// Each deleted key, with the highest revision of its delete and all earlier entries. Deletes
    /// are not committed in revision order, but these upper bounds are sorted.
    entries: VecDeque<(Revision, Bytes)>,
    bytes: usize,
    /// Deletes up to this revision may be missing.
    incomplete_through: Revision,
}

impl RecentDeletes {
    /// Records a delete, and evicts the oldest entries if necessary.
    pub(crate) fn push(&mut self, key: Bytes, revision: Revision) {
        let highest = self
            .entries
            .back()
            .map_or(revision, |last| last.0.max(revision));
        self.bytes += ENTRY_BYTES + key.len();
        self.entries.push_back((highest, key));

        while self.bytes > MAX_BYTES
            && let Some((revision, key)) = self.entries.pop_front()
        {
            self.bytes -= ENTRY_BYTES + key.len();
            self.mark_incomplete(revision);
        }
    }

    /// Records that the store may have deletes up to `through` that are not in the list.
    pub(crate) fn mark_incomplete(&mut self, through: Revision) {
        self.incomplete_through = self.incomplete_through.max(through);
    }

    /// Returns a superset of the keys in `span` that were deleted after `revision`, or `None` if
    /// the list does not reach back that far.
    pub(crate) fn after(&self, revision: Revision, span: &Span) -> Option<Vec<Bytes>> {
        (revision >= self.incomplete_through).then(|| {
            let first = self.entries.partition_point(|entry| entry.0 <= revision);
            let keys = self.entries.range(first..).map(|(_, key)| key);
            keys.filter(|key| span.contains(key)).cloned().collect()
        })
    }
}
