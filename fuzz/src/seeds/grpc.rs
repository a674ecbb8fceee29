//! Seeds (initial fuzzer inputs) for the `grpc` and `gateway` targets, which decode etcd requests
//! in protobuf and in JSON. See `crate::grpc`.

use super::Seed;

/// A comparison, a put, and a nested transaction with a read.
const TXN: &[u8] = b"\x0a\x07\x10\x02\x1a\x01k\x30\x07\x12\x08\x12\x06\x0a\x01k\x12\x01v\
    \x1a\x09\x22\x07\x12\x05\x0a\x03\x0a\x01k";

/// Two frames: a new watch with a filter, and a progress request.
const WATCH: &[u8] = b"\0\0\0\0\x08\x0a\x06\x0a\x01k\x2a\x01\x01\0\0\0\0\x02\x1a\0";

/// A progress request that is repeated 4,000 times, with gzip.
const GZIP: &[u8] = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xed\xc2\x01\x09\x00\x00\x00\x02\
    \xa0\x76\xf4\x7f\x68\x43\x12\x6d\x0a\x00\x00\x00\x00\x00\x00\x00\xf7\x06\
    \x0f\x6d\x24\x49\x40\x1f\x00\x00";

const TXN_JSON: &str = r#"{"compare":[{"key":"aw==","target":"MOD","modRevision":"7"}],
    "success":[{"request_put":{"key":"aw==","value":"dg","lease":7}}],
    "failure":[{"request_txn":{"success":[{"request_range":{"key":"aw==","limit":null}}]}}]}"#;

const WATCH_JSON: &str =
    r#"{"create_request":{"key":"aw==","filters":["NOPUT",1]}} {"progress_request":{}}"#;

pub(super) fn seeds() -> Vec<Seed> {
    // The first byte of a gateway input selects the method, as an index into `crate::grpc::ROUTES`.
    let json = |name, route: u8, body: &str| {
        Seed::new("gateway", name, [&[route], body.as_bytes()].concat())
    };
    let many = format!(
        r#"{{"success":[{}]}}"#,
        [r#"{"request_put":{"lease":1}}"#; 33].join(",")
    );
    vec![
        Seed::new("grpc", "txn", TXN.to_vec()),
        Seed::new("grpc", "empty-operations", b"\x12\0".repeat(129)),
        Seed::new("grpc", "watch", WATCH.to_vec()),
        Seed::new("grpc", "gzip", GZIP.to_vec()),
        Seed::new(
            "grpc",
            "gzip-watch",
            // A gRPC frame: the compression flag, a 32-bit length and the message.
            [&[1, 0, 0, 0, GZIP.len() as u8], GZIP].concat(),
        ),
        Seed::new("grpc", "timeout", b"99999999H".to_vec()),
        json("txn", 0, TXN_JSON),
        json("many-operations", 0, &many),
        json("watch", 1, WATCH_JSON),
        json(
            "user",
            4,
            r#"{"name":"a","password":"\n","options":{"no_password":true}}"#,
        ),
        json(
            "permission",
            5,
            r#"{"name":"a","perm":{"permType":"WRITE","key":"aw=="}}"#,
        ),
        json("keepalive", 2, r#"{"ID":"-7"}{"ID":7e2,"unknown":[{}]}"#),
        json(
            "proclaim",
            3,
            r#"{"leader":{"name":"aw==","rev":7},"value":""}"#,
        ),
    ]
}
