//! Entry points for fuzzing the decoders of gRPC and gateway requests. Each returns the bytes of
//! memory that the router would reserve for the input.

use bytes::{Bytes, BytesMut};
use holdfast_grpc::etcdserverpb::{TxnRequest, WatchRequest};
use prost::Message;

use super::methods::Method;
use super::{gateway, gzip, wire};

/// Upper bound on the bytes of a decompressor's state, which exists once per running thread.
/// The extra field of a gzip header takes up to half of it.
const DECOMPRESSOR_BYTES: usize = 128 * 1024;

/// Decodes `input` as a `grpc-timeout`, as a watch stream, and as a compressed message or a
/// transaction without its frame.
pub fn grpc(input: &[u8]) -> usize {
    drop(wire::timeout(input));
    if let Ok(len) = gzip::declared_len(input, 1 << 20) {
        drop(gzip::decompress(input, len));
        return DECOMPRESSOR_BYTES + len;
    }

    let mut buffer = BytesMut::from(input);
    let mut transient = 0;
    while let Ok(Some(frame)) = wire::split_frame(&mut buffer) {
        if wire::is_compressed(&frame) {
            // The worst case is a watch request full of filters. Each takes one byte on the wire
            // and four when decoded, in a vector that grows by doubling.
            transient = DECOMPRESSOR_BYTES + 8 * wire::MAX_STREAMED_BYTES;
        }
        let message = gzip::decompress_frame(frame).and_then(wire::only_message);
        drop(message.map(WatchRequest::decode));
    }

    let method = Method::by_route("kv/txn");
    let reserved = method.and_then(|method| wire::decoded_bytes(method, input));
    if reserved.is_ok() {
        drop(TxnRequest::decode(Bytes::copy_from_slice(input)));
    }
    input.len() + transient + reserved.unwrap_or(0)
}

/// Translates the body of a request to a gateway route, such as `kv/put`.
pub fn gateway(route: &str, body: &[u8]) -> usize {
    let (Ok(method), Ok(reserved)) = (Method::by_route(route), gateway::request_memory(body))
    else {
        return 0;
    };
    drop(gateway::parse(method, body));
    reserved
}
