//! Watch cursors: for each part of the watched span, the revision through which changes have been
//! delivered. Performs no I/O.
//!
//! The encoded cursor is the event ID, from which any router can resume. It is the base64url
//! encoding of a format byte followed by the postcard payload, which is deflated if it is long.
//! Like a scan cursor it refers to keys, not to ranges or routers, so it survives splits, merges,
//! moves and restarts.
//!
//! A cursor is encoded exactly or not at all. Rounding adjacent parts down to the lower revision
//! would save space, but an idle range retains nothing from before its last change and would reject
//! that revision as compacted.

use std::io::{Read, Write};
use std::iter;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use holdfast_common::types::key::{MAX_BOUND_BYTES, Span};
use holdfast_common::types::revision::Revision;
use serde::{Deserialize, Serialize};

/// Format bytes: plain or deflated payload.
const PLAIN: u8 = 1;
const DEFLATED: u8 = 2;

/// Maximum length of an encoded cursor. With the header name, it fits the 8 KiB that proxies allow
/// for a header.
const MAX_TEXT_BYTES: usize = 8_000;

/// The same limit before base64 encoding, in bytes.
const MAX_PAYLOAD_BYTES: usize = MAX_TEXT_BYTES / 4 * 3;

/// Maximum memory for the parts of a decoded cursor, in bytes. A crafted cursor could otherwise
/// expand to far more than its encoded size.
const MAX_PARTS_BYTES: usize = 256 * 1024;

/// Approximate memory per part, excluding its start key. The encoded form is smaller.
const PART_OVERHEAD_BYTES: usize = 64;

/// Resume position of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchCursor {
    span: Span,
    /// Start key of each part, and the revision through which it has been delivered. A part extends
    /// to the start of the next. The first starts at the start of the span, and adjacent parts have
    /// different revisions.
    parts: Vec<(Bytes, Revision)>,
}

/// The text is not a valid cursor for the watched span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidWatchCursor {
    /// The text was not produced by a router.
    #[error("invalid watch cursor")]
    Malformed,
    /// The cursor belongs to a different span, so it gives no position for these keys.
    #[error("the cursor belongs to a watch on different keys")]
    SpanMismatch,
}

/// Serialized form of a cursor.
#[derive(Serialize, Deserialize)]
struct EncodedCursor {
    /// See [`span_hash`].
    span_hash: u64,
    /// Revision of the first part.
    first: Revision,
    /// For each further part: the length of the prefix that its start key shares with the previous
    /// one, the rest of the key, and its revision.
    others: Vec<(u16, Bytes, Revision)>,
}

impl WatchCursor {
    /// Creates a cursor with the same revision for the whole span.
    pub(crate) fn new(span: Span, revision: Revision) -> Self {
        let parts = vec![(span.start().clone(), revision)];
        Self { span, parts }
    }

    /// Returns the revision through which `key` has been delivered. The key must be in the span.
    pub(crate) fn revision_at(&self, key: &[u8]) -> Revision {
        let index = self.parts.partition_point(|(start, _)| start[..] <= *key);
        let part = index.checked_sub(1).map(|at| self.parts[at].1);
        part.unwrap_or_default()
    }

    /// Returns the revision through which all keys have been delivered.
    pub(crate) fn min_revision(&self) -> Revision {
        let revision = self.parts.iter().map(|(_, revision)| *revision);
        revision.min().unwrap_or_default()
    }

    /// Returns the part with the lowest revision, and the highest revision of any part. Returns
    /// `None` if all parts are level.
    pub(crate) fn lagging(&self) -> Option<(Span, Revision)> {
        let min_revision = self.min_revision();
        let at = self
            .parts
            .iter()
            .position(|(_, revision)| *revision == min_revision)?;
        let max_revision = self.parts.iter().map(|(_, revision)| *revision).max()?;
        let next = self.parts.get(at + 1).map(|(start, _)| start);
        let (start, end) = (&self.parts[at].0, next.unwrap_or(self.span.end()));
        let part = Span::new(start.clone(), end.clone()).ok()?;
        (min_revision < max_revision).then_some((part, max_revision))
    }

    /// Returns the cursor restricted to `span`.
    pub(crate) fn restrict_to(&self, span: &Span) -> Self {
        let from = self
            .parts
            .partition_point(|(start, _)| start <= span.start());
        let to = match span.end().is_empty() {
            true => self.parts.len(),
            false => self.parts.partition_point(|(start, _)| start < span.end()),
        };
        let first = (span.start().clone(), self.revision_at(span.start()));
        let others = self.parts[from..to].iter().cloned();
        Self {
            span: span.clone(),
            parts: iter::once(first).chain(others).collect(),
        }
    }

