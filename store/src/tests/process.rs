//! Tests of a complete store, started from its configuration, against a mock placement driver.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::placement_client::{self, PlacementClient};
use holdfast_common::proto::kv::{
    self, Condition, Mutation, TargetRange, WriteOutcome, WriteRequest,
};
use holdfast_common::proto::placement::{
    Error as PlacementError, MapEvent, MapVersion, RegisterRequest, RegisterResponse, Step,
    StoreHeartbeat, StoreHeartbeatResponse, StoreRoute,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{
    Client, ClientConfig, ClusterIdCell, ErrorCode, Lane, PeerInfo, Reply, Request, Server,
    ServerConfig, Service, StreamReply,
};
use holdfast_common::testing::port::ReservedPort;
use holdfast_common::types::ids::{ClusterId, LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{SupportedVersions, VersionState};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::await_dir_released;
use crate::placement::heartbeat::Heartbeater;
use crate::server::node::Store;
use crate::{Config, Error, run};

const TIMEOUT: Duration = Duration::from_secs(30);
const CLUSTER: ClusterId = ClusterId(7);
const FIRST: Step = Step::CreateFirst {
    range: RangeId(1),
    replica: ReplicaId(101),
};
const SYSTEM: Step = Step::CreateSystem {
    range: RangeId(3),
    replica: ReplicaId(301),
};

/// Mock placement driver that knows one store.
#[derive(Default)]
struct MockPlacement {
    /// If set, a registration fails because its name is taken.
    rejects: AtomicBool,
    has_removed: AtomicBool,
    has_lost_state: AtomicBool,
    registrations: Mutex<Vec<RegisterRequest>>,
    heartbeats: Mutex<Vec<StoreHeartbeat>>,
    /// Steps to return in the next heartbeat response.
    steps: Mutex<Vec<Step>>,
    watchers: Mutex<Vec<StreamReply>>,
}

impl MockPlacement {
    /// Returns the error to send if the store was removed or the mock has lost its state.
    fn rejection(&self) -> Option<PlacementError> {
        if self.has_removed.load(Ordering::Relaxed) {
            return Some(PlacementError::UnknownStore(StoreId(1)));
        }
        let has_lost_state = self.has_lost_state.load(Ordering::Relaxed);
        has_lost_state.then_some(PlacementError::StateLost(StoreId(1)))
    }
}

impl Service for MockPlacement {
    fn call(&self, request: Request, reply: Reply) {
        match request.method {
            method::PLACEMENT_REGISTER => {
                let registration: RegisterRequest = proto::decode(&request.body).unwrap();
                let name_taken = PlacementError::NameTaken {
                    name: registration.name.clone(),
                    store: StoreId(9),
                };
                self.registrations.lock().push(registration);
                let registered = RegisterResponse {
                    version: VersionState::at(SupportedVersions::BINARY.oldest),
                    cluster: CLUSTER,
                    store: StoreId(1),
                };
                let response = if self.rejects.load(Ordering::Relaxed) {
                    Err(name_taken)
                } else {
                    self.rejection().map_or(Ok(registered), Err)
                };
                reply.send(proto::encode(&response));
            }
            method::PLACEMENT_HEARTBEAT => {
                self.heartbeats
                    .lock()
                    .push(proto::decode(&request.body).unwrap());
                let steps = std::mem::take(&mut *self.steps.lock());
                let response = StoreHeartbeatResponse {
                    version: VersionState::at(SupportedVersions::BINARY.oldest),
                    is_behind_relays: false,
                    auth_required: Some(false),
                    needs_full: false,
                    interval_ms: 50,
                    steps,
                    sample_threshold: u64::MAX,
                    move_bytes_per_second: 64 << 20,
                    history_retention_seconds: 600,
                    history_retention_bytes: 512 << 20,
                    ids: Default::default(),
                };
                reply.send(proto::encode(&self.rejection().map_or(Ok(response), Err)));
            }

            method::PLACEMENT_HAS_CAUGHT_UP => {
                reply.send(proto::encode(&Ok::<_, PlacementError>(true)));
            }
            method::PLACEMENT_WATCH_MAP => {
                let mut stream = reply.into_stream();
                let event = MapEvent {
                    version: MapVersion {
                        stream: 1,
                        number: 1,
                    },
                    full: true,
                    ranges: Vec::new(),
                    removed_ranges: Vec::new(),
                    stores: vec![StoreRoute {
                        id: StoreId(1),
                        name: Some(String::new()),
                        rpc_address: "127.0.0.1:1".to_owned(),
                    }],
                };
                stream
                    .try_send(proto::encode(&Ok::<_, PlacementError>(event)))
                    .unwrap();
                self.watchers.lock().push(stream);
            }
            _ => reply.fail(ErrorCode::UnknownMethod, "not implemented by the mock"),
        }
    }
}

/// RPC server for a [`MockPlacement`].
struct MockPlacementServer {
    mock: Arc<MockPlacement>,
    address: String,
    shutdown: CancellationToken,
    server: JoinHandle<()>,
}

impl MockPlacementServer {
    async fn start() -> Self {
        let mock = Arc::new(MockPlacement::default());
        let identity = PeerInfo::new(Role::Placement, 1, "placement-1");
        let config = ServerConfig::new(identity, ClusterIdCell::known(CLUSTER));
        let config = ServerConfig {
            accept_unknown_cluster: true,
            shutdown_grace: Duration::ZERO,
            ..config
        };
        let server = Server::bind("127.0.0.1:0", config, mock.clone())
            .await
            .unwrap();
        let address = server.local_addr().unwrap().to_string();
        let shutdown = CancellationToken::new();
        let server = tokio::spawn(server.serve(shutdown.clone()));
        Self {
            mock,
            address,
            shutdown,
            server,
        }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.server.await.unwrap();
    }
}

/// A store running in a background task.
struct RunningStore {
    config: Config,
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), Error>>,
}

impl RunningStore {
    fn start(dir: &Path, placement: &str) -> Self {
        Self::start_with(config(dir, placement))
    }

    /// Starts a store, has it create the first range, and waits until it is the leader.
    async fn start_as_leader(dir: &Path, placement_server: &MockPlacementServer) -> Self {
        placement_server.mock.steps.lock().extend([FIRST, SYSTEM]);
        let store = Self::start(dir, &placement_server.address);
        store.await_ready().await;
        store.await_leader().await;
        store
    }

    fn start_with(config: Config) -> Self {
        let shutdown = CancellationToken::new();
        let process = holdfast_common::process::Process::new(|_| Bytes::from_static(b"metrics"));
        let task = tokio::spawn(run(config.clone(), process, shutdown.clone()));
        Self {
            config,
            shutdown,
            task,
        }
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
        await_dir_released(&self.config.data_dir).await;
    }

    /// Sends a GET request and returns the status and body.
    async fn get(&self, path: &str) -> Option<(u16, String)> {
        self.get_with_host("localhost", path).await
    }

    /// Like [`get`](Self::get), with the given Host header.
    async fn get_with_host(&self, host: &str, path: &str) -> Option<(u16, String)> {
        let mut socket = TcpStream::connect(&self.config.http).await.ok()?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    async fn ranges(&self) -> Option<Vec<Value>> {
        let (_, body) = self.get("/debug/ranges").await?;
        serde_json::from_str::<Value>(&body).ok()?["items"]
            .as_array()
            .cloned()
    }

    async fn await_ready(&self) {
        eventually("readiness", || async {
            (self.get("/ready").await?.0 == 200).then_some(())
        })
        .await;
    }

    async fn await_leader(&self) {
        eventually(
            "leaders of the first range and the system range",
            || async {
                let ranges = self.ranges().await?;
                let leaders = ranges.iter().filter(|range| range["is_leader"] == true);
                (leaders.count() == 2).then_some(())
            },
        )
        .await;
    }

    async fn put(&self, sequence: u64, name: &str, value: &str) {
        let cluster = ClusterIdCell::known(CLUSTER);
        let client = Client::new(
            ClientConfig::default(),
            cluster,
            PeerInfo::new(Role::Router, 0, "test"),
        );
        let request = WriteRequest {
            target: TargetRange {
                range: RangeId(1),
                bounds: 1,
            },
            session: SessionId(1),
            sequence,
            finished_below: 0,
            origin: Default::default(),
            known_revision: None,
            key: Key::new(name.to_owned()).unwrap(),
            condition: Condition::None,
            mutation: Mutation::Put {
                value: Bytes::copy_from_slice(value.as_bytes()),
                ttl_ms: 0,
                lease: LeaseId::NONE,
            },
        };
        let body = proto::encode(&request);
        let deadline = clock::now() + TIMEOUT;
        let response = client
            .call(
                &self.config.rpc,
                Lane::Fast,
                method::KV_WRITE,
                body,
                deadline,
            )
            .await
            .unwrap();
        proto::timing::decode::<Result<WriteOutcome, kv::Error>>(&response)
            .unwrap()
            .0
            .unwrap();
    }
}

/// Returns an address that stays reserved while these tests run.
fn free_address() -> String {
    Box::leak(Box::new(ReservedPort::new().unwrap())).address()
}

fn config(dir: &Path, placement: &str) -> Config {
    Config {
        name: "store-1".to_owned(),
        data_dir: dir.to_owned(),
        http: free_address(),
        rpc: free_address(),
        placement: vec![placement.to_owned()],
        disk_reserve_bytes: 1,
        shutdown_grace_ms: 200,
        ..Config::default()
    }
}

async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> T {
    let poll = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            clock::sleep(Duration::from_millis(10)).await;
        }
    };
    clock::timeout(TIMEOUT, poll)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

#[tokio::test]
async fn store_registers_and_survives_placement_outage() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let store = RunningStore::start_as_leader(dir.path(), &placement_server).await;
    store.put(1, "a", "1").await;
    let registration = placement_server.mock.registrations.lock()[0].clone();
    assert_eq!(
        (registration.name.as_str(), registration.identity),
        ("store-1", None)
    );
    eventually("a leader report", || async {
        let heartbeats = placement_server.mock.heartbeats.lock();
        // Earlier heartbeats may describe the range before the write.
        let mut leading = heartbeats
            .iter()
            .flat_map(|heartbeat| &heartbeat.replicas)
            .filter_map(|report| report.leader_stats.as_ref());
        leading.any(|leading| leading.keys == 1).then_some(())
    })
    .await;
    assert_eq!(
        store.get("/metrics").await,
        Some((200, "metrics".to_owned()))
    );
    let (status, body) = store
        .get_with_host("example.com", "/debug/ranges")
        .await
        .unwrap();
    assert!(status == 403 && body.contains("advertise_http"), "{body}");
    assert_eq!(
        store.get("/health").await.map(|(status, _)| status),
        Some(200)
    );
    store.stop().await;

    // Restart the store while the placement driver is down. It must still serve its ranges. It now
    // advertises the host name that it rejected above, and so accepts it.
    let address = placement_server.address.clone();
    placement_server.stop().await;
    let store = RunningStore::start_with(Config {
        advertise_http: Some("example.com:1".into()),
        ..config(dir.path(), &address)
    });
    store.await_ready().await;
    store.await_leader().await;
    store.put(2, "b", "2").await;
    let response = store.get_with_host("example.com", "/debug/ranges").await;
    assert_eq!(response.unwrap().0, 200);
    store.stop().await;
}

