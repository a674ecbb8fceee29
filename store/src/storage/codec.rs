//! Codec helpers for stored values: postcard, little-endian integers and zero-copy slices.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_common::proto::{self, Format};
use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionError};
use serde::de::DeserializeOwned;

use super::corruption::Corruption;

/// A cursor that decodes values from the front of a buffer.
pub(crate) struct Reader {
    remaining: Bytes,
    object: &'static str,
}

impl Reader {
    /// Creates a reader over `bytes`. `object` names them in corruption errors.
    pub(crate) fn new(bytes: Bytes, object: &'static str) -> Self {
        Self {
            remaining: bytes,
            object,
        }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Corruption> {
        self.remaining.try_get_u8().map_err(|_| self.truncated())
    }

    /// Reads a format version byte, and fails unless it is `expected`.
    pub(crate) fn version(&mut self, expected: u8) -> Result<(), Corruption> {
        let version = self.u8()?;
        if version != expected {
            let reason = format!("unsupported version {version}, expected {expected}");
            return Err(self.corruption(reason));
        }
        Ok(())
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Corruption> {
        self.remaining
            .try_get_u16_le()
            .map_err(|_| self.truncated())
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Corruption> {
        self.remaining
            .try_get_u32_le()
            .map_err(|_| self.truncated())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Corruption> {
        self.remaining
            .try_get_u64_le()
            .map_err(|_| self.truncated())
    }

    /// Reads the next `length` bytes.
    pub(crate) fn take(&mut self, length: usize) -> Result<Bytes, Corruption> {
        if length > self.remaining.len() {
            return Err(self.truncated());
        }
        Ok(self.remaining.split_to(length))
    }

    /// Reads a byte string with a 16-bit length prefix.
    pub(crate) fn bytes_u16(&mut self) -> Result<Bytes, Corruption> {
        let length = self.u16()?;
        self.take(length.into())
    }

    /// Reads a byte string with a 32-bit length prefix.
    pub(crate) fn bytes_u32(&mut self) -> Result<Bytes, Corruption> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Returns true if all input has been consumed.
    pub(crate) fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Fails if any input remains.
    pub(crate) fn finish(self) -> Result<(), Corruption> {
        if self.remaining.is_empty() {
            Ok(())
        } else {
            Err(self.corruption("trailing bytes"))
        }
    }

    pub(crate) fn corruption(&self, reason: impl Into<String>) -> Corruption {
        Corruption::new(self.object, reason)
    }

    fn truncated(&self) -> Corruption {
        Corruption::truncated(self.object)
    }
}

/// Decodes a value in the [`proto::ROW`] format. `object` names it in the error.
pub(crate) fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    object: &'static str,
) -> Result<T, Corruption> {
    proto::ROW
        .decode(bytes)
        .map_err(|error| Corruption::new(object, error.to_string()))
}

/// Checks that this binary supports the *stamp* of a command or a range row: the cluster version at
/// the start of its body. Call this before decoding, because the rest may have a layout that this
/// binary would report as corrupt.
///
/// The format's own version byte comes before the body. It is 1 in every release, because the stamp
/// selects the layout. Any other byte is therefore corruption, which this leaves to the decoder.
pub(crate) fn check_stamp(
    format: Format,
    bytes: &[u8],
    supported: SupportedVersions,
) -> Result<(), VersionError> {
    match format.body(bytes) {
        Ok(&[major, minor, ..]) => supported.check_stored(ClusterVersion(major, minor)),
        _ => Ok(()),
    }
}

/// Writes at most 65,535 bytes with a 16-bit length prefix. Keys and range bounds are much shorter
/// (`limits::MAX_KEY_BYTES`).
pub(crate) fn put_bytes_u16(buffer: &mut BytesMut, bytes: &[u8]) {
    debug_assert!(u16::try_from(bytes.len()).is_ok());
    buffer.put_u16_le(bytes.len() as u16);
    buffer.put_slice(bytes);
}

/// Writes less than 4 GiB with a 32-bit length prefix. Values are much shorter
/// (`limits::MAX_VALUE_BYTES`).
pub(crate) fn put_bytes_u32(buffer: &mut BytesMut, bytes: &[u8]) {
    debug_assert!(u32::try_from(bytes.len()).is_ok());
    buffer.put_u32_le(bytes.len() as u32);
    buffer.put_slice(bytes);
}
