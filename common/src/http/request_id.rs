//! The request ID that a client may choose. It is logged, and returned with the response.

use http::header::{HeaderMap, HeaderName, HeaderValue};

/// Header that carries the request ID.
pub const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Maximum length in bytes of an ID accepted from a client.
pub const MAX_BYTES: usize = 128;

/// Returns the client's ID if it has 1 to 128 bytes and none that could break a log line.
pub fn from_client(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(X_REQUEST_ID).filter(|id| {
        (1..=MAX_BYTES).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic)
    })
}
