//! The postcard formats of messages, log entries, rows, tokens and hashes.
//!
//! Each format has its own version byte, so a change to one leaves the others as they are. A reader
//! rejects any other version, so a new one may be written only from the cluster version that
//! introduces it, and the old one still needs a decoder (`docs/internals/upgrades.md`).

use bytes::Bytes;
use postcard::ser_flavors::Size;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// RPC bodies.
pub const WIRE: Format = Format(1);
/// The commands in the Raft logs of ranges and of the placement driver.
pub const LOG: Format = Format(1);
/// Stored rows and files.
pub const ROW: Format = Format(1);
/// The claims in a login token.
pub const TOKEN: Format = Format(1);
/// The input of a hash that is stored or that processes compare. It can never change.
pub const HASH: Format = Format(1);

/// An encoding that consists of this version byte and a postcard body.
#[derive(Clone, Copy, Debug)]
pub struct Format(pub u8);

impl Format {
    /// Encodes `value` after the version byte.
    pub fn encode<T: Serialize>(self, value: &T) -> Bytes {
        // Allocate the exact size: `Bytes` needs a second allocation if there is spare capacity.
        let mut buffer = Vec::with_capacity(1 + encoded_len(value));
        buffer.push(self.0);
        // Only a failing `Serialize` impl can cause an error here, and the encoded types have none.
        let buffer = postcard::to_extend(value, buffer);
        buffer.map(Bytes::from).unwrap_or_default()
    }

    /// Decodes a value. Trailing bytes make it malformed.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, DecodeError> {
        decode_exact(self.body(bytes)?)
    }

    /// Checks the version byte, and returns the bytes after it.
    pub fn body(self, bytes: &[u8]) -> Result<&[u8], DecodeError> {
        let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
        if found != self.0 {
            return Err(DecodeError::Version(found));
        }
        Ok(body)
    }
}

/// An error from decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// This build does not support the version byte.
    #[error("unsupported format version {0}")]
    Version(u8),
    /// The bytes are not a valid value of the expected type.
    #[error("malformed message: {0}")]
    Malformed(postcard::Error),
    /// The input has no bytes.
    #[error("empty message")]
    Empty,
}

/// Returns the encoded size of `value` in bytes, without the version byte.
pub fn encoded_len<T: Serialize>(value: &T) -> usize {
    // Cannot fail; see `Format::encode`.
    postcard::serialize_with_flavor(value, Size::default()).unwrap_or_default()
}

pub(super) fn decode_exact<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(body).map_err(DecodeError::Malformed)? {
        (value, []) => Ok(value),
        _ => Err(DecodeError::Malformed(
            postcard::Error::DeserializeUnexpectedEnd,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_reads_only_its_own_version() {
        let encoded = Format(200).encode(&7_u8);
        assert_eq!(encoded[..], [200, 7]);
        assert_eq!(Format(200).decode(&encoded), Ok(7_u8));
        assert_eq!(ROW.decode::<u8>(&encoded), Err(DecodeError::Version(200)));
        assert!(Format(200).decode::<u8>(&[200, 7, 0]).is_err());
    }
}
