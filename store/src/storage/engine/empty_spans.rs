//! A cache of key spans that hold only tombstones, so that scans can seek past them. Performs no
//! I/O.
//!
//! The invariant is that no cached span contains a row of the latest commit:
//!
//! * The keys that a commit puts are cut out of the spans before another snapshot is opened. An
//!   ingestion of SSTs drops the spans that it overlaps.
//! * A scan reports a span that is empty in its snapshot, which may be old. The keys that were put
//!   since then are cut out first. If they are no longer known, the report is ignored.
//!
//! Each snapshot keeps the spans of the moment at which it was opened. A span that is reported
//! later may not be empty in that snapshot.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::batch::RowKey;
use crate::storage::keys::{self, Interval};

/// Maximum number of spans. The least recently used ones are evicted.
const MAX_SPANS: usize = 1024;

/// Limits on the recent commits whose keys are kept.
const MAX_RECENT_COMMITS: usize = 1024;
const MAX_RECENT_BYTES: usize = 2 << 20;

/// Maximum number of keys that one commit cuts out of a span individually. If it puts more, only
/// the parts before the first and after the last key are kept.
const MAX_CUTS: usize = 8;

/// Disjoint spans in key order, copied on write.
type Spans = Arc<Vec<Arc<EmptySpan>>>;

struct EmptySpan {
    interval: Interval,
    /// The number of the last snapshot that used the span.
    last_used: AtomicU64,
}

impl EmptySpan {
    fn new(start: Bytes, end: Bytes, last_used: u64) -> Arc<Self> {
        Arc::new(Self {
            interval: Interval { start, end },
            last_used: last_used.into(),
        })
    }
}

/// The spans that are known to be empty in the latest commit.
#[derive(Default)]
pub(super) struct EmptySpanCache {
    spans: Spans,
    /// Number of commits and ingestions so far.
    changes: u64,
    /// Number of snapshots so far.
    snapshots: u64,
    /// The keys that the last commits put, newest commit first.
    recent_puts: VecDeque<Vec<RowKey>>,
    recent_bytes: usize,
}

/// The spans that are known to be empty in one snapshot.
#[derive(Clone)]
pub(super) struct EmptySpans {
    spans: Spans,
    changes: u64,
    snapshot: u64,
}

impl EmptySpans {
    /// Returns the span that contains `key`.
    pub(super) fn find(&self, key: &[u8]) -> Option<&Interval> {
        let span = self.spans.get(first_ending_after(&self.spans, key))?;
        span.interval.contains(key).then(|| {
            span.last_used.fetch_max(self.snapshot, Ordering::Relaxed);
            &span.interval
        })
    }
}

impl EmptySpanCache {
    /// Returns the spans for a snapshot of the latest commit.
    pub(super) fn snapshot(&mut self) -> EmptySpans {
        self.snapshots += 1;
        EmptySpans {
            spans: self.spans.clone(),
            changes: self.changes,
            snapshot: self.snapshots,
        }
    }

    /// Records a commit that put the keys `puts`, which must be in ascending order.
    pub(super) fn record_commit(&mut self, puts: Vec<RowKey>) {
        let bytes =
            |puts: &[RowKey]| size_of_val(puts) + puts.iter().map(RowKey::len).sum::<usize>();
        cut(&mut self.spans, &puts);
        self.evict();
        self.changes += 1;
        self.recent_bytes += bytes(&puts);
        self.recent_puts.push_front(puts);
        while (self.recent_bytes > MAX_RECENT_BYTES || self.recent_puts.len() > MAX_RECENT_COMMITS)
            && let Some(oldest) = self.recent_puts.pop_back()
        {
            self.recent_bytes -= bytes(&oldest);
        }
    }

    /// Records an ingestion, which may put any key in `intervals`.
    pub(super) fn record_ingestion(&mut self, intervals: &[Interval]) {
        Arc::make_mut(&mut self.spans).retain(|span| {
            let Interval { start, end } = &span.interval;
            intervals
                .iter()
                .all(|other| other.end <= start || other.start >= end)
        });
        self.changes += 1;
        self.recent_puts.clear();
        self.recent_bytes = 0;
    }

