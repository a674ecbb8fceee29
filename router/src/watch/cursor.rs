//! How far a watcher has been told: for each part of the watched keys, through which revision. Pure.
//!
//! As text it is what events have for an id, by which any router goes on: base64url of a byte that says how, and the postcard form, deflated
//! where it is long. Like a scan's cursor it names keys, not ranges or routers, so it survives splits, merges, moves and restarts.
//!
//! It says all or there is none. To save room, neighbours could count as the one that lies further behind; but a range without news remembers
//! nothing from before its last change, and would answer whoever asks for that one that it was forgotten.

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

/// How what a token says is written: as it is, or deflated.
const PLAIN: u8 = 1;
const DEFLATED: u8 = 2;

/// Longest token, characters: with the name of its header it fits the 8 KiB that proxies take for one.
const MAX_TOKEN_BYTES: usize = 8_000;

/// What that is in bytes.
const MAX_SAID_BYTES: usize = MAX_TOKEN_BYTES / 4 * 3;

/// Most memory that the parts of a token take, bytes: a client could make up far more than it sends.
const MAX_PARTS_BYTES: usize = 256 * 1024;

/// What a part takes beside its start, about. In a token it takes less.
const PART_BYTES: usize = 64;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    span: Span,
    /// Where each part begins, up to the next, and through which revision all of it was told. The first begins with the span, and no two
    /// neighbours are alike.
    parts: Vec<(Bytes, Revision)>,
}

/// The text is not a token for these keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoToken {
    /// No router makes such a token.
    #[error("not a token of this cluster's routers")]
    Malformed,
    /// It belongs to other keys: of these nobody knows how far they were told.
    #[error("it comes from a watch of other keys")]
    OtherKeys,
}

/// What a token says.
#[derive(Serialize, Deserialize)]
struct Said {
    /// See [`tag`].
    span: u64,
    /// How far the first part was told.
    first: Revision,
    /// Of each further part: how many bytes its start has in common with the start before, the rest of them, and how far it was told.
    others: Vec<(u16, Bytes, Revision)>,
}

impl Cursor {
    /// All of a span was told through the same revision.
    pub(crate) fn new(span: Span, told: Revision) -> Self {
        let parts = vec![(span.start().clone(), told)];
        Self { span, parts }
    }

    /// Through which revision a key was told; it has to lie in the span.
    pub(crate) fn at(&self, key: &[u8]) -> Revision {
        let behind = self.parts.partition_point(|(start, _)| start[..] <= *key);
        let part = behind.checked_sub(1).map(|at| self.parts[at].1);
        part.unwrap_or_default()
    }

    /// Through which revision everything was told.
    pub(crate) fn least(&self) -> Revision {
        let told = self.parts.iter().map(|(_, told)| *told);
        told.min().unwrap_or_default()
    }

    /// The part that lies furthest behind, and how far the one was told that lies furthest ahead; none if all are alike.
    pub(crate) fn lagging(&self) -> Option<(Span, Revision)> {
        let least = self.least();
        let at = self.parts.iter().position(|(_, told)| *told == least)?;
        let most = self.parts.iter().map(|(_, told)| *told).max()?;
        let next = self.parts.get(at + 1).map(|(start, _)| start);
        let (start, end) = (&self.parts[at].0, next.unwrap_or(self.span.end()));
        let part = Span::new(start.clone(), end.clone()).ok()?;
        (least < most).then_some((part, most))
    }

    /// The same for some of the keys.
    pub(crate) fn of(&self, span: &Span) -> Self {
        let from = self.parts.partition_point(|(start, _)| start <= span.start());
        let to = match span.end().is_empty() {
            true => self.parts.len(),
            false => self.parts.partition_point(|(start, _)| start < span.end()),
        };
        let first = (span.start().clone(), self.at(span.start()));
        let others = self.parts[from..to].iter().cloned();
        Self {
            span: span.clone(),
            parts: iter::once(first).chain(others).collect(),
        }
    }

