//! The RPC frame codec. Performs no I/O and needs no runtime.
//!
//! A connection carries a sequence of frames, each a fixed header of [`HEADER_LEN`] bytes and a
//! body of up to [`MAX_BODY_BYTES`]. `docs/internals/rpc.md` specifies the layout. [`Decoder`]
//! removes complete frames from the front of a read buffer. Bodies are zero-copy slices of that
//! buffer, so a small long-lived body pins the whole buffer (64 KiB) and prevents its reuse. Copy
//! any data that must be retained.
//!
//! For any input, decoding returns a frame, requests more bytes, or fails with a [`FrameError`].
//! After an error the frame boundary is lost and the connection must be closed.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::proto::feed::MAX_FEED_PAGE_BYTES;
use crate::proto::raft::MAX_CHUNK_BYTES;
use crate::types::ids::ClusterId;
use crate::types::limits::{
    MAX_ENTRY_BYTES, MAX_KEY_BYTES, MAX_SCAN_PAGE_BYTES, MAX_TXN_BYTES, MAX_VALUE_BYTES,
};

/// Version of the header layout, sent as the first byte of every frame.
pub const FRAME_VERSION: u8 = 1;

/// Length of a header, in bytes.
pub const HEADER_LEN: usize = 28;

/// Maximum size of a frame body, in bytes. It fits one value of up to 8 MiB with its envelope, or
/// many small ones.
pub const MAX_BODY_BYTES: usize = 16 * 1024 * 1024;

// A message that exceeds a frame can never be sent, however often it is retried. So the largest
// write, transaction, page and snapshot chunk must each fit with its envelope.
const _: () = {
    const ROOM: usize = MAX_BODY_BYTES - 4096;
    assert!(MAX_ENTRY_BYTES + MAX_KEY_BYTES + MAX_VALUE_BYTES < ROOM);
    assert!(MAX_ENTRY_BYTES + MAX_TXN_BYTES < ROOM);
    assert!(MAX_SCAN_PAGE_BYTES + MAX_KEY_BYTES + MAX_VALUE_BYTES < ROOM);
    assert!(MAX_FEED_PAGE_BYTES < ROOM);
    assert!(MAX_CHUNK_BYTES < ROOM);
};

/// Maximum size of a frame, in bytes.
#[cfg(test)]
const MAX_FRAME_BYTES: usize = HEADER_LEN + MAX_BODY_BYTES;

/// Flow-control window of a stream: the unread bytes, including item headers, allowed before the
/// receiver must grant more credit. The last item may exceed it.
pub const STREAM_WINDOW: usize = 1024 * 1024;

/// Maximum space reserved for a body when only its header has arrived, in bytes.
const INITIAL_BODY_CAPACITY: usize = 64 * 1024;

/// The type of a frame. The numbers are part of the wire format and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::FromRepr)]
#[repr(u8)]
pub enum FrameKind {
    /// The client's first frame: its identity and supported cluster versions.
    Hello = 1,
    /// The server's first frame, if it accepts the connection.
    Welcome = 2,
    /// A request. The service interprets the body.
    Request = 3,
    /// The single response to a request.
    Response = 4,
    /// The start of a streaming response. Items follow.
    StreamStart = 5,
    /// One item of a stream.
    StreamItem = 6,
    /// The successful end of a stream.
    StreamEnd = 7,
    /// A request or a stream failed. With request ID 0, the connection is rejected.
    Error = 8,
    /// The client cancels a stream.
    Cancel = 9,
    /// Flow-control credit: the client consumed this many bytes of a stream, so the server may send
    /// as many more.
    Credit = 10,
    /// A keepalive probe.
    Ping = 11,
    /// The response to a ping.
    Pong = 12,
    /// The server is shutting down. It finishes in-flight requests but accepts no new ones on this
    /// connection (like HTTP/2 `GOAWAY`).
    Goodbye = 13,
}

