//! The router: takes HTTP, and sends each operation to the leader of the range that holds its keys.
//!
//! It keeps nothing: any number of routers serve a cluster, and one that dies takes only its open connections with it.
//!
//! # How it is built
//! ```text
//! client ─▶ http (listener ─▶ front ─▶ kv │ scan │ watch │ health) ─▶ point │ scan │ watch ─▶ sender ─▶ store
//!                                                                              sessions ─┘      │ ▲
//!           placement driver ─▶ map_feed ─▶ directory (range_cache, addresses) ◀────────────────┘ └─ retry
//! ```
//! * `range_cache` knows which range holds a key, from descriptions of any age in any order. Pure.
//! * `retry` decides what follows a failed attempt; no other place does. Pure.
//! * `sessions` names writes, so that one can be sent twice and is applied once.
//! * `sender` makes the attempts of one operation, and teaches the `directory` what stores refuse it with.
//! * `waves` has writes leave together, while trials show that they are answered sooner for it.
//! * `point` and `scan` are the operations; a scan walks range after range, a page at a time.
//! * `cut` has all stores keep what they have at one moment, and reads it.
//! * `txn` carries transactions out over any number of ranges, and deals with what others have left locked.
//! * `watch` follows what changes in any number of ranges: a task and a stream for each.
//! * [`embedded`] is all of this but `http`, for programs that route by themselves.
//! * `workers` are the threads; a connection, its requests and what they ask of stores stay on one.
//! * `gate` lets requests in by the rules that the driver tells; `quota` bounds what one principal may use. Pure decisions.
//! * `http` parses, answers, and bounds what clients may ask for. There is no task a request, unless a transaction goes over several ranges: a
//!   client's connection polls its request down to the store's answer.
//!
//! With the placement driver away everything goes on: routes are cached, and stores tell better ones.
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

/// Renders every metric of the process in Prometheus' text format.
pub type RenderMetrics = Arc<dyn Fn() -> Bytes + Send + Sync>;

/// Runs a router until `shutdown`, then finishes the requests in flight and returns.
///
/// The recorder that `render_metrics` reads is installed before this is called. Clients are served by as many `threads`, of which
/// the caller's runtime is one; it should have a single thread.
///
/// # Errors
/// The configuration is not valid, the HTTP address can't be bound, or there are no threads to be had.
pub fn run(
    config: Config,
    threads: usize,
    render_metrics: RenderMetrics,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxed here, all that this does is compiled once, with this crate, and not again with each that awaits it.
    Box::pin(async move {
        Router::bind(config, threads, render_metrics)
            .await?
            .serve(shutdown)
            .await;
        Ok(())
    })
}
