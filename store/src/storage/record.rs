//! Record encoding: the value stored under a user key.
//!
//! ```text
//! format version u8 = 1 | flags u8 | revision u64 | expiry u64, if flag 0
//! | create revision u64 and version u64, if flag 1 | lease u64, if flag 2 | value, to the end
//! ```
//!
//! The expiry is in milliseconds since the Unix epoch. A record exists until its deletion is
//! committed, even after that time. A record without flag 1 is the first version of its key.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::revision::Revision;

use super::corruption::Corruption;

const VERSION: u8 = 1;
const HAS_EXPIRY: u8 = 0b1;
const HAS_VERSION: u8 = 0b10;
const HAS_LEASE: u8 = 0b100;
const OBJECT: &str = "record";

/// Maximum header length, in bytes.
pub const MAX_HEADER_BYTES: usize = 42;

/// The metadata that precedes a record's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Revision of the write.
    pub revision: Revision,
    /// Revision of the write that created the key, after it was last absent.
    pub create_revision: Revision,
    /// Number of puts since the key was last absent, including this one.
    pub version: u64,
    /// Expiry time in milliseconds since the Unix epoch, or 0 if the record never expires.
    pub expires_ms: u64,
    /// The lease that the key is attached to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl Header {
    /// Returns the metadata of `record`.
    pub fn of(record: &kv::Record) -> Self {
        Self {
            revision: record.revision,
            create_revision: record.create_revision,
            version: record.version,
            expires_ms: record.expires_ms,
            lease: record.lease,
        }
    }

    /// Returns true if the record's expiry time has been reached at `now_ms`.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms != 0 && self.expires_ms <= now_ms
    }

    fn flags(&self) -> u8 {
        let is_first = self.version == 1 && self.create_revision == self.revision;
        let expiry = if self.expires_ms == 0 { 0 } else { HAS_EXPIRY };
        let lease = if self.lease.is_some() { HAS_LEASE } else { 0 };
        expiry | lease | if is_first { 0 } else { HAS_VERSION }
    }

    /// Appends the header to `buffer`; the value follows.
    pub fn put(&self, buffer: &mut BytesMut) {
        let flags = self.flags();
        buffer.put_u8(VERSION);
        buffer.put_u8(flags);
        buffer.put_u64_le(self.revision.0);
        if flags & HAS_EXPIRY != 0 {
            buffer.put_u64_le(self.expires_ms);
        }
        if flags & HAS_VERSION != 0 {
            buffer.put_u64_le(self.create_revision.0);
            buffer.put_u64_le(self.version);
        }
        if flags & HAS_LEASE != 0 {
            buffer.put_u64_le(self.lease.0);
        }
    }

    /// Returns the stored form of a record with this header.
    pub fn encode(&self, value: &[u8]) -> Bytes {
        let mut stored = BytesMut::with_capacity(MAX_HEADER_BYTES + value.len());
        self.put(&mut stored);
        stored.extend_from_slice(value);
        stored.freeze()
    }

    /// Decodes the header of a stored record and returns it with its encoded length.
    pub fn read(stored: &[u8]) -> Result<(Self, usize), Corruption> {
        let (&[format, flags], mut rest) = stored
            .split_first_chunk()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        if format != VERSION || flags & !(HAS_EXPIRY | HAS_VERSION | HAS_LEASE) != 0 {
            return Err(Corruption::new(
                OBJECT,
                format!("unsupported version {format} or flags {flags:#x}"),
            ));
        }

        let mut next = || {
            rest.try_get_u64_le()
                .map_err(|_| Corruption::truncated(OBJECT))
        };
        let revision = Revision(next()?);
        let expires_ms = if flags & HAS_EXPIRY == 0 { 0 } else { next()? };
        let (create_revision, version) = if flags & HAS_VERSION == 0 {
            (revision, 1)
        } else {
            (Revision(next()?), next()?)
        };

        let header = Self {
            revision,
            create_revision,
            version,
            expires_ms,
            lease: LeaseId(if flags & HAS_LEASE == 0 { 0 } else { next()? }),
        };
        Ok((header, stored.len() - rest.len()))
    }

    /// Returns the record with this header and `value`.
    pub fn with_value(self, value: Bytes) -> kv::Record {
        kv::Record {
            revision: self.revision,
            create_revision: self.create_revision,
            version: self.version,
            expires_ms: self.expires_ms,
            lease: self.lease,
            value,
        }
    }
}

/// Decodes a stored record without copying the value.
pub fn decode(stored: &Bytes) -> Result<kv::Record, Corruption> {
    let (header, length) = Header::read(stored)?;
    Ok(header.with_value(stored.slice(length..)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(version: u64, expires_ms: u64) -> Header {
        Header {
            revision: Revision(version),
            create_revision: Revision(1),
            version,
            expires_ms,
            lease: LeaseId(version - 1),
        }
    }

    #[test]
    fn records_round_trip() {
        for (expires_ms, value) in [(0, &b""[..]), (0, b"v"), (77, b"v"), (u64::MAX, b"")] {
            for version in [1, 2, u64::MAX] {
                let header = header(version, expires_ms);
                assert_eq!(
                    decode(&header.encode(value)),
                    Ok(header.with_value(value.into()))
                );
            }
        }
    }

    #[test]
    fn record_is_expired_from_its_expiry_time_on() {
        assert!(!header(1, 1_000).is_expired(999));
        assert!(header(1, 1_000).is_expired(1_000));
        assert!(!header(1, 0).is_expired(u64::MAX));
    }

    #[test]
    fn corrupt_record_is_an_error() {
        let encoded = header(2, 1_000).encode(b"");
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
