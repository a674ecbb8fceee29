//! An in-process test cluster. Each simulated process has its own RPC server, client and Raft
//! groups.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::raft::{AppendRequest, HeartbeatBatch, SnapshotMessage};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{
    Client, ClientConfig, ClusterIdCell, PeerInfo, Reply, Request, Server, ServerConfig, Service,
};
use holdfast_common::types::ids::{ClusterId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::role::Role;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ForwardReason;
use openraft::network::RaftNetworkFactory;
use openraft::{Config, RaftMetrics, ReadPolicy};
use parking_lot::{Mutex, RwLock};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::memory::{MemoryLog, MemoryStateMachine};
use crate::network::{
    AddressResolver, Inbound, MessageLeader, Outbound, PeerReplica, PurgeWatermark, RaftGroups,
    RaftTimings, SnapshotStaging, is_raft,
};
use crate::types::{Command, Node, Raft, TypeConfig};

/// Timeout for anything that is expected to happen.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Store addresses and network partitions.
#[derive(Default)]
pub(super) struct TestNetwork {
    addresses: RwLock<HashMap<StoreId, String>>,
    isolated: Mutex<HashSet<StoreId>>,
    /// Number of address lookups made by each store.
    lookups: DashMap<StoreId, u64>,
}

struct TestResolver {
    network: Arc<TestNetwork>,
    local_store: StoreId,
}

impl AddressResolver for TestResolver {
    fn address(&self, store: StoreId) -> Option<Arc<str>> {
        *self.network.lookups.entry(self.local_store).or_default() += 1;
        let isolated = self.network.isolated.lock();
        if isolated.contains(&self.local_store) || isolated.contains(&store) {
            return None;
        }
        let addresses = self.network.addresses.read();
        addresses.get(&store).map(|address| Arc::from(&**address))
    }
}

impl TestNetwork {
    pub(super) fn isolate(&self, store: u64) {
        self.isolated.lock().insert(StoreId(store));
    }

    pub(super) fn heal(&self) {
        self.isolated.lock().clear();
    }

    pub(super) fn lookups(&self, store: u64) -> u64 {
        self.lookups.get(&StoreId(store)).map_or(0, |count| *count)
    }

    pub(super) fn address(&self, store: u64) -> String {
        self.addresses
            .read()
            .get(&StoreId(store))
            .cloned()
            .expect("store has an address")
    }
}

/// The Raft groups of one process.
#[derive(Default)]
pub(super) struct Host {
    rafts: DashMap<(RangeId, ReplicaId), Arc<Raft<MemoryStateMachine>>>,
    pub(super) votes_disabled: AtomicBool,
    pub(super) rejects_snapshots: AtomicBool,
}

impl RaftGroups<MemoryStateMachine> for Host {
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        _: Option<MessageLeader>,
    ) -> Option<Arc<Raft<MemoryStateMachine>>> {
        self.rafts.get(&(range, replica)).map(|raft| raft.clone())
    }

    fn may_vote(&self, _range: RangeId, _replica: ReplicaId, _transfer_term: Option<u64>) -> bool {
        !self.votes_disabled.load(Ordering::SeqCst)
    }

    fn accept_snapshot(&self, _: RangeId, _: ReplicaId, _: u64) -> Result<(), String> {
        if self.rejects_snapshots.load(Ordering::SeqCst) {
            Err("snapshots are disabled".to_owned())
        } else {
            Ok(())
        }
    }
}

/// An intercepted append request and its arrival time.
pub(super) type InterceptedAppend = (Instant, Request, Reply);

/// The RPC service of a process. Records incoming messages before it handles them.
pub(super) struct RecordingService {
    inbound: Inbound<MemoryStateMachine>,
    messages: DashMap<u16, u64>,
    pub(super) heartbeats: AtomicU64,
    pub(super) offers: AtomicU64,
    /// Entry count of each non-empty append.
    pub(super) entries: Mutex<Vec<usize>>,
    pub(super) chunk_offsets: Mutex<Vec<u64>>,
    /// Runs after the third snapshot chunk arrives and before it is acknowledged.
    pub(super) on_third_chunk: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// If set, appends are diverted to this channel instead of being handled.
    interceptor: Mutex<Option<mpsc::UnboundedSender<InterceptedAppend>>>,
}

