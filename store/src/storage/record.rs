//! Record encoding: the value stored under a user key.
//!
//! ```text
//! format version u8 = 1 | flags u8 | revision u64 | expiry u64, if flag 0 | value, to the end
//! ```
//!
//! The expiry is in milliseconds since the Unix epoch. Readers treat an expired record as absent,
//! but it stays on disk until it is overwritten or deleted. The range's leader eventually deletes
//! it (TTL GC).

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv;
use holdfast_common::types::revision::Revision;

use super::corruption::Corruption;

const VERSION: u8 = 1;
const HAS_EXPIRY: u8 = 0b1;
const OBJECT: &str = "record";

/// Maximum header length, in bytes.
pub const MAX_HEADER_BYTES: usize = 18;

/// The metadata that precedes a record's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Revision of the write.
    pub revision: Revision,
    /// Expiry time in milliseconds since the Unix epoch, or 0 if the record never expires.
    pub expires_ms: u64,
}

impl Header {
    /// Returns true if the record has expired at `now_ms`.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms != 0 && self.expires_ms <= now_ms
    }

    /// Appends the header to `buffer`; the value follows.
    pub fn put(&self, buffer: &mut BytesMut) {
        buffer.put_u8(VERSION);
        buffer.put_u8(if self.expires_ms == 0 { 0 } else { HAS_EXPIRY });
        buffer.put_u64_le(self.revision.0);
        if self.expires_ms != 0 {
            buffer.put_u64_le(self.expires_ms);
        }
    }

    /// Decodes the header of a stored record and returns it with its encoded length.
    pub fn read(stored: &[u8]) -> Result<(Self, usize), Corruption> {
        let (&[version, flags], rest) = stored
            .split_first_chunk()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        if version != VERSION || flags & !HAS_EXPIRY != 0 {
            return Err(Corruption::new(
                OBJECT,
                format!("unsupported version {version} or flags {flags:#x}"),
            ));
        }
        let (revision, rest) = rest
            .split_first_chunk()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        let revision = Revision(u64::from_le_bytes(*revision));
        if flags & HAS_EXPIRY == 0 {
            return Ok((
                Self {
                    revision,
                    expires_ms: 0,
                },
                10,
            ));
        }
        let (expiry, _) = rest
            .split_first_chunk()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        Ok((
            Self {
                revision,
                expires_ms: u64::from_le_bytes(*expiry),
            },
            MAX_HEADER_BYTES,
        ))
    }
}

/// Decodes a stored record without copying the value.
pub fn decode(stored: &Bytes) -> Result<kv::Record, Corruption> {
    let (header, length) = Header::read(stored)?;
    Ok(kv::Record {
        revision: header.revision,
        expires_ms: header.expires_ms,
        value: stored.slice(length..),
    })
}

/// Decodes a record as a reader sees it: `None` if it has expired. Calls `now_ms` only if the
/// record has an expiry.
pub fn decode_live(
    stored: &Bytes,
    now_ms: impl FnOnce() -> u64,
) -> Result<Option<kv::Record>, Corruption> {
    let (header, length) = Header::read(stored)?;
    if header.expires_ms != 0 && header.is_expired(now_ms()) {
        return Ok(None);
    }
    Ok(Some(kv::Record {
        revision: header.revision,
        expires_ms: header.expires_ms,
        value: stored.slice(length..),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(revision: u64, expires_ms: u64, value: &[u8]) -> Bytes {
        let mut buffer = BytesMut::new();
        Header {
            revision: Revision(revision),
            expires_ms,
        }
        .put(&mut buffer);
        buffer.put_slice(value);
        buffer.freeze()
    }

    #[test]
    fn records_round_trip() {
        for (expires_ms, value) in [(0, &b""[..]), (0, b"v"), (77, b"v"), (u64::MAX, b"")] {
            let record = decode(&stored(u64::MAX, expires_ms, value)).unwrap();
            assert_eq!(
                (record.revision.0, record.expires_ms, &record.value[..]),
                (u64::MAX, expires_ms, value)
            );
        }
    }

    #[test]
    fn record_is_absent_from_its_expiry_on() {
        let record = stored(1, 1_000, b"v");
        assert!(decode_live(&record, || 999).unwrap().is_some());
        assert!(decode_live(&record, || 1_000).unwrap().is_none());
        assert!(
            decode_live(&stored(1, 0, b"v"), || u64::MAX)
                .unwrap()
                .is_some()
        );
    }

    #[test]
    fn corrupt_record_is_an_error() {
        let encoded = stored(1, 1_000, b"");
        for length in 0..encoded.len() {
            assert!(
                decode(&encoded.slice(..length)).is_err(),
                "truncated to {length}"
            );
        }
        assert!(decode(&Bytes::from_static(&[2; 20])).is_err());
        assert!(decode(&Bytes::from_static(&[1, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0])).is_err());
    }
}
