//! Codec helpers for fixed binary layouts: little-endian integers, checked lengths and zero-copy
//! slices.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_common::proto;
use holdfast_common::types::key::Span;
use serde::de::DeserializeOwned;

use super::corruption::Corruption;

/// The stored bounds of the system span. No user span has equal, non-empty bounds.
const SYSTEM_BOUNDS: (&[u8], &[u8]) = (&[0], &[0]);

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

    pub(crate) fn bool(&mut self) -> Result<bool, Corruption> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(self.corruption(format!("invalid boolean {other}"))),
        }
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

    /// Reads the [`stored_bounds`] of a span, each with a 16-bit length prefix.
    pub(crate) fn span(&mut self) -> Result<Span, Corruption> {
        let (start, end) = (self.bytes_u16()?, self.bytes_u16()?);
        if (&start[..], &end[..]) == SYSTEM_BOUNDS {
            return Ok(Span::system());
        }
        Span::new(start, end).map_err(|error| self.corruption(error.to_string()))
    }

    /// Reads the rest of the input as the output of [`proto::encode`].
    pub(crate) fn message<T: DeserializeOwned>(&mut self) -> Result<T, Corruption> {
        let rest = std::mem::take(&mut self.remaining);
        proto::decode(&rest).map_err(|error| self.corruption(error.to_string()))
    }

    /// Caps `count` at the number of values of at least `min_size` bytes that fit in the remaining
    /// input. This bounds the allocation that a corrupt count can cause.
    pub(crate) fn capacity(&self, count: usize, min_size: usize) -> usize {
        count.min(self.remaining.len() / min_size.max(1))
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

/// Returns the start and end under which a span is stored.
pub(crate) fn stored_bounds(span: &Span) -> (&[u8], &[u8]) {
    if span.is_system() {
        SYSTEM_BOUNDS
    } else {
        (span.start(), span.end())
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