/// A frame header, without the version and body length, which the codec handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The type of the frame.
    pub kind: FrameKind,
    /// The RPC method of a request; 0 in other frames.
    pub method: u16,
    /// The request that the frame belongs to, chosen by the client and scoped to the connection. 0
    /// refers to the connection itself.
    pub request_id: u64,
    /// The sender's cluster, or [`ClusterId::NONE`] if it is not known yet.
    pub cluster_id: ClusterId,
    /// Milliseconds until the request's deadline. 0 if there is no deadline, and in other frames.
    pub deadline_ms: u32,
}

impl FrameHeader {
    /// Creates a header with no method and no deadline.
    pub fn new(kind: FrameKind, request_id: u64, cluster_id: ClusterId) -> Self {
        Self {
            kind,
            method: 0,
            request_id,
            cluster_id,
            deadline_ms: 0,
        }
    }

    /// Appends the encoded header for a body of `body_len` bytes, which must be at most
    /// [`MAX_BODY_BYTES`].
    pub fn encode_into(&self, body_len: usize, out: &mut BytesMut) {
        debug_assert!(
            body_len <= MAX_BODY_BYTES,
            "the sender must check the body size"
        );
        out.put_u8(FRAME_VERSION);
        out.put_u8(self.kind as u8);
        out.put_u16(self.method);
        out.put_u32(body_len as u32);
        out.put_u64(self.request_id);
        out.put_u64(self.cluster_id.0);
        out.put_u32(self.deadline_ms);
    }
}

/// A header and its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame's header.
    pub header: FrameHeader,
    /// The payload, at most [`MAX_BODY_BYTES`] long.
    pub body: Bytes,
}

impl Frame {
    /// Appends the encoded frame to `out`.
    pub fn encode_into(&self, out: &mut BytesMut) {
        out.reserve(HEADER_LEN + self.body.len());
        self.header.encode_into(self.body.len(), out);
        out.extend_from_slice(&self.body);
    }
}

/// Returns a hint for the error message if the version byte suggests a known protocol.
fn version_hint(found: u8) -> &'static str {
    match found {
        b'H' => ": this looks like an HTTP port, use the RPC port instead",
        _ => "",
    }
}

/// The input is not a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header has an unsupported version, or the peer uses a different protocol.
    #[error("unsupported frame version {found}, expected {FRAME_VERSION}{}", version_hint(*.found))]
    Version {
        /// The first byte of the frame.
        found: u8,
    },
    /// The frame kind is unknown.
    #[error("unknown frame kind {found}")]
    Kind {
        /// The second byte of the frame.
        found: u8,
    },
    /// The body exceeds the connection's current limit.
    #[error("frame body of {len} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The body length declared in the header.
        len: usize,
        /// The limit: [`MAX_BODY_BYTES`], or much less before the handshake.
        limit: usize,
    },
}

/// Decodes frames from an arbitrarily fragmented byte stream.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    max_body: usize,
}

impl Decoder {
    /// Creates a decoder that rejects bodies longer than `max_body` bytes.
    pub fn new(max_body: usize) -> Self {
        Self {
            max_body: max_body.min(MAX_BODY_BYTES),
        }
    }

