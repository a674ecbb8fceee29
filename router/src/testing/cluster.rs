//! Entry points for the tests that run a router against real stores. Those are in `tests/`, because
//! this crate must not depend on the store.

use std::sync::Arc;

use futures::StreamExt;
use holdfast_common::budget::Budget;
use holdfast_common::env::clock;
use holdfast_common::process::Process;
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::Change;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::Client;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_DEADLINE;

use crate::cluster::dispatch::sender::RequestSender;
use crate::cluster::routing::directory::RoutingTable;
use crate::config::Config;
use crate::data::watch::{self, WatchEvent, WatchFilter};
use crate::metrics::RouterMetrics;
use crate::server::{Error, Router};

/// Binds a router that has one thread, accepts any limits, and runs neither the readiness probe nor
/// the polls for ended leases and rollbacks.
///
/// # Errors
/// The port cannot be bound.
pub async fn bind(config: Config) -> Result<Router, Error> {
    let mut router = Router::bind_unchecked(config, 1, Process::default()).await?;
    router.sends_own_requests = false;
    Ok(router)
}

/// A router's watch layer, without HTTP and its socket buffers.
pub struct Feeds(Arc<watch::Feeds>);

impl Feeds {
    /// Creates feeds that start with the routes in `map`, and keep their values in `budget`.
    pub fn new(client: Client, map: MapEvent, budget: &Budget) -> Self {
        let metrics = Arc::new(RouterMetrics::register());
        let routing = Arc::new(RoutingTable::new(vec![client], metrics.clone()));
        routing.apply_map_event(map);
        let sender = RequestSender::new(routing, metrics, MAX_DEADLINE, Arc::new(|_, _| {}));
        Self(watch::Feeds::new(&sender, budget, MAX_DEADLINE))
    }

    /// Starts a watch after the current revision.
    ///
    /// # Panics
    /// The watch fails to start.
    pub async fn watch(&self, span: Span, projection: Projection, budget: Budget) -> Watch {
        let filter = WatchFilter::unchecked(span, projection);
        let started = watch::start(&self.0, filter, None, budget, clock::now() + MAX_DEADLINE);
        Watch(started.await.expect("watch starts"))
    }
}

/// A running watch.
pub struct Watch(watch::Watch);

impl Watch {
    /// Returns the next change with its values, and whether it is the last of its revision. Returns
    /// `None` for a progress event.
    ///
    /// # Panics
    /// The watch has failed.
    pub async fn next_event(&mut self) -> Option<(Change, bool)> {
        let event = self.0.next().await.expect("watch is open");
        match event.expect("no error") {
            WatchEvent::Change {
                event,
                ends_revision,
            } => Some((event.load().await.expect("values"), ends_revision)),
            WatchEvent::Progress(_) => None,
        }
    }
}
