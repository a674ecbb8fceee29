//! Unary gRPC calls over the same HTTP/2 code that the Holdfast client uses.
//!
//! Each message has a five-byte prefix: a compression flag (always 0, as no compression is
//! negotiated) and the length. The call's status is in the trailers, or in the headers if the
//! response has no body.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::RecvStream;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use prost::Message;

use crate::error::Failure;
use crate::http::{Http2Sender, HttpError};
use crate::session::connection_handle::ConnectionHandle;

/// Success, from `google.rpc.Code`.
const OK: i32 = 0;
/// The server is unreachable or has no leader. A retry may succeed.
pub(super) const UNAVAILABLE: i32 = 14;
/// Used when a response has no valid status.
const UNKNOWN: i32 = 2;

const PREFIX_BYTES: usize = 5;

/// A raw gRPC response.
struct GrpcResponse {
    http: StatusCode,
    code: i32,
    body: Bytes,
}

/// Calls `path` (`/package.Service/Method`) and returns the encoded response message.
pub(super) async fn call(
    handle: &mut ConnectionHandle,
    path: &'static str,
    message: &impl Message,
) -> Result<Bytes, Failure> {
    let message = frame(message);
    let response = handle
        .request(|sender| round_trip(sender, path, message.clone()))
        .await?;
    match (response.http, response.code) {
        (StatusCode::OK, OK) => unframe(response.body).ok_or(Failure::Malformed),
        (StatusCode::OK, code) => Err(Failure::Grpc(code)),
        (status, _) => Err(Failure::Status(status.as_u16())),
    }
}

async fn round_trip(
    sender: Http2Sender,
    path: &str,
    message: Bytes,
) -> Result<GrpcResponse, HttpError> {
    let request = sender
        .request_builder(&Method::POST, &[path])
        .header(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        )
        .header(header::TE, HeaderValue::from_static("trailers"));
    read_response(sender.send(request, Some(message)).await?).await
}

async fn read_response(response: Response<RecvStream>) -> Result<GrpcResponse, HttpError> {
    let (head, mut stream) = response.into_parts();
    let mut body = Bytes::new();
    while let Some(bytes) = stream.data().await {
        let bytes = bytes?;
        stream.flow_control().release_capacity(bytes.len())?;
        body = append_chunk(body, bytes);
    }
    let trailers = stream.trailers().await?;
    Ok(GrpcResponse {
        http: head.status,
        code: status_code(trailers.as_ref().unwrap_or(&head.headers)),
        body,
    })
}

/// Appends a chunk to the body. Most responses are a single chunk, which is not copied.
fn append_chunk(body: Bytes, chunk: Bytes) -> Bytes {
    if body.is_empty() {
        return chunk;
    }
    let mut joined = BytesMut::from(body);
    joined.extend_from_slice(&chunk);
    joined.freeze()
}

fn status_code(headers: &HeaderMap) -> i32 {
    let code = headers
        .get("grpc-status")
        .and_then(|code| code.to_str().ok());
    code.and_then(|code| code.parse().ok()).unwrap_or(UNKNOWN)
}

fn frame(message: &impl Message) -> Bytes {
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

    #[test]
    fn response_chunks_are_concatenated() {
        let chunks = [&b"ab"[..], b"c", b"", b"de"].map(Bytes::from_static);
        assert_eq!(
            &chunks.into_iter().fold(Bytes::new(), append_chunk)[..],
            b"abcde"
        );
    }
}
