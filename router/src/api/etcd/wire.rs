//! gRPC framing, and the checks that precede decoding. Performs no I/O.
//!
//! A frame is a compression flag, a big-endian 32-bit length and a protobuf message.

use std::fmt::Display;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use super::methods::Method;
use super::status;
use crate::metrics::RequestOp;

/// Bytes that precede the message in a frame.
pub(super) const PREFIX_BYTES: usize = 5;

/// Maximum size in bytes of one request in a stream. The largest valid one has two keys.
pub(super) const MAX_STREAMED_BYTES: usize = 16 * 1024;

/// Maximum number of messages nested in one request. An operation in a transaction takes two.
pub(super) const MAX_MESSAGES: usize = 65_536;

/// Maximum nesting of messages, which allows 32 levels of transactions.
const MAX_DEPTH: usize = 64;

/// Upper bound on the memory of one decoded message, which can be two bytes on the wire.
const DECODED_MESSAGE_BYTES: usize = 512;

pub(super) fn malformed(reason: impl Display) -> Status {
    // Truncate the reason, because a parser may quote its input.
    Status::invalid_argument(format!("malformed request: {:.256}", reason.to_string()))
}

/// Parses a `grpc-timeout` header: up to eight digits and a unit.
pub(super) fn timeout(value: &[u8]) -> Result<Duration, Status> {
    let parse = || {
        let (unit, digits) = value.split_last().filter(|(_, digits)| digits.len() <= 8)?;
        let unit = match unit {
            b'H' => Duration::from_secs(3_600),
            b'M' => Duration::from_secs(60),
            b'S' => Duration::from_secs(1),
            b'm' => Duration::from_millis(1),
            b'u' => Duration::from_micros(1),
            b'n' => Duration::from_nanos(1),
            _ => return None,
        };
        unit.checked_mul(str::from_utf8(digits).ok()?.parse().ok()?)
    };
    parse().ok_or_else(|| malformed("invalid grpc-timeout"))
}

/// Returns the start of a frame, with room for a message of `len` bytes.
pub(super) fn begin_frame(len: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + len);
    frame.extend(prefix(len));
    frame
}

fn prefix(len: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

/// Encodes one frame from `parts` of `len` bytes in total. Concatenated protobuf messages decode as
/// their merge.
pub(super) fn frame_in_parts(
    len: usize,
    parts: impl Iterator<Item = impl Message>,
) -> impl Iterator<Item = Bytes> {
    let mut prefix = Some(prefix(len));
    parts.map(move |part| {
        let mut chunk = Vec::with_capacity(PREFIX_BYTES + part.encoded_len());
        chunk.extend(prefix.take().into_iter().flatten());
        part.encode_raw(&mut chunk);
        chunk.into()
    })
}

pub(super) fn frame(message: &[u8]) -> Bytes {
    let mut frame = begin_frame(message.len());
    frame.extend_from_slice(message);
    frame.into()
}

pub(super) fn is_compressed(frame: &[u8]) -> bool {
    frame.starts_with(&[1])
}

/// Returns the declared length of the first message, or `None` if its prefix is incomplete.
fn message_len(bytes: &[u8]) -> Result<Option<usize>, Status> {
    match bytes.first_chunk::<PREFIX_BYTES>() {
        None => Ok(None),
        Some([0 | 1, len @ ..]) => Ok(Some(u32::from_be_bytes(*len) as usize)),
        Some(_) => Err(malformed("invalid compression flag")),
    }
}

/// Returns the message of a body that must be exactly one frame.
pub(super) fn only_message(body: Bytes) -> Result<Bytes, Status> {
    match message_len(&body)? {
        Some(len) if len == body.len() - PREFIX_BYTES => Ok(body.slice(PREFIX_BYTES..)),
        _ => Err(malformed("expected exactly one complete message")),
    }
}

/// Removes the first frame of a request stream from `buffer`, if it is complete.
pub(super) fn split_frame(buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    match message_len(buffer)? {
        Some(len) if len > MAX_STREAMED_BYTES => Err(status::request_too_large()),
        // Copy the frame, because a slice would keep the whole buffer allocated.
        Some(len) if PREFIX_BYTES + len <= buffer.len() => Ok(Some(Bytes::copy_from_slice(
            &buffer.split_to(PREFIX_BYTES + len),
        ))),
        _ => Ok(None),
    }
}

/// Returns an upper bound on the memory that decoding a unary request allocates for nested
/// messages. Keys and values are not copied.
///
/// # Errors
/// The request is malformed, or has too many or too deeply nested messages.
pub(super) fn decoded_bytes(method: &Method, message: &[u8]) -> Result<usize, Status> {
    // No other unary request has repeated fields.
    if method.op != RequestOp::Txn {
        return Ok(0);
    }
    let count = count_messages(
        &method.descriptor()?.input(),
        message,
        MAX_MESSAGES,
        MAX_DEPTH,
    )?;
    Ok(count * DECODED_MESSAGE_BYTES)
}

/// Counts the messages nested in `bytes` without decoding them.
///
/// # Errors
/// The encoding is malformed, or exceeds `max_count` messages or `max_depth` levels.
pub(super) fn count_messages(
    descriptor: &MessageDescriptor,
    mut bytes: &[u8],
    max_count: usize,
    max_depth: usize,
) -> Result<usize, Status> {
    let mut count = 0;
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).map_err(malformed)?;
        let kind = descriptor.get_field(number).map(|field| field.kind());
        let (WireType::LengthDelimited, Some(Kind::Message(inner))) = (wire_type, kind) else {
            skip_field(wire_type, number, &mut bytes, DecodeContext::default())
                .map_err(malformed)?;
            continue;
        };
        if count == max_count || max_depth == 0 {
            return Err(status::too_many_ops());
        }
        let len = prost::decode_length_delimiter(&mut bytes).map_err(malformed)?;
        let message = bytes
            .split_off(..len)
            .ok_or_else(|| malformed("truncated message"))?;
        count += 1 + count_messages(&inner, message, max_count - count - 1, max_depth - 1)?;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_needs_digits_and_a_unit() {
        assert_eq!(timeout(b"1500m").ok(), Some(Duration::from_millis(1_500)));
        assert!(timeout(b"99999999H").is_ok());
        for invalid in ["", "S", "1", "1s", "-1S", "123456789n"] {
            assert!(timeout(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn frames_may_arrive_byte_by_byte() {
        let sent = [frame(b"one"), frame(b""), frame(b"three")];
        let mut buffer = BytesMut::new();
        let mut received = Vec::new();
        for byte in sent.concat() {
            buffer.extend([byte]);
            received.extend(split_frame(&mut buffer).expect("valid frame"));
        }
        assert_eq!(received, sent);
    }
}
