//! Tests of the gRPC transport with raw HTTP/2 frames: invalid input, limits and idle connections.

use std::io::Read;

use bytes::Buf;
use flate2::Compression;
use flate2::read::GzEncoder;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use holdfast_common::env::clock;
use holdfast_common::security::acl::AccessTable;
use holdfast_common::security::password::PasswordHasher;
use holdfast_grpc::etcdserverpb::request_op::Request as Op;
use holdfast_grpc::etcdserverpb::{AuthenticateRequest, PutRequest, RequestOp, TxnRequest};
use http::Request;
use prost::Message;
use tonic::{Code, Status};

use super::slow_readers::connect_with_window;
use super::*;

pub(super) const PUT: &str = "etcdserverpb.KV/Put";
pub(super) const TXN: &str = "etcdserverpb.KV/Txn";
const CHECK: &str = "grpc.health.v1.Health/Check";
pub(super) const HEALTH_WATCH: &str = "grpc.health.v1.Health/Watch";
const REFLECT: &str = "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";

/// A reflection request for the list of services.
const LIST_SERVICES: &[u8] = b"\x3a\0";

pub(super) type Client = SendRequest<Bytes>;
type Headers<'a> = &'a [(&'a str, &'a str)];

/// Adds gRPC's prefix to a message: one byte that is 1 if it is compressed, and four of length.
pub(super) fn frame(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

pub(super) fn put(value_bytes: usize) -> Vec<u8> {
    let request = PutRequest {
        key: "k".into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    };
    frame(&request.encode_to_vec())
}

fn nested_txn(levels: usize) -> Vec<u8> {
    let txn = (0..levels).fold(TxnRequest::default(), |inner, _| TxnRequest {
        success: vec![RequestOp {
            request: Some(Op::RequestTxn(inner)),
        }],
        ..TxnRequest::default()
    });
    frame(&txn.encode_to_vec())
}

/// Starts a call. The HTTP API would reject its host name, but gRPC clients send such placeholders.
pub(super) async fn open(
    client: &Client,
    path: &str,
    headers: Headers<'_>,
) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
    let mut request = Request::post(format!("http://etcd-endpoints/{path}"))
        .header("content-type", "application/grpc");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut client = client.clone().ready().await?;
    let request = request.body(()).expect("valid request");
    client.send_request(request, false)
}

async fn try_send(
    client: &Client,
    path: &str,
    headers: Headers<'_>,
    body: Vec<u8>,
) -> Result<http::Response<RecvStream>, h2::Error> {
    let (response, mut upload) = open(client, path, headers).await?;
    upload.send_data(body.into(), true)?;
    response.await
}

pub(super) async fn send(
    client: &Client,
    path: &str,
    headers: Headers<'_>,
    body: Vec<u8>,
) -> http::Response<RecvStream> {
    try_send(client, path, headers, body)
        .await
        .expect("receive a response")
}

/// Reads a response to its end, and returns its messages and its status.
pub(super) async fn messages_of<T: Message + Default>(
    response: http::Response<RecvStream>,
) -> (Vec<T>, Status) {
    let (head, mut body) = response.into_parts();
    assert_eq!(head.status, 200);
    if let Some(status) = Status::from_header_map(&head.headers) {
        return (Vec::new(), status);
    }
    let mut received = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.expect("receive data");
        received.extend_from_slice(&data);
        body.flow_control()
            .release_capacity(data.len())
            .expect("release capacity");
    }

    let mut rest = Bytes::from(received);
    let mut messages = Vec::new();
    while !rest.is_empty() {
        let len = rest.get_uint(5) as usize;
        messages.push(T::decode(rest.split_to(len)).expect("valid message"));
    }
    let trailers = body.trailers().await.expect("receive trailers");
    let status = trailers.as_ref().and_then(Status::from_header_map);
    (messages, status.expect("a status"))
}