#[tokio::test]
async fn restarted_store_registers_with_its_ids() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let store = RunningStore::start(dir.path(), &placement_server.address);
    store.await_ready().await;
    store.stop().await;
    let store = RunningStore::start(dir.path(), &placement_server.address);
    eventually("the second registration", || async {
        let registrations = placement_server.mock.registrations.lock();
        let second = registrations.get(1)?;
        assert_eq!(second.identity, Some((CLUSTER, StoreId(1))));
        assert_eq!(second.directory_id, registrations[0].directory_id);
        Some(())
    })
    .await;
    store.stop().await;
    placement_server.stop().await;
}

#[tokio::test]
async fn rejected_store_exits_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    placement_server.mock.rejects.store(true, Ordering::Relaxed);
    let store = RunningStore::start(dir.path(), &placement_server.address);
    let result = clock::timeout(TIMEOUT, store.task).await.unwrap().unwrap();
    assert!(
        matches!(
            result,
            Err(Error::Rejected(placement_client::Error::Rejected(
                PlacementError::NameTaken { .. }
            )))
        ),
        "{result:?}"
    );
    placement_server.stop().await;
}

#[tokio::test]
async fn removed_store_is_unhealthy_and_stops_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let store = RunningStore::start_as_leader(dir.path(), &placement_server).await;
    placement_server
        .mock
        .has_removed
        .store(true, Ordering::Relaxed);
    eventually("the health check to fail", || async {
        let (status, body) = store.get("/health").await?;
        (status == 503 && body.contains("can be stopped")).then_some(())
    })
    .await;
    let (status, body) = store.get("/ready").await.unwrap();
    assert!(status == 503 && body.contains("removed"), "{body}");
    eventually("the replicas to stop", || async {
        store.ranges().await?.is_empty().then_some(())
    })
    .await;
    store.stop().await;
    placement_server.stop().await;
}

