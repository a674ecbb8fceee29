//! Finds the expired records in one chunk of a range. Performs no I/O.

use bytes::Bytes;
use holdfast_common::types::key::Key;

use crate::fsm::expiry::NEVER;
use crate::storage::corruption::Corruption;
use crate::storage::engine::Error;
use crate::storage::keys;
use crate::storage::record::Header;

/// Bytes read per chunk. The engine snapshot is released before the scan waits for anything.
const CHUNK_BYTES: u64 = 4 << 20;

/// Minimum bytes charged per row, which also bounds the number of small rows in a chunk.
const MIN_ROW_BYTES: u64 = 256;

/// The result of scanning one chunk of a range.
#[derive(Debug)]
pub(super) struct ScanChunk {
    /// Keys of the records to delete.
    pub(super) expired: Vec<Key>,
    /// The time by which those records had expired, in milliseconds.
    pub(super) cutoff_ms: u64,
    /// Earliest expiry among the other records, in milliseconds.
    pub(super) earliest_expiry_ms: u64,
    /// Approximate number of bytes read.
    pub(super) bytes: u64,
    /// Stored key at which the next chunk starts, or `None` after the last chunk.
    pub(super) next: Option<Bytes>,
}

impl ScanChunk {
    /// Consumes one chunk from `rows`, which are records in key order, and collects those that
    /// expired by `cutoff_ms`.
    pub(super) fn read(
        rows: impl IntoIterator<Item = Result<(Bytes, Bytes), Error>>,
        cutoff_ms: u64,
    ) -> Result<Self, Error> {
        let mut chunk = Self {
            expired: Vec::new(),
            cutoff_ms,
            earliest_expiry_ms: NEVER,
            bytes: 0,
            next: None,
        };
        for row in rows {
            let (key, stored) = row?;
            chunk.add_row(&key, &stored)?;
            if chunk.bytes >= CHUNK_BYTES {
                chunk.next = Some(keys::successor(&key));
                break;
            }
        }
        Ok(chunk)
    }

    fn add_row(&mut self, key: &Bytes, stored: &Bytes) -> Result<(), Corruption> {
        let (header, _) = Header::read(stored)?;
        if header.is_expired(self.cutoff_ms) {
            let user_key = keys::user_key(key).and_then(|key| Key::new(key).ok());
            self.expired
                .push(user_key.ok_or_else(|| Corruption::new("record", "invalid key"))?);
        } else if header.expires_ms != 0 {
            self.earliest_expiry_ms = self.earliest_expiry_ms.min(header.expires_ms);
        }
        self.bytes += MIN_ROW_BYTES.max((key.len() + stored.len()) as u64);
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
        Header {
            revision,
            expires_ms,
        }
        .put(&mut stored);
        stored.put_bytes(b'v', value_len);
        Ok((keys::record(key.as_bytes()), stored.freeze()))
    }

    fn expired_keys(chunk: &ScanChunk) -> Vec<&[u8]> {
        chunk
            .expired
            .iter()
            .map(|key| &key.as_bytes()[..])
            .collect()
    }

    #[test]
    fn records_expired_by_the_cutoff_are_collected() {
        let rows = [
            row("a", 0, 1),
            row("b", 1_000, 1),
            row("c", 1_001, 1),
            row("d", 5_000, 1),
            row("e", 7, 1),
        ];
        let chunk = ScanChunk::read(rows, 1_000).unwrap();
        assert_eq!(expired_keys(&chunk), [b"b", b"e"]);
        assert_eq!((chunk.earliest_expiry_ms, chunk.next), (1_001, None));
    }

    #[test]
    fn records_without_a_ttl_have_no_earliest_expiry() {
        let chunk = ScanChunk::read([row("a", 0, 1)], u64::MAX).unwrap();
        assert_eq!((chunk.earliest_expiry_ms, chunk.expired.len()), (NEVER, 0));
        assert_eq!(ScanChunk::read([], 9).unwrap().earliest_expiry_ms, NEVER);
    }

    #[test]
    fn chunk_is_bounded_and_has_a_resume_key() {
        let large = CHUNK_BYTES as usize;
        let chunk =
            ScanChunk::read([row("a", 1, 0), row("b", 1, large), row("c", 1, 0)], 9).unwrap();
        assert_eq!(expired_keys(&chunk), [b"a", b"b"]);
        assert_eq!(chunk.next.as_deref(), Some(&b"\x02b\x00"[..]));
        let many = (0..).map(|n| row(&format!("{n:08}"), 1, 0));
        let chunk = ScanChunk::read(many, 9).unwrap();
        assert_eq!(chunk.expired.len() as u64, CHUNK_BYTES / MIN_ROW_BYTES);
    }

    #[test]
    fn undecodable_record_is_corruption() {
        let corrupt = Ok((keys::record(b"a"), Bytes::from_static(b"\x09")));
        assert!(ScanChunk::read([corrupt], 9).is_err_and(|error| error.is_corruption()));
    }
}