pub(super) async fn status_of(response: http::Response<RecvStream>) -> Status {
    messages_of::<()>(response).await.1
}

pub(super) async fn call(client: &Client, path: &str, headers: Headers<'_>, body: Vec<u8>) -> Code {
    status_of(send(client, path, headers, body).await)
        .await
        .code()
}

#[tokio::test]
async fn invalid_calls_get_a_status_and_change_nothing() {
    use Code::{InvalidArgument, Unimplemented};
    let limits = Limits {
        max_value_bytes: 1_000,
        max_body_bytes_in_flight: 4 << 20,
        ..Limits::default()
    };
    let (_cluster, router, mut http) = start_with(limits).await;
    let client = connect_with_window(&router, 1 << 16).await;
    // A transaction with `count` empty operations. 70,000 exceed the limit on nested messages, and
    // 30,000 exceed only the memory budget once they are decoded.
    let operations = |count| frame(&b"\x12\0".repeat(count));
    for (path, body, code, text) in [
        (PUT, Vec::new(), InvalidArgument, "one complete message"),
        (
            PUT,
            put(9)[..12].to_vec(),
            InvalidArgument,
            "one complete message",
        ),
        (
            PUT,
            put(9).repeat(2),
            InvalidArgument,
            "one complete message",
        ),
        (PUT, put(20_000).repeat(2), InvalidArgument, "continues"),
        (PUT, frame(b"\xff"), InvalidArgument, "malformed"),
        (PUT, vec![1, 0, 0, 0, 0], Unimplemented, "compress"),
        (PUT, put(1_001), InvalidArgument, "request is too large"),
        (PUT, put(2 << 20), InvalidArgument, "request is too large"),
        // A method that needs no credential accepts only 8 KiB.
        (CHECK, put(9_000), InvalidArgument, "request is too large"),
        (
            TXN,
            operations(70_000),
            InvalidArgument,
            "too many operations",
        ),
        (
            TXN,
            operations(30_000),
            InvalidArgument,
            "request is too large",
        ),
        (TXN, nested_txn(33), InvalidArgument, "too many operations"),
        (
            HEALTH_WATCH,
            vec![0, 255, 0, 0, 0],
            InvalidArgument,
            "too large",
        ),
        (HEALTH_WATCH, vec![0, 0], InvalidArgument, "truncated"),
        (
            "etcdserverpb.Cluster/MemberAdd",
            frame(b""),
            Unimplemented,
            "holdfast server",
        ),
        (
            "no.Such/Method",
            frame(b""),
            Unimplemented,
            "unknown method",
        ),
    ] {
        let status = status_of(send(&client, path, &[], body).await).await;
        assert!(
            status.code() == code && status.message().contains(text),
            "{text}: {status}"
        );
    }
    let cross_site = [("origin", "http://example.com")];
    assert_eq!(
        call(&client, PUT, &cross_site, put(1)).await,
        Code::PermissionDenied
    );
    assert_eq!(http.get("/v1/kv/k").await.status, 404);
    assert_eq!(call(&client, TXN, &[], nested_txn(32)).await, Code::Ok);
    assert_eq!(call(&client, PUT, &[], put(1_000)).await, Code::Ok);
}

/// Compresses the message of a frame.
fn gzip(plain: Vec<u8>) -> Vec<u8> {
    let mut message = Vec::new();
    let mut encoder = GzEncoder::new(&plain[5..], Compression::best());
    encoder.read_to_end(&mut message).expect("compress");
    [&[1], &frame(&message)[1..]].concat()
}