impl RecordingService {
    pub(super) fn messages(&self, method: u16) -> u64 {
        self.messages.get(&method).map_or(0, |count| *count)
    }

    fn record(&self, request: &Request) {
        *self.messages.entry(request.method).or_default() += 1;
        match request.method {
            method::RAFT_APPEND => {
                let entries = AppendRequest::decode(request.body.clone())
                    .map_or(0, |append| append.entries.len());
                self.entries.lock().extend((entries > 0).then_some(entries));
            }
            method::RAFT_HEARTBEATS => {
                let heartbeats = proto::decode::<HeartbeatBatch>(&request.body)
                    .map_or(0, |message| message.heartbeats.len());
                self.heartbeats
                    .fetch_add(heartbeats as u64, Ordering::SeqCst);
            }
            method::RAFT_SNAPSHOT => match proto::decode(&request.body) {
                Ok(SnapshotMessage::Offer(_)) => drop(self.offers.fetch_add(1, Ordering::SeqCst)),
                Ok(SnapshotMessage::Chunk(chunk)) => self.record_chunk(chunk.offset),
                Ok(SnapshotMessage::Install { .. }) | Err(_) => {}
            },
            _ => {}
        }
    }

    fn record_chunk(&self, offset: u64) {
        let mut offsets = self.chunk_offsets.lock();
        offsets.push(offset);
        let hook = if offsets.len() == 3 {
            self.on_third_chunk.lock().take()
        } else {
            None
        };
        if let Some(hook) = hook {
            hook();
        }
    }
}

impl Service for RecordingService {
    fn call(&self, request: Request, reply: Reply) {
        assert!(is_raft(request.method));
        self.record(&request);
        let interceptor = self.interceptor.lock().clone();
        match interceptor
            .filter(|interceptor| !interceptor.is_closed() && request.method == method::RAFT_APPEND)
        {
            Some(interceptor) => drop(interceptor.send((clock::now(), request, reply))),
            None => self.inbound.handle(request, reply),
        }
    }
}

/// A simulated store process.
pub(super) struct Process {
    pub(super) store: StoreId,
    pub(super) host: Arc<Host>,
    pub(super) service: Arc<RecordingService>,
    pub(super) outbound: Outbound,
    pub(super) client: Client,
    machines: DashMap<RangeId, MemoryStateMachine>,
    purge_watermarks: DashMap<RangeId, PurgeWatermark>,
    dir: TempDir,
    _running: DropGuard,
}

impl Process {
    async fn start(network: &Arc<TestNetwork>, store: StoreId) -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let staging = SnapshotStaging::open(dir.path(), Role::Store).expect("staging");
        let cluster = ClusterIdCell::known(ClusterId(1));
        let identity = PeerInfo::new(Role::Store, store.0, format!("store-{store}"));

        let host = Arc::new(Host::default());
        let service = Arc::new(RecordingService {
            inbound: Inbound::new(host.clone(), staging.clone()),
            messages: DashMap::new(),
            heartbeats: AtomicU64::new(0),
            offers: AtomicU64::new(0),
            entries: Mutex::default(),
            chunk_offsets: Mutex::default(),
            on_third_chunk: Mutex::default(),
            interceptor: Mutex::default(),
        });
        let config = ServerConfig::new(identity.clone(), cluster.clone());
        let server = Server::bind("127.0.0.1:0", config, service.clone())
            .await
            .expect("bind");
        network
            .addresses
            .write()
            .insert(store, server.local_addr().expect("address").to_string());
        let running = CancellationToken::new();
        tokio::spawn(server.serve(running.clone()));

