//! The spans in which a lease accepts keys. Performs no I/O.
//!
//! A lease does not list its keys. Instead, the span of a range is *registered* with the lease
//! before its first put there. When the lease ends, a router searches these spans for its keys
//! (`docs/internals/leases.md`).
//!
//! Wider spans are always correct, because the router only has to search more ranges. So a
//! registration that exceeds a memory limit widens the spans instead of failing.

use holdfast_common::env::table_limit;
use holdfast_common::types::key::Span;
use holdfast_common::types::span_set::SpanSet;

/// Maximum [`size`] of one lease's spans.
const MAX_BYTES: usize = 4096;

/// Returns the memory that `spans` use, in bytes.
pub(super) fn size(spans: &SpanSet) -> usize {
    let bounds = spans.iter().map(|it| it.start().len() + it.end().len());
    size_of_val(&spans[..]) + bounds.sum::<usize>()
}

/// Returns a superset of `spans` and `span`. It is at most `available` bytes larger, or else the
/// whole key space.
pub(super) fn register(spans: &SpanSet, span: &Span, available: usize) -> SpanSet {
    let limit = (size(spans) + available).min(table_limit(MAX_BYTES, 128));
    let mut spans = SpanSet::from_iter(spans.iter().chain([span]).cloned());
    while size(&spans) > limit {
        // Close the gap whose bounds have the longest common prefix, which is likely the smallest.
        let closest = spans.windows(2).max_by_key(|pair| {
            let bytes = pair[0].end().iter().zip(pair[1].start());
            bytes.take_while(|(left, right)| left == right).count()
        });
        let Some([left, right]) = closest else {
            return SpanSet::from_iter([Span::everything()]);
        };
        spans.insert(left.covering(right));
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_widen_to_stay_within_their_limits() {
        let mut spans = register(&SpanSet::default(), &Span::prefix("z"), MAX_BYTES);
        let prefixes = Vec::from_iter((0..200).map(|number| format!("a{number}/")));
        for prefix in &prefixes {
            spans = register(&spans, &Span::prefix(prefix.clone()), MAX_BYTES);
            assert!(size(&spans) <= MAX_BYTES);
        }
        assert!(prefixes.iter().all(|it| spans.contains(it.as_bytes())));
        assert!(spans.contains(b"z") && !spans.contains(b"m"));

        let without_memory = register(&SpanSet::default(), &Span::prefix("z"), 0);
        assert_eq!(without_memory[..], [Span::everything()]);
    }
}
