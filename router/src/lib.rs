//! The router: serves the HTTP API and the etcd v3 API, and sends each operation to the leader of
//! the range that holds its keys.
//!
//! Routers are stateless. Any number of them can serve a cluster, and a crash loses only that
//! router's open connections.
//!
//! # Modules
//! ```text
//! client ─▶ http ─▶ kv │ txn │ watch ─▶ dispatch ─▶ store, sequencer
//!                                          ↕
//!                   placement driver ─▶ routing
//! ```
//! * `server` starts and stops the router and its threads. A connection, its requests and their
//!   RPCs to stores stay on one thread.
//! * `http` parses requests, writes responses and enforces request limits. A plain read or write
//!   spawns no task: the connection's task polls the request until the store responds.
//! * `kv` implements point reads, point writes, scans and key history.
//! * `txn` runs transactions over any number of ranges (2PC) and resolves abandoned locks.
//! * `lease` manages client leases and deletes their keys when they end.
//! * `watch` streams changes from any number of ranges in revision order.
//! * `dispatch` runs the attempts of one operation. It holds the retry policy, write batching, and
//!   the write sessions that ensure that a resent write is applied only once. It also gets
//!   snapshot revisions and history holds from the sequencer.
//! * [`routing`] maps keys to ranges and stores. The placement driver's range map stream and the
//!   stores' rejections keep it current.
//! * `auth` checks requests against the access rules and limits the resources of each principal.
//! * `membership` determines the router's readiness and reports it to the placement driver.
//! * `diagnostics` records where the time of a request goes, for traces and the slow-request log.
//! * `config` is the startup configuration, and [`metrics`] defines the Prometheus metrics.
//!
//! The router keeps serving while the placement driver is unavailable: routes are cached, and
//! stores return newer ones when they reject a request. If credentials are required, that holds
//! only for `limits.access_stale_ms`.
#![forbid(unsafe_code)]

mod auth;
mod config;
mod diagnostics;
mod dispatch;
mod etcd;
pub mod fuzzing;
mod http;
mod kv;
mod lease;
mod membership;
pub mod metrics;
mod problem;
mod request;
pub mod routing;
mod server;
#[cfg(test)]
mod tests;
mod transport;
mod txn;
mod watch;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

pub use self::config::{Config, Limits};
pub use self::metrics::RenderMetrics;
pub use self::server::{Error, Router};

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
