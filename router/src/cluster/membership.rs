//! The router as a member of its cluster: readiness, heartbeats and deregistration.
//!
//! The first heartbeat registers the router with the placement driver. From then on, the cluster is
//! not healthy without this router, until it deregisters or an administrator removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::placement_client::{Error, PlacementClient};
use holdfast_common::process::Process;
use holdfast_common::proto::router::{ClusterSummary, HEARTBEAT_INTERVAL, RouterHeartbeat};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, Lane};
use holdfast_common::security::acl::hash_token;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Span;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::auth::authorizer::Authorizer;
use crate::cluster::diagnostics::Diagnostics;
use crate::cluster::dispatch::sender::RequestSender;
use crate::cluster::probe::DataPath;
use crate::cluster::routing::directory::RoutingTable;

/// The etcd version that the router reports for its API, its cluster and its storage. It has no
/// suffix to identify Holdfast, because Patroni, an etcd client, cannot parse one.
pub(crate) const ETCD_VERSION: &str = "3.7.0";

/// Heartbeat interval while the router is not ready. It is short, so that the placement driver
/// learns quickly when the router becomes ready.
const NOT_READY_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of a heartbeat, of a store probe and of the deregistration.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Number of consecutive failed probes after which a store is unreachable.
const MAX_FAILED_PROBES: u32 = 3;

/// The router's readiness and its link to the placement driver.
pub(crate) struct Membership {
    /// Client of the placement driver.
    pub(crate) placement: PlacementClient,
    /// Cancelled when the router begins to shut down.
    pub(crate) shutdown: CancellationToken,
    /// URL scheme of the routers: `http` or `https`.
    pub(crate) scheme: &'static str,
    /// Traces and the log of slow requests. Heartbeats send the slow requests to the placement
    /// driver.
    pub(crate) diagnostics: Diagnostics,
    /// The result of the readiness probe, which keeps sending requests to the sequencer and to a
    /// range as a client would.
    pub(crate) data_path: watch::Sender<DataPath>,
    /// The address under which the router registers.
    address: String,
    /// The latest heartbeat response. Until there is one, it lists only this router.
    summary: Mutex<Arc<ClusterSummary>>,
    member_id: AtomicU64,
    routing: Arc<RoutingTable>,
    pub(crate) authorizer: Arc<Authorizer>,
    /// Consecutive failed probes of each store that holds replicas.
    failed_probes: Mutex<BTreeMap<StoreId, u32>>,
}

impl Membership {
    /// Creates the state of a router that has not registered yet.
    pub(crate) fn new(
        placement: PlacementClient,
        routing: Arc<RoutingTable>,
        authorizer: Arc<Authorizer>,
        scheme: &'static str,
        address: String,
        diagnostics: Diagnostics,
    ) -> Self {
        Self {
            diagnostics,
            data_path: watch::Sender::default(),
            scheme,
            member_id: member_id(&address).into(),
            summary: Mutex::new(Arc::new(ClusterSummary {
                address: address.clone(),
                routers: vec![address.clone()],
                ..ClusterSummary::default()
            })),
            address,
            placement,
            shutdown: CancellationToken::new(),
            routing,
            authorizer,
            failed_probes: Mutex::default(),
        }
    }

    /// Keeps reporting the process's statistics if the router runs on its own. In a server, the
    /// store reports them for the whole process.
    pub(crate) async fn report_stats(self: Arc<Self>, process: Process) {
        if !process.is_server() {
            let address = Some(self.address.as_str());
            self.placement.report_stats(&process, address).await;
        }
    }

    /// Returns this router's etcd member ID.
    pub(crate) fn member_id(&self) -> u64 {
        self.member_id.load(Ordering::Relaxed)
    }

    /// Returns the placement driver's latest summary of the cluster.
    pub(crate) fn summary(&self) -> Arc<ClusterSummary> {
        self.summary.lock().clone()
    }

