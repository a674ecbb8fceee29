//! Entry points for fuzzing the decoders of gRPC and gateway requests. Each returns the bytes of
//! memory that the router would reserve for the input.

use bytes::{Bytes, BytesMut};
use holdfast_grpc::etcdserverpb::{TxnRequest, WatchRequest};
use prost::Message;

use super::methods::Method;
use super::{gateway, wire};

/// Decodes `input` as a `grpc-timeout`, as a watch stream, and as a transaction without its frame.
pub fn grpc(input: &[u8]) -> usize {
    drop(wire::timeout(input));
    let mut buffer = BytesMut::from(input);
    while let Ok(Some(frame)) = wire::split_frame(&mut buffer) {
        drop(wire::only_message(frame).map(WatchRequest::decode));
    }
    let method = Method::by_route("kv/txn");
    let reserved = method.and_then(|method| wire::decoded_bytes(method, input));
    if reserved.is_ok() {
        drop(TxnRequest::decode(Bytes::copy_from_slice(input)));
    }
    input.len() + reserved.unwrap_or(0)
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