        let client = Client::new(ClientConfig::default(), cluster, identity);
        let resolver = Arc::new(TestResolver {
            network: network.clone(),
            local_store: store,
        });
        let outbound = Outbound::new(client.clone(), resolver, staging, RaftTimings::default());
        let _running = running.drop_guard();
        let machines = DashMap::new();
        let purge_watermarks = DashMap::new();
        Self {
            store,
            host,
            service,
            outbound,
            client,
            machines,
            purge_watermarks,
            dir,
            _running,
        }
    }

    /// Creates this store's empty replica of a range. It has long election timeouts, so that a test
    /// does not lose its leader on a busy machine.
    pub(super) async fn create(&self, range: u64) -> Arc<Raft<MemoryStateMachine>> {
        self.create_with(range, &no_election_timings()).await
    }

    /// Creates this store's empty replica of a range with the given timings.
    pub(super) async fn create_with(
        &self,
        range: u64,
        timings: &RaftTimings,
    ) -> Arc<Raft<MemoryStateMachine>> {
        let (range, replica) = (RangeId(range), replica(range, self.store.0));
        let machine = MemoryStateMachine::default();
        self.machines.insert(range, machine.clone());
        let network = self
            .outbound
            .group(range, replica, |_| true, Default::default());
        self.purge_watermarks
            .insert(range, network.purge_watermark());
        let log = MemoryLog::default();
        let raft = Raft::new(replica, config(timings), network, log, machine)
            .await
            .expect("start Raft");
        let raft = Arc::new(raft);
        self.host.rafts.insert((range, replica), raft.clone());
        raft
    }

    pub(super) fn raft(&self, range: u64) -> Arc<Raft<MemoryStateMachine>> {
        self.host
            .raft(RangeId(range), replica(range, self.store.0), None)
            .expect("replica exists")
    }

    pub(super) fn machine(&self, range: u64) -> MemoryStateMachine {
        self.machines
            .get(&RangeId(range))
            .expect("replica exists")
            .clone()
    }

    /// Returns the purge watermark of this store's replica of a range.
    pub(super) fn purge_watermark(&self, range: u64) -> PurgeWatermark {
        self.purge_watermarks
            .get(&RangeId(range))
            .expect("replica exists")
            .clone()
    }

    /// Diverts incoming appends to the returned channel until it is dropped.
    pub(super) fn intercept_appends(&self) -> mpsc::UnboundedReceiver<InterceptedAppend> {
        let (interceptor, intercepted) = mpsc::unbounded_channel();
        *self.service.interceptor.lock() = Some(interceptor);
        intercepted
    }

    /// Delivers an intercepted append.
    pub(super) fn deliver(&self, (_, request, reply): InterceptedAppend) {
        self.service.inbound.handle(request, reply);
    }

    /// Delays every later append by `delay`, preserving their order.
    pub(super) fn delay_appends(&self, delay: Duration) {
        let mut intercepted = self.intercept_appends();
        let service = Arc::downgrade(&self.service);
        tokio::spawn(async move {
            while let Some((arrived, request, reply)) = intercepted.recv().await {
                clock::sleep_until(arrived + delay).await;
                let Some(service) = service.upgrade() else {
                    return;
                };
                service.inbound.handle(request, reply);
            }
        });
    }

    /// Creates a network client between any two replica IDs, which need not exist.
    pub(super) async fn peer_client(
        &self,
        range: u64,
        from: ReplicaId,
        to: ReplicaId,
        store: u64,
    ) -> PeerReplica {
        let node = Node {
            store: StoreId(store),
        };
        self.outbound
            .group(RangeId(range), from, |_| false, Default::default())
            .new_client(to, &node)
            .await
    }

    /// Returns the number of files in the staging directory.
    pub(super) fn staged_files(&self) -> usize {
        std::fs::read_dir(self.dir.path())
            .expect("staging directory")
            .count()
    }
}

/// A set of processes with store IDs 1, 2, and so on.
pub(super) struct Cluster {
    pub(super) network: Arc<TestNetwork>,
    processes: Vec<Process>,
}

