//! The router: accepts HTTP requests and sends each operation to the leader of the range that holds
//! its keys.
//!
//! Routers are stateless. Any number of them can serve a cluster, and a crash loses only that
//! router's open connections.
//!
//! # Architecture
//! ```text
//! client ─▶ http ─▶ point │ scan │ txn │ watch ─▶ sender ─▶ store
//!                                     sessions ───┘ │ ▲
//! placement driver ─▶ map_feed ─▶ routing ◀─────────┘ └─ retry
//! ```
//! * `range_cache` maps keys to ranges, from descriptors of any age received in any order. Performs
//!   no I/O.
//! * `retry` is the retry policy, the only place that decides what follows a failed attempt.
//!   Performs no I/O.
//! * `sessions` assigns each write a session and a sequence number, so that a resent write is
//!   applied only once.
//! * `sender` runs the attempts of one operation and updates `routing` from the stores' rejections.
//! * `write_batching` batches writes while A/B trials show that this lowers their latency.
//! * `point` and `scan` implement the operations. A scan reads range after range, one page at a
//!   time.
//! * `export_snapshot` takes a consistent snapshot across all stores and reads it.
//! * `txn` runs transactions over any number of ranges (2PC) and resolves abandoned locks.
//! * `watch` streams changes from any number of ranges, with one task and one stream per range.
//! * [`embedded`] provides all of this without `http`, for programs that route their own requests.
//! * `workers` are the threads. A connection, its requests and their RPCs to stores stay on one
//!   thread.
//! * `authorizer` checks requests against the access rules from the placement driver, and `quota`
//!   limits the resources of each principal. Their decisions perform no I/O.
//! * `http` parses requests, writes responses and enforces request limits. Except for cross-range
//!   transactions, no task is spawned per request: the connection's task polls the request until
//!   the store responds.
//!
//! The router keeps serving while the placement driver is unavailable: routes are cached, and
//! stores return newer ones when they reject a request.
#![forbid(unsafe_code)]

mod auth;
mod config;
mod dispatch;
pub mod embedded;
mod export_snapshot;
mod http;
mod kv;
pub mod metrics;
pub mod routing;
mod server;
#[cfg(test)]
mod tests;
mod txn;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

pub use self::config::{Config, Limits};
pub use self::http::fuzzing;
pub use self::server::{Error, Router};

/// Renders all metrics of the process in the Prometheus text format.
pub type RenderMetrics = Arc<dyn Fn() -> Bytes + Send + Sync>;

/// Runs a router until `shutdown` is cancelled, then finishes in-flight requests and returns.
///
/// The caller must first install the recorder that `render_metrics` reads. Clients are served by
/// `threads` threads. The caller's runtime counts as one of them and should be single-threaded.
///
/// # Errors
/// The configuration is invalid, the HTTP address cannot be bound, or the worker threads cannot be
/// started.
pub fn run(
    config: Config,
    threads: usize,
    render_metrics: RenderMetrics,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxing here compiles the future once, in this crate, instead of in every crate that awaits
    // it.
    Box::pin(async move {
        Router::bind(config, threads, render_metrics)
            .await?
            .serve(shutdown)
            .await;
        Ok(())
    })
}
