//! A set of keys, stored as spans.

use std::ops::{Deref, Range};

use serde::{Deserialize, Serialize};

use super::key::Span;

/// Sorted spans of user keys that neither overlap nor adjoin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanSet(Vec<Span>);

impl SpanSet {
    /// Adds the keys of `span`.
    pub fn insert(&mut self, span: Span) {
        let touched = self.touching(&span);
        let merged = self[touched.clone()]
            .iter()
            .fold(span, |all, it| all.covering(it));
        self.0.splice(touched, [merged]);
    }

    /// Returns true if `key` is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        let after = self.partition_point(|span| span.start()[..] <= *key);
        self[..after].last().is_some_and(|span| span.contains(key))
    }

    /// Returns true if all keys of `span` are in the set.
    pub fn covers(&self, span: &Span) -> bool {
        self[self.touching(span)]
            .first()
            .is_some_and(|it| it.covers(span))
    }

    /// Returns the parts of `span` that are in the set, in order.
    pub fn within<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = Span> + 'a {
        self[self.touching(span)]
            .iter()
            .filter_map(|it| it.intersection(span))
    }

    /// Returns the parts of `span` that are not in the set, in order.
    pub fn missing_from(&self, span: &Span) -> Vec<Span> {
        let mut missing = Vec::new();
        let mut rest = Some(span.clone());
        for present in self.within(span) {
            missing.extend(rest.and_then(|rest| rest.before(present.start())));
            rest = span.after(&present);
        }
        missing.extend(rest);
        missing
    }

    /// Returns the indexes of the spans that overlap or adjoin `span`.
    fn touching(&self, span: &Span) -> Range<usize> {
        let has_gap =
            |left: &Span, right: &Span| !left.end().is_empty() && left.end() < right.start();
        let first = self.partition_point(|it| has_gap(it, span));
        first..first + self[first..].partition_point(|it| !has_gap(span, it))
    }
}

impl Deref for SpanSet {
    type Target = [Span];

    fn deref(&self) -> &[Span] {
        &self.0
    }
}

impl FromIterator<Span> for SpanSet {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        // In ascending order, no insertion moves other spans.
        let mut set = Self::default();
        let mut spans = Vec::from_iter(spans);
        spans.sort_by(|a, b| a.start().cmp(b.start()));
        spans.into_iter().for_each(|span| set.insert(span));
        set.0.shrink_to_fit();
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_has_the_keys_of_its_spans() {
        let bounds = ["", "b", "c", "d", "e"];
        let spans = bounds.map(|start| bounds.map(|end| Span::new(start, end).ok()));
        let spans = Vec::from_iter(spans.iter().flatten().flatten());
        let pairs = spans
            .iter()
            .flat_map(|a| spans.iter().map(move |b| (*a, *b)));
        for (a, b) in pairs {
            let mut set = SpanSet::from_iter([a.clone()]);
            set.insert(b.clone());
            assert!(set.is_sorted_by(|a, b| !a.end().is_empty() && a.end() < b.start()));

            for key in [b"a", b"b", b"c", b"d", b"e"] {
                let is_member = a.contains(key) || b.contains(key);
                assert_eq!(set.contains(key), is_member, "{a} {b}");
                for query in &spans {
                    let within = set.within(query).any(|it| it.contains(key));
                    let missing = set.missing_from(query).iter().any(|it| it.contains(key));
                    assert_eq!(within, query.contains(key) && is_member);
                    assert_eq!(missing, query.contains(key) && !is_member);
                }
            }
        }
    }
}