    /// Advances `span` to at least `revision`. Returns true if the cursor changed.
    pub(crate) fn advance(&mut self, span: &Span, revision: Revision) -> bool {
        let Some(span) = self.span.intersection(span) else {
            return false;
        };
        self.split_at(span.start());
        if span.end() != self.span.end() {
            self.split_at(span.end());
        }
        let mut advanced = false;
        for (start, part) in &mut self.parts {
            if *part < revision && span.contains(start) {
                *part = revision;
                advanced = true;
            }
        }
        self.parts.dedup_by_key(|(_, revision)| *revision);
        advanced
    }

    /// Ensures that a part starts at `key`.
    fn split_at(&mut self, key: &Bytes) {
        if let Err(index) = self.parts.binary_search_by(|(start, _)| start.cmp(key)) {
            let revision = self.revision_at(key);
            self.parts.insert(index, (key.clone(), revision));
        }
    }

    /// Returns true if the encoded cursor is short enough to send with every revision.
    pub(crate) fn is_short(&self) -> bool {
        const MAX_SHORT_PARTS: usize = 8;
        const MAX_SHORT_BYTES: usize = 256;
        let starts = || self.parts.iter().map(|(start, _)| start.len());
        self.parts.len() <= MAX_SHORT_PARTS && starts().skip(1).sum::<usize>() <= MAX_SHORT_BYTES
    }

    /// Encodes the cursor for the client. Returns `None` if it would be too long.
    pub(crate) fn encode(&self) -> Option<String> {
        if self
            .parts
            .iter()
            .map(|(start, _)| part_size(start))
            .sum::<usize>()
            > MAX_PARTS_BYTES
        {
            return None;
        }
        let ((_, first), others) = self.parts.split_first()?;
        let mut previous = self.span.start();
        let others = others.iter().map(|(start, revision)| {
            let shared_len = previous
                .iter()
                .zip(start)
                .take_while(|(a, b)| a == b)
                .count();
            previous = start;
            (shared_len as u16, start.slice(shared_len..), *revision)
        });
        let payload = EncodedCursor {
            span_hash: span_hash(&self.span),
            first: *first,
            others: others.collect(),
        };
        // Serializing numbers and bytes cannot fail.
        let mut payload = postcard::to_extend(&payload, vec![PLAIN]).ok()?;
        if payload.len() > MAX_PAYLOAD_BYTES {
            payload = deflate(&payload[1..])?;
        }
        (payload.len() <= MAX_PAYLOAD_BYTES).then(|| URL_SAFE_NO_PAD.encode(payload))
    }

    /// Decodes a cursor sent by a client that watches `span`.
    ///
    /// # Errors
    /// The cursor is malformed or belongs to a different span.
    pub(crate) fn decode(text: &[u8], span: &Span) -> Result<Self, InvalidWatchCursor> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(InvalidWatchCursor::Malformed);
        }
        let mut payload = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| InvalidWatchCursor::Malformed)?;
        if let Some((&DEFLATED, deflated)) = payload.split_first() {
            payload = inflate(deflated).ok_or(InvalidWatchCursor::Malformed)?;
        }
        let Some((&PLAIN, payload)) = payload.split_first() else {
            return Err(InvalidWatchCursor::Malformed);
        };
        let (payload, trailing): (EncodedCursor, _) =
            postcard::take_from_bytes(payload).map_err(|_| InvalidWatchCursor::Malformed)?;
        if !trailing.is_empty() {
            return Err(InvalidWatchCursor::Malformed);
        }
        if payload.span_hash != span_hash(span) {
            return Err(InvalidWatchCursor::SpanMismatch);
        }
        let mut cursor = Self::new(span.clone(), payload.first);
        let mut previous = span.start().clone();
        let mut budget = MAX_PARTS_BYTES - part_size(&previous);
        for (shared, suffix, revision) in payload.others {
            let shared = previous
                .get(..usize::from(shared))
                .ok_or(InvalidWatchCursor::Malformed)?;
            let start = Bytes::from([shared, &suffix[..]].concat());
            budget = budget
                .checked_sub(part_size(&start))
                .ok_or(InvalidWatchCursor::Malformed)?;
            if start <= previous || start.len() > MAX_BOUND_BYTES || !span.contains(&start) {
                return Err(InvalidWatchCursor::Malformed);
            }
            cursor.parts.push((start.clone(), revision));
            previous = start;
        }
        cursor.parts.dedup_by_key(|(_, revision)| *revision);
        Ok(cursor)
    }
}

/// Returns the memory used by a part, in bytes.
fn part_size(start: &Bytes) -> usize {
    start.len() + PART_OVERHEAD_BYTES
}

