//! Fuzzes the decoding of gRPC requests ([`target`]) and JSON gateway requests
//! ([`gateway_target`]). Decoding must stay within the memory that the router reserves for it.

use holdfast_router::testing as router;

use crate::input::Input;
use crate::memory;

/// Gateway routes, selected by the first byte of the input.
const ROUTES: [&str; 6] = [
    "kv/txn",
    "watch",
    "lease/keepalive",
    "election/proclaim",
    "auth/user/add",
    "auth/role/grant",
];

/// Bytes allowed for error messages and for the target's own copies, per input and per byte.
const SLACK_BYTES: usize = 16 << 10;
const SLACK_PER_BYTE: usize = 16;

pub(crate) fn target(data: &[u8]) {
    check_reservation(data, router::grpc);
}

pub(crate) fn gateway_target(data: &[u8]) {
    let mut input = Input::new(data);
    let route = ROUTES[usize::from(input.byte()) % ROUTES.len()];
    check_reservation(input.rest(), |body| router::gateway(route, body));
}

/// `decode` decodes the input and returns the bytes that the router would reserve for that.
fn check_reservation(input: &[u8], decode: impl FnOnce(&[u8]) -> usize) {
    // The first call loads the protobuf descriptors. Keep that memory out of the measurement.
    router::grpc(&[]);
    let (reserved, used) = memory::measure(|| decode(input));
    assert!(
        used <= reserved + SLACK_BYTES + SLACK_PER_BYTE * input.len(),
        "decoding used {used} bytes, but the router reserves {reserved}"
    );
}