/// A placement driver that has lost its state does not know the store. That must not be taken for a
/// removal, because the stores may hold the only remaining copy of the data.
#[tokio::test]
async fn store_keeps_serving_after_placement_state_loss() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let store = RunningStore::start_as_leader(dir.path(), &placement_server).await;
    placement_server
        .mock
        .has_lost_state
        .store(true, Ordering::Relaxed);
    let heartbeats = || placement_server.mock.heartbeats.lock().len();
    let before = heartbeats();
    // The store has processed the first response by the time it sends the second heartbeat.
    eventually("two rejected heartbeats", || async {
        (heartbeats() >= before + 2).then_some(())
    })
    .await;
    assert_eq!(
        store.get("/health").await.map(|(status, _)| status),
        Some(200)
    );
    store.put(1, "a", "1").await;
    store.stop().await;

    let registrations = || placement_server.mock.registrations.lock().len();
    let before = registrations();
    let store = RunningStore::start(dir.path(), &placement_server.address);
    eventually("a rejected registration", || async {
        (registrations() > before).then_some(())
    })
    .await;
    store.await_leader().await;
    store.put(2, "b", "2").await;
    store.stop().await;
    placement_server.stop().await;
}

#[tokio::test]
async fn unrelated_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("photo.jpg"), "not a store's").unwrap();
    let result = RunningStore::start(dir.path(), "127.0.0.1:1")
        .task
        .await
        .unwrap();
    assert!(matches!(result, Err(Error::Identity(_))), "{result:?}");
}

