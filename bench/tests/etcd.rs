//! The client for etcd, against a server that answers as gRPC's do. (`compare` drives etcd itself.)

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use holdfast_bench::etcd::Endpoint;
use holdfast_bench::{Target, Workload, run};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::HeaderValue;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

/// `StatusResponse`: member 42 says that 42 leads; behind its length.
const STATUS: [u8; 11] = [0, 0, 0, 0, 6, 0x0a, 2, 0x10, 42, 0x20, 42];

type Body = StreamBody<stream::Iter<std::vec::IntoIter<Result<Frame<Bytes>, Infallible>>>>;

/// Answers `Status` in two pieces and with trailers, and everything else, without a body, that it is unavailable.
async fn answer(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    assert_eq!(request.headers()["content-type"], "application/grpc");
    let is_status = request.uri().path() == "/etcdserverpb.Maintenance/Status";
    let sent = request.into_body().collect().await.expect("a whole message");
    assert_eq!(sent.to_bytes()[0], 0, "not compressed");
    let mut told = HeaderMap::new();
    told.insert(
        "grpc-status",
        HeaderValue::from_static(if is_status { "0" } else { "14" }),
    );
    if !is_status {
        let mut refusal = Response::new(StreamBody::new(stream::iter(Vec::new())));
        refusal.headers_mut().extend(told);
        return Ok(refusal);
    }
    let status = Bytes::from_static(&STATUS);
    let pieces = [status.slice(..7), status.slice(7..)].map(Frame::data);
    let frames: Vec<_> = pieces
        .into_iter()
        .chain([Frame::trailers(told)])
        .map(Ok)
        .collect();
    Ok(Response::new(StreamBody::new(stream::iter(frames))))
}

/// A server on a free port, for as long as the runtime lives.
async fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let builder = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(socket), service_fn(answer)));
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_answered_or_refused() {
    let member = Endpoint::new(&serve().await.to_string()).expect("an address");
    let status = member.status().await.expect("an answer");
    assert_eq!((status.member, status.leader), (42, 42));

    let workload = Workload {
        clients: 4,
        warm_up: Duration::ZERO,
        duration: Duration::from_millis(100),
        ..Workload::new("get".parse().expect("a workload"))
    };
    let report = tokio::task::spawn_blocking(move || run(&workload, &Target::Etcd(member)))
        .await
        .expect("no panic")
        .expect("it is up");
    assert!(report.errors["grpc code 14"] > 0, "{report}");
    assert_eq!((report.operations, report.errors.len()), (0, 1), "{report}");
}
