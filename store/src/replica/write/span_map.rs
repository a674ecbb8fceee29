//! A map from disjoint spans to values, for the [lock queue](super::lock_queue).

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::types::key::Span;

/// Maps the start of each span to its end and its value. An empty end means unbounded.
pub(super) struct SpanMap<V>(BTreeMap<Bytes, (Bytes, V)>);

impl<V> Default for SpanMap<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V> SpanMap<V> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the starts and values of the entries that overlap `span`, last first.
    pub(super) fn overlapping(&self, span: &Span) -> impl Iterator<Item = (&Bytes, &V)> {
        let end = match span.end() {
            end if end.is_empty() => Bound::Unbounded,
            end => Bound::Excluded(end),
        };
        self.0
            .range::<Bytes, _>((Bound::Unbounded, end))
            .rev()
            .take_while(|(_, (end, _))| end.is_empty() || end > span.start())
            .map(|(start, (_, value))| (start, value))
    }

    /// Sets the value of all keys in `span`. Other keys keep their values.
    pub(super) fn insert(&mut self, span: &Span, value: V)
    where
        V: Clone,
    {
        // Remove each entry that overlaps `span`, and put back its parts after and before `span`.
        let last = |map: &Self| Some(map.overlapping(span).next()?.0.clone());
        while let Some((start, (end, old))) = last(self).and_then(|at| self.0.remove_entry(&at)) {
            if !span.end().is_empty() && (end.is_empty() || end > *span.end()) {
                self.0.insert(span.end().clone(), (end, old.clone()));
            }
            if start < *span.start() {
                self.0.insert(start, (span.start().clone(), old));
            }
        }
        self.0
            .insert(span.start().clone(), (span.end().clone(), value));
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.0.retain(|_, (_, value)| keep(value));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_key_has_the_value_of_its_latest_span(
            bounds in prop::collection::vec((0u8..9, prop::option::of(1u8..5)), 0..9),
        ) {
            let span = |(start, length): (u8, Option<u8>)| {
                Span::new(vec![start], Vec::from_iter(length.map(|it| start + it))).unwrap()
            };
            let spans = bounds.into_iter().map(span);
            let mut map = SpanMap::default();
            spans.clone().enumerate().for_each(|(index, span)| map.insert(&span, index));
            for key in 0..14 {
                let expected = spans.clone().rposition(|span| span.contains(&[key]));
                let single = span((key, Some(1)));
                prop_assert!(map.overlapping(&single).map(|(_, index)| *index).eq(expected));
            }
        }
    }
}
