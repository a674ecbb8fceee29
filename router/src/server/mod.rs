//! Router startup and shutdown. All components are wired together here and stopped in reverse
//! order.

mod handler;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{BoxStream, StreamExt};
use holdfast_common::env::clock;
use holdfast_common::env::tcp::TcpListener;
use holdfast_common::env::workers::Workers;
use holdfast_common::http::listener::Listener;
use holdfast_common::http::server::{self, PortLimits};
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::placement_client::revocations::RevocationSync;
use holdfast_common::process::Process;
use holdfast_common::proto::access::AccessUpdate;
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::security::csrf::AllowedHosts;
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use holdfast_common::tasks::Tasks;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{VersionCell, VersionError};
use tokio_util::sync::CancellationToken;

use crate::api::request::Service;
use crate::api::request::cors::Cors;
use crate::auth::authorizer::Authorizer;
use crate::cluster::diagnostics::Diagnostics;
use crate::cluster::dispatch::sender::RequestSender;
use crate::cluster::membership::{self, Membership};
use crate::cluster::probe;
use crate::cluster::routing::directory::RoutingTable;
use crate::cluster::routing::map_feed;
use crate::config::{self, Config, Limits};
use crate::data::lease;
use crate::data::txn::{self, TxnSender};
use crate::metrics::RouterMetrics;

