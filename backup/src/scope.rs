//! The keys that a backup covers. Performs no I/O.

use std::fmt;

use bytes::Bytes;
use holdfast_common::text::escape;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_KEY_BYTES;
use holdfast_common::types::span_set::SpanSet;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Maximum number of prefixes and spans. Each can add a watch to an incremental backup.
const MAX_PREFIXES: usize = 256;

/// The keys that have an included prefix and are not excluded. The default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Sorted. Empty includes all keys.
    include: Vec<Bytes>,
    /// Sorted.
    exclude: Vec<Bytes>,
    /// Sorted.
    exclude_spans: Vec<Span>,
}

impl Scope {
    /// Creates a scope. An empty `include` list includes all keys.
    ///
    /// # Errors
    /// Fails if there are more than 256 prefixes and spans, if a prefix is not a valid key, or if
    /// no key remains.
    pub fn new(
        mut include: Vec<Bytes>,
        mut exclude: Vec<Bytes>,
        mut exclude_spans: Vec<Span>,
    ) -> Result<Self> {
        let is_valid = |prefix: &Bytes| (1..=MAX_KEY_BYTES).contains(&prefix.len());
        if include.len() + exclude.len() + exclude_spans.len() > MAX_PREFIXES
            || !include.iter().chain(&exclude).all(is_valid)
        {
            return Err(Error::InvalidInput(format!(
                "a backup takes up to {MAX_PREFIXES} prefixes and spans, and a prefix has 1 to \
                 {MAX_KEY_BYTES} bytes"
            )));
        }

        for prefixes in [&mut include, &mut exclude] {
            prefixes.sort();
            prefixes.dedup();
        }
        exclude_spans.sort_by_key(|span| (span.start().clone(), span.end().clone()));
        exclude_spans.dedup();
        let scope = Self {
            include,
            exclude,
            exclude_spans,
        };
        if scope.spans().is_empty() {
            return Err(Error::InvalidInput(
                "the exclusions leave no key to back up".into(),
            ));
        }
        Ok(scope)
    }

    /// Returns true if the scope may omit keys.
    pub fn is_partial(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the keys as ascending spans that neither overlap nor adjoin.
    pub fn spans(&self) -> Vec<Span> {
        let mut included = SpanSet::from_iter(self.include.iter().cloned().map(Span::prefix));
        if included.is_empty() {
            included.insert(Span::everything());
        }
        let prefixes = self.exclude.iter().cloned().map(Span::prefix);
        let excluded = SpanSet::from_iter(prefixes.chain(self.exclude_spans.clone()));
        Vec::from_iter(included.iter().flat_map(|span| excluded.missing_from(span)))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = |prefix: &Bytes| format!("\"{}\"", escape::field(prefix));
        let list = |prefixes: &[Bytes]| Vec::from_iter(prefixes.iter().map(quote)).join(" or ");
        if self.include.is_empty() {
            f.write_str("all keys")?
        } else {
            write!(f, "only keys with prefix {}", list(&self.include))?
        }
        if !self.exclude.is_empty() {
            write!(f, " except those with prefix {}", list(&self.exclude))?;
        }
        for span in &self.exclude_spans {
            write!(
                f,
                ", without [{}, {})",
                quote(span.start()),
                quote(span.end())
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(scope: &Scope, key: &[u8]) -> bool {
        let has_any = |prefixes: &[Bytes]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        (scope.include.is_empty() || has_any(&scope.include))
            && !has_any(&scope.exclude)
            && !scope.exclude_spans.iter().any(|span| span.contains(key))
    }

    #[test]
    fn spans_have_exactly_the_selected_keys() {
        let prefixes: [&[u8]; 5] = [b"a", b"ab", b"a\xff", b"b", b"\xff"];
        let others: [&[u8]; 6] = [b"\0", b"aa", b"abc", b"ac", b"c", b"\xff\xff"];
        let subset = |bits: u32| {
            let selected = (0..5).filter(|index| (bits >> index) & 1 == 1);
            Vec::from_iter(selected.map(|index| Bytes::from_static(prefixes[index])))
        };
        let excluded = [("", "aa"), ("aa", "abc"), ("ac", "")]
            .map(|(start, end)| Span::new(Bytes::from(start), Bytes::from(end)).unwrap());
        for bits in 0..1 << 12 {
            let scope = Scope {
                include: subset(bits),
                exclude: subset(bits >> 5),
                exclude_spans: Vec::from_iter(excluded.get(bits as usize >> 10).cloned()),
            };
            let spans = scope.spans();
            assert!(spans.is_sorted_by(|left, right| left.end() < right.start()));
            for key in prefixes.iter().chain(&others) {
                let count = spans.iter().filter(|span| span.contains(key)).count();
                assert_eq!(
                    count,
                    usize::from(contains(&scope, key)),
                    "{scope}: {key:?}"
                );
            }
        }
    }
}
