//! Compact revisions of a change feed, per key segment. Performs no I/O.

use bytes::Bytes;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

/// Maximum number of segments tracked separately.
const MAX_SEGMENTS: usize = 32;

/// The *floor* of each key segment: the revision up to which its changes may have been evicted,
/// like etcd's compact revision. Every change above the floor is retained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CompactRevisions {
    /// Start key and floor of each segment. A segment ends where the next starts, and the first
    /// starts at the empty key.
    segments: Vec<(Bytes, Revision)>,
}

impl CompactRevisions {
    /// Creates a single segment that covers all keys.
    pub(super) fn new(floor: Revision) -> Self {
        let segments = vec![(Bytes::new(), floor)];
        Self { segments }
    }

    /// Returns the highest floor among the segments that overlap `span`.
    pub(super) fn max_in(&self, span: &Span) -> Revision {
        let segments = self.segments[self.segment_index(span.start())..].iter();
        let within = segments.take_while(|(start, _)| span.end().is_empty() || start < span.end());
        within.map(|(_, floor)| *floor).max().unwrap_or_default()
    }

    /// Adds segment boundaries at both ends of `span`, as far as the segment limit allows.
    pub(super) fn track_span(&mut self, span: &Span) {
        for bound in [span.start(), span.end()] {
            let index = self.segment_index(bound);
            let (start, floor) = &self.segments[index];
            if start != bound {
                let segment = (bound.clone(), *floor);
                self.segments.insert(index + 1, segment);
            }
        }
        self.enforce_limit();
    }

    /// Records that a change of `key` at `revision` was evicted.
    pub(super) fn raise(&mut self, key: &[u8], revision: Revision) {
        let index = self.segment_index(key);
        let floor = &mut self.segments[index].1;
        *floor = revision.max(*floor);
    }

    /// Splits off the floors of the keys from `at` on.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        let mut segments = self.segments[self.segment_index(at)..].to_vec();
        segments[0].0 = Bytes::new();
        self.truncate(at);
        Self { segments }
    }

    /// Adopts the floors of `right` for the keys from `at` on.
    pub(super) fn merge(&mut self, at: &[u8], right: &Self) {
        self.truncate(at);
        let mut segments = right.segments[right.segment_index(at)..].to_vec();
        segments[0].0 = Bytes::copy_from_slice(at);
        self.segments.append(&mut segments);
        self.enforce_limit();
    }

    /// Returns the index of the segment that contains `key`.
    fn segment_index(&self, key: &[u8]) -> usize {
        let end = self
            .segments
            .partition_point(|(start, _)| start[..] <= *key);
        end.saturating_sub(1)
    }

    /// Drops the segments that start at `at` or later.
    fn truncate(&mut self, at: &[u8]) {
        self.segments
            .retain(|(start, _)| start.is_empty() || start[..] < *at);
    }

    fn enforce_limit(&mut self) {
        while self.segments.len() > MAX_SEGMENTS {
            self.merge_closest();
        }
    }

    /// Merges the two adjacent segments whose floors are closest.
    fn merge_closest(&mut self) {
        let distance = |index: &usize| {
            self.segments[*index]
                .1
                .0
                .abs_diff(self.segments[index + 1].1.0)
        };
        let closest = (0..self.segments.len() - 1).min_by_key(distance);
        if let Some(index) = closest {
            let (_, floor) = self.segments.remove(index + 1);
            let merged = &mut self.segments[index].1;
            *merged = floor.max(*merged);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floors(segments: &[(&'static str, u64)]) -> CompactRevisions {
        let segment =
            |(start, floor): &(&'static str, u64)| (Bytes::from(*start), Revision(*floor));
        CompactRevisions {
            segments: segments.iter().map(segment).collect(),
        }
    }

    #[test]
    fn span_has_the_highest_floor_of_its_segments() {
        let floors = floors(&[("", 5), ("f", 9), ("m", 2)]);
        for (start, end, floor) in [
            ("a", "c", 5),
            ("a", "f", 5),
            ("a", "f\0", 9),
            ("f", "g", 9),
            ("m", "", 2),
            ("x", "z", 2),
            ("", "", 9),
        ] {
            let span = Span::new(start, end).unwrap();
            assert_eq!(floors.max_in(&span), Revision(floor), "{span}");
        }
    }

    #[test]
    fn eviction_raises_only_its_own_segment() {
        let mut floors = floors(&[("", 5), ("f", 9)]);
        floors.raise(b"e", Revision(7));
        floors.raise(b"f", Revision(8));
        assert_eq!(floors, self::floors(&[("", 7), ("f", 9)]));
    }

    #[test]
    fn tracked_span_ignores_evictions_outside_it() {
        let mut floors = CompactRevisions::new(Revision(5));
        for (start, end) in [("f", "m"), ("f", "m"), ("", "f"), ("x", "")] {
            floors.track_span(&Span::new(start, end).unwrap());
        }
        assert_eq!(
            floors,
            self::floors(&[("", 5), ("f", 5), ("m", 5), ("x", 5)])
        );
        floors.raise(b"e", Revision(7));
        floors.raise(b"m", Revision(8));
        assert_eq!(floors.max_in(&Span::new("f", "m").unwrap()), Revision(5));
    }

    #[test]
    fn segments_follow_splits_and_merges() {
        let whole = floors(&[("", 5), ("f", 9), ("m", 2)]);
        for (at, left, right) in [
            ("c", &[("", 5)][..], &[("", 5), ("f", 9), ("m", 2)][..]),
            ("f", &[("", 5)], &[("", 9), ("m", 2)]),
            ("p", &[("", 5), ("f", 9), ("m", 2)], &[("", 2)]),
        ] {
            let mut remaining = whole.clone();
            let split = remaining.split_off(at.as_bytes());
            assert_eq!(
                (&remaining, &split),
                (&floors(left), &floors(right)),
                "{at}"
            );
            remaining.merge(at.as_bytes(), &split);
            for key in ["a", "c", "e", "f", "l", "m", "p", "z"] {
                let one = Span::new(key, format!("{key}\0")).unwrap();
                assert_eq!(
                    remaining.max_in(&one),
                    whole.max_in(&one),
                    "{key} after {at}"
                );
            }
        }
    }

    #[test]
    fn segment_limit_never_lowers_a_floor() {
        let mut all = CompactRevisions::new(Revision(1_000));
        for segment in 1..=40u64 {
            let floor = if segment == 20 { 9_000_000 } else { segment };
            let at = format!("{segment:02}");
            all.merge(at.as_bytes(), &CompactRevisions::new(Revision(floor)));
        }
        assert_eq!(all.segments.len(), MAX_SEGMENTS);
        for segment in 1..=40u64 {
            let at = format!("{segment:02}");
            let floor = all.max_in(&Span::prefix(at)).0;
            let is_high = floor == 9_000_000;
            assert!(
                floor >= segment && is_high == (segment == 20),
                "{segment}: {floor}"
            );
        }
    }
}
