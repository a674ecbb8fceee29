//! User keys and key spans.
//!
//! A [`Key`] is 1 to [`MAX_KEY_BYTES`] arbitrary bytes, ordered bytewise. Range and scan bounds may
//! also be empty: an empty start is the beginning of the key space and an empty end is its end.
//! Bounds are therefore plain [`Bytes`] inside a [`Span`], which keeps the two meanings apart.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::limits::MAX_KEY_BYTES;

/// An invalid key or span.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The key is empty.
    #[error("key is empty: keys must be 1 to {MAX_KEY_BYTES} bytes long")]
    Empty,
    /// The key is longer than [`MAX_KEY_BYTES`].
    #[error("key is too long ({0} bytes): keys must be 1 to {MAX_KEY_BYTES} bytes long")]
    TooLong(usize),
    /// The span's start is not less than its end.
    #[error("span is empty: its start must be less than its end")]
    EmptySpan,
    /// A span bound is longer than [`MAX_BOUND_BYTES`].
    #[error("span bound is too long ({0} bytes): the limit is {MAX_BOUND_BYTES} bytes")]
    BoundTooLong(usize),
}

/// A user key: 1 to [`MAX_KEY_BYTES`] arbitrary bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Bytes")]
pub struct Key(Bytes);

impl Key {
    /// Creates a key. Fails if the length is out of bounds.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        match bytes.len() {
            0 => Err(Error::Empty),
            n if n > MAX_KEY_BYTES => Err(Error::TooLong(n)),
            _ => Ok(Self(bytes)),
        }
    }

    /// Returns the key's bytes.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns a copy with its own allocation. Use it for long-lived keys, which would otherwise
    /// pin the buffer of the message or log entry they came from.
    #[must_use]
    pub fn copied(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// Converts the key into plain bytes.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl TryFrom<Bytes> for Key {
    type Error = Error;

    fn try_from(bytes: Bytes) -> Result<Self, Error> {
        Self::new(bytes)
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Bytes {
        key.0
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl std::borrow::Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", Printable(&self.0))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Printable(&self.0).fmt(f)
    }
}

/// Formats bytes for logs and errors: escapes anything but printable ASCII and truncates after 64
/// bytes.
pub struct Printable<'a>(pub &'a [u8]);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = &self.0[..self.0.len().min(64)];
        write!(f, "{}", prefix.escape_ascii())?;
        if prefix.len() < self.0.len() {
            f.write_str("…")
        } else {
            Ok(())
        }
    }
}

/// Maximum length of a span bound, in bytes. The successor of the longest key is one byte longer
/// than that key.
pub const MAX_BOUND_BYTES: usize = MAX_KEY_BYTES + 1;

/// A half-open interval `[start, end)` of the key space. An empty `start` or `end` is unbounded.
///
/// The [system span](Self::system) lies in a separate key space.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "UncheckedSpan")]
pub struct Span {
    start: Bytes,
    end: Bytes,
    is_system: bool,
}

/// A deserialized span before validation. Validation is required because iterating over inverted
/// bounds panics.
#[derive(Deserialize)]
struct UncheckedSpan {
    start: Bytes,
    end: Bytes,
    is_system: bool,
}

impl TryFrom<UncheckedSpan> for Span {
    type Error = Error;

    fn try_from(span: UncheckedSpan) -> Result<Self, Error> {
        let (start, end) = (span.start, span.end);
        match start.len().max(end.len()) {
            _ if span.is_system => Ok(Self::system()),
            0..=MAX_BOUND_BYTES => Self::new(start, end),
            longest => Err(Error::BoundTooLong(longest)),
        }
    }
}

