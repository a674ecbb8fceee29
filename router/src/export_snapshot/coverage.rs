//! Checks that the spans paused by the stores cover the key space exactly once. Performs no I/O.

use bytes::Bytes;
use holdfast_common::types::key::{Printable, Span};

/// A span of the key space and the store that serves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotPart<H> {
    pub(super) span: Span,
    pub(super) owner: H,
}

/// A gap or an overlap between parts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CoverageError {
    /// No store covers the keys starting here.
    #[error("no store serves the keys starting at \"{}\"", Printable(.0))]
    Gap(Bytes),
    /// Two stores cover the keys starting here.
    #[error(
        "two stores serve the keys starting at \"{}\": their leader has just changed",
        Printable(.0),
    )]
    Overlap(Bytes),
}

/// Sorts the parts by key and checks that they cover the key space exactly once.
///
/// # Errors
/// The first gap or overlap.
pub(super) fn sort_and_check_coverage<H>(
    mut parts: Vec<SnapshotPart<H>>,
) -> Result<Vec<SnapshotPart<H>>, CoverageError> {
    parts.sort_unstable_by(|a, b| a.span.start().cmp(b.span.start()));
    // `None` means the end of the key space.
    let mut covered_until = Some(Bytes::new());
    for SnapshotPart { span, .. } in &parts {
        match covered_until {
            Some(covered_until) if covered_until == *span.start() => {}
            Some(covered_until) if covered_until < *span.start() => {
                return Err(CoverageError::Gap(covered_until));
            }
            _ => return Err(CoverageError::Overlap(span.start().clone())),
        }
        covered_until = (!span.end().is_empty()).then(|| span.end().clone());
    }
    match covered_until {
        None => Ok(parts),
        Some(covered_until) => Err(CoverageError::Gap(covered_until)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Start and end keys.
    type Spans = [(&'static str, &'static str)];

    /// Returns the indexes of `spans` in key order, if they cover the key space.
    fn sorted_indexes(spans: &Spans) -> Result<Vec<usize>, CoverageError> {
        let part = |(owner, &(start, end))| SnapshotPart {
            span: Span::new(start, end).expect("valid span"),
            owner,
        };
        let parts = sort_and_check_coverage(spans.iter().enumerate().map(part).collect())?;
        Ok(parts.into_iter().map(|part| part.owner).collect())
    }

    #[test]
    fn parts_are_sorted_by_key() {
        assert_eq!(sorted_indexes(&[("", "")]), Ok(vec![0]));
        assert_eq!(
            sorted_indexes(&[("m", "s"), ("s", ""), ("", "m")]),
            Ok(vec![2, 0, 1])
        );
    }

    #[test]
    fn gap_is_detected_at_any_position() {
        let gaps: [(&Spans, &'static str); 4] = [
            (&[], ""),
            (&[("a", "")], ""),
            (&[("", "a"), ("b", "")], "a"),
            (&[("", "a"), ("a", "b")], "b"),
        ];
        for (spans, from) in gaps {
            assert_eq!(
                sorted_indexes(spans),
                Err(CoverageError::Gap(from.into())),
                "{spans:?}"
            );
        }
    }

    #[test]
    fn overlap_is_detected() {
        let overlaps: [(&Spans, &'static str); 3] = [
            (&[("", "m"), ("k", "")], "k"),
            (&[("", "m"), ("", "m"), ("m", "")], ""),
            (&[("", ""), ("m", "")], "m"),
        ];
        for (spans, from) in overlaps {
            assert_eq!(
                sorted_indexes(spans),
                Err(CoverageError::Overlap(from.into())),
                "{spans:?}"
            );
        }
    }
}