#[tokio::test]
async fn compressed_requests_have_the_limits_of_plain_ones() {
    let limits = Limits {
        max_body_bytes_in_flight: 4 << 20,
        ..Limits::default()
    };
    let (_cluster, router, mut http) = start_with(limits).await;
    let client = connect_with_window(&router, 1 << 16).await;
    let headers = [("grpc-encoding", "gzip")];
    // A gzip stream ends with its checksum and its size, of four bytes each.
    let altered = |from_end: usize, value: u32| {
        let mut body = gzip(put(100_000));
        let start = body.len() - from_end;
        body[start..start + 4].copy_from_slice(&value.to_le_bytes());
        body
    };
    for (path, body, text) in [
        (PUT, altered(4, 10), "declared size"),
        (PUT, altered(4, 200_000), "malformed"),
        (PUT, altered(4, u32::MAX), "too large"),
        (PUT, altered(8, 0), "checksum"),
        // These two exceed only the memory budget.
        (PUT, gzip(put(3 << 20)), "too large"),
        (TXN, gzip(frame(&b"\x12\0".repeat(30_000))), "too large"),
        (CHECK, gzip(put(100_000)), "too large"),
        (HEALTH_WATCH, gzip(put(20_000)), "too large"),
    ] {
        let status = status_of(send(&client, path, &headers, body).await).await;
        assert!(status.message().contains(text), "{text}: {status}");
    }
    assert_eq!(http.get("/v1/kv/k").await.status, 404);

    for (path, body) in [
        (PUT, put(1 << 20)),
        (TXN, nested_txn(32)),
        (CHECK, frame(b"")),
    ] {
        assert_eq!(call(&client, path, &headers, gzip(body)).await, Code::Ok);
    }
    assert!(http.get("/v1/kv/k").await.text() == "v".repeat(1 << 20));
}

#[tokio::test]
async fn stream_may_mix_compressed_and_plain_requests() {
    let (_cluster, router, _) = start().await;
    let client = connect_with_window(&router, 1 << 16).await;
    let headers = [("grpc-encoding", "gzip")];
    let mixed = [gzip(frame(LIST_SERVICES)), frame(LIST_SERVICES)].concat();
    let (replies, _) = messages_of::<()>(send(&client, REFLECT, &headers, mixed).await).await;
    assert_eq!(replies.len(), 2);
}

