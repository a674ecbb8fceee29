//! The encoding of unary gRPC calls. A general-purpose gRPC library used twice the CPU per call,
//! which the servers on the same machine then lacked.
//!
//! Each message has a five-byte prefix: a compression flag (always 0, as no compression is
//! negotiated) and the length. The call's status is in the trailers, or in the headers if the
//! response has no body.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request};
use prost::Message;

use crate::error::Failure;

/// Success, from `google.rpc.Code`.
const OK: i32 = 0;
/// The server is unreachable or has no leader. A retry may succeed.
pub(crate) const UNAVAILABLE: i32 = 14;
/// Used when a response has no valid status.
const UNKNOWN: i32 = 2;

const PREFIX_BYTES: usize = 5;

/// Starts building a request.
pub(crate) fn request() -> request::Builder {
    let content_type = HeaderValue::from_static("application/grpc");
    Request::builder()
        .method(Method::POST)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::TE, HeaderValue::from_static("trailers"))
}

/// Decodes the message of a response.
pub(crate) fn decode<R: Message + Default>(response: Response<Bytes>) -> Result<R, Failure> {
    match (response.status(), status_code(response.headers())) {
        (StatusCode::OK, OK) => unframe(response.into_body())
            .and_then(|message| R::decode(message).ok())
            .ok_or(Failure::Malformed),
        (StatusCode::OK, code) => Err(Failure::Grpc(code)),
        (status, _) => Err(Failure::Status(status.as_u16())),
    }
}

fn status_code(headers: &HeaderMap) -> i32 {
    let code = headers
        .get("grpc-status")
        .and_then(|code| code.to_str().ok());
    code.and_then(|code| code.parse().ok()).unwrap_or(UNKNOWN)
}

/// Encodes the body of a request.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Encoding fails only if the buffer is full, and this buffer grows.
    let _ = message.encode(&mut framed);
    framed.freeze()
}

/// Strips the prefix. Returns `None` unless `body` is exactly one complete, uncompressed message.
fn unframe(mut body: Bytes) -> Option<Bytes> {
    if body.len() < PREFIX_BYTES || body.get_u8() != 0 {
        return None;
    }
    let length = body.get_u32() as usize;
    (body.len() == length).then_some(body)
}

#[cfg(test)]
mod tests {
    use holdfast_grpc::etcdserverpb::RangeRequest;

    use super::*;

    #[test]
    fn message_is_length_prefixed() {
        let request = RangeRequest {
            key: "k".into(),
            ..RangeRequest::default()
        };
        let framed = frame(&request);
        assert_eq!(&framed[..], [0, 0, 0, 0, 3, 0x0a, 1, b'k']);
        assert_eq!(unframe(framed).as_deref(), Some(&[0x0a, 1, b'k'][..]));
    }

    #[test]
    fn unframe_rejects_anything_but_one_message() {
        for body in [
            &[][..],
            &[0, 0, 0, 0],
            &[0, 0, 0, 0, 2, 1],
            &[0, 0, 0, 0, 1, 1, 1],
            &[1, 0, 0, 0, 1, 1],
        ] {
            assert_eq!(unframe(Bytes::copy_from_slice(body)), None, "{body:?}");
        }
    }

    #[test]
    fn missing_status_is_unknown() {
        let mut headers = HeaderMap::new();
        assert_eq!(status_code(&headers), UNKNOWN);
        headers.insert("grpc-status", HeaderValue::from_static("14"));
        assert_eq!(status_code(&headers), UNAVAILABLE);
        headers.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(status_code(&headers), OK);
    }
}
