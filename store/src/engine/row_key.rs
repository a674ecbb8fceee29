//! The key of a row on its way to the database.

use std::fmt;
use std::ops::{Deref, Range};

use bytes::{Bytes, BytesMut};

/// Longest key that lies within a [`RowKey`], bytes: one more, and it would be larger than a [`Bytes`].
const INLINE_BYTES: usize = 23;

/// The stored key of a row. Rows wait in a line for the data thread, which sorts them half a second later, when no cache has
/// them any more. Short keys, as those of all notes and of most records are, lie in the line itself: they cost neither
/// memory of their own nor another wait for it.
#[derive(Clone)]
pub struct RowKey(Repr);

#[derive(Clone)]
enum Repr {
    Inline { length: u8, bytes: [u8; INLINE_BYTES] },
    Shared(Bytes),
}

impl RowKey {
    /// The part of `memory` at `place`; a long key keeps all of that memory.
    ///
    /// # Panics
    /// If `memory` is shorter.
    pub fn within(memory: &Bytes, place: Range<usize>) -> Self {
        let key = &memory[place.clone()];
        Self::inline(key).unwrap_or_else(|| Self(Repr::Shared(memory.slice(place))))
    }

    /// The key by itself.
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Repr::Inline { .. } => Bytes::copy_from_slice(self),
            Repr::Shared(key) => key.clone(),
        }
    }

    fn inline(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; INLINE_BYTES];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        let length = key.len() as u8;
        Some(Self(Repr::Inline { length, bytes }))
    }
}

/// Memory for the short keys of one commit. They go into one memtable, are written out in the order in which they lie here, and are freed together.
pub(super) struct KeyMemory {
    piece: BytesMut,
    /// Keys that are yet to come.
    rows: usize,
}

impl KeyMemory {
    /// Keys that share a piece, about: whoever keeps one of them keeps it all.
    const PIECE_ROWS: usize = 128;

    /// For the keys of so many rows.
    pub(super) fn for_rows(rows: usize) -> Self {
        let piece = BytesMut::new();
        Self { piece, rows }
    }

    /// As [`RowKey::to_bytes`].
    pub(super) fn keep(&mut self, key: &RowKey) -> Bytes {
        let rows = self.rows.min(Self::PIECE_ROWS);
        self.rows = self.rows.saturating_sub(1);
        if let Repr::Shared(key) = &key.0 {
            return key.clone();
        }
        if self.piece.capacity() < key.len() {
            self.piece = BytesMut::with_capacity(rows * key.len());
        }
        self.piece.extend_from_slice(key);
        self.piece.split().freeze()
    }
}

impl Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Repr::Shared(key) => key,
        }
    }
}

impl From<Bytes> for RowKey {
    fn from(key: Bytes) -> Self {
        Self::inline(&key).unwrap_or(Self(Repr::Shared(key)))
    }
}

impl<const N: usize> From<[u8; N]> for RowKey {
    fn from(key: [u8; N]) -> Self {
        Self::inline(&key).unwrap_or_else(|| Self(Repr::Shared(Bytes::copy_from_slice(&key))))
    }
}

impl fmt::Debug for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_or_long_it_is_what_it_was_made_of() {
        let memory: Bytes = (0..60).collect::<Vec<u8>>().into();
        for length in [0, 1, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1, 50] {
            let expected = memory.slice(5..5 + length);
            for key in [
                RowKey::within(&memory, 5..5 + length),
                RowKey::from(expected.clone()),
            ] {
                assert_eq!((&key[..], key.to_bytes()), (&expected[..], expected.clone()));
                let is_inline = matches!(key.0, Repr::Inline { .. });
                assert_eq!(is_inline, length <= INLINE_BYTES);
            }
        }
        assert_eq!(RowKey::from([7; 30])[..], [7; 30]);
    }

    #[test]
    fn keys_of_a_commit_lie_side_by_side_and_stay_what_they_were() {
        let keys = (0..1_000).map(|at| Bytes::from(vec![at as u8; 1 + at % 30]));
        let mut memory = KeyMemory::for_rows(1_000);
        let kept: Vec<_> = keys.clone().map(|key| memory.keep(&key.into())).collect();
        assert_eq!(kept[0].as_ptr_range().end, kept[1].as_ptr());
        assert!(keys.eq(kept));
    }

    #[test]
    fn it_is_no_larger_than_what_it_may_hold() {
        assert_eq!(size_of::<RowKey>(), size_of::<Bytes>());
    }
}
