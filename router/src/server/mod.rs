//! A router from start to end: everything is wired here, top to bottom, and taken down in the opposite order.

pub(crate) mod workers;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::proto::access::Told;
use holdfast_common::proto::feed::SIGN_OF_LIFE;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::Client;
use holdfast_common::rpc::tcp::TcpListener;
use holdfast_common::security::csrf::Names;
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use holdfast_common::security::tls::listener::Listener;
use tokio_util::sync::CancellationToken;

use self::workers::Workers;
use crate::RenderMetrics;
use crate::auth::authorizer::Gate;
use crate::config::{self, Config, Limits};
use crate::dispatch::sender::Sender;
use crate::http::transport::listener;
use crate::http::transport::listener::Manners;
use crate::http::{Bounds, Front, Patience, ReadLimits};
use crate::metrics::Metrics;
use crate::routing::cluster_client::Uplink;
use crate::routing::directory::Directory;
use crate::routing::map_feed;

/// Longest time that what a refused client still sends is read and thrown away.
const LINGER: Duration = Duration::from_secs(2);

/// Why a router did not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration can't be run.
    #[error(transparent)]
    Config(#[from] config::Invalid),
    /// Its certificate.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The HTTP address can't be bound.
    #[error("can't serve HTTP at {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// Why not.
        source: io::Error,
    },
    /// The threads can't be had.
    #[error("no threads to serve clients with: {0}")]
    Threads(io::Error),
}

/// A router that has its port and serves once [`Router::serve`] runs.
pub struct Router {
    listener: Listener,
    address: SocketAddr,
    limits: Limits,
    workers: Workers,
    client: Client,
    directory: Arc<Directory>,
    metrics: Arc<Metrics>,
    render_metrics: RenderMetrics,
    events: BoxStream<'static, MapEvent>,
    access: BoxStream<'static, Told>,
    demands_credentials: bool,
    names: Names,
}

impl Router {
    /// Takes the port and the threads, of which the caller's is one.
    ///
    /// # Errors
    /// The configuration is not valid, or the port or the threads can't be had.
    pub async fn bind(config: Config, threads: usize, render_metrics: RenderMetrics) -> Result<Self, Error> {
        config.validate()?;
        let Uplink {
            client,
            placement,
            tls,
            events,
        } = Uplink::new(&config.placement, &config.name, config.tls_files()?)?;
        let access = placement.watch_access();
        Self::bind_with(config, threads, render_metrics, (client, tls), (events, access)).await
    }

    /// Takes the port and the threads, for a router that calls stores with clients like `client` and hears of the map by `events`.
    pub(crate) async fn bind_with(
        config: Config,
        threads: usize,
        render_metrics: RenderMetrics,
        (client, tls): (Client, Option<Tls>),
        (events, access): (BoxStream<'static, MapEvent>, BoxStream<'static, Told>),
    ) -> Result<Self, Error> {
        let failed = |source| Error::Bind {
            address: config.http,
            source,
        };
        let listener = TcpListener::bind(config.http).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let metrics = Arc::new(Metrics::new());
        let workers = Workers::start(threads).map_err(Error::Threads)?;
        let clients = workers.runtimes().map(|runtime| client.apart(runtime));
        let directory = Arc::new(Directory::new(clients.collect(), metrics.clone()));
        let advertise = config.advertise.as_deref();
        tracing::info!(%address, advertise, name = config.name, "the router takes HTTP");
        let demands_credentials = config.demands_credentials();
        let names = Names::new(address, tls.is_some(), advertise.unwrap_or_default());
        Ok(Self {
            listener: Listener::new(listener, tls),
            address,
            limits: config.limits,
            workers,
            client,
            directory,
            metrics,
            render_metrics,
            events,
            access,
            demands_credentials,
            names,
        })
    }

    /// Where it listens; tells the port when it was bound to port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown`; then stops listening, finishes the requests in flight within their grace, and what transactions have left to
    /// do, and closes its connections to the stores.
    pub async fn serve(mut self, shutdown: CancellationToken) {
        let limits = &self.limits;
        let patience = Duration::from_millis(limits.access_stale_ms);
        let gate = Gate::new(
            self.demands_credentials,
            (!patience.is_zero()).then_some(patience),
        );
        let gate = Arc::new(gate.called(self.names));
        while let Some(Some(told)) = self.access.next().now_or_never() {
            gate.learn(told);
        }
        let sender = Sender::new(
            self.directory.clone(),
            self.metrics.clone(),
            Duration::from_millis(limits.attempt_timeout_ms),
            Duration::from_millis(limits.wave_wait_ms),
        );
        let last = sender.another();
        let front = Front::new(
            sender,
            self.directory.clone(),
            self.metrics,
            self.render_metrics,
            gate.clone(),
            bounds(limits),
            shutdown.clone(),
        );
        let fronts = (0..).map(|worker| front.of(worker));
        let workers = self.workers.runtimes().zip(fronts);
        let rules = tokio::spawn(gate.follow(self.access));
        let feed = tokio::spawn(map_feed::follow(self.events, self.directory));
        let (stopping, grace) = (shutdown.clone(), limits.shutdown_grace());
        let grace_ends = async move {
            stopping.cancelled().await;
            clock::now() + grace
        };
        let serving = listener::serve(self.listener, workers, manners(limits), shutdown);
        let ((), grace_ends) = tokio::join!(serving, grace_ends);
        // Their clients may have left, or have their answer: the keys that they hold are others' to wait for.
        let over = clock::timeout_at(grace_ends, last.transactions().are_over()).await;
        if over.is_err() {
            tracing::warn!("transactions that are not done are left to whoever meets their locks");
        }
        feed.abort();
        rules.abort();
        self.client.close();
        self.workers.end();
        tracing::info!("the router has stopped");
    }
}

fn bounds(limits: &Limits) -> Bounds {
    Bounds {
        read: ReadLimits {
            bytes: limits.max_value_bytes,
            idle: Duration::from_millis(limits.body_idle_timeout_ms),
            total: Duration::from_millis(limits.body_timeout_ms),
        },
        body_bytes: limits.max_body_bytes_in_flight,
        scans: limits.max_scans,
        watches: limits.max_watches,
        // Before an answer counts as one that nobody reads.
        pulse: SIGN_OF_LIFE.min(Duration::from_millis(limits.idle_timeout_ms) / 3),
        principal_connections: limits.max_connections_per_principal,
        idempotency_window_ms: limits.idempotency_window_ms,
    }
}

fn manners(limits: &Limits) -> Manners {
    Manners {
        max_connections: limits.max_connections,
        patience: Patience {
            idle: Duration::from_millis(limits.idle_timeout_ms),
            headers: Duration::from_millis(limits.header_timeout_ms),
            linger: LINGER,
        },
        grace: limits.shutdown_grace(),
    }
}
