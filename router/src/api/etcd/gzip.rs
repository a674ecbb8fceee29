//! Decompression of gRPC requests. Responses are never compressed, which the protocol allows.
//!
//! A gzip stream ends with its decompressed size. The router checks and reserves that size first,
//! and rejects a message that turns out to have another.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use holdfast_common::budget::Reservation;
use holdfast_common::env::blocking;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::{Call, status, wire};
use crate::api::memory::SMALL_BYTES;

/// The first bytes of a gzip stream.
const MAGIC: &[u8] = b"\x1f\x8b";

/// The highest compression ratio that DEFLATE can reach.
const MAX_RATIO: usize = 1_032;

/// Returns the decompressed size in bytes that `message` declares, if it is at most `limit`.
pub(super) fn declared_len(message: &[u8], limit: usize) -> Result<usize, Status> {
    let Some(len) = message.strip_prefix(MAGIC).and_then(<[u8]>::last_chunk) else {
        let mut status = Status::unimplemented("unsupported compression: use gzip or none");
        let accepted = MetadataValue::from_static("gzip");
        status
            .metadata_mut()
            .insert("grpc-accept-encoding", accepted);
        return Err(status);
    };
    match u32::from_le_bytes(*len) as usize {
        len if len > limit => Err(status::request_too_large()),
        len if len / MAX_RATIO > message.len() => Err(wire::malformed("impossible gzip size")),
        len => Ok(len),
    }
}

/// Decompresses `message` to exactly `len` bytes.
pub(super) fn decompress(message: &[u8], len: usize) -> Result<Bytes, Status> {
    let mut decoder = GzDecoder::new(message);
    let mut output = vec![0; len];
    decoder.read_exact(&mut output).map_err(wire::malformed)?;

    // Reading the end verifies the checksum.
    match decoder.read(&mut [0]).map_err(wire::malformed)? {
        0 if decoder.get_ref().is_empty() => Ok(output.into()),
        _ => Err(wire::malformed(
            "expected one gzip stream of the declared size",
        )),
    }
}

/// Returns a frame of a request stream without compression. A streamed request has at most
/// `wire::MAX_STREAMED_BYTES`, so it is not charged to the router's memory budget.
pub(super) fn decompress_frame(frame: Bytes) -> Result<Bytes, Status> {
    if !wire::is_compressed(&frame) {
        return Ok(frame);
    }
    let message = wire::only_message(frame)?;
    let len = declared_len(&message, wire::MAX_STREAMED_BYTES)?;
    Ok(wire::frame(&decompress(&message, len)?))
}

/// Decompresses a unary request to at most `limit` bytes. Also returns its reservation in the
/// memory budget's pool for decoding, which covers the message and its decoded form. A small
/// request needs none.
pub(super) async fn read_request(
    call: &Call,
    compressed: Bytes,
    limit: usize,
) -> Result<(Bytes, Option<Reservation>), Status> {
    let len = declared_len(&compressed, limit)?;

    // The user's byte rate limit applies to the decompressed size, so charge the difference.
    call.begin_writing(len.saturating_sub(compressed.len()))?;
    let decompress_within = async |bytes: usize| {
        // A large input of empty DEFLATE blocks takes much CPU time without any output, and the
        // work continues if the call is canceled. So reserve at least the size of the input, which
        // limits how many of them run at once.
        let bytes = bytes.max(compressed.len());
        let memory = call.reserve_decoding(bytes).await?;
        let input = compressed.clone();
        let work = move || decompress(&input, len).map(|message| (message, memory));
        match len.max(compressed.len()) {
            ..=SMALL_BYTES => work(),
            _ => blocking::run(work).await.map_err(|_| status::stopped())?,
        }
    };
    let (message, memory) = decompress_within(len).await?;

    // A call such as `Lock` can wait indefinitely, and other requests queue for the decoding pool.
    // So move the charge to the pool for streams, for which no request waits.
    if call.method.is_long_lived() {
        call.keep_stream_memory(len)?;
        return Ok((message, None));
    }

    // The memory that decoding needs is known only now. Waiting for more of a pool while holding
    // part of it could deadlock. So release everything, reserve the total and decompress again.
    match wire::decoded_bytes(call.method, &message)? {
        ..=SMALL_BYTES => Ok((message, memory)),
        decoded => {
            drop((message, memory));
            decompress_within(len + decoded).await
        }
    }
}
