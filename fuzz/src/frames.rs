//! Fuzzes the RPC transport below the message layer: frames, handshakes, errors and certificates.

use bytes::{Bytes, BytesMut};
use holdfast_common::rpc::frame::{Decoder, Frame, FrameKind, HEADER_LEN};
use holdfast_common::rpc::{ErrorCode, MAX_BODY_BYTES, PeerInfo};
use holdfast_common::security::tls::identity;
use holdfast_common::types::ids::ClusterId;

use crate::input::Input;

pub(crate) const STREAM: u8 = 0;
pub(crate) const CERTIFICATE: u8 = 1;

/// Sizes of the chunks in which the stream arrives. Some split a frame header across reads.
const CHUNK_SIZES: [usize; 4] = [1, HEADER_LEN - 1, 100, 65_536];

pub(crate) fn target(data: &[u8]) {
    let mut input = Input::new(data);
    match input.byte() % 2 {
        STREAM => stream(input),
        _ => certificate(input.rest()),
    }
}

fn stream(mut input: Input<'_>) {
    let chunk_size = CHUNK_SIZES[usize::from(input.byte()) % CHUNK_SIZES.len()];
    let bytes = input.rest();
    let unchunked = frames(bytes, bytes.len().max(1));
    assert_eq!(
        unchunked,
        frames(bytes, chunk_size),
        "decoding must not depend on chunk boundaries"
    );
    for frame in unchunked {
        let mut encoded = BytesMut::new();
        frame.encode_into(&mut encoded);
        let decoded = Decoder::new(MAX_BODY_BYTES).decode(&mut encoded);
        assert_eq!(decoded, Ok(Some(frame.clone())));
        body(frame.header.kind, &frame.body);
    }
}

/// Decodes the frames of a stream, up to the first error.
fn frames(bytes: &[u8], chunk: usize) -> Vec<Frame> {
    let decoder = Decoder::new(MAX_BODY_BYTES);
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    for chunk in bytes.chunks(chunk) {
        buffer.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return frames,
            }
        }
    }
    frames
}

fn body(kind: FrameKind, body: &Bytes) {
    match kind {
        FrameKind::Hello | FrameKind::Welcome => {
            let Ok(peer) = PeerInfo::decode(body, ClusterId(1), None) else {
                return;
            };
            let decoded = PeerInfo::decode(&peer.encode(), ClusterId(1), None)
                .expect("encoded handshake decodes");
            assert_eq!(
                (decoded.role, decoded.node_id, decoded.name),
                (peer.role, peer.node_id, peer.name)
            );
        }
        FrameKind::Error => {
            let (code, message) = ErrorCode::decode(body);
            assert_eq!(ErrorCode::decode(&code.encode(&message)).0, code);
        }
        _ => {}
    }
}

/// A certificate's name is parsed before its signature is verified.
fn certificate(der: &[u8]) {
    if let Ok(identity) = identity::CertIdentity::from_certificate(der) {
        assert_eq!(identity.to_string().parse(), Ok(identity));
    }
}