    /// A span was told through this revision, or further. Whether that is news.
    pub(crate) fn raise(&mut self, span: &Span, told: Revision) -> bool {
        let Some(span) = self.span.intersection(span) else {
            return false;
        };
        self.part_at(span.start());
        if span.end() != self.span.end() {
            self.part_at(span.end());
        }
        let mut is_news = false;
        for (start, part) in &mut self.parts {
            if *part < told && span.contains(start) {
                *part = told;
                is_news = true;
            }
        }
        self.parts.dedup_by_key(|(_, told)| *told);
        is_news
    }

    /// Has a part begin at a key.
    fn part_at(&mut self, key: &Bytes) {
        if let Err(place) = self.parts.binary_search_by(|(start, _)| start.cmp(key)) {
            let told = self.at(key);
            self.parts.insert(place, (key.clone(), told));
        }
    }

    /// Whether its token is short, so that it does no harm to give many.
    pub(crate) fn is_short(&self) -> bool {
        const FEW: usize = 8;
        const SHORT_BYTES: usize = 256;
        let starts = || self.parts.iter().map(|(start, _)| start.len());
        self.parts.len() <= FEW && starts().skip(1).sum::<usize>() <= SHORT_BYTES
    }

    /// The text for the client; none if it would be too long.
    pub(crate) fn token(&self) -> Option<String> {
        if self.parts.iter().map(|(start, _)| size(start)).sum::<usize>() > MAX_PARTS_BYTES {
            return None;
        }
        let ((_, first), others) = self.parts.split_first()?;
        let mut before = self.span.start();
        let others = others.iter().map(|(start, told)| {
            let alike = before.iter().zip(start).take_while(|(a, b)| a == b).count();
            before = start;
            (alike as u16, start.slice(alike..), *told)
        });
        let said = Said {
            span: tag(&self.span),
            first: *first,
            others: others.collect(),
        };
        // Numbers and bytes always serialize.
        let mut said = postcard::to_extend(&said, vec![PLAIN]).ok()?;
        if said.len() > MAX_SAID_BYTES {
            said = deflated(&said[1..])?;
        }
        (said.len() <= MAX_SAID_BYTES).then(|| URL_SAFE_NO_PAD.encode(said))
    }

    /// Reads what a client sent back, who watches `span`.
    ///
    /// # Errors
    /// It is no token, or one for other keys.
    pub(crate) fn decode(token: &[u8], span: &Span) -> Result<Self, NoToken> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(NoToken::Malformed);
        }
        let mut said = URL_SAFE_NO_PAD.decode(token).map_err(|_| NoToken::Malformed)?;
        if let Some((&DEFLATED, deflated)) = said.split_first() {
            said = inflated(deflated).ok_or(NoToken::Malformed)?;
        }
        let Some((&PLAIN, said)) = said.split_first() else {
            return Err(NoToken::Malformed);
        };
        let (said, trailing): (Said, _) = postcard::take_from_bytes(said).map_err(|_| NoToken::Malformed)?;
        if !trailing.is_empty() {
            return Err(NoToken::Malformed);
        }
        if said.span != tag(span) {
            return Err(NoToken::OtherKeys);
        }
        let mut cursor = Self::new(span.clone(), said.first);
        let mut before = span.start().clone();
        let mut room = MAX_PARTS_BYTES - size(&before);
        for (alike, rest, told) in said.others {
            let alike = before.get(..usize::from(alike)).ok_or(NoToken::Malformed)?;
            let start = Bytes::from([alike, &rest[..]].concat());
            room = room.checked_sub(size(&start)).ok_or(NoToken::Malformed)?;
            if start <= before || start.len() > MAX_BOUND_BYTES || !span.contains(&start) {
                return Err(NoToken::Malformed);
            }
            cursor.parts.push((start.clone(), told));
            before = start;
        }
        cursor.parts.dedup_by_key(|(_, told)| *told);
        Ok(cursor)
    }
}

/// The memory that a part takes, bytes.
fn size(start: &Bytes) -> usize {
    start.len() + PART_BYTES
}

/// What a token says, behind the byte that says how. Bounds that are text shrink by a third and more.
fn deflated(said: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(vec![DEFLATED], Compression::default());
    // Writing to memory does not fail.
    encoder.write_all(said).ok()?;
    encoder.finish().ok()
}

