//! A map from every key to a value that only increases. Performs no I/O.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_common::types::key::Span;

/// Holds an entry for each key at which the value changes. All keys start with the default value.
#[derive(Default)]
pub(super) struct SpanMap<T>(BTreeMap<Bytes, T>);

impl<T: Copy + Ord + Default> SpanMap<T> {
    /// Returns the lowest value in `span`.
    pub(super) fn min(&self, span: &Span) -> T {
        self.values(span).min().unwrap_or_default()
    }

    /// Returns the highest value in `span`.
    pub(super) fn max(&self, span: &Span) -> T {
        self.values(span).max().unwrap_or_default()
    }

    /// Raises the values in `span` to at least `value`.
    pub(super) fn raise(&mut self, span: &Span, value: T) {
        // List the new value at the start of the span and at each entry inside it. The keys from
        // `end` on keep their value, so `end` needs an entry too, unless the span is unbounded.
        let (start, end) = (span.start(), span.end());
        let mut entries = vec![(start.clone(), self.last(Bound::Included(start)).max(value))];
        entries.extend(
            self.inside(span)
                .map(|(key, old)| (key.clone(), value.max(*old))),
        );
        if !end.is_empty() {
            entries.push((end.clone(), self.last(Bound::Included(end))));
        }

        // Store only the entries at which the value changes.
        let mut previous = self.last(Bound::Excluded(start));
        for (key, value) in entries {
            if value == previous {
                self.0.remove(&key)
            } else {
                self.0.insert(key, value)
            };
            previous = value;
        }
    }

    fn values(&self, span: &Span) -> impl Iterator<Item = T> {
        let first = self.last(Bound::Included(span.start()));
        iter::once(first).chain(self.inside(span).map(|(_, value)| *value))
    }

    /// Returns the value of the last entry up to `bound`.
    fn last(&self, bound: Bound<&Bytes>) -> T {
        let entry = self
            .0
            .range::<Bytes, _>((Bound::Unbounded, bound))
            .next_back();
        entry.map_or_else(T::default, |(_, value)| *value)
    }

    /// Returns the entries in `span` after its start.
    fn inside(&self, span: &Span) -> impl Iterator<Item = (&Bytes, &T)> {
        let later = (Bound::Excluded(span.start()), Bound::Unbounded);
        self.0
            .range::<Bytes, _>(later)
            .take_while(|(key, _)| span.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_agrees_with_an_array_and_merges_equal_neighbors() {
        let span =
            |start: usize, end: usize| Span::new(vec![start as u8], vec![end as u8]).unwrap();
        let mut map = SpanMap::default();
        let mut array = [0; 20];
        for step in 0..200 {
            let start = step * 7 % 13;
            let value = step / 5 + step % 3;
            let end = start + 1 + step % 6;
            let old = &mut array[start..end];
            assert_eq!(Some(&map.min(&span(start, end))), old.iter().min());
            assert_eq!(Some(&map.max(&span(start, end))), old.iter().max());
            map.raise(&span(start, end), value);
            old.iter_mut().for_each(|old| *old = value.max(*old));
        }
        map.raise(&Span::everything(), 99);
        assert_eq!(map.0.len(), 1);
    }
}
