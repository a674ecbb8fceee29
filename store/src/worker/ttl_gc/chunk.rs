//! Telling which rows of a piece of a range may go. Pure.

use bytes::Bytes;
use holdfast_common::types::key::Key;

use super::earliest::NEVER;
use crate::storage::corruption::Damage;
use crate::storage::engine::Error;
use crate::storage::keys;
use crate::storage::record::Header;

/// Bytes that are read at a time: a view is not held while anything waits.
const PIECE_BYTES: u64 = 4 << 20;

/// What a row counts for at least, so that many short ones are not read all at once either.
const ROW_BYTES: u64 = 256;

/// What a piece of a range holds.
#[derive(Debug)]
pub(super) struct Piece {
    /// The keys of what may go.
    pub(super) expired: Vec<Key>,
    /// By when all of that had expired, milliseconds.
    pub(super) expired_by_ms: u64,
    /// When the first of the other records expires, milliseconds.
    pub(super) first_ms: u64,
    /// Bytes that were read, about.
    pub(super) bytes: u64,
    /// The stored key at which the next piece begins; none behind the last.
    pub(super) next: Option<Bytes>,
}

impl Piece {
    /// Takes as many of the rows, which are those of records in their order, as belong into one piece. What expired by
    /// `expired_by_ms` may go.
    pub(super) fn of(
        rows: impl IntoIterator<Item = Result<(Bytes, Bytes), Error>>,
        expired_by_ms: u64,
    ) -> Result<Self, Error> {
        let mut piece = Self {
            expired: Vec::new(),
            expired_by_ms,
            first_ms: NEVER,
            bytes: 0,
            next: None,
        };
        for row in rows {
            let (key, stored) = row?;
            piece.take(&key, &stored)?;
            if piece.bytes >= PIECE_BYTES {
                piece.next = Some(keys::successor(&key));
                break;
            }
        }
        Ok(piece)
    }

    fn take(&mut self, key: &Bytes, stored: &Bytes) -> Result<(), Damage> {
        let (header, _) = Header::read(stored)?;
        if header.is_expired(self.expired_by_ms) {
            let user_key = keys::user_key(key).and_then(|key| Key::new(key).ok());
            self.expired
                .push(user_key.ok_or_else(|| Damage::new("record", "its key is none"))?);
        } else if header.expires_ms != 0 {
            self.first_ms = self.first_ms.min(header.expires_ms);
        }
        self.bytes += ROW_BYTES.max((key.len() + stored.len()) as u64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, BytesMut};
    use holdfast_common::types::revision::Revision;

    use super::*;

    type Row = Result<(Bytes, Bytes), Error>;

    fn row(key: &str, expires_ms: u64, value_len: usize) -> Row {
        let mut stored = BytesMut::new();
        let revision = Revision(1);
        Header { revision, expires_ms }.put(&mut stored);
        stored.put_bytes(b'v', value_len);
        Ok((keys::record(key.as_bytes()), stored.freeze()))
    }

    fn names(piece: &Piece) -> Vec<&[u8]> {
        piece.expired.iter().map(|key| &key.as_bytes()[..]).collect()
    }

    #[test]
    fn what_expired_long_enough_ago_may_go() {
        let rows = [
            row("a", 0, 1),
            row("b", 1_000, 1),
            row("c", 1_001, 1),
            row("d", 5_000, 1),
            row("e", 7, 1),
        ];
        let piece = Piece::of(rows, 1_000).unwrap();
        assert_eq!(names(&piece), [b"b", b"e"]);
        assert_eq!((piece.first_ms, piece.next), (1_001, None));
    }

    #[test]
    fn a_range_without_such_records_has_no_first() {
        let piece = Piece::of([row("a", 0, 1)], u64::MAX).unwrap();
        assert_eq!((piece.first_ms, piece.expired.len()), (NEVER, 0));
        assert_eq!(Piece::of([], 9).unwrap().first_ms, NEVER);
    }

    #[test]
    fn a_piece_is_bounded_and_the_next_begins_behind_it() {
        let large = PIECE_BYTES as usize;
        let piece = Piece::of([row("a", 1, 0), row("b", 1, large), row("c", 1, 0)], 9).unwrap();
        assert_eq!(names(&piece), [b"a", b"b"]);
        assert_eq!(piece.next.as_deref(), Some(&b"\x02b\x00"[..]));
        let many = (0..).map(|n| row(&format!("{n:08}"), 1, 0));
        let piece = Piece::of(many, 9).unwrap();
        assert_eq!(piece.expired.len() as u64, PIECE_BYTES / ROW_BYTES);
    }

    #[test]
    fn what_does_not_decode_is_damage() {
        let foreign = Ok((keys::record(b"a"), Bytes::from_static(b"\x09")));
        assert!(Piece::of([foreign], 9).is_err_and(|error| error.is_damage()));
    }
}
