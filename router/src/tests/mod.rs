//! A whole router, spoken to over HTTP, in front of a cluster that exists in memory.

mod access;
mod batches;
mod compat;
mod cross_range_txn;
mod discovery;
mod embedded;
mod exports;
mod faults;
mod http2_streams;
mod http_client;
mod http_protocol;
mod keys;
mod limits;
mod mock_cluster;
mod mock_export_snapshot;
mod mock_feed;
mod mock_operations;
mod mock_txn;
mod parallel_locking;
mod range_map;
mod scans;
mod slow_readers;
mod strict_requests;
mod threads;
mod txn_faults;
mod watch_limits;
mod watches;
mod write_batching;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use holdfast_common::proto::access::{Rules, Told};
use holdfast_common::proto::placement::MapEvent;
use holdfast_common::rpc;
use holdfast_common::rpc::{ClientConfig, ClusterIdCell, PeerInfo, Role};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::http_client::Client;
use self::mock_cluster::{CLUSTER, Cluster};
use crate::{Config, Limits, Router};

/// A router under test. Dropped, it stops.
struct Running {
    address: SocketAddr,
    /// Stands for the placement driver.
    driver: mpsc::UnboundedSender<MapEvent>,
    /// By which it tells who may do what.
    rules: mpsc::UnboundedSender<Told>,
    shutdown: CancellationToken,
    _stopped_when_dropped: DropGuard,
    serving: JoinHandle<()>,
}

impl Running {
    /// A router that knows nothing yet.
    async fn cold(limits: Limits) -> Self {
        Self::on_threads(1, limits).await
    }

    async fn on_threads(threads: usize, limits: Limits) -> Self {
        let (driver, mut events) = mpsc::unbounded_channel();
        let config = Config {
            http: "127.0.0.1:0".parse().expect("an address"),
            placement: vec!["127.0.0.1:1".to_owned()],
            name: "router-1".to_owned(),
            advertise: Some("router:80".to_owned()),
            insecure: false,
            auth: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            limits,
        };
        let identity = PeerInfo::new(Role::Router, 0, "router-1");
        let client = rpc::Client::new(ClientConfig::default(), ClusterIdCell::known(CLUSTER), identity);
        let events = futures::stream::poll_fn(move |context| events.poll_recv(context)).boxed();
        let (rules, mut told) = mpsc::unbounded_channel();
        rules.send(Told::Rules(Rules::default())).expect("a receiver");
        let access = futures::stream::poll_fn(move |context| told.poll_recv(context)).boxed();
        let render = Arc::new(|| Bytes::from_static(b"# metrics\n"));
        let router = Router::bind_with(config, threads, render, (client, None), (events, access))
            .await
            .expect("a router");
        let (address, shutdown) = (router.local_addr(), CancellationToken::new());
        let serving = tokio::spawn(router.serve(shutdown.clone()));
        let _stopped_when_dropped = shutdown.clone().drop_guard();
        Self {
            address,
            driver,
            rules,
            shutdown,
            _stopped_when_dropped,
            serving,
        }
    }

    fn tell(&self, event: MapEvent) {
        self.driver.send(event).expect("the router listens");
    }

    async fn client(&self) -> Client {
        Client::connect(self.address).await
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.serving.await.expect("no panic");
    }
}

/// A cluster, a router that has its map, and a client of it.
async fn start() -> (Cluster, Running, Client) {
    start_with(Limits::default()).await
}

async fn start_with(limits: Limits) -> (Cluster, Running, Client) {
    let cluster = Cluster::start().await;
    let router = Running::cold(limits).await;
    router.tell(cluster.map());
    let client = router.client().await;
    (cluster, router, client)
}
