//! Calls of gRPC with one message each way, over the same HTTP/2 code that Holdfast is loaded by.
//!
//! A message travels behind five bytes: whether it is compressed (never, as nobody offers to) and its length. How the call
//! went is told after the answer, or in its place.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::RecvStream;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use prost::Message;

use crate::connection_handle::Seat;
use crate::http::{RequestError, Share};
use crate::session::Failure;

/// What a call that went well says (of `google.rpc.Code`).
const OK: i32 = 0;
/// The server can't be reached, or is no leader and knows none; the next try may do better.
pub(super) const UNAVAILABLE: i32 = 14;
/// For an answer that does not say how it went.
const UNKNOWN: i32 = 2;

const PREFIX_BYTES: usize = 5;

/// An answer as it came.
struct Answer {
    http: StatusCode,
    code: i32,
    body: Bytes,
}

/// Calls `path`, `/package.Service/Method`, and returns the answer's message, still encoded.
pub(super) async fn call(
    seat: &mut Seat,
    path: &'static str,
    message: &impl Message,
) -> Result<Bytes, Failure> {
    let message = frame(message);
    let answer = seat.ask(|share| exchange(share, path, message.clone())).await?;
    match (answer.http, answer.code) {
        (StatusCode::OK, OK) => unframe(answer.body).ok_or(Failure::Malformed),
        (StatusCode::OK, code) => Err(Failure::Grpc(code)),
        (status, _) => Err(Failure::Status(status.as_u16())),
    }
}

async fn exchange(share: Share, path: &str, message: Bytes) -> Result<Answer, RequestError> {
    let request = share
        .begin(&Method::POST, &[path])
        .header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
        .header(header::TE, HeaderValue::from_static("trailers"));
    read(share.send(request, Some(message)).await?).await
}

async fn read(answer: Response<RecvStream>) -> Result<Answer, RequestError> {
    let (head, mut stream) = answer.into_parts();
    let mut body = Bytes::new();
    while let Some(bytes) = stream.data().await {
        let bytes = bytes?;
        stream.flow_control().release_capacity(bytes.len())?;
        body = join(body, bytes);
    }
    let trailers = stream.trailers().await?;
    Ok(Answer {
        http: head.status,
        code: code(trailers.as_ref().unwrap_or(&head.headers)),
        body,
    })
}

/// Most answers come in one piece, which is not copied.
fn join(body: Bytes, more: Bytes) -> Bytes {
    if body.is_empty() {
        return more;
    }
    let mut joined = BytesMut::from(body);
    joined.extend_from_slice(&more);
    joined.freeze()
}

fn code(told: &HeaderMap) -> i32 {
    let code = told.get("grpc-status").and_then(|code| code.to_str().ok());
    code.and_then(|code| code.parse().ok()).unwrap_or(UNKNOWN)
}

fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Encoding fails only where there is no room, and this buffer grows.
    let _ = message.encode(&mut framed);
    framed.freeze()
}

/// The message of an answer, if it is whole and the only one.
fn unframe(mut body: Bytes) -> Option<Bytes> {
    if body.len() < PREFIX_BYTES || body.get_u8() != 0 {
        return None;
    }
    let length = body.get_u32() as usize;
    (body.len() == length).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::super::messages::RangeRequest;
    use super::*;

    #[test]
    fn a_message_travels_behind_its_length() {
        let request = RangeRequest {
            key: b"k".to_vec(),
            ..RangeRequest::default()
        };
        let framed = frame(&request);
        assert_eq!(&framed[..], [0, 0, 0, 0, 3, 0x0a, 1, b'k']);
        assert_eq!(unframe(framed).as_deref(), Some(&[0x0a, 1, b'k'][..]));
    }

    #[test]
    fn what_is_no_single_message_is_not_taken_for_one() {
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
    fn an_answer_that_does_not_say_how_it_went_did_not_go_well() {
        let mut told = HeaderMap::new();
        assert_eq!(code(&told), UNKNOWN);
        told.insert("grpc-status", HeaderValue::from_static("14"));
        assert_eq!(code(&told), UNAVAILABLE);
        told.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(code(&told), OK);
    }

    #[test]
    fn an_answer_in_pieces_is_joined() {
        let pieces = [&b"ab"[..], b"c", b"", b"de"].map(Bytes::from_static);
        assert_eq!(&pieces.into_iter().fold(Bytes::new(), join)[..], b"abcde");
    }
}