/// Compresses a payload and prepends the format byte. Text keys shrink by a third or more.
fn deflate(payload: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(vec![DEFLATED], Compression::default());
    // Writing to memory cannot fail.
    encoder.write_all(payload).ok()?;
    encoder.finish().ok()
}

/// Decompresses a payload into the plain format. Output longer than any valid cursor is truncated.
fn inflate(deflated: &[u8]) -> Option<Vec<u8>> {
    let mut payload = vec![PLAIN];
    let mut decoder = DeflateDecoder::new(deflated).take(MAX_PARTS_BYTES as u64);
    decoder.read_to_end(&mut payload).ok()?;
    Some(payload)
}

/// Returns a hash (FNV-1a, stable across builds) that identifies a span in a cursor, where the
/// bounds themselves may not fit.
fn span_hash(span: &Span) -> u64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let len = (span.start().len() as u64).to_be_bytes();
    let bytes = len.iter().chain(span.start()).chain(span.end());
    bytes.fold(BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("valid span")
    }

    /// Returns a span with one-byte bounds.
    fn bytes_between(from: u8, to: u8) -> Span {
        Span::new(vec![from], vec![to]).expect("valid span")
    }

    /// Encodes a cursor and decodes it again.
    fn round_trip(cursor: &WatchCursor) -> Result<WatchCursor, InvalidWatchCursor> {
        let text = cursor.encode().expect("valid cursor");
        assert!(text.len() <= MAX_TEXT_BYTES, "{}", text.len());
        WatchCursor::decode(text.as_bytes(), &cursor.span)
    }

    /// Builds a cursor from start keys (32 hex digits each) and the millisecond of the day through
    /// which each part was delivered.
    fn cursor_from_parts(parts: &BTreeMap<u128, u64>) -> WatchCursor {
        let mut cursor = WatchCursor::new(Span::everything(), Revision(7));
        let part = |(start, ms): (&u128, &u64)| {
            let revision = Revision::at_millis(1_790_000_000_000 + ms);
            (Bytes::from(format!("{start:032x}")), revision)
        };
        cursor.parts.extend(parts.iter().map(part));
        cursor.parts.dedup_by_key(|(_, revision)| *revision);
        cursor
    }

    proptest! {
        /// Compares with a model that stores a revision per key.
        #[test]
        fn advance_matches_per_key_model(
            advances in prop::collection::vec((0..50u8, 1..20u8, 1..9u64), 0..40),
        ) {
            let mut cursor = WatchCursor::new(bytes_between(5, 45), Revision(3));
            let mut keys = [3; 60];
            for (from, len, revision) in advances {
                let affected = usize::from(from)..usize::from(from + len).min(60);
                let inside = keys[5..45].to_vec();
                keys[affected]
                    .iter_mut()
                    .for_each(|key| *key = revision.max(*key));
                let advanced = cursor.advance(&bytes_between(from, from + len), Revision(revision));
                prop_assert_eq!(advanced, keys[5..45] != inside);
            }
            for key in 5..45u8 {
                prop_assert_eq!(cursor.revision_at(&[key]), Revision(keys[usize::from(key)]));
            }
            prop_assert!(
                cursor
                    .parts
                    .windows(2)
                    .all(|two| two[0].0 < two[1].0 && two[0].1 != two[1].1)
            );
            let min = keys[5..45].iter().min().copied().unwrap_or_default();
            prop_assert_eq!(cursor.min_revision(), Revision(min));
            let max = keys[5..45].iter().max().copied().unwrap_or_default();
            match cursor.lagging() {
                None => prop_assert_eq!(min, max),
                Some((part, furthest)) => {
                    prop_assert_eq!(furthest, Revision(max));
                    prop_assert_eq!(
                        cursor.restrict_to(&part),
                        WatchCursor::new(part, Revision(min))
                    );
                }
            }
            prop_assert_eq!(round_trip(&cursor), Ok(cursor));
        }

        #[test]
        fn large_cursor_is_encoded_exactly_or_not_at_all(
            parts in prop::collection::btree_map(any::<u128>(), 0..86_400_000u64, 180..200),
            too_many in prop::collection::btree_map(any::<u128>(), 0..86_400_000u64, 400..410),
        ) {
            let cursor = cursor_from_parts(&parts);
            prop_assert_eq!(round_trip(&cursor), Ok(cursor));
            prop_assert_eq!(cursor_from_parts(&too_many).encode(), None);
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_input_does_not_panic(text: Vec<u8>, garbage: Vec<u8>) {
            let all = Span::everything();
            let _ = WatchCursor::decode(&text, &all);
            for payload in [Some([vec![PLAIN], garbage.clone()].concat()), deflate(&garbage)] {
                let payload = payload.expect("bytes");
                let _ = WatchCursor::decode(URL_SAFE_NO_PAD.encode(payload).as_bytes(), &all);
            }
        }
    }

    #[test]
    fn cursor_is_valid_only_for_its_span() {
        let mut cursor = WatchCursor::new(span("a", "x"), Revision(9));
        cursor.advance(&span("m", "n"), Revision(12));
        let text = cursor.encode().expect("valid cursor");
        let decode =
            |text: &str, start, end| WatchCursor::decode(text.as_bytes(), &span(start, end));
        assert_eq!(decode(&text, "a", "x"), Ok(cursor));
        for (start, end) in [
            ("a", "y"),
            ("b", "x"),
            ("", "x"),
            ("a", ""),
            ("", ""),
            ("ax", ""),
        ] {
            assert_eq!(
                decode(&text, start, end),
                Err(InvalidWatchCursor::SpanMismatch),
                "{start} {end}"
            );
        }
        for corrupt in [
            "",
            "AQ",
            "*",
            &text[1..],
            &format!("{text}AA"),
            &text.replacen('A', "B", 1),
        ] {
            assert_eq!(
                decode(corrupt, "a", "x"),
                Err(InvalidWatchCursor::Malformed),
                "{corrupt}"
            );
        }
    }

    #[test]
    fn invalid_parts_are_rejected() {
        let all = span("b", "x");
        let decodes = |others: &[(u16, &'static str, u64)]| {
            let other = |other: &(u16, &'static str, u64)| {
                let (shared_len, suffix, revision) = *other;
                (shared_len, Bytes::from(suffix), Revision(revision))
            };
            let payload = EncodedCursor {
                span_hash: span_hash(&all),
                first: Revision(1),
                others: others.iter().map(other).collect(),
            };
            let encoded = postcard::to_extend(&payload, vec![PLAIN]).expect("bytes");
            WatchCursor::decode(URL_SAFE_NO_PAD.encode(encoded).as_bytes(), &all).is_ok()
        };
        assert!(decodes(&[(0, "c", 2), (1, "a", 3)]));
        for invalid_parts in [
            &[(0, "b", 2)][..],
            &[(0, "a", 2)],
            &[(0, "x", 2)],
            &[(0, "d", 2), (0, "c", 3)],
            &[(2, "c", 2)],
            &[(0, "", 2)],
        ] {
            assert!(!decodes(invalid_parts), "{invalid_parts:?}");
        }
    }

    #[test]
    fn longest_bounds_fit() {
        let all =
            Span::new(vec![1; MAX_BOUND_BYTES], vec![9; MAX_BOUND_BYTES]).expect("valid span");
        let mut cursor = WatchCursor::new(all.clone(), Revision(u64::MAX - 9));
        for byte in 2..9u8 {
            let part = Span::new(vec![byte; MAX_BOUND_BYTES], Bytes::new()).expect("valid span");
            cursor.advance(&part, Revision(u64::MAX - 9 + u64::from(byte)));
        }
        assert!(!cursor.is_short() && WatchCursor::new(all, Revision(1)).is_short());
        assert_eq!(round_trip(&cursor), Ok(cursor));
    }

    /// Each start key shares all but its last byte with the previous one.
    #[test]
    fn short_cursor_cannot_expand_past_memory_limit() {
        let mut cursor = WatchCursor::new(Span::everything(), Revision(1));
        for byte in 1..=u8::MAX {
            let start = [&[b'k'; MAX_BOUND_BYTES - 1][..], &[byte]].concat();
            cursor
                .parts
                .push((start.into(), Revision(u64::from(byte) + 1)));
        }
        assert_eq!(cursor.encode(), None);
        let starts = cursor.parts.iter().skip(1).enumerate();
        let others = starts.map(|(at, (start, revision))| {
            let shared_len = if at == 0 { 0 } else { MAX_BOUND_BYTES - 1 };
            (shared_len as u16, start.slice(shared_len..), *revision)
        });
        let payload = EncodedCursor {
            span_hash: span_hash(&cursor.span),
            first: Revision(1),
            others: others.collect(),
        };
        let encoded = postcard::to_extend(&payload, vec![PLAIN]).expect("bytes");
        let text = URL_SAFE_NO_PAD.encode(encoded);
        assert!(text.len() <= MAX_TEXT_BYTES);
        assert_eq!(
            WatchCursor::decode(text.as_bytes(), &cursor.span),
            Err(InvalidWatchCursor::Malformed)
        );
    }
}
