//! Parsing of path segments, cursors and request bodies.

use axum::body::Bytes;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
pub(crate) use holdfast_common::http::query::Query;
use holdfast_common::types::key::Key;
use serde::de::DeserializeOwned;

use super::problem::Problem;

/// Parses a number from a path segment or parameter.
pub(super) fn parse_number(name: &str, text: &str) -> Result<u64, Problem> {
    text.parse()
        .map_err(|_| Problem::invalid(format!("{name} must be a number, got {text:?}")))
}

/// Parses a JSON body.
pub(super) fn parse_body<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, Problem> {
    serde_json::from_slice(bytes).map_err(|error| Problem::invalid(format!("body: {error}")))
}

/// Parses a key from a JSON body, given as either text or base64.
pub(super) fn parse_key(text: Option<&str>, base64: Option<&str>) -> Result<Option<Key>, Problem> {
    let bytes = match (text, base64) {
        (Some(_), Some(_)) => return Err(Problem::invalid("specify key or key_base64, not both")),
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map_err(|error| Problem::invalid(format!("key_base64: {error}")))?,
        (None, None) => return Ok(None),
    };
    Key::new(bytes)
        .map(Some)
        .map_err(|error| Problem::invalid(format!("key: {error}")))
}

/// Encodes a list position as an opaque cursor.
pub(super) fn encode_cursor(position: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(position)
}

/// Decodes a cursor into a list position.
pub(super) fn decode_cursor(cursor: &[u8]) -> Result<Vec<u8>, Problem> {
    URL_SAFE_NO_PAD
        .decode(cursor)
        .map_err(|_| Problem::invalid("cursor: invalid encoding"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_bytes() {
        let query = Query::parse(
            Some("key=%FFa+b%2B&limit=7&wait=true"),
            &["key", "limit", "wait"],
        )
        .unwrap();
        assert_eq!(query.bytes("key"), Some(&b"\xffa b+"[..]));
        assert_eq!(query.number("limit").unwrap(), Some(7));
        assert!(query.flag("wait").unwrap());
        assert!(!Query::default().flag("wait").unwrap());
    }

    #[test]
    fn unknown_or_invalid_parameters_are_rejected() {
        assert!(Query::parse(Some("keys=a"), &["key"]).is_err());
        assert!(Query::parse(Some("key=a&key=b"), &["key"]).is_err());
        let query = Query::parse(
            Some("limit=many&wait=maybe&key="),
            &["limit", "wait", "key"],
        )
        .unwrap();
        assert!(
            query.number("limit").is_err()
                && query.flag("wait").is_err()
                && query.key("key").is_err()
        );
        assert!(parse_key(Some("a"), Some("YQ==")).is_err() && parse_key(None, Some("%")).is_err());
        assert!(decode_cursor(b"!").is_err());
    }

    #[test]
    fn cursors_round_trip() {
        assert_eq!(
            decode_cursor(encode_cursor(b"\x00\xff").as_bytes()).unwrap(),
            b"\x00\xff"
        );
    }
}