#[tokio::test]
async fn store_waiting_for_placement_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let store = RunningStore::start(dir.path(), "127.0.0.1:1");
    eventually("health", || async {
        (store.get("/health").await?.0 == 200).then_some(())
    })
    .await;
    assert_eq!(
        store.get("/ready").await.map(|(status, _)| status),
        Some(503)
    );
    store.stop().await;
}

/// Starts a store and returns it with a heartbeater that the test drives manually.
async fn store_with_heartbeater(
    dir: &Path,
    placement_server: &MockPlacementServer,
) -> (Store, Heartbeater) {
    let cluster = ClusterIdCell::known(CLUSTER);
    let identity = PeerInfo::new(Role::Store, 1, "store-1");
    let client = Client::new(ClientConfig::default(), cluster.clone(), identity);
    let placement = PlacementClient::new(vec![placement_server.address.clone()], client.clone());
    let config = config(dir, &placement_server.address);
    let registration = RegisterRequest {
        name: config.name.clone(),
        identity: Some((CLUSTER, StoreId(1))),
        directory_id: 1,
        rpc_address: config.rpc.clone(),
        http_address: config.http.clone(),
        labels: config.labels.clone(),
    };
    let started = Store::start(
        &config,
        dir,
        StoreId(1),
        cluster,
        (client, None),
        Default::default(),
    )
    .await;
    let store = started.unwrap();
    let heartbeater = Heartbeater::new(
        store.host.clone(),
        placement,
        registration,
        Default::default(),
    );
    (store, heartbeater)
}

/// A store whose log is stalled cannot write for its replicas. It must stop its heartbeats, so that
/// the placement driver counts it as down and replaces them.
#[tokio::test]
async fn heartbeats_pause_while_log_is_stalled() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let (store, mut heartbeater) = store_with_heartbeater(dir.path(), &placement_server).await;
    let log = store.log.stall_monitor();
    let heartbeats = || placement_server.mock.heartbeats.lock().len();
    // Simulate a log write that has been running for a minute.
    let since = clock::now() - Duration::from_secs(60);
    log.begin(since, since);
    heartbeater.heartbeat().await;
    assert_eq!(heartbeats(), 0);
    log.end();
    heartbeater.heartbeat().await;
    assert_eq!(heartbeats(), 1);
    drop(heartbeater);
    store.stop().await;
    placement_server.stop().await;
}

#[tokio::test]
async fn slow_disk_and_its_recovery_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let placement_server = MockPlacementServer::start().await;
    let (store, mut heartbeater) = store_with_heartbeater(dir.path(), &placement_server).await;
    let log = store.log.stall_monitor();
    let heartbeats = &placement_server.mock.heartbeats;
    for is_slow in [false, true, false] {
        let reported = async {
            while heartbeats
                .lock()
                .last()
                .map(|report| (report.store, report.is_slow))
                != Some((StoreId(1), is_slow))
            {
                // Batches keep starting, so the log is not stalled, but their writes have waited a
                // long time.
                let now = clock::now();
                log.begin(now - if is_slow { TIMEOUT } else { Duration::ZERO }, now);
                clock::sleep(Duration::from_millis(10)).await;
                heartbeater.heartbeat().await;
            }
        };
        clock::timeout(TIMEOUT, reported).await.unwrap();
    }
    log.end();
    drop(heartbeater);
    store.stop().await;
    placement_server.stop().await;
}