    /// Records that `empty` has no rows in the snapshot that `origin` belongs to.
    pub(super) fn record_empty(&mut self, origin: &EmptySpans, empty: Interval) {
        // Cut out the keys that were put since that snapshot. Give up if some are no longer known.
        let missed = usize::try_from(self.changes - origin.changes).unwrap_or(usize::MAX);
        if missed > self.recent_puts.len() {
            return;
        }
        let mut parts = Arc::new(vec![EmptySpan::new(empty.start, empty.end, 0)]);
        for puts in self.recent_puts.range(..missed) {
            cut(&mut parts, puts);
        }

        // Insert each remaining part, merged with the cached spans that it overlaps or touches.
        let spans = Arc::make_mut(&mut self.spans);
        for part in parts.iter() {
            let (mut start, mut end) = (&part.interval.start, &part.interval.end);
            let touching = spans.partition_point(|span| span.interval.end < start)
                ..spans.partition_point(|span| span.interval.start <= end);
            for span in &spans[touching.clone()] {
                (start, end) = (start.min(&span.interval.start), end.max(&span.interval.end));
            }
            let merged = EmptySpan::new(start.clone(), end.clone(), self.snapshots);
            spans.splice(touching, [merged]);
        }
        self.evict();
    }

    /// Evicts a quarter of the spans at once, which amortizes the sorting.
    fn evict(&mut self) {
        if self.spans.len() > MAX_SPANS {
            let spans = Arc::make_mut(&mut self.spans);
            // Scans update the sort key concurrently, so it must be read only once.
            spans.sort_by_cached_key(|span| span.last_used.load(Ordering::Relaxed));
            spans.drain(..spans.len() - MAX_SPANS / 4 * 3);
            spans.sort_by(|a, b| a.interval.start.cmp(&b.interval.start));
        }
    }
}

fn first_ending_after(spans: &Spans, key: &[u8]) -> usize {
    spans.partition_point(|span| *span.interval.end <= *key)
}

/// Removes the ascending keys `puts` from `spans`.
fn cut(spans: &mut Spans, mut puts: &[RowKey]) {
    while let Some(next) = puts.first() {
        // Find the next span that the puts may affect, and the puts inside it.
        let index = first_ending_after(spans, next);
        let Some(span) = spans.get(index) else { return };
        let Interval { start, end } = &span.interval;
        let (before_end, rest) = puts.split_at(puts.partition_point(|key| **key < **end));
        let inside = &before_end[before_end.partition_point(|key| **key < **start)..];
        puts = rest;
        if inside.is_empty() {
            continue;
        }

        // Replace the span with its parts between those puts.
        let last_used = span.last_used.load(Ordering::Relaxed);
        let mut parts = Vec::new();
        let mut start = start.clone();
        let keys_per_cut = if inside.len() > MAX_CUTS {
            inside.len()
        } else {
            1
        };
        for removed in inside.chunks(keys_per_cut) {
            parts.push(EmptySpan::new(
                start,
                Bytes::copy_from_slice(&removed[0]),
                last_used,
            ));
            start = keys::successor(&removed[removed.len() - 1]);
        }

        parts.push(EmptySpan::new(start, end.clone(), last_used));
        parts.retain(|part| part.interval.start < part.interval.end);
        Arc::make_mut(spans).splice(index..=index, parts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(key: usize) -> Interval {
        let start = Bytes::copy_from_slice(&key.to_be_bytes());
        Interval {
            end: keys::successor(&start),
            start,
        }
    }

    #[test]
    fn eviction_keeps_spans_that_are_in_use() {
        let mut cache = EmptySpanCache::default();
        for key in 0..3 * MAX_SPANS {
            let origin = cache.snapshot();
            cache.record_empty(&origin, only(key));
            assert!(cache.snapshot().find(&only(0).start).is_some());
            assert!(cache.spans.len() <= MAX_SPANS);
        }
    }

    #[test]
    fn report_is_ignored_if_later_puts_are_forgotten() {
        let mut cache = EmptySpanCache::default();
        let origin = cache.snapshot();
        cache.record_commit(vec![RowKey::from_slice(&only(1).start)]);
        (0..MAX_RECENT_COMMITS).for_each(|_| cache.record_commit(Vec::new()));
        assert_eq!(cache.recent_bytes, 0);
        cache.record_empty(&origin, only(1));
        assert!(cache.spans.is_empty());
    }
}
