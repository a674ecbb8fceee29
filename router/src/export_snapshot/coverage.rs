//! Whether what stores hold is the whole key space. Pure.

use bytes::Bytes;
use holdfast_common::types::key::{Printable, Span};

/// A part of the key space, and who holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part<H> {
    pub(super) span: Span,
    pub(super) holder: H,
}

/// Why it is not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Flaw {
    /// Nobody holds the keys from here on.
    #[error("no store answers for the keys from \"{}\" on", Printable(.0))]
    Gap(Bytes),
    /// Two hold the keys from here on.
    #[error("two stores answer for the keys from \"{}\" on: they have just changed hands", Printable(.0))]
    Overlap(Bytes),
}

/// Puts parts in their order, if they are the whole key space.
///
/// # Errors
/// The first flaw.
pub(super) fn tile<H>(mut parts: Vec<Part<H>>) -> Result<Vec<Part<H>>, Flaw> {
    parts.sort_unstable_by(|a, b| a.span.start().cmp(b.span.start()));
    // None is the end of the key space.
    let mut reached = Some(Bytes::new());
    for Part { span, .. } in &parts {
        match reached {
            Some(reached) if reached == *span.start() => {}
            Some(reached) if reached < *span.start() => return Err(Flaw::Gap(reached)),
            _ => return Err(Flaw::Overlap(span.start().clone())),
        }
        reached = (!span.end().is_empty()).then(|| span.end().clone());
    }
    match reached {
        None => Ok(parts),
        Some(reached) => Err(Flaw::Gap(reached)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Their starts and ends.
    type Spans = [(&'static str, &'static str)];

    /// In which order they are the whole key space.
    fn tiled(spans: &Spans) -> Result<Vec<usize>, Flaw> {
        let part = |(holder, &(start, end))| Part {
            span: Span::new(start, end).expect("a span"),
            holder,
        };
        let parts = tile(spans.iter().enumerate().map(part).collect())?;
        Ok(parts.into_iter().map(|part| part.holder).collect())
    }

    #[test]
    fn the_parts_of_the_key_space_are_put_in_order() {
        assert_eq!(tiled(&[("", "")]), Ok(vec![0]));
        assert_eq!(tiled(&[("m", "s"), ("s", ""), ("", "m")]), Ok(vec![2, 0, 1]));
    }

    #[test]
    fn a_gap_is_found_wherever_it_is() {
        let gaps: [(&Spans, &'static str); 4] = [
            (&[], ""),
            (&[("a", "")], ""),
            (&[("", "a"), ("b", "")], "a"),
            (&[("", "a"), ("a", "b")], "b"),
        ];
        for (spans, from) in gaps {
            assert_eq!(tiled(spans), Err(Flaw::Gap(from.into())), "{spans:?}");
        }
    }

    #[test]
    fn nothing_is_held_twice() {
        let overlaps: [(&Spans, &'static str); 3] = [
            (&[("", "m"), ("k", "")], "k"),
            (&[("", "m"), ("", "m"), ("m", "")], ""),
            (&[("", ""), ("m", "")], "m"),
        ];
        for (spans, from) in overlaps {
            assert_eq!(tiled(spans), Err(Flaw::Overlap(from.into())), "{spans:?}");
        }
    }
}