impl Span {
    /// Creates the span `[start, end)`. Fails if it would be empty.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<Self, Error> {
        let (start, end) = (start.into(), end.into());
        if !end.is_empty() && start >= end {
            return Err(Error::EmptySpan);
        }
        Ok(Self::user(start, end))
    }

    /// Returns the span of the whole key space.
    pub fn everything() -> Self {
        Self::user(Bytes::new(), Bytes::new())
    }

    fn user(start: Bytes, end: Bytes) -> Self {
        Self {
            start,
            end,
            is_system: false,
        }
    }

    /// Returns the span of the sequencer's range. It contains no key, and it neither overlaps nor
    /// adjoins a user span. Its bounds enclose no key, but may equal those of a user span, so code
    /// that compares or sorts bounds must check [`is_system`](Self::is_system).
    pub fn system() -> Self {
        Self {
            start: Bytes::new(),
            end: Bytes::from_static(&[0]),
            is_system: true,
        }
    }

    /// Returns true for the [system span](Self::system).
    pub fn is_system(&self) -> bool {
        self.is_system
    }

    /// Returns true if a user span that starts at `start` is this span's right neighbor.
    pub fn ends_at(&self, start: &[u8]) -> bool {
        !self.is_system && !self.end.is_empty() && self.end == start
    }

    /// Returns the span of all keys that start with `prefix`. An empty prefix matches every key.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = prefix_end(&start);
        Self::user(start, end)
    }

    /// Returns the span that contains only `key`.
    pub fn single(key: &Key) -> Self {
        Self::user(key.0.clone(), [&key.0[..], &[0]].concat().into())
    }

    /// Returns a copy whose bounds do not pin a larger buffer.
    #[must_use]
    pub fn copied(&self) -> Self {
        let mut start = Bytes::from([&self.start[..], &self.end].concat());
        let end = start.split_off(self.start.len());
        Self {
            start,
            end,
            ..*self
        }
    }

    /// Returns the inclusive start; empty means the beginning of the key space.
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// Returns the exclusive end; empty means the end of the key space.
    pub fn end(&self) -> &Bytes {
        &self.end
    }

    /// Returns the smallest valid key in the span, if there is one.
    pub fn first_key(&self) -> Option<Key> {
        let first = match self.start.len() {
            0 => Bytes::from_static(&[0]),
            1..=MAX_KEY_BYTES => self.start.clone(),
            _ => prefix_end(&self.start[..MAX_KEY_BYTES]),
        };
        Key::new(first).ok().filter(|key| self.contains(&key.0))
    }

    /// Returns true if `key` is in the span.
    pub fn contains(&self, key: &[u8]) -> bool {
        !self.is_system && key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// Returns true if `other` is entirely within this span.
    pub fn covers(&self, other: &Span) -> bool {
        self.is_system == other.is_system
            && self.start <= other.start
            && end_at_or_before(&other.end, &self.end)
    }

    /// Returns the intersection of the two spans, or `None` if they are disjoint.
    pub fn intersection(&self, other: &Span) -> Option<Span> {
        if self.is_system || other.is_system {
            return (self == other).then(Self::system);
        }
        let start = (&self.start).max(&other.start).clone();
        let end = if end_at_or_before(&self.end, &other.end) {
            &self.end
        } else {
            &other.end
        }
        .clone();
        Span::new(start, end).ok()
    }

    /// Returns the smallest span that covers two user spans.
    #[must_use]
    pub fn covering(&self, other: &Span) -> Span {
        let end = if end_at_or_before(&self.end, &other.end) {
            &other.end
        } else {
            &self.end
        };
        Self::user((&self.start).min(&other.start).clone(), end.clone())
    }

    /// Returns the keys that are less than `start`, or `None` if there are none.
    pub fn before(&self, start: &Bytes) -> Option<Span> {
        let earlier = Self::user(Bytes::new(), start.clone());
        self.intersection(&earlier).filter(|_| !start.is_empty())
    }

    /// Returns the keys from `start` on, or `None` if there are none.
    pub fn starting_at(&self, start: &Bytes) -> Option<Span> {
        self.intersection(&Self::user(start.clone(), Bytes::new()))
    }

    /// Returns the keys that follow all keys of `other`, or `None` if there are none.
    pub fn after(&self, other: &Span) -> Option<Span> {
        self.starting_at(&other.end)
            .filter(|_| !other.end.is_empty())
    }

    /// Returns true if the two spans share a key.
    pub fn overlaps(&self, other: &Span) -> bool {
        self.intersection(other).is_some()
    }

    /// Splits the span at `key`. Returns `None` unless `key` is strictly inside it.
    pub fn split_at(&self, key: &Key) -> Option<(Span, Span)> {
        let at = key.as_bytes();
        if !self.contains(at) || *at == self.start {
            return None;
        }
        Some((
            Span::user(self.start.clone(), at.clone()),
            Span::user(at.clone(), self.end.clone()),
        ))
    }

    /// Joins two adjacent spans. Returns `None` unless `right` starts where this span ends.
    pub fn join(&self, right: &Span) -> Option<Span> {
        let adjacent = self.ends_at(&right.start);
        adjacent.then(|| Span::user(self.start.clone(), right.end.clone()))
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Span({self})")
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_system {
            return f.write_str("system");
        }
        let end: &dyn fmt::Display = if self.end.is_empty() {
            &"∞"
        } else {
            &Printable(&self.end)
        };
        write!(f, "[{}, {})", Printable(&self.start), end)
    }
}