impl Cluster {
    pub(super) async fn start(processes: u64) -> Self {
        let network = Arc::new(TestNetwork::default());
        let starting = (1..=processes).map(|store| Process::start(&network, StoreId(store)));
        let processes = join_all(starting).await;
        Self { network, processes }
    }

    pub(super) fn process(&self, store: u64) -> &Process {
        &self.processes[store as usize - 1]
    }

    /// Creates a range with replicas on `stores`, and waits until the first store is the leader.
    pub(super) async fn create_range(
        &self,
        range: u64,
        stores: &[u64],
    ) -> Arc<Raft<MemoryStateMachine>> {
        for &store in stores {
            self.process(store).create(range).await;
        }
        self.initialize(range, stores).await
    }

    /// Initializes a Raft group from the existing replicas on `stores`, and waits until the first
    /// store is the leader.
    pub(super) async fn initialize(
        &self,
        range: u64,
        stores: &[u64],
    ) -> Arc<Raft<MemoryStateMachine>> {
        let first = self.process(stores[0]).raft(range);
        let members: BTreeMap<_, _> = stores
            .iter()
            .map(|&store| {
                (
                    replica(range, store),
                    Node {
                        store: StoreId(store),
                    },
                )
            })
            .collect();
        first
            .initialize(members)
            .await
            .expect("initialize the group");
        first
            .wait(Some(TIMEOUT))
            .metrics(
                |metrics| metrics.current_leader == Some(metrics.id),
                "the first store is the leader",
            )
            .await
            .expect("elected");
        first
    }

    /// Stops all groups.
    pub(super) async fn stop(self) {
        for process in &self.processes {
            let rafts: Vec<_> = process.host.rafts.iter().map(|raft| raft.clone()).collect();
            for raft in rafts {
                raft.shutdown().await.expect("shut down");
            }
            process.client.close();
        }
    }
}

/// Proposes `count` commands of `len` bytes, numbered from `from`, and waits until they are
/// applied.
pub(super) async fn write(
    raft: &Raft<MemoryStateMachine>,
    from: u64,
    count: u64,
    len: usize,
) -> Vec<Bytes> {
    let commands: Vec<_> = (from..from + count)
        .map(|number| command(number, len))
        .collect();
    for batch in commands.chunks(1000) {
        join_all(batch.iter().map(|command| propose(raft, command))).await;
    }
    commands
}

/// Proposes one command and waits until it is applied. A leader without a lease rejects proposals
/// until a quorum has responded to it.
async fn propose(raft: &Raft<MemoryStateMachine>, command: &Bytes) {
    while let Err(error) = raft.client_write(Command(command.clone())).await {
        let forward = error.forward_to_leader().expect("error is ForwardToLeader");
        assert_eq!(forward.reason, ForwardReason::LeaseExpired);
        let _ = raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
    }
}

/// Returns true if `applied` contains exactly `commands`, in any order. `commands` must be sorted.
pub(super) fn same_commands(applied: &[Bytes], commands: &[Bytes]) -> bool {
    let mut sorted = applied.to_vec();
    sorted.sort();
    sorted == commands
}

fn command(number: u64, len: usize) -> Bytes {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.resize(len.max(8), number as u8);
    bytes.into()
}

/// Waits until `condition` holds.
pub(super) async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns a replica's current openraft metrics.
pub(super) fn metrics(raft: &Raft<MemoryStateMachine>) -> RaftMetrics<TypeConfig> {
    raft.metrics().borrow_watched().clone()
}

/// Returns the ID of a range's replica on a store.
pub(super) fn replica(range: u64, store: u64) -> ReplicaId {
    ReplicaId(range * 100 + store)
}

/// Returns timings under which no election timeout fires during a test.
pub(super) fn no_election_timings() -> RaftTimings {
    RaftTimings {
        election_min: Duration::from_secs(20),
        election_max: Duration::from_secs(30),
        ..RaftTimings::default()
    }
}

fn config(timings: &RaftTimings) -> Arc<Config> {
    let config = timings.config().expect("valid");
    // Purge the log as soon as a test triggers a snapshot.
    Arc::new(Config {
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        ..config
    })
}
