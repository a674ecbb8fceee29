//! Tests the etcd client against a mock gRPC server. `just compare` runs it against real etcd.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use futures::stream;
use holdfast_bench::{Target, Workload, run};
use holdfast_grpc::etcdserverpb::{StatusRequest, StatusResponse};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HeaderValue;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

/// A length-prefixed `StatusResponse` in which member 42 reports itself as the leader.
const STATUS: [u8; 11] = [0, 0, 0, 0, 6, 0x0a, 2, 0x10, 42, 0x20, 42];

type Body = StreamBody<stream::Iter<std::vec::IntoIter<Result<Frame<Bytes>, Infallible>>>>;

/// Responds to `Status` with two chunks and trailers, and to all other calls with a bodiless
/// `UNAVAILABLE`.
async fn handle(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    assert_eq!(request.headers()["content-type"], "application/grpc");
    let is_status = request.uri().path() == "/etcdserverpb.Maintenance/Status";
    let body = request
        .into_body()
        .collect()
        .await
        .expect("read request body");
    assert_eq!(body.to_bytes()[0], 0, "message must not be compressed");
    let mut status_headers = HeaderMap::new();
    status_headers.insert(
        "grpc-status",
        HeaderValue::from_static(if is_status { "0" } else { "14" }),
    );
    if !is_status {
        let mut rejection = Response::new(StreamBody::new(stream::iter(Vec::new())));
        rejection.headers_mut().extend(status_headers);
        return Ok(rejection);
    }
    let status = Bytes::from_static(&STATUS);
    let chunks = [status.slice(..7), status.slice(7..)].map(Frame::data);
    let frames: Vec<_> = chunks
        .into_iter()
        .chain([Frame::trailers(status_headers)])
        .map(Ok)
        .collect();
    Ok(Response::new(StreamBody::new(stream::iter(frames))))
}

/// Starts a server on a free port. It runs until the runtime shuts down.
async fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bind a free port");
    let address = listener.local_addr().expect("get local address");
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let builder = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(socket), service_fn(handle)));
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_succeeds_and_grpc_errors_are_counted() {
    let member = Target::etcd(&[serve().await.to_string()]).expect("valid address");
    let mut sessions = member.connect(1).await.expect("connect");
    let status: StatusResponse = sessions[0]
        .unary("/etcdserverpb.Maintenance/Status", &StatusRequest {})
        .await
        .expect("query status");
    assert_eq!(
        (status.header.expect("header").member_id, status.leader),
        (42, 42)
    );

    let workload = Workload {
        clients: 4,
        warm_up: Duration::ZERO,
        duration: Duration::from_millis(100),
        ..Workload::parse_from(["bench", "get"])
    };
    let report = tokio::task::spawn_blocking(move || run(&workload, &member))
        .await
        .expect("run does not panic")
        .expect("connect to the test server");
    assert!(report.errors["grpc code 14"] > 0, "{report}");
    assert_eq!(
        (report.total.operations, report.errors.len()),
        (0, 1),
        "{report}"
    );
}