/// An error that prevents a router from starting or makes it exit.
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
    /// This binary does not support the cluster's version.
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// A router that has bound its port. It serves requests once [`Router::serve`] runs.
pub struct Router {
    listener: Listener,
    address: SocketAddr,
    limits: Limits,
    workers: Workers,
    revocations: RevocationSync,
    client: Client,
    /// The shared request state. Each worker thread gets its own copy.
    service: Service,
    events: BoxStream<'static, MapEvent>,
    access: BoxStream<'static, AccessUpdate>,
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
        Self::bind_unchecked(config, threads, process).await
    }

    /// Like [`Self::bind`], but also accepts invalid limits, such as the short timeouts of tests.
    pub(crate) async fn bind_unchecked(
        config: Config,
        threads: usize,
        process: Process,
    ) -> Result<Self, Error> {
        // The name in the certificate overrides the configured one.
        let tls = load_tls(&config)?;
        let cert_name = tls.as_ref().map(|tls| tls.identity().name);
        let identity = PeerInfo::new(Role::Router, 0, cert_name.unwrap_or(config.name.clone()))
            .with_versions(VersionCell::new(config.versions));
        let rpc_config = ClientConfig {
            tls: tls.clone(),
            ..ClientConfig::default()
        };
        let cluster = ClusterIdCell::known(process.cluster.get());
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

    /// Like [`Self::bind`], but the caller supplies the connections. The workers' RPC clients are
    /// derived from `client`. `events` has the updates of the range map, and `access` those of the
    /// access rules.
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

        let metrics = Arc::new(RouterMetrics::new());
        let advertise = config.advertise.as_deref();
        let registered_address = membership::registered_address(address, advertise);
        let diagnostics = Diagnostics::start(&config, &registered_address)?;
        let workers = Workers::start(threads).map_err(Error::Threads)?;
        let clients = workers.runtimes().map(|runtime| client.on_runtime(runtime));
        let routing = Arc::new(RoutingTable::new(clients.collect(), metrics.clone()));
        tracing::info!(%address, advertise, name = config.name, "router listening for HTTP");

        let limits = &config.limits;
        let stale_after = Some(Duration::from_millis(limits.access_stale_ms));
        let stale_after = stale_after.filter(|it| !it.is_zero());
        let hosts = AllowedHosts::new(address, tls.is_some(), advertise.unwrap_or_default());
        let authorizer = Authorizer::new(config.requires_auth(), stale_after);
        let membership = Membership::new(
            placement,
            routing.clone(),
            Arc::new(authorizer.with_allowed_hosts(hosts)),
            if tls.is_some() { "https" } else { "http" },
            registered_address,
            diagnostics,
        );

        // A request should wait less for an abandoned lock than for an unresponsive store.
        let attempt_timeout = Duration::from_millis(limits.attempt_timeout_ms);
        let on_lock_conflict = txn::conflict_handler(attempt_timeout / 2);
        let sender = RequestSender::new(routing, metrics, attempt_timeout, on_lock_conflict);
        let service = Service {
            requires_certificate: config.client_ca.is_some() && !config.client_cert_optional,
            cors: Cors::new(&config.cors_origins),
            ..Service::new(TxnSender::new(sender), process, limits, membership.into())
        };

        // The access rules also list the revoked certificates. Pass those to the TLS layer before
        // the authorizer sees the rules. It admits no request until it has rules, so none is
        // admitted before the revocations apply.
        let verifier = tls.clone();
        let access = access.inspect(move |update| {
            if let (AccessUpdate::Rules(rules), Some(tls)) = (update, &verifier) {
                tls.revoke(&rules.revoked);
            }
        });
        Ok(Self {
            service,
            revocations: RevocationSync::open(tls.clone(), None),
            listener: Listener::public(listener, tls),
            address,
            limits: config.limits,
            workers,
            client,
            events,
            access: access.boxed(),
            sends_own_requests: true,
        })
    }

    /// Returns the listen address, including the assigned port if it was bound to port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Like [`Self::serve`], but also stops if the placement driver refuses this binary.
    pub(crate) async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        let versions = self.client.versions().clone();
        let stop = shutdown.child_token();
        let refusal = async {
            let refusal = stop.run_until_cancelled(versions.refused()).await;
            stop.cancel();
            refusal
        };
        let ((), refusal) = tokio::join!(self.serve(stop.clone()), refusal);
        refusal.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Serves until `shutdown` is cancelled. Then stops accepting connections, lets in-flight
    /// requests and transactions finish within the grace period, and closes the connections to the
    /// stores.
    pub async fn serve(mut self, shutdown: CancellationToken) {
        let service = &self.service;
        let limits = &self.limits;
        let sender = &service.sender;
        let membership = &service.membership;
        let authorizer = service.authorizer.clone();

        // Apply the access rules that have already arrived, before the first request.
        while let Some(Some(update)) = self.access.next().now_or_never() {
            authorizer.apply_update(update);
        }

        // `tasks` keep running while in-flight requests finish. `until_shutdown` are stopped as
        // soon as the shutdown begins.
        let mut tasks = Tasks::<Infallible>::default();
        let mut until_shutdown = Tasks::<Infallible>::default();
        tasks.spawn(authorizer.follow_updates(self.access));
        let authorizer = service.authorizer.clone();
        tasks.spawn(async move { authorizer.usage.run().await });
        tasks.spawn(map_feed::apply_events(self.events, sender.routing.clone()));
        let placement = membership.placement.clone();
        let authorizer = service.authorizer.clone();
        tasks.spawn(async move {
            // Wait for the first access rules, of any version. The cluster ID is known by then.
            authorizer.wait_for_version(0).await;
            self.revocations.run(&placement).await
        });
        if self.sends_own_requests {
            let detector = sender.clone();
            let prober = sender.clone();
            let result = membership.data_path.clone();
            until_shutdown.spawn(membership.clone().report_stats(service.process.clone()));
            until_shutdown.spawn(lease::clean_up_ended_leases(sender.clone()));
            until_shutdown.spawn(async move { detector.detect_rollbacks().await });
            tasks.spawn(async move { probe::run(&prober, &result).await });
        }

        // Serve until the shutdown, which starts the grace period.
        let grace_deadline = async move {
            shutdown.cancelled().await;
            membership.shutdown.cancel();
            drop(until_shutdown);
            clock::now() + limits.shutdown_grace()
        };
        let port_limits = PortLimits {
            max_connections: limits.max_connections,
            idle_timeout: Duration::from_millis(limits.idle_timeout_ms),
            header_timeout: Duration::from_millis(limits.header_timeout_ms),
            shutdown_grace: limits.shutdown_grace(),
        };
        let service_for = |worker| service.for_worker(worker);
        let serving = server::serve(
            self.listener,
            &self.workers,
            service_for,
            port_limits,
            &service.shutdown,
        );
        let registered = membership.run(&self.client, sender);
        let ((), (), grace_deadline) = tokio::join!(serving, registered, grace_deadline);

        // Transactions may still hold locks after their clients have disconnected or received a
        // response, and those locks would block other requests.
        let drained = clock::timeout_at(grace_deadline, sender.manager.wait_idle()).await;
        if drained.is_err() {
            tracing::warn!(
                "grace period ended with unfinished transactions; their locks will be resolved on \
                 access"
            );
        }

        membership.diagnostics.shutdown().await;
        tasks.stop().await;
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