    /// Returns true if the router listens on all interfaces and advertises no address.
    pub(crate) fn has_wildcard_address(&self) -> bool {
        let address = self.address.parse::<SocketAddr>();
        address.is_ok_and(|address| address.ip().is_unspecified())
    }

    /// Returns true if the readiness probe shows that requests fail.
    pub(crate) fn is_probe_failing(&self) -> bool {
        self.data_path.borrow().is_failing()
    }

    /// Returns the reason why clients should not use this router, if there is one.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        let probed = || self.data_path.borrow().not_ready_reason();
        self.rejection_reason()
            .or_else(|| probed().map(str::to_owned))
    }

    /// Returns true until the router has received the range map and the access rules.
    pub(crate) fn is_starting(&self) -> bool {
        !self.authorizer.is_ready() || !self.routing.is_ready()
    }

    /// Returns true once a heartbeat has returned the cluster version. Until then, the router
    /// assumes the oldest one that it supports.
    pub(crate) fn knows_cluster_version(&self) -> bool {
        self.placement.versions().state().is_some()
    }

    /// Returns the reason why requests fail before the router sends them to a store, if they do.
    pub(crate) fn rejection_reason(&self) -> Option<String> {
        let reason = if self.shutdown.is_cancelled() {
            "the router is shutting down"
        } else if !self.routing.is_ready() {
            "the router has no range map yet: check that the placement driver is running"
        } else {
            return self.authorizer.fresh_table().err().map(|it| it.to_string());
        };
        Some(reason.to_owned())
    }

    /// Keeps the router registered until shutdown, and then deregisters it.
    pub(crate) async fn run(&self, client: &Client, sender: &RequestSender) {
        let incarnation = clock::random_id();
        let mut is_registered = false;
        let heartbeats = self.send_heartbeats(incarnation, &mut is_registered);
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => {}
            never = heartbeats => match never {},
            never = self.update_gauges(sender) => match never {},
            never = self.placement.report_broken_links(&self.address) => match never {},
            never = self.probe_stores(client, sender) => match never {},
        }
        // Deregister even if no heartbeat has succeeded, because the first may still be in flight.
        // The timeout is then short, since the placement driver may be unreachable.
        let timeout = if is_registered {
            CALL_TIMEOUT
        } else {
            NOT_READY_INTERVAL
        };
        let call = self.placement.call::<_, ()>(
            method::PLACEMENT_ROUTER_STOPPING,
            &incarnation,
            clock::now() + timeout,
        );
        if let Err(error) = call.await
            && is_registered
        {
            tracing::warn!(%error, "failed to deregister: the cluster will report this router as \
                down until it starts again");
        }
    }

    /// Keeps exporting the router's readiness and the number of ranges in which it reaches no
    /// quorum. Alerts on these metrics work even while the placement driver has no leader.
    async fn update_gauges(&self, sender: &RequestSender) -> Infallible {
        let metrics = &sender.metrics;
        loop {
            let ranges = self
                .routing
                .ranges_without_quorum(&self.unreachable_stores());
            metrics.unreachable_ranges.set(ranges as f64);
            metrics
                .ready
                .set(u8::from(self.not_ready_reason().is_none()));
            clock::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Sends heartbeats forever, and sets `is_registered` once one has succeeded.
    async fn send_heartbeats(&self, incarnation: u64, is_registered: &mut bool) -> Infallible {
        loop {
            let heartbeat = RouterHeartbeat {
                address: self.address.clone(),
                incarnation,
                not_ready: self.not_ready_reason(),
                access_version: self.authorizer.version(),
                unreachable_stores: self.unreachable_stores(),
                slow_requests: self.diagnostics.slow_log.flush(),
                versions: self.placement.versions().report(),
            };

            let deadline = clock::now() + CALL_TIMEOUT;
            let call =
                self.placement
                    .call(method::PLACEMENT_ROUTER_HEARTBEAT, &heartbeat, deadline);
            let result = call.await.map(|summary: ClusterSummary| {
                // A store syncs a new cluster version to disk before it uses it. A router has no
                // data directory, so it adopts a supported version at once.
                let versions = self.placement.versions();
                match versions.supported().check(summary.version) {
                    Ok(()) => versions.raise(summary.version),
                    Err(_) => versions.learn(summary.version),
                }
                self.member_id
                    .store(member_id(&summary.address), Ordering::Relaxed);
                *self.summary.lock() = Arc::new(summary);
            });
            *is_registered |= result.is_ok();

            let delay = match result {
                // The response has raised the cluster version. Finalizing an upgrade waits until
                // the routers report the new version, so report it at once.
                Ok(()) if heartbeat.versions.synced != self.placement.versions().state() => {
                    Duration::ZERO
                }
                Ok(()) if heartbeat.not_ready.is_none() => HEARTBEAT_INTERVAL,
                Ok(()) | Err(Error::DeadlineExceeded { .. }) => NOT_READY_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "the placement driver rejected a heartbeat");
                    HEARTBEAT_INTERVAL
                }
            };
            // After a change of the access rules, the placement driver delays its response until
            // the routers report the new rules. So end the wait as soon as they arrive.
            let changed = self
                .authorizer
                .wait_for_version(heartbeat.access_version + 1);
            let _ = clock::timeout(delay, changed).await;
        }
    }

    fn unreachable_stores(&self) -> BTreeSet<StoreId> {
        let failed_probes = self.failed_probes.lock();
        let unreachable = failed_probes
            .iter()
            .filter(|(_, count)| **count >= MAX_FAILED_PROBES);
        unreachable.map(|(store, _)| *store).collect()
    }

    /// Probes the stores periodically, to find the unreachable ones. Failed client requests are not
    /// enough for that, because a store that leads no range receives none. The probes also measure
    /// the round-trip times, by which reads choose the nearest replica.
    ///
    /// A store cannot delete an expired key while a transaction has it locked, so its response
    /// lists such locks. The router resolves them here, because there may never be a client request
    /// that conflicts with them.
    async fn probe_stores(&self, client: &Client, sender: &RequestSender) -> Infallible {
        loop {
            clock::sleep(HEARTBEAT_INTERVAL).await;
            let stores = self.routing.stores_in(&Span::everything());
            self.failed_probes
                .lock()
                .retain(|store, _| stores.contains_key(store));
            let probes = stores.into_iter().map(|(store, connections)| async move {
                let address = connections.address();
                self.failed_probes.lock().entry(store).or_default();
                let body = proto::encode(&store);
                let started = clock::now();
                let deadline = started + CALL_TIMEOUT;
                let result = client
                    .call(address, Lane::Fast, method::STORE_PROBE, body, deadline)
                    .await;
                if result.is_ok() {
                    connections.record_round_trip(started.elapsed());
                }
                let locks = result
                    .as_ref()
                    .ok()
                    .and_then(|body| proto::decode::<Vec<LockInfo>>(body).ok());
                for lock in locks.iter().flatten() {
                    sender.report_lock(lock);
                }
                if let Some(count) = self.failed_probes.lock().get_mut(&store) {
                    *count = result.map_or(count.saturating_add(1), |_| 0);
                }
            });
            join_all(probes).await;
        }
    }
}

/// Returns the etcd member ID of the router that is registered at `address`.
pub(crate) fn member_id(address: &str) -> u64 {
    let digest = hash_token(address);
    u64::from_be_bytes(std::array::from_fn(|index| digest[index]))
}

/// Returns the address under which a router registers: `advertise` if it is set, and otherwise
/// `listen`.
///
/// If the router listens on loopback, `advertise` can only name a proxy, which several routers may
/// share. It does not identify this router then, and is ignored.
pub(crate) fn registered_address(listen: SocketAddr, advertise: Option<&str>) -> String {
    let has_port = |address: &str| {
        let parts = address.rsplit_once(':');
        parts.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    match advertise.filter(|_| !listen.ip().is_loopback()) {
        Some(address) if has_port(address) => address.to_owned(),
        Some(host) => format!("{host}:{}", listen.port()),
        None => listen.to_string(),
    }
}
