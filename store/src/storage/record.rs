//! Record encoding: the value stored under a user key.
//!
//! ```text
//! format version u8 = 1 | flags u8 | revision u64 | expiry u64, if flag 0
//! | create revision u64 and version u64, if flag 1 | lease u64, if flag 2
//! | revision u64 and length u32 of the value row, if flag 3 | value, to the end
//! ```
//!
//! "Flag n" is bit n of the flags byte. The expiry is in milliseconds since the Unix epoch. A
//! record exists until its deletion is committed, even after that time. A record without flag 1 is
//! the first version of its key.
//!
//! A large value is *separate* (flag 3): it is in an immutable *value row*, as in TiKV's default
//! column family. Such a record includes the value only in memory, so that the row cache serves a
//! read with one lookup. The engine commits it [without the value](StoredRecord::disk_form).

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::revision::Revision;

use super::corruption::Corruption;
use super::keys;

const VERSION: u8 = 1;
const HAS_EXPIRY: u8 = 0b1;
const HAS_VERSION: u8 = 0b10;
const HAS_LEASE: u8 = 0b100;
const IS_SEPARATE: u8 = 0b1000;
const OBJECT: &str = "record";

/// Maximum length of a record without its value, in bytes.
const MAX_HEADER_BYTES: usize = 54;

/// Length from which a value is separate. A smaller one takes less time to skip or copy than to
/// look up.
const MIN_SEPARATE_BYTES: usize = 1024;