/// The same as it was; cut where it is longer than any that a router makes.
fn inflated(deflated: &[u8]) -> Option<Vec<u8>> {
    let mut said = vec![PLAIN];
    let mut decoder = DeflateDecoder::new(deflated).take(MAX_PARTS_BYTES as u64);
    decoder.read_to_end(&mut said).ok()?;
    Some(said)
}

/// Tells a span from others in a token, which may have no room for its bounds: their hash (FNV-1a), the same in every build.
fn tag(span: &Span) -> u64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let len = (span.start().len() as u64).to_be_bytes();
    let bytes = len.iter().chain(span.start()).chain(span.end());
    bytes.fold(BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).expect("a span")
    }

    /// A span with the bounds of one byte each.
    fn bytes_between(from: u8, to: u8) -> Span {
        Span::new(vec![from], vec![to]).expect("a span")
    }

    /// What comes back of a cursor whose token a client has sent.
    fn read(cursor: &Cursor) -> Result<Cursor, NoToken> {
        let token = cursor.token().expect("a token");
        assert!(token.len() <= MAX_TOKEN_BYTES, "{}", token.len());
        Cursor::decode(token.as_bytes(), &cursor.span)
    }

    /// Where parts begin, 32 digits each, and in which millisecond of a day they were told last.
    fn of_parts(parts: &BTreeMap<u128, u64>) -> Cursor {
        let mut cursor = Cursor::new(Span::everything(), Revision(7));
        let part = |(start, ms): (&u128, &u64)| {
            let told = Revision::at_millis(1_790_000_000_000 + ms);
            (Bytes::from(format!("{start:032x}")), told)
        };
        cursor.parts.extend(parts.iter().map(part));
        cursor.parts.dedup_by_key(|(_, told)| *told);
        cursor
    }

    proptest! {
        /// Against a map that has an entry for each key.
        #[test]
        fn each_key_is_as_far_as_it_was_raised(
            raises in prop::collection::vec((0..50u8, 1..20u8, 1..9u64), 0..40),
        ) {
            let mut cursor = Cursor::new(bytes_between(5, 45), Revision(3));
            let mut keys = [3; 60];
            for (from, len, told) in raises {
                let raised = usize::from(from)..usize::from(from + len).min(60);
                let inside = keys[5..45].to_vec();
                keys[raised].iter_mut().for_each(|key| *key = told.max(*key));
                let is_news = cursor.raise(&bytes_between(from, from + len), Revision(told));
                prop_assert_eq!(is_news, keys[5..45] != inside);
            }
            for key in 5..45u8 {
                prop_assert_eq!(cursor.at(&[key]), Revision(keys[usize::from(key)]));
            }
            prop_assert!(cursor.parts.windows(2).all(|two| two[0].0 < two[1].0 && two[0].1 != two[1].1));
            let least = keys[5..45].iter().min().copied().unwrap_or_default();
            prop_assert_eq!(cursor.least(), Revision(least));
            let most = keys[5..45].iter().max().copied().unwrap_or_default();
            match cursor.lagging() {
                None => prop_assert_eq!(least, most),
                Some((part, furthest)) => {
                    prop_assert_eq!(furthest, Revision(most));
                    prop_assert_eq!(cursor.of(&part), Cursor::new(part, Revision(least)));
                }
            }
            prop_assert_eq!(read(&cursor), Ok(cursor));
        }

        #[test]
        fn a_token_says_all_of_many_ranges_or_there_is_none(
            parts in prop::collection::btree_map(any::<u128>(), 0..86_400_000u64, 180..200),
            too_many in prop::collection::btree_map(any::<u128>(), 0..86_400_000u64, 400..410),
        ) {
            let cursor = of_parts(&parts);
            prop_assert_eq!(read(&cursor), Ok(cursor));
            prop_assert_eq!(of_parts(&too_many).token(), None);
        }
    }

    proptest! {
        #[test]
        fn what_clients_make_up_is_refused_or_harmless(token: Vec<u8>, rest: Vec<u8>) {
            let all = Span::everything();
            let _ = Cursor::decode(&token, &all);
            for said in [Some([vec![PLAIN], rest.clone()].concat()), deflated(&rest)] {
                let said = said.expect("bytes");
                let _ = Cursor::decode(URL_SAFE_NO_PAD.encode(said).as_bytes(), &all);
            }
        }
    }

    #[test]
    fn a_token_is_good_for_its_own_keys_only() {
        let mut cursor = Cursor::new(span("a", "x"), Revision(9));
        cursor.raise(&span("m", "n"), Revision(12));
        let token = cursor.token().expect("a token");
        let read = |token: &str, start, end| Cursor::decode(token.as_bytes(), &span(start, end));
        assert_eq!(read(&token, "a", "x"), Ok(cursor));
        for (start, end) in [("a", "y"), ("b", "x"), ("", "x"), ("a", ""), ("", ""), ("ax", "")] {
            assert_eq!(read(&token, start, end), Err(NoToken::OtherKeys), "{start} {end}");
        }
        for damaged in [
            "",
            "AQ",
            "*",
            &token[1..],
            &format!("{token}AA"),
            &token.replacen('A', "B", 1),
        ] {
            assert_eq!(read(damaged, "a", "x"), Err(NoToken::Malformed), "{damaged}");
        }
    }

    #[test]
    fn parts_that_are_none_are_refused() {
        let all = span("b", "x");
        let token = |others: &[(u16, &'static str, u64)]| {
            let other = |other: &(u16, &'static str, u64)| {
                let (alike, rest, told) = *other;
                (alike, Bytes::from(rest), Revision(told))
            };
            let said = Said {
                span: tag(&all),
                first: Revision(1),
                others: others.iter().map(other).collect(),
            };
            let encoded = postcard::to_extend(&said, vec![PLAIN]).expect("bytes");
            Cursor::decode(URL_SAFE_NO_PAD.encode(encoded).as_bytes(), &all).is_ok()
        };
        assert!(token(&[(0, "c", 2), (1, "a", 3)]));
        for wrong in [
            &[(0, "b", 2)][..],
            &[(0, "a", 2)],
            &[(0, "x", 2)],
            &[(0, "d", 2), (0, "c", 3)],
            &[(2, "c", 2)],
            &[(0, "", 2)],
        ] {
            assert!(!token(wrong), "{wrong:?}");
        }
    }

    #[test]
    fn the_longest_bounds_fit() {
        let all = Span::new(vec![1; MAX_BOUND_BYTES], vec![9; MAX_BOUND_BYTES]).expect("a span");
        let mut cursor = Cursor::new(all.clone(), Revision(u64::MAX - 9));
        for byte in 2..9u8 {
            let part = Span::new(vec![byte; MAX_BOUND_BYTES], Bytes::new()).expect("a span");
            cursor.raise(&part, Revision(u64::MAX - 9 + u64::from(byte)));
        }
        assert!(!cursor.is_short() && Cursor::new(all, Revision(1)).is_short());
        assert_eq!(read(&cursor), Ok(cursor));
    }

    /// Each start has all but its last byte in common with the one before.
    #[test]
    fn a_short_token_does_not_stand_for_much_memory() {
        let mut cursor = Cursor::new(Span::everything(), Revision(1));
        for byte in 1..=u8::MAX {
            let start = [&[b'k'; MAX_BOUND_BYTES - 1][..], &[byte]].concat();
            cursor.parts.push((start.into(), Revision(u64::from(byte) + 1)));
        }
        assert_eq!(cursor.token(), None);
        let starts = cursor.parts.iter().skip(1).enumerate();
        let others = starts.map(|(at, (start, told))| {
            let alike = if at == 0 { 0 } else { MAX_BOUND_BYTES - 1 };
            (alike as u16, start.slice(alike..), *told)
        });
        let said = Said {
            span: tag(&cursor.span),
            first: Revision(1),
            others: others.collect(),
        };
        let encoded = postcard::to_extend(&said, vec![PLAIN]).expect("bytes");
        let token = URL_SAFE_NO_PAD.encode(encoded);
        assert!(token.len() <= MAX_TOKEN_BYTES);
        assert_eq!(
            Cursor::decode(token.as_bytes(), &cursor.span),
            Err(NoToken::Malformed)
        );
    }
}
