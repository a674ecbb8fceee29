//! Keys in JSON.
//!
//! A key is arbitrary bytes. A response has it as text, in which invalid UTF-8 is replaced by
//! U+FFFD. In that case a second field, whose name ends in `_base64`, has the exact bytes.

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};
use serde::{Deserialize, Serialize};

/// A key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Key {
    /// The key as text.
    pub key: String,
    /// The exact key. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
}

/// The bounds of a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Span {
    /// The first key, or null for the system range.
    pub start: Option<String>,
    /// The exact `start`. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The exclusive end, or null for the system range. Empty at the end of the key space.
    pub end: Option<String>,
    /// The exact `end`. Absent if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
    /// True for the system range. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub system: bool,
}

impl Key {
    /// Encodes a key.
    pub fn new(bytes: &[u8]) -> Self {
        let (key, key_base64) = encode(bytes);
        Self { key, key_base64 }
    }
}

impl Span {
    /// Encodes the bounds of a span of user keys.
    pub fn new(start: &[u8], end: &[u8]) -> Self {
        let (start, start_base64) = encode(start);
        let (end, end_base64) = encode(end);
        Self {
            start: Some(start),
            start_base64,
            end: Some(end),
            end_base64,
            system: false,
        }
    }
}

/// Returns the text field and the `_base64` field for a key.
pub fn encode(bytes: &[u8]) -> (String, Option<String>) {
    let base64 = str::from_utf8(bytes).err().map(|_| STANDARD.encode(bytes));
    (String::from_utf8_lossy(bytes).into_owned(), base64)
}

/// Returns the key that a text field and its `_base64` field stand for.
///
/// # Errors
/// Fails if `base64` is invalid.
pub fn decode(text: &str, base64: Option<&str>) -> Result<Vec<u8>, DecodeError> {
    base64.map_or_else(|| Ok(text.into()), |base64| STANDARD.decode(base64))
}
