//! Extractors and parsers for the path, query and body of a request. They reject invalid input with
//! a problem document.

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use holdfast_common::http::query::Query;
pub(super) use holdfast_common::http::routes::MAX_BODY_BYTES;
use holdfast_common::types::key::Key;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::problem::Problem;

/// The `{id}` segment of the path.
pub(crate) struct Id<T>(pub(super) T);

impl<S: Sync, T: From<u64>> FromRequestParts<S> for Id<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let path = Path::<String>::from_request_parts(parts, &()).await;
        let id = path.map_err(|error| Problem::invalid(error.body_text()))?;
        Ok(Self(parse_number("id", &id)?.into()))
    }
}

/// Rejects all query parameters. Ignoring one such as `dry_run` could change the cluster against
/// the client's intent.
pub(crate) struct NoQuery;

impl<S: Sync> FromRequestParts<S> for NoQuery {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Query::parse(parts.uri.query(), &[])?;
        Ok(Self)
    }
}

/// The `wait` parameter. Rejects all others.
pub(crate) struct Wait(pub(super) bool);

impl<S: Sync> FromRequestParts<S> for Wait {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let query = Query::parse(parts.uri.query(), &["wait"])?;
        Ok(Self(query.flag("wait")?))
    }
}

/// The `wait` and `dry_run` parameters. Rejects all others.
pub(crate) struct RunMode {
    pub(super) wait: bool,
    pub(super) dry_run: bool,
}

impl<S: Sync> FromRequestParts<S> for RunMode {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let query = Query::parse(parts.uri.query(), &["wait", "dry_run"])?;
        let (wait, dry_run) = (query.flag("wait")?, query.flag("dry_run")?);
        Ok(Self { wait, dry_run })
    }
}

/// A JSON body. Unlike [`axum::Json`], it accepts any content type, so that `curl -d` works.
pub(crate) struct JsonBody<T>(pub(super) T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Response;

    async fn from_request(request: Request, _: &S) -> Result<Self, Response> {
        let bytes = Bytes::from_request(request, &()).await;
        let bytes = bytes.map_err(IntoResponse::into_response)?;
        parse_body(&bytes).map(Self).map_err(Problem::into_response)
    }
}

/// Parses a number from a path segment or parameter.
pub(super) fn parse_number(name: &str, text: &str) -> Result<u64, Problem> {
    text.parse()
        .map_err(|_| Problem::invalid(format!("{name} must be a number, got {text:?}")))
}

/// Parses a JSON body.
pub(super) fn parse_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(bytes).map_err(|error| Problem::invalid(format!("body: {error}")))
}

/// Converts a JSON body that the handler has edited.
pub(super) fn parse_value<T: DeserializeOwned>(body: Value) -> Result<T, Problem> {
    serde_json::from_value(body).map_err(|error| Problem::invalid(format!("body: {error}")))
}

/// Parses a body that changes `stored`. Fields that the body lacks keep their values, so that a
/// client cannot discard a field that it does not know.
pub(super) fn parse_change<T: Serialize + DeserializeOwned>(
    stored: &T,
    mut body: Value,
) -> Result<T, Problem> {
    if let (Value::Object(fields), Value::Object(stored)) = (&mut body, json!(stored)) {
        for (name, value) in stored {
            fields.entry(name).or_insert(value);
        }
    }
    parse_value(body)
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