/// Returns true if end bound `a` is at or before end bound `b`. An empty bound sorts last.
fn end_at_or_before(a: &[u8], b: &[u8]) -> bool {
    b.is_empty() || (!a.is_empty() && a <= b)
}

/// Returns the smallest bound greater than every key that starts with `prefix`, or an empty bound
/// if there is none.
fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|&byte| byte != 0xff) {
        None => Bytes::new(),
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span::new(start.to_owned(), end.to_owned()).unwrap()
    }

    #[test]
    fn keys_have_one_to_4096_bytes() {
        assert_eq!(Key::new(""), Err(Error::Empty));
        assert!(Key::new(vec![0u8; 4096]).is_ok());
        assert_eq!(Key::new(vec![0u8; 4097]), Err(Error::TooLong(4097)));
    }

    #[test]
    fn empty_end_is_unbounded() {
        assert!(Span::everything().contains(&[0xff; 10]));
        assert!(span("b", "").covers(&span("c", "")));
        assert!(!span("b", "z").covers(&span("c", "")));
        assert_eq!(
            span("b", "").intersection(&span("a", "c")),
            Some(span("b", "c"))
        );
        assert_eq!(span("a", "b").intersection(&span("b", "c")), None);
        assert_eq!(Span::new("b", "b"), Err(Error::EmptySpan));
    }

    /// Inverted bounds must not reach a tree's `range` method, which panics on them.
    #[test]
    fn deserialization_validates_bounds() {
        let decode = |start: &[u8], end: &[u8]| {
            let encoded = postcard::to_stdvec(&(
                Bytes::copy_from_slice(start),
                Bytes::copy_from_slice(end),
                false,
            ));
            postcard::from_bytes::<Span>(&encoded.unwrap()).ok()
        };
        assert_eq!(decode(b"a", b"b"), Some(span("a", "b")));
        assert_eq!(decode(b"b", b""), Some(span("b", "")));
        assert_eq!(decode(b"b", b"a"), None);
        assert_eq!(decode(b"b", b"b"), None);
        let longest = [b'k'; MAX_BOUND_BYTES + 1];
        assert!(decode(&longest[1..], b"").is_some());
        assert_eq!(decode(&longest, b""), None);
        assert_eq!(decode(b"", &longest), None);
    }

    #[test]
    fn prefix_of_0xff_is_unbounded() {
        assert_eq!(Span::prefix(&b"a\xff"[..]).end(), &Bytes::from_static(b"b"));
        assert!(Span::prefix(&b"\xff\xff"[..]).end().is_empty());
        assert!(Span::prefix(Bytes::new()) == Span::everything());
    }

    #[test]
    fn split_key_must_be_strictly_inside() {
        let (left, right) = span("a", "m").split_at(&Key::new("c").unwrap()).unwrap();
        assert_eq!((left, right), (span("a", "c"), span("c", "m")));
        assert!(span("a", "m").split_at(&Key::new("a").unwrap()).is_none());
        assert!(span("a", "m").split_at(&Key::new("m").unwrap()).is_none());
    }

    #[test]
    fn system_span_is_separate_from_user_spans() {
        let system = Span::system();
        let least = Key::new(vec![0]).unwrap();
        let (left, right) = Span::everything().split_at(&least).unwrap();
        for user in [Span::everything(), left, right] {
            for (a, b) in [(&system, &user), (&user, &system)] {
                assert!(!a.overlaps(b) && !a.covers(b) && a.join(b).is_none());
            }
        }
        assert!(system.overlaps(&system) && system.covers(&system));
        assert!(!system.contains(b"") && system.split_at(&least).is_none());
        assert_eq!(
            postcard::from_bytes(&postcard::to_stdvec(&system).unwrap()),
            Ok(system)
        );
    }
}