    /// Removes and returns the first frame in `buffer`, if it is complete.
    ///
    /// For a partial frame, reserves more space so that a large body is read in place. It reserves
    /// only three times the bytes received so far, because the declared length is untrusted.
    ///
    /// # Errors
    /// Fails as soon as the leading bytes show that the frame is invalid.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        if let Some(&found) = buffer.first()
            && found != FRAME_VERSION
        {
            return Err(FrameError::Version { found });
        }
        if buffer.len() < HEADER_LEN {
            return Ok(None);
        }
        let (header, body_len) = self.decode_header(&buffer[..HEADER_LEN])?;
        let total = HEADER_LEN + body_len;
        if buffer.len() < total {
            let missing = total - buffer.len();
            let available = buffer.capacity() - buffer.len();
            if available < missing.min(INITIAL_BODY_CAPACITY) {
                buffer.reserve(missing.min(INITIAL_BODY_CAPACITY.max(3 * buffer.len())));
            }
            return Ok(None);
        }
        buffer.advance(HEADER_LEN);
        let body = if body_len == 0 {
            Bytes::new()
        } else {
            buffer.split_to(body_len).freeze()
        };
        Ok(Some(Frame { header, body }))
    }

    fn decode_header(&self, mut bytes: &[u8]) -> Result<(FrameHeader, usize), FrameError> {
        let _version = bytes.get_u8();
        let number = bytes.get_u8();
        let kind = FrameKind::from_repr(number).ok_or(FrameError::Kind { found: number })?;
        let method = bytes.get_u16();
        let len = bytes.get_u32() as usize;
        if len > self.max_body {
            return Err(FrameError::TooLarge {
                len,
                limit: self.max_body,
            });
        }
        let header = FrameHeader {
            kind,
            method,
            request_id: bytes.get_u64(),
            cluster_id: ClusterId(bytes.get_u64()),
            deadline_ms: bytes.get_u32(),
        };
        Ok((header, len))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KINDS: std::ops::RangeInclusive<u8> = 1..=13;

    fn frames() -> impl Strategy<Value = Frame> {
        let header = (
            KINDS,
            any::<u16>(),
            any::<u64>(),
            any::<u64>(),
            any::<u32>(),
        )
            .prop_map(
                |(kind, method, request_id, cluster_id, deadline_ms)| FrameHeader {
                    kind: FrameKind::from_repr(kind).expect("valid frame kind"),
                    method,
                    request_id,
                    cluster_id: ClusterId(cluster_id),
                    deadline_ms,
                },
            );
        (header, prop::collection::vec(any::<u8>(), 0..300)).prop_map(|(header, body)| Frame {
            header,
            body: Bytes::from(body),
        })
    }

    /// Feeds `chunks` to `decoder` one at a time and returns all decoded frames.
    fn decode_chunks(decoder: Decoder, chunks: &[&[u8]]) -> Result<Vec<Frame>, FrameError> {
        let mut buffer = BytesMut::new();
        let mut decoded = Vec::new();
        for chunk in chunks {
            buffer.extend_from_slice(chunk);
            while let Some(frame) = decoder.decode(&mut buffer)? {
                decoded.push(frame);
            }
        }
        Ok(decoded)
    }

    proptest! {
        #[test]
        fn frames_round_trip_under_any_fragmentation(
            sent in prop::collection::vec(frames(), 1..8),
            splits in prop::collection::vec(any::<prop::sample::Index>(), 0..40),
        ) {
            let mut bytes = BytesMut::new();
            for frame in &sent {
                frame.encode_into(&mut bytes);
            }
            let mut offsets: Vec<usize> = splits
                .iter()
                .map(|split| split.index(bytes.len() + 1))
                .collect();
            offsets.extend([0, bytes.len()]);
            offsets.sort_unstable();
            let chunks: Vec<&[u8]> = offsets
                .windows(2)
                .map(|split| &bytes[split[0]..split[1]])
                .collect();
            prop_assert_eq!(
                decode_chunks(Decoder::new(MAX_BODY_BYTES), &chunks),
                Ok(sent)
            );
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..2_000),
            chunk in 1usize..100,
        ) {
            let chunks: Vec<&[u8]> = bytes.chunks(chunk).collect();
            let _ = decode_chunks(Decoder::new(4_096), &chunks);
        }

        /// Uses a valid version and kind, so that decoding reaches the rest of the header.
        #[test]
        fn arbitrary_headers_never_panic(
            kind in KINDS,
            rest in prop::collection::vec(any::<u8>(), 0..2_000),
        ) {
            let mut bytes = vec![FRAME_VERSION, kind];
            bytes.extend(rest);
            let _ = decode_chunks(Decoder::new(4_096), &[&bytes]);
        }
    }

    fn encoded(kind: FrameKind, body: &'static [u8]) -> BytesMut {
        let header = FrameHeader::new(kind, 7, ClusterId(9));
        let mut bytes = BytesMut::new();
        Frame {
            header,
            body: Bytes::from_static(body),
        }
        .encode_into(&mut bytes);
        bytes
    }

    #[test]
    fn layout_matches_the_documentation() {
        let header = FrameHeader {
            kind: FrameKind::Request,
            method: 0x0102,
            request_id: 0x1112_1314_1516_1718,
            cluster_id: ClusterId(0x2122_2324_2526_2728),
            deadline_ms: 0x3132_3334,
        };
        let mut bytes = BytesMut::new();
        Frame {
            header,
            body: Bytes::from_static(b"body"),
        }
        .encode_into(&mut bytes);
        let expected: &[u8] = &[
            1, 3, 0x01, 0x02, 0, 0, 0, 4, //
            0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17, 0x18, //
            0x21, 0x22, 0x23, 0x24, 0x25, 0x26, 0x27, 0x28, //
            0x31, 0x32, 0x33, 0x34, b'b', b'o', b'd', b'y',
        ];
        assert_eq!(&bytes[..], expected);
    }

    #[test]
    fn wrong_version_is_rejected_at_the_first_byte() {
        let error =
            decode_chunks(Decoder::new(MAX_BODY_BYTES), &[b"G"]).expect_err("must be rejected");
        assert_eq!(error, FrameError::Version { found: b'G' });
    }

    #[test]
    fn unknown_kind_is_rejected() {
        let mut bytes = encoded(FrameKind::Ping, b"");
        bytes[1] = 200;
        assert_eq!(
            decode_chunks(Decoder::new(64), &[&bytes]),
            Err(FrameError::Kind { found: 200 })
        );
    }

    #[test]
    fn oversized_body_is_rejected_before_it_arrives() {
        let bytes = encoded(FrameKind::Request, b"12345");
        let error =
            decode_chunks(Decoder::new(4), &[&bytes[..HEADER_LEN]]).expect_err("must be rejected");
        assert_eq!(error, FrameError::TooLarge { len: 5, limit: 4 });
        assert!(decode_chunks(Decoder::new(5), &[&bytes]).is_ok());
    }

    #[test]
    fn bodies_are_slices_of_the_read_buffer() {
        let mut buffer = encoded(FrameKind::Request, b"not copied");
        let body_ptr = buffer[HEADER_LEN..].as_ptr();
        let frame = Decoder::new(64)
            .decode(&mut buffer)
            .expect("well formed")
            .expect("complete");
        assert_eq!(frame.body.as_ptr(), body_ptr);
    }

    #[test]
    fn reserved_space_is_proportional_to_received_bytes() {
        let header = FrameHeader::new(FrameKind::Request, 7, ClusterId(9));
        let mut buffer = BytesMut::new();
        header.encode_into(MAX_BODY_BYTES, &mut buffer);
        let decoder = Decoder::new(MAX_BODY_BYTES);
        while buffer.len() < MAX_FRAME_BYTES {
            assert_eq!(decoder.decode(&mut buffer), Ok(None));
            let bound = 2 * (4 * buffer.len() + INITIAL_BODY_CAPACITY);
            assert!(
                buffer.capacity() <= bound,
                "{} of {}",
                buffer.capacity(),
                buffer.len()
            );
            let read = (buffer.capacity() - buffer.len()).min(MAX_FRAME_BYTES - buffer.len());
            assert!(read > 0, "the buffer must have space for a read");
            buffer.resize(buffer.len() + read, 1);
        }
        let frame = decoder
            .decode(&mut buffer)
            .expect("well formed")
            .expect("complete");
        assert_eq!(frame.body.len(), MAX_BODY_BYTES);
    }
}
