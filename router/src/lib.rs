//! The router: serves the HTTP API and the etcd v3 API, and sends each operation to the leader of
//! the range that holds its keys.
//!
//! Routers are stateless. Any number of them can serve a cluster, and a crash loses only that
//! router's open connections.
//!
//! # Modules
//! The modules form layers. Each imports only the layers below it.
//! ```text
//! server               startup, the choice of API for each request, shutdown
//! api                  the HTTP API and the etcd API, with their budgets and timeouts
//! data                 reads, writes, transactions, leases and watches
//! cluster              routing, retries and readiness: the calls to the other roles
//! problem              client-facing errors and their codes
//! auth                 the cached access rules and usage by user
//! config, metrics      startup configuration and instrumentation
//! ```
//!
//! Both APIs use the same port and the same keys. `server` passes gRPC calls and requests to the
//! JSON gateway (`/v3/`) to `etcd`, which translates them into the reads, transactions, leases and
//! watches of the lower layers (`docs/internals/etcd-api.md`). All other requests go to `http`.
//!
//! A connection, its requests and their RPCs to stores stay on one thread. A plain read or write
//! spawns no task: the connection's task polls the request until the store responds.
//!
//! The router keeps serving while the placement driver is unavailable: routes are cached, and
//! stores return newer ones when they reject a request. If credentials are required, that holds
//! only for `limits.access_stale_ms`.
#![forbid(unsafe_code)]

mod api;
mod auth;
pub mod cluster;
mod config;
mod data;
pub mod metrics;
mod problem;
mod server;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use futures::future::BoxFuture;
use holdfast_common::process::Process;
use tokio_util::sync::CancellationToken;

pub use self::config::{Config, Limits};
pub use self::server::{Error, Router, load_tls};

/// Runs a router until `shutdown` is cancelled, then finishes in-flight requests and returns.
///
/// The caller must first install the recorder that `process` reads. Clients are served by
/// `threads` threads. The caller's runtime counts as one of them and should be single-threaded.
///
/// # Errors
/// The configuration is invalid, the HTTP address cannot be bound, the worker threads cannot be
/// started, or this binary does not support the cluster's version.
pub fn run(
    config: Config,
    threads: usize,
    process: Process,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxing here compiles the future once, in this crate, instead of in every crate that awaits
    // it.
    Box::pin(async move {
        Router::bind(config, threads, process)
            .await?
            .run(shutdown)
            .await
    })
}
