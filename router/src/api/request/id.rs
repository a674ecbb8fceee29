//! Request IDs, returned in `x-request-id`. A valid ID from the client is kept; otherwise one is
//! derived from `traceparent` or generated.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::http::request_id;
pub(crate) use holdfast_common::http::request_id::X_REQUEST_ID;
use http::HeaderMap;
use http::header::HeaderValue;

use crate::cluster::diagnostics::trace_context::TraceContext;

/// A request ID: 1 to 128 visible ASCII characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestId(HeaderValue);

impl RequestId {
    /// Creates an ID from a literal.
    pub(crate) fn from_static(text: &'static str) -> Self {
        Self(HeaderValue::from_static(text))
    }

    /// Returns the ID as a string.
    pub(crate) fn as_str(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }

    /// Converts the ID into a header value, marked sensitive to keep it out of the HPACK dynamic
    /// table. IDs never repeat, and each would cost a search of the whole table.
    pub(crate) fn into_header(mut self) -> HeaderValue {
        self.0.set_sensitive(true);
        self.0
    }
}

/// Generates request IDs from a random prefix and a counter.
#[derive(Debug)]
pub(crate) struct RequestIdGenerator {
    prefix: u32,
    next: AtomicU64,
}

impl RequestIdGenerator {
    /// Creates a generator with a new random prefix.
    pub(crate) fn new() -> Self {
        Self {
            prefix: clock::random_id() as u32,
            next: AtomicU64::new(1),
        }
    }

    /// Returns the ID for a request with these headers.
    pub(crate) fn id_for(&self, headers: &HeaderMap) -> RequestId {
        match request_id::from_client(headers) {
            Some(value) => RequestId(value.clone()),
            None => TraceContext::from_headers(headers)
                .and_then(from_traceparent)
                .unwrap_or_else(|| self.generate()),
        }
    }

    fn generate(&self) -> RequestId {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let text = Bytes::from(format!("{:08x}-{number:x}", self.prefix));
        // Hexadecimal digits are always a valid header value.
        RequestId(
            HeaderValue::from_maybe_shared(text).unwrap_or_else(|_| HeaderValue::from_static("0")),
        )
    }
}

/// Derives the ID `<trace id>-<parent id>` from a `traceparent` header, so that the request can be
/// found by either part.
fn from_traceparent(parent: TraceContext) -> Option<RequestId> {
    let id = format!("{:032x}-{:016x}", parent.trace_id, parent.parent_id);
    HeaderValue::try_from(id).ok().map(RequestId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::diagnostics::trace_context::TRACEPARENT;

    fn id_for_header(value: &[u8]) -> RequestId {
        let mut headers = HeaderMap::new();
        headers.insert(
            X_REQUEST_ID,
            HeaderValue::from_bytes(value).expect("valid header value"),
        );
        RequestIdGenerator::new().id_for(&headers)
    }

    #[test]
    fn valid_client_id_is_kept() {
        assert_eq!(id_for_header(b"abc-123/x:y").as_str(), "abc-123/x:y");
        assert_eq!(
            id_for_header(&[b'a'; request_id::MAX_BYTES]).as_str().len(),
            request_id::MAX_BYTES
        );
    }

    #[test]
    fn invalid_client_id_is_replaced() {
        for invalid in [
            &b""[..],
            b"a b",
            b"tab\there",
            b"\xff\xfe",
            &[b'a'; request_id::MAX_BYTES + 1],
        ] {
            assert_ne!(id_for_header(invalid).0.as_bytes(), invalid);
        }
    }

    #[test]
    fn id_is_derived_from_traceparent() {
        let id = |value: &'static str| {
            let headers = HeaderMap::from_iter([(TRACEPARENT, HeaderValue::from_static(value))]);
            RequestIdGenerator::new()
                .id_for(&headers)
                .as_str()
                .to_owned()
        };
        let expected = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";
        assert_eq!(
            id("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
            expected
        );
        assert_eq!(
            id("01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more"),
            expected
        );
        for bad in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
        ] {
            assert_ne!(id(bad), expected, "{bad}");
        }
    }

    #[test]
    fn generated_ids_are_hexadecimal() {
        for number in [0, 0xf, 0x10, 0xabc, u64::MAX - 15, u64::MAX] {
            let ids = RequestIdGenerator {
                prefix: 0xabc,
                next: AtomicU64::new(number),
            };
            assert_eq!(ids.generate().as_str(), format!("00000abc-{number:x}"));
        }
    }

    #[test]
    fn generated_ids_are_unique() {
        let ids = RequestIdGenerator::new();
        assert_ne!(ids.generate(), ids.generate());
        let id = ids.generate();
        assert_eq!(id_for_header(id.as_str().as_bytes()), id);
    }
}