#[tokio::test]
async fn timeout_ends_streams_and_leaves_a_write_unknown() {
    let (cluster, router, _) = start().await;
    let client = connect_with_window(&router, 1 << 16).await;
    assert_eq!(call(&client, PUT, &[], put(1)).await, Code::Ok);
    // From here on, the stores hold back their responses.
    cluster.state.lock().gate = Some(CancellationToken::new());
    let timeout = [("grpc-timeout", "1S")];
    let stream = send(&client, HEALTH_WATCH, &timeout, frame(b"")).await;
    let status = status_of(send(&client, PUT, &timeout, put(1)).await).await;
    assert_eq!(status.message(), "etcdserver: request timed out");
    assert_eq!(status_of(stream).await.code(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn quiet_streams_outlive_the_idle_timeout_and_end_at_shutdown() {
    const TIMEOUT_MS: u64 = 1_000;
    let limits = Limits {
        idle_timeout_ms: TIMEOUT_MS,
        header_timeout_ms: TIMEOUT_MS,
        ..Limits::default()
    };
    let (_cluster, router, _) = start_with(limits).await;
    // The timeouts apply until the first stream starts. If a slow machine takes longer than that,
    // the router may have closed the connection, so try again with a new one.
    let (client, mut streams) = loop {
        let started = clock::now();
        let client = connect_with_window(&router, 1 << 16).await;
        let first = try_send(&client, HEALTH_WATCH, &[], frame(b"")).await;
        if started.elapsed().as_millis() < u128::from(TIMEOUT_MS) {
            break (client, vec![first.expect("receive a response")]);
        }
    };
    for _ in 1..150 {
        streams.push(send(&client, HEALTH_WATCH, &[], frame(b"")).await);
    }
    // A newer connection reaches its idle timeout, so the first one has outlasted that timeout.
    assert!(router.client().await.is_closed().await);
    assert_eq!(call(&client, CHECK, &[], frame(b"")).await, Code::Ok);
    router.shutdown.cancel();
    for stream in streams {
        assert_eq!(
            status_of(stream).await.message(),
            "etcdserver: server stopped"
        );
    }
    router.stop().await;
}

#[tokio::test]
async fn stalled_streams_do_not_block_the_connection() {
    let (_cluster, router, _) = start().await;
    let client = connect_with_window(&router, 1_000).await;
    let mut stalled = Vec::new();
    // Together these exceed the connection's window, and the client reads no responses.
    for _ in 0..5 {
        let (response, mut upload) = open(&client, REFLECT, &[]).await.expect("start the call");
        let requests = frame(LIST_SERVICES).repeat(50_000);
        upload
            .send_data(requests.into(), false)
            .expect("send requests");
        stalled.push((response, upload));
    }
    assert_eq!(call(&client, PUT, &[], put(1 << 20)).await, Code::Ok);
}

#[tokio::test]
async fn stream_holds_its_concurrency_slot_until_its_token_is_revoked() {
    let limits = Limits {
        idle_timeout_ms: 3_000,
        ..Limits::default()
    };
    let (_cluster, router, mut http) = start_with(limits).await;
    let mut rules = access::rules(1);
    // This credential is the token `writer`.
    rules.credentials[1].limits.concurrent_requests = 1;
    let publish = |rules| {
        router
            .rules
            .send(AccessUpdate::Rules(rules))
            .expect("router is running")
    };
    // Publish the rules, and wait until the router enforces them.
    publish(rules.clone());
    while http.get("/v1/kv/k").await.status != 401 {}
    let client = connect_with_window(&router, 1 << 16).await;
    let token = [("token", "writer")];
    let stream = send(&client, HEALTH_WATCH, &token, frame(b"")).await;
    assert_eq!(
        call(&client, PUT, &token, put(1)).await,
        Code::ResourceExhausted
    );
    rules.credentials.remove(1);
    publish(rules);
    assert_eq!(status_of(stream).await.code(), Code::Unauthenticated);
}

/// The open stream ends with `Unavailable`, which clients retry, and not with the error that a new
/// call without a credential gets.
#[tokio::test]
async fn stream_can_resume_after_authentication_is_turned_on() {
    let (_cluster, router, _http) = start_with(Limits::default()).await;
    let client = connect_with_window(&router, 1 << 16).await;
    let stream = send(&client, HEALTH_WATCH, &[], frame(b"")).await;
    let update = AccessUpdate::Rules(access::rules(1));
    router.rules.send(update).expect("router is running");
    assert_eq!(status_of(stream).await.code(), Code::Unavailable);

    let anonymous = call(&client, HEALTH_WATCH, &[], frame(b"")).await;
    assert_eq!(anonymous, Code::InvalidArgument);
}

#[tokio::test]
async fn login_token_is_accepted_as_a_password() {
    let hasher = PasswordHasher::default();
    let mut rules = access::rules(1);
    let user = rules.users.get_mut("writer").expect("user exists");
    user.password = hasher.hash("p".into()).await.ok();
    let table = AccessTable::new(&rules, false);
    let ttl = std::time::Duration::MAX;
    let login = table.log_in(&hasher, ([10, 0, 0, 1].into(), "writer"), "p".into(), ttl);
    let request = AuthenticateRequest {
        name: "any".into(),
        password: login.await.expect("log in"),
    };

    let (_cluster, router, mut http) = start_with(Limits::default()).await;
    let update = AccessUpdate::Rules(rules);
    router.rules.send(update).expect("router is running");
    while http.get("/v1/kv/k").await.status != 401 {}
    let client = connect_with_window(&router, 1 << 16).await;
    let body = frame(&request.encode_to_vec());
    let code = call(&client, "etcdserverpb.Auth/Authenticate", &[], body).await;
    assert_eq!(code, Code::Ok);
}
