//! Wire encoding of keys and values. URLs use percent-encoding. JSON uses a string in `NAME`, or
//! base64 in `NAME_base64`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde_json::{Map, Value};

use crate::Error;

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
pub(crate) fn key_path(key: &[u8]) -> String {
    match key {
        b"." | b".." => format!("/v1/kv/?key={}", url_encode(key)),
        _ => format!("/v1/kv/{}", url_encode(key)),
    }
}

/// Appends query parameters to a path, which may already have some.
pub(crate) fn append_query(path: &str, parameters: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{parameters}")
}

/// Sets the field `name`, or its base64 variant if the bytes are not UTF-8.
pub(crate) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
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

/// Parses a required `revision` field.
pub(crate) fn revision(object: &Value) -> Result<u64, Error> {
    optional_revision(object)?.ok_or_else(|| Error::InvalidResponse("missing revision".to_owned()))
}

/// Parses an optional `revision` field.
pub(crate) fn optional_revision(object: &Value) -> Result<Option<u64>, Error> {
    let Some(revision) = object.get("revision") else {
        return Ok(None);
    };
    let parsed = revision.as_str().and_then(|revision| revision.parse().ok());
    parsed
        .map(Some)
        .ok_or_else(|| Error::InvalidResponse(format!("invalid revision {revision}")))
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
