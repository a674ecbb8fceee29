//! Wire encoding of keys and values. URLs use percent-encoding. JSON uses a string in `NAME`, or
//! base64 in `NAME_base64`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use reqwest::header::HeaderMap;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::{Error, Record};

/// All characters except those that RFC 3986 defines as unreserved.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Percent-encodes bytes for a path or a query.
pub(crate) fn url_encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// Returns the request path for a key. URL libraries normalize `.` and `..` path segments even if
/// they are escaped, so these two keys are sent in the query.
pub(crate) fn key_path(resource: &str, key: &[u8]) -> String {
    match key {
        b"." | b".." => format!("/v1/{resource}/?key={}", url_encode(key)),
        _ => format!("/v1/{resource}/{}", url_encode(key)),
    }
}

/// Appends query parameters to a path, which may already have some.
pub(crate) fn append_query(path: &str, parameters: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{parameters}")
}

/// Sets the field `name`, or its base64 variant if the bytes are not UTF-8 or if JSON escapes, of
/// up to six bytes each, could take more space.
pub(crate) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    let is_escaped = |byte: &&u8| matches!(byte, ..b' ' | b'"' | b'\\');
    let escapes = bytes.iter().filter(is_escaped).count();
    match str::from_utf8(bytes) {
        Ok(text) if escapes <= 16 + bytes.len() / 16 => object.insert(name.to_owned(), text.into()),
        _ => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

/// Decodes the field `name` or its base64 variant, if either is present.
///
/// # Errors
/// Fails if the base64 is invalid.
pub(crate) fn get_bytes(object: &Value, name: &str) -> Result<Option<Bytes>, Error> {
    if let Some(text) = object[name].as_str() {
        return Ok(Some(Bytes::copy_from_slice(text.as_bytes())));
    }
    let Some(text) = object[format!("{name}_base64")].as_str() else {
        return Ok(None);
    };
    let bytes = STANDARD.decode(text);
    bytes
        .map(|bytes| Some(bytes.into()))
        .map_err(|error| Error::InvalidResponse(format!("{name}_base64: {error}")))
}

/// Decodes the required `key` field.
pub(crate) fn key(object: &Value) -> Result<Bytes, Error> {
    get_bytes(object, "key")?.ok_or_else(|| missing("key"))
}

/// Parses the required `revision` field.
pub(crate) fn revision(object: &Value) -> Result<u64, Error> {
    decimal(object, "revision")
}

/// Parses a required field that holds a decimal string.
pub(crate) fn decimal(object: &Value, name: &str) -> Result<u64, Error> {
    let number = object[name].as_str().and_then(|text| text.parse().ok());
    number.ok_or_else(|| missing(name))
}

/// Parses a required field that holds a number.
pub(crate) fn number(object: &Value, name: &str) -> Result<u64, Error> {
    object[name].as_u64().ok_or_else(|| missing(name))
}

/// Returns a required field that holds an array.
pub(crate) fn array<'a>(object: &'a Value, name: &str) -> Result<&'a Vec<Value>, Error> {
    object[name].as_array().ok_or_else(|| missing(name))
}

/// Parses the fields of a record. A keys-only response has no value.
pub(crate) fn record(object: &Value) -> Result<Record, Error> {
    Ok(Record {
        value: get_bytes(object, "value")?.unwrap_or_default(),
        revision: revision(object)?,
        create_revision: decimal(object, "create_revision")?,
        version: number(object, "version")?,
        expires_ms: object["expires_ms"].as_u64(),
        lease: object["lease"].as_str().and_then(|id| id.parse().ok()),
    })
}

/// Parses a required header that holds a number.
pub(crate) fn header_number(headers: &HeaderMap, name: &str) -> Result<u64, Error> {
    let number = headers
        .get(name)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    number.ok_or_else(|| missing(name))
}

/// Parses a JSON document.
pub(crate) fn json<T: DeserializeOwned>(text: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(text).map_err(|error| Error::InvalidResponse(error.to_string()))
}

/// Builds the error for a required field or header.
pub(crate) fn missing(name: &str) -> Error {
    Error::InvalidResponse(format!("missing or invalid `{name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_bytes_round_trip() {
        for bytes in [&b""[..], b"text", "é".as_bytes(), b"\0", b"\xff\x80"] {
            let mut object = Map::new();
            put_bytes(&mut object, "value", bytes);
            let decoded = get_bytes(&Value::Object(object), "value").expect("decode the value");
            assert_eq!(decoded.as_deref(), Some(bytes));
        }
        assert!(get_bytes(&serde_json::json!({"value_base64": "*"}), "value").is_err());
        assert_eq!(url_encode(b"a/\xff ~"), "a%2F%FF%20~");
    }
}
