//! End-to-end router tests: a complete router, driven over HTTP, in front of an in-memory mock
//! cluster. The mock has no locks and no change feeds, so the tests of cross-range transactions and
//! of watches run against real stores, in `tests/tests/cluster/router`.

pub(crate) mod access;
mod batches;
mod compat;
mod counters;
mod discovery;
mod exports;
mod faults;
mod grpc;
mod http2_streams;
mod http_protocol;
mod keys;
mod limits;
mod memory;
mod mock_cluster;
mod mock_history;
mod mock_operations;
mod range_map;
mod range_streams;
mod readiness;
mod revisions;
mod scans;
mod slow_readers;
mod strict_requests;
mod threads;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::access::{AccessRules, AccessUpdate};
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc;
use holdfast_common::rpc::{ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::types::role::Role;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::mock_cluster::{CLUSTER, MockCluster, MockState};
use crate::testing::http_client::{self, TestClient};
use crate::{Config, Limits, Router};

/// A router under test. Stops when dropped.
struct TestRouter {
    address: SocketAddr,
    /// Sends range map events in place of the placement driver.
    map_tx: mpsc::UnboundedSender<MapEvent>,
    /// Sends access rules in place of the placement driver.
    rules: mpsc::UnboundedSender<AccessUpdate>,
    shutdown: CancellationToken,
    _shutdown_guard: DropGuard,
    serving: JoinHandle<()>,
}

impl TestRouter {
    /// Starts a router with an empty range cache.
    async fn start_cold(limits: Limits) -> Self {
        Self::start_with_threads(1, limits).await
    }

    async fn start_with_threads(threads: usize, limits: Limits) -> Self {
        Self::launch(threads, limits, false).await
    }

    /// Starts a router that runs its readiness probe.
    async fn start_probing() -> Self {
        Self::launch(1, Limits::default(), true).await
    }

    async fn launch(threads: usize, limits: Limits, sends_own_requests: bool) -> Self {
        let (map_tx, mut events) = mpsc::unbounded_channel();
        let config = Config {
            placement: vec!["127.0.0.1:1".to_owned()],
            name: "router-1".to_owned(),
            advertise: Some("router:80".to_owned()),
            cors_origins: vec!["https://listed.example".to_owned()],
            limits,
            ..Config::new(([127, 0, 0, 1], 0).into())
        };
        let identity = PeerInfo::new(Role::Router, 0, "router-1");
        let client = rpc::Client::new(
            ClientConfig::default(),
            ClusterIdCell::known(CLUSTER),
            identity,
        );
        let events = futures::stream::poll_fn(move |context| events.poll_recv(context)).boxed();
        let (rules, mut rules_rx) = mpsc::unbounded_channel();
        rules
            .send(AccessUpdate::Rules(AccessRules::default()))
            .expect("receiver is open");
        let access = futures::stream::poll_fn(move |context| rules_rx.poll_recv(context)).boxed();
        let process =
            holdfast_common::process::Process::new(|_| Bytes::from_static(b"# metrics\n"));
        let placement = PlacementClient::new(config.placement.clone(), client.clone());
        let mut router = Router::bind_with(
            config,
            threads,
            process,
            (client, placement, None),
            (events, access),
        )
        .await
        .expect("start the router");
        router.sends_own_requests = sends_own_requests;
        let address = router.local_addr();
        let shutdown = CancellationToken::new();
        let serving = tokio::spawn(router.serve(shutdown.clone()));
        let _shutdown_guard = shutdown.clone().drop_guard();
        Self {
            address,
            map_tx,
            rules,
            shutdown,
            _shutdown_guard,
            serving,
        }
    }

    fn send_map(&self, event: MapEvent) {
        self.map_tx.send(event).expect("router is running");
    }

    async fn client(&self) -> TestClient {
        TestClient::connect(self.address).await
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.serving.await.expect("task should not panic");
    }
}

/// Starts a mock cluster, a router that has its range map, and a client.
async fn start() -> (MockCluster, TestRouter, TestClient) {
    start_with(Limits::default()).await
}

async fn start_with(limits: Limits) -> (MockCluster, TestRouter, TestClient) {
    let cluster = MockCluster::start().await;
    let router = TestRouter::start_cold(limits).await;
    router.send_map(cluster.map());
    let client = router.client().await;
    (cluster, router, client)
}

/// Starts a cluster split at the given keys, with a different leader for each range, and a router
/// that has its map.
async fn start_split_at(at: &[&str], limits: Limits) -> (MockCluster, TestRouter, TestClient) {
    let cluster = MockCluster::start().await;
    for (key, leader) in at.iter().zip(2..) {
        cluster.split(key, leader);
    }
    let router = TestRouter::start_cold(limits).await;
    router.send_map(cluster.map());
    let mut client = router.client().await;
    for path in ["/v1/kv/a", "/v1/kv/m", "/v1/kv/z"] {
        assert_eq!(client.get(path).await.status, 404);
    }
    (cluster, router, client)
}

/// Polls the cluster state until `predicate` holds.
async fn wait_until(cluster: &MockCluster, predicate: impl Fn(&MockState) -> bool) {
    let poll = async {
        while !predicate(&cluster.state.lock()) {
            tokio::task::yield_now().await;
        }
    };
    let result = clock::timeout(Duration::from_secs(30), poll).await;
    result.expect("condition should hold within 30 s");
}
