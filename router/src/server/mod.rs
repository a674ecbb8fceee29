//! Router startup and shutdown. All components are wired together here and stopped in reverse
//! order.

mod handler;
mod http2;
mod listener;
pub(crate) mod workers;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::tcp::TcpListener;
use holdfast_common::http::listener::Listener;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::process::Process;
use holdfast_common::proto::access::AccessUpdate;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::security::csrf::AllowedHosts;
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::role::Role;
use tokio_util::sync::CancellationToken;

use self::listener::ConnConfig;
use self::workers::Workers;
use crate::auth::authorizer::Authorizer;
use crate::config::{self, Config, Limits};
use crate::diagnostics::Diagnostics;
use crate::dispatch::sender::RequestSender;
use crate::lease;
use crate::membership::{self, Membership};
use crate::metrics::RouterMetrics;
use crate::probe;
use crate::request::Service;
use crate::routing::directory::RoutingTable;
use crate::routing::map_feed;
use crate::transport::timeout_io::ConnTimeouts;
use crate::txn::{self, TxnSender};

/// Maximum time spent reading and discarding data from a rejected client.
const LINGER: Duration = Duration::from_secs(2);

/// Router startup error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] config::ConfigError),
    /// The TLS certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The HTTP address cannot be bound.
    #[error("cannot bind HTTP address {address}: {source}")]
    Bind {
        /// Configured HTTP address.
        address: SocketAddr,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// The worker threads cannot be started.
    #[error("cannot start worker threads: {0}")]
    Threads(io::Error),
}

/// A router that has bound its port. It serves requests once [`Router::serve`] runs.
pub struct Router {
    listener: Listener,
    address: SocketAddr,
    limits: Limits,
    workers: Workers,
    client: Client,
    placement: PlacementClient,
    scheme: &'static str,
    registered_address: String,
    diagnostics: Diagnostics,
    routing: Arc<RoutingTable>,
    metrics: Arc<RouterMetrics>,
    process: Process,
    events: BoxStream<'static, MapEvent>,
    access: BoxStream<'static, AccessUpdate>,
    requires_auth: bool,
    names: AllowedHosts,
    /// True if the router probes the data path and polls for ended leases and rollbacks. Tests that
    /// count requests turn this off.
    pub(crate) sends_own_requests: bool,
}

impl Router {
    /// Binds the HTTP port and starts the workers. The caller's thread counts as one of `threads`.
    ///
    /// # Errors
    /// The configuration is invalid, the port cannot be bound, or the threads cannot be started.
    pub async fn bind(config: Config, threads: usize, process: Process) -> Result<Self, Error> {
        config.validate()?;

        // The name in the certificate overrides the configured one.
        let tls = load_tls(&config)?;
        let cert_name = tls.as_ref().map(|tls| tls.identity().name);
        let identity = PeerInfo::new(Role::Router, 0, cert_name.unwrap_or(config.name.clone()));
        let rpc_config = ClientConfig {
            tls: tls.clone(),
            ..ClientConfig::default()
        };
        let cluster = ClusterIdCell::default();
        let client = Client::new(rpc_config, cluster.clone(), identity);

        // No connection is opened until these streams are polled.
        let members = config.placement.clone();
        let placement = PlacementClient::new(members.clone(), client.clone());
        let (events, access) =
            map_feed::subscribe(placement.clone(), client.clone(), members, cluster);
        Self::bind_with(
            config,
            threads,
            process,
            (client, placement, tls),
            (events, access),
        )
        .await
    }

    /// Like [`Self::bind`], but derives the workers' RPC clients from `client` and reads map
    /// updates from `events`.
    pub(crate) async fn bind_with(
        config: Config,
        threads: usize,
        process: Process,
        (client, placement, tls): (Client, PlacementClient, Option<Tls>),
        (events, access): (
            BoxStream<'static, MapEvent>,
            BoxStream<'static, AccessUpdate>,
        ),
    ) -> Result<Self, Error> {
        let bind_error = |source| Error::Bind {
            address: config.http,
            source,
        };
        let listener = TcpListener::bind(config.http).await.map_err(bind_error)?;
        let address = listener.local_addr().map_err(bind_error)?;

        let metrics = Arc::new(RouterMetrics::register());
        let advertise = config.advertise.as_deref();
        let registered_address = membership::registered_address(address, advertise);
        let diagnostics = Diagnostics::start(&config, &registered_address)?;
        let workers = Workers::start(threads).map_err(Error::Threads)?;
        let clients = workers.runtimes().map(|runtime| client.on_runtime(runtime));
        let routing = Arc::new(RoutingTable::new(clients.collect(), metrics.clone()));
        tracing::info!(%address, advertise, name = config.name, "router listening for HTTP");

        let requires_auth = config.requires_auth();
        let names = AllowedHosts::new(address, tls.is_some(), advertise.unwrap_or_default());
        Ok(Self {
            scheme: if tls.is_some() { "https" } else { "http" },
            listener: Listener::public(listener, tls),
            address,
            limits: config.limits,
            workers,
            client,
            placement,
            registered_address,
            diagnostics,
            routing,
            metrics,
            process,
            events,
            access,
            requires_auth,
            names,
            sends_own_requests: true,
        })
    }