/// Approximate bytes that a value row takes beyond the user key and the value.
const VALUE_ROW_OVERHEAD_BYTES: usize = 20;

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

    fn put(&self, is_separate: bool, buffer: &mut BytesMut) {
        let flags = self.flags() | if is_separate { IS_SEPARATE } else { 0 };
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

    /// Decodes the header of a stored record and returns it with its encoded length.
    pub fn read(stored: &[u8]) -> Result<(Self, usize), Corruption> {
        let (&[format, flags], mut rest) = stored
            .split_first_chunk()
            .ok_or_else(|| Corruption::truncated(OBJECT))?;
        if format != VERSION || flags & !(HAS_EXPIRY | HAS_VERSION | HAS_LEASE | IS_SEPARATE) != 0 {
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

/// A record in its encoded form, with the header decoded.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    /// The metadata.
    pub header: Header,
    /// The revision in the key of the value row, if the value is separate.
    value_row: Option<Revision>,
    value_offset: usize,
    value_len: usize,
    bytes: Bytes,
}

impl StoredRecord {
    /// Encodes a record. `written` is the revision of the write, which identifies a separate value.
    /// It differs from the header's revision in a restore, which can write one record twice.
    pub fn new(header: Header, value: &[u8], written: Revision) -> Self {
        let value_row = is_separate(value.len()).then_some(written);
        let mut bytes = BytesMut::with_capacity(MAX_HEADER_BYTES + value.len());
        header.put(value_row.is_some(), &mut bytes);
        if let Some(revision) = value_row {
            bytes.put_u64_le(revision.0);
            bytes.put_u32_le(value.len() as u32);
        }

        let value_offset = bytes.len();
        bytes.extend_from_slice(value);
        Self {
            header,
            value_row,
            value_offset,
            value_len: value.len(),
            bytes: bytes.freeze(),
        }
    }

    /// Decodes a record without copying it.
    pub fn decode(bytes: Bytes) -> Result<Self, Corruption> {
        let (header, header_len) = Header::read(&bytes)?;
        let mut rest = &bytes[header_len..];
        let mut value_row = None;
        let mut value_len = rest.len();
        if bytes[1] & IS_SEPARATE != 0 {
            let truncated = |_| Corruption::truncated(OBJECT);
            value_row = Some(Revision(rest.try_get_u64_le().map_err(truncated)?));
            value_len = rest.try_get_u32_le().map_err(truncated)? as usize;
        }
        Ok(Self {
            header,
            value_row,
            value_offset: bytes.len() - rest.len(),
            value_len,
            bytes,
        })
    }

    /// Returns the encoded record.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the encoded record without a separate value.
    pub fn disk_form(&self) -> Bytes {
        match self.value_row {
            Some(_) => self.bytes.slice(..self.value_offset),
            None => self.bytes.clone(),
        }
    }

    /// Returns the length of the value in bytes, wherever it is stored.
    pub fn value_len(&self) -> usize {
        self.value_len
    }

    /// Returns true if the value is in a value row.
    pub fn is_separate(&self) -> bool {
        self.value_row.is_some()
    }

    /// Returns the bytes that the record, its key and its value row take on disk. All replicas get
    /// the same result, whether or not they have the value in memory.
    pub fn size(&self, user_key: &[u8]) -> usize {
        let overhead = self
            .value_row
            .map_or(0, |_| user_key.len() + VALUE_ROW_OVERHEAD_BYTES);
        user_key.len() + self.value_offset + self.value_len + overhead
    }

    /// Returns the key of the value row, if the value is separate.
    pub fn value_key(&self, user_key: &[u8]) -> Option<Bytes> {
        self.value_row
            .map(|revision| keys::value_row(user_key, revision))
    }

    /// Returns the value, unless it must be read from its value row.
    pub fn value(&self) -> Option<Bytes> {
        (self.bytes.len() - self.value_offset == self.value_len)
            .then(|| self.bytes.slice(self.value_offset..))
    }

    /// Returns the record with an empty value.
    pub fn without_value(&self) -> kv::Record {
        self.header.with_value(Bytes::new())
    }

    /// Returns the record with its value. If necessary, calls `get` with the key of the value row.
    ///
    /// # Errors
    /// Fails if `get` does, or if the value row is missing or has another length.
    pub fn load<E: From<Corruption>>(
        &self,
        user_key: &[u8],
        get: impl FnOnce(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<kv::Record, E> {
        let mut value = self.value();
        if value.is_none()
            && let Some(key) = self.value_key(user_key)
        {
            value = get(&key)?.filter(|value| value.len() == self.value_len);
        }
        let missing = || Corruption::new(OBJECT, "its value row is missing or has another length");
        Ok(self.header.with_value(value.ok_or_else(missing)?))
    }
}

/// Replaces an encoded record with its [form on disk](StoredRecord::disk_form).
pub(crate) fn strip_separate_value(stored: &mut Bytes) {
    if stored.get(1).is_some_and(|flags| flags & IS_SEPARATE != 0)
        && let Ok(record) = StoredRecord::decode(stored.clone())
    {
        *stored = record.disk_form();
    }
}

fn is_separate(value_len: usize) -> bool {
    // The simulation writes only short values, and must cover both forms.
    #[cfg(feature = "simulation")]
    if holdfast_common::testing::simulation::is_active() {
        return value_len % 2 == 1;
    }
    value_len >= MIN_SEPARATE_BYTES
}

#[cfg(test)]
impl StoredRecord {
    /// Returns the first version of a key.
    pub(crate) fn created_at(revision: u64, value: &[u8]) -> Self {
        let revision = Revision(revision);
        let header = Header {
            revision,
            create_revision: revision,
            version: 1,
            expires_ms: 0,
            lease: LeaseId::NONE,
        };
        Self::new(header, value, revision)
    }
}

/// Decodes a record that includes its value.
#[cfg(test)]
pub(crate) fn decode(stored: &Bytes) -> Result<kv::Record, Corruption> {
    StoredRecord::decode(stored.clone())?.load(b"", |_| Ok(None))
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
        for (expires_ms, value) in [(0, &b""[..]), (0, b"v"), (77, &[7; 2_000]), (u64::MAX, b"")] {
            for version in [1, 2, u64::MAX] {
                let header = header(version, expires_ms);
                assert_eq!(
                    decode(&StoredRecord::new(header, value, Revision(9)).into_bytes()),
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
        let encoded = StoredRecord::new(header(2, 1_000), &[7; 2_000], Revision(9)).into_bytes();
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
