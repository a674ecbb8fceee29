//! Mock router backed by a map. Serves the data routes over HTTP/1.1 and HTTP/2, with injectable
//! faults.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};

/// The fault that the server injects.
#[derive(Clone, Copy)]
pub(crate) enum ServerFault {
    None,
    /// Responds to every request with this status.
    Status(u16),
    /// Acknowledges puts without storing them.
    LoseWrites,
    /// Never responds.
    Hang,
    /// Closes each connection after this many requests, by disabling keep-alive (HTTP/1.1) or
    /// sending GOAWAY (HTTP/2).
    CloseAfter(usize),
}

type Values = Arc<Mutex<BTreeMap<String, Bytes>>>;

/// A running server. Stops when dropped.
pub(crate) struct MockServer {
    pub(crate) address: SocketAddr,
    pub(crate) requests: Arc<AtomicU64>,
    pub(crate) connections: Arc<AtomicU64>,
    values: Values,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl MockServer {
    pub(crate) fn start(fault: ServerFault) -> Self {
        let values = Values::default();
        let requests = Arc::default();
        let connections = Arc::default();
        let handler = Handler {
            fault,
            values: Arc::clone(&values),
            requests: Arc::clone(&requests),
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
        let address = listener.local_addr().expect("get local address");
        let (stop, stop_rx) = oneshot::channel();
        let accepted = Arc::clone(&connections);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("build runtime");
            runtime.block_on(async {
                tokio::select! {
                    () = accept(listener, handler, accepted) => {}
                    _ = stop_rx => {}
                }
            });
        });
        Self {
            address,
            requests,
            connections,
            values,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub(crate) fn values(&self) -> BTreeMap<String, Bytes> {
        self.values.lock().clone()
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the server does not panic");
        }
    }
}

#[derive(Clone)]
struct Handler {
    fault: ServerFault,
    values: Values,
    requests: Arc<AtomicU64>,
}

async fn accept(listener: std::net::TcpListener, handler: Handler, accepted: Arc<AtomicU64>) {
    listener
        .set_nonblocking(true)
        .expect("set socket non-blocking");
    let listener = TcpListener::from_std(listener).expect("register listener with the runtime");
    while let Ok((socket, _)) = listener.accept().await {
        accepted.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(serve_connection(socket, handler.clone()));
    }
}

/// Serves HTTP/1.1 or HTTP/2, whichever the client starts.
async fn serve_connection(socket: TcpStream, handler: Handler) {
    let served = Arc::new(AtomicUsize::new(0));
    let limit_reached = Arc::new(Notify::new());
    let close_signal = Arc::clone(&limit_reached);
    let service = service_fn(move |request| {
        let handler = handler.clone();
        let close_signal = Arc::clone(&close_signal);
        let number = served.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            if matches!(handler.fault, ServerFault::CloseAfter(limit) if number == limit) {
                close_signal.notify_one();
            }
            handler.handle(request).await
        }
    });
    let server = auto::Builder::new(TokioExecutor::new());
    let connection = server.serve_connection(TokioIo::new(socket), service);
    let mut connection = std::pin::pin!(connection);
    // Ignore errors: connections normally end with the client disconnecting.
    tokio::select! {
        _ = connection.as_mut() => {}
        () = limit_reached.notified() => {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }
}

impl Handler {
    async fn handle(self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        Ok(match self.fault {
            ServerFault::Hang => std::future::pending().await,
            ServerFault::Status(status) => {
                with_status(StatusCode::from_u16(status).expect("valid status code"))
            }
            ServerFault::LoseWrites if request.method() == Method::PUT => {
                request.collect().await.expect("read request body");
                with_status(StatusCode::NO_CONTENT)
            }
            _ => self.serve(request).await,
        })
    }

    async fn serve(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (head, body) = request.into_parts();
        let key = head.uri.path().strip_prefix("/v1/kv/").map(str::to_owned);
        match (head.method, key) {
            (Method::PUT, Some(key)) => {
                let value = body.collect().await.expect("read request body").to_bytes();
                let replaced = self.values.lock().insert(key, value).is_some();
                with_status(if replaced {
                    StatusCode::NO_CONTENT
                } else {
                    StatusCode::CREATED
                })
            }
            (Method::GET, Some(key)) => match self.values.lock().get(&key) {
                Some(value) => Response::new(Full::new(value.clone())),
                None => with_status(StatusCode::NOT_FOUND),
            },
            (Method::GET, None) if head.uri.path() == "/v1/kv" => {
                self.scan(head.uri.query().unwrap_or_default())
            }
            _ => with_status(StatusCode::BAD_REQUEST),
        }
    }

    fn scan(&self, query: &str) -> Response<Full<Bytes>> {
        let parameter = |name: &str| {
            query
                .split('&')
                .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        match (
            parameter("start"),
            parameter("limit").and_then(|limit| limit.parse().ok()),
        ) {
            (Some(start), Some(limit)) => {
                let values = self.values.lock();
                let keys: Vec<_> = values
                    .range(start.to_owned()..)
                    .take(limit)
                    .map(|(key, _)| key.as_str())
                    .collect();
                Response::new(Full::new(keys.join(",").into()))
            }
            _ => with_status(StatusCode::BAD_REQUEST),
        }
    }
}

fn with_status(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    response
}