    /// Returns the listen address, including the assigned port if it was bound to port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown` is cancelled. Then stops accepting connections, lets in-flight
    /// requests and transactions finish within the grace period, and closes the connections to the
    /// stores.
    pub async fn serve(mut self, shutdown: CancellationToken) {
        let limits = &self.limits;
        let stale_after = Duration::from_millis(limits.access_stale_ms);
        let authorizer = Authorizer::new(
            self.requires_auth,
            (!stale_after.is_zero()).then_some(stale_after),
        );
        let authorizer = Arc::new(authorizer.with_allowed_hosts(self.names));
        while let Some(Some(update)) = self.access.next().now_or_never() {
            authorizer.apply_update(update);
        }

        let attempt_timeout = Duration::from_millis(limits.attempt_timeout_ms);
        let sender = RequestSender::new(
            self.routing.clone(),
            self.metrics.clone(),
            attempt_timeout,
            // A request should wait less for an abandoned lock than for an unresponsive store.
            txn::conflict_handler(attempt_timeout / 2),
        );
        let sender = TxnSender::new(sender);
        let background_sender = sender.clone();
        let membership = Arc::new(Membership::new(
            self.placement,
            self.routing.clone(),
            authorizer.clone(),
            shutdown.clone(),
            self.scheme,
            self.registered_address,
            self.diagnostics,
        ));
        let front = Service::new(
            sender,
            self.routing.clone(),
            self.metrics,
            self.process,
            authorizer.clone(),
            limits,
            membership.clone(),
        );
        let fronts = (0..).map(|worker| front.for_worker(worker));
        let workers = self.workers.runtimes().zip(fronts);

        let access_task = tokio::spawn(authorizer.follow_updates(self.access));
        let map_task = tokio::spawn(map_feed::apply_events(self.events, self.routing));
        let lease_task = self.sends_own_requests.then(|| {
            let sender = background_sender.clone();
            let cleanup = lease::clean_up_ended_leases(sender.clone());
            tokio::spawn(async move { tokio::join!(biased; cleanup, sender.detect_rollbacks()) })
        });
        let probe_task = self.sends_own_requests.then(|| {
            let (sender, result) = (background_sender.clone(), membership.data_path.clone());
            tokio::spawn(async move { probe::run(&sender, &result).await })
        });

        let (stopping, grace) = (shutdown.clone(), limits.shutdown_grace());
        let grace_deadline = async move {
            stopping.cancelled().await;
            if let Some(task) = lease_task {
                task.abort();
            }
            clock::now() + grace
        };
        let serving = listener::serve(self.listener, workers, conn_config(limits), shutdown);
        let registered = membership.run(&self.client, &background_sender);
        let ((), (), grace_deadline) = tokio::join!(serving, registered, grace_deadline);

        // Transactions may still hold locks after their clients have disconnected or received a
        // response, and those locks would block other requests.
        let drained =
            clock::timeout_at(grace_deadline, background_sender.manager.wait_idle()).await;
        if drained.is_err() {
            tracing::warn!(
                "grace period ended with unfinished transactions; their locks will be resolved on \
                 access"
            );
        }

        membership.diagnostics.shutdown().await;
        if let Some(task) = probe_task {
            task.abort();
        }
        map_task.abort();
        access_task.abort();
        self.client.close();
        self.workers.shutdown_and_join();
        tracing::info!("router stopped");
    }
}

/// Loads a router's certificates, if it has any.
///
/// # Errors
/// A file is unusable, or the certificate does not allow the role.
pub fn load_tls(config: &Config) -> Result<Option<Tls>, Error> {
    let tls = Tls::load_for_process(config.tls_files()?, Role::Router, None)?;
    let files = config.client_tls_files()?;
    Ok(tls.map(|tls| tls.with_client_files(files)).transpose()?)
}

fn conn_config(limits: &Limits) -> ConnConfig {
    ConnConfig {
        max_connections: limits.max_connections,
        timeouts: ConnTimeouts {
            idle: Duration::from_millis(limits.idle_timeout_ms),
            headers: Duration::from_millis(limits.header_timeout_ms),
            linger: LINGER,
        },
        grace: limits.shutdown_grace(),
    }
}
