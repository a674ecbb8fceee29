//! A few processes in one: each with its own server, client and groups.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ForwardReason;
use openraft::network::RaftNetworkFactory;
use openraft::{Config, RaftMetrics, ReadPolicy};
use parking_lot::{Mutex, RwLock};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::memory::{MemoryLog, MemoryMachine};
use crate::env::clock;
use crate::env::clock::Instant;
use crate::proto::raft::{Append, Heartbeats, SnapshotHeader, SnapshotMessage};
use crate::proto::{self, method};
use crate::raft::network::{
    Groups, Horizon, Inbound, Leader, Outbound, PeerReplica, RaftTimings, Resolve, SnapshotLimits, Staging,
    is_raft,
};
use crate::raft::types::{Command, Node, Raft, TypeConfig};
use crate::rpc::{
    Client, ClientConfig, ClusterIdCell, PeerInfo, Reply, Request, Role, Server, ServerConfig, Service,
};
use crate::types::ids::{ClusterId, RangeId, ReplicaId, StoreId};

/// Long enough for anything that is going to happen at all.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// Where everybody is, and who can't reach whom.
#[derive(Default)]
pub(super) struct World {
    addresses: RwLock<HashMap<StoreId, String>>,
    isolated: Mutex<HashSet<StoreId>>,
    /// How often each store has looked for another.
    lookups: DashMap<StoreId, u64>,
}

struct Directory {
    world: Arc<World>,
    me: StoreId,
}

impl Resolve for Directory {
    fn address(&self, store: StoreId) -> Option<Arc<str>> {
        *self.world.lookups.entry(self.me).or_default() += 1;
        let isolated = self.world.isolated.lock();
        if isolated.contains(&self.me) || isolated.contains(&store) {
            return None;
        }
        let addresses = self.world.addresses.read();
        addresses.get(&store).map(|address| Arc::from(&**address))
    }
}

impl World {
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
            .expect("a known store")
    }
}

/// The groups of a process.
#[derive(Default)]
pub(super) struct Host {
    rafts: DashMap<(RangeId, ReplicaId), Arc<Raft<MemoryMachine>>>,
    pub(super) abstains: AtomicBool,
    pub(super) refuses_snapshots: AtomicBool,
}

impl Groups<MemoryMachine> for Host {
    fn raft(
        &self,
        range: RangeId,
        replica: ReplicaId,
        _: Option<Leader>,
    ) -> Option<Arc<Raft<MemoryMachine>>> {
        self.rafts.get(&(range, replica)).map(|raft| raft.clone())
    }

    fn may_vote(&self, _range: RangeId, _replica: ReplicaId, _given_up: Option<u64>) -> bool {
        !self.abstains.load(Ordering::SeqCst)
    }

    fn accept_snapshot(&self, _: RangeId, _: ReplicaId, _: &SnapshotHeader) -> Result<(), String> {
        if self.refuses_snapshots.load(Ordering::SeqCst) {
            Err("not now".to_owned())
        } else {
            Ok(())
        }
    }
}

/// A request that waits, and when it arrived.
pub(super) type Late = (Instant, Request, Reply);

/// Serves a process and keeps count of what comes in.
pub(super) struct Gate {
    inbound: Inbound<MemoryMachine>,
    messages: DashMap<u16, u64>,
    pub(super) beats: AtomicU64,
    pub(super) offers: AtomicU64,
    /// Entries in each append that had any.
    pub(super) entries: Mutex<Vec<usize>>,
    pub(super) chunk_offsets: Mutex<Vec<u64>>,
    /// Runs when the third chunk of a snapshot has come in and is not answered yet.
    pub(super) at_third_chunk: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    /// Where appends wait before they are looked at.
    late: Mutex<Option<mpsc::UnboundedSender<Late>>>,
}

impl Gate {
    pub(super) fn messages(&self, method: u16) -> u64 {
        self.messages.get(&method).map_or(0, |count| *count)
    }

    fn note(&self, request: &Request) {
        *self.messages.entry(request.method).or_default() += 1;
        match request.method {
            method::RAFT_APPEND => {
                let entries = Append::decode(request.body.clone()).map_or(0, |append| append.entries.len());
                self.entries.lock().extend((entries > 0).then_some(entries));
            }
            method::RAFT_HEARTBEATS => {
                let beats =
                    proto::decode::<Heartbeats>(&request.body).map_or(0, |message| message.beats.len());
                self.beats.fetch_add(beats as u64, Ordering::SeqCst);
            }
            method::RAFT_SNAPSHOT => match proto::decode(&request.body) {
                Ok(SnapshotMessage::Offer(_)) => drop(self.offers.fetch_add(1, Ordering::SeqCst)),
                Ok(SnapshotMessage::Chunk(chunk)) => self.note_chunk(chunk.offset),
                Ok(SnapshotMessage::Install { .. }) | Err(_) => {}
            },
            _ => {}
        }
    }
}

impl Gate {
    fn note_chunk(&self, offset: u64) {
        let mut offsets = self.chunk_offsets.lock();
        offsets.push(offset);
        let act = if offsets.len() == 3 {
            self.at_third_chunk.lock().take()
        } else {
            None
        };
        if let Some(act) = act {
            act();
        }
    }
}

impl Service for Gate {
    fn call(&self, request: Request, reply: Reply) {
        assert!(is_raft(request.method));
        self.note(&request);
        let late = self.late.lock().clone();
        match late.filter(|late| !late.is_closed() && request.method == method::RAFT_APPEND) {
            Some(late) => drop(late.send((clock::now(), request, reply))),
            None => self.inbound.handle(request, reply),
        }
    }
}

/// A process.
pub(super) struct Process {
    pub(super) store: StoreId,
    pub(super) host: Arc<Host>,
    pub(super) gate: Arc<Gate>,
    pub(super) outbound: Outbound,
    pub(super) client: Client,
    machines: DashMap<RangeId, MemoryMachine>,
    horizons: DashMap<RangeId, Horizon>,
    dir: TempDir,
    _running: DropGuard,
}

impl Process {
    async fn start(world: &Arc<World>, store: StoreId) -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let staging = Staging::open(dir.path(), SnapshotLimits::default()).expect("staging");
        let cluster = ClusterIdCell::known(ClusterId(1));
        let identity = PeerInfo::new(Role::Store, store.0, format!("store-{store}"));

        let host = Arc::new(Host::default());
        let gate = Arc::new(Gate {
            inbound: Inbound::new(host.clone(), staging.clone()),
            messages: DashMap::new(),
            beats: AtomicU64::new(0),
            offers: AtomicU64::new(0),
            entries: Mutex::default(),
            chunk_offsets: Mutex::default(),
            at_third_chunk: Mutex::default(),
            late: Mutex::default(),
        });
        let config = ServerConfig::new(identity.clone(), cluster.clone());
        let server = Server::bind("127.0.0.1:0", config, gate.clone())
            .await
            .expect("bind");
        world
            .addresses
            .write()
            .insert(store, server.local_addr().expect("address").to_string());
        let running = CancellationToken::new();
        tokio::spawn(server.serve(running.clone()));

        let client = Client::new(ClientConfig::default(), cluster, identity);
        let directory = Arc::new(Directory {
            world: world.clone(),
            me: store,
        });
        let outbound = Outbound::new(client.clone(), directory, staging, RaftTimings::default());
        let _running = running.drop_guard();
        let (machines, horizons) = (DashMap::new(), DashMap::new());
        Self {
            store,
            host,
            gate,
            outbound,
            client,
            machines,
            horizons,
            dir,
            _running,
        }
    }

    /// Creates this store's replica of a range, empty. It is patient: on a busy machine a test must not lose its leader.
    pub(super) async fn create(&self, range: u64) -> Arc<Raft<MemoryMachine>> {
        self.create_with(range, &patient()).await
    }

    /// Creates this store's replica of a range, empty.
    pub(super) async fn create_with(&self, range: u64, timings: &RaftTimings) -> Arc<Raft<MemoryMachine>> {
        let (range, replica) = (RangeId(range), replica(range, self.store.0));
        let machine = MemoryMachine::default();
        self.machines.insert(range, machine.clone());
        let network = self.outbound.group(range, replica, |_| true, TaskTracker::new());
        self.horizons.insert(range, network.horizon());
        let log = MemoryLog::default();
        let raft = Raft::new(replica, config(timings), network, log, machine)
            .await
            .expect("starts");
        let raft = Arc::new(raft);
        self.host.rafts.insert((range, replica), raft.clone());
        raft
    }

    pub(super) fn raft(&self, range: u64) -> Arc<Raft<MemoryMachine>> {
        self.host
            .raft(RangeId(range), replica(range, self.store.0), None)
            .expect("a replica here")
    }

    pub(super) fn machine(&self, range: u64) -> MemoryMachine {
        self.machines
            .get(&RangeId(range))
            .expect("a replica here")
            .clone()
    }

    /// Up to where this store's replica of a range keeps its log for nobody.
    pub(super) fn horizon(&self, range: u64) -> Horizon {
        self.horizons
            .get(&RangeId(range))
            .expect("a replica here")
            .clone()
    }

    /// Diverts incoming appends to the returned channel until it is dropped.
    pub(super) fn intercept_appends(&self) -> mpsc::UnboundedReceiver<Late> {
        let (late, waiting) = mpsc::unbounded_channel();
        *self.gate.late.lock() = Some(late);
        waiting
    }

    /// Delivers an intercepted append.
    pub(super) fn deliver(&self, (_, request, reply): Late) {
        self.gate.inbound.handle(request, reply);
    }

    /// Has appends wait for so long from now on, each, before they are looked at in their order.
    pub(super) fn slow_down(&self, by: Duration) {
        let mut waiting = self.intercept_appends();
        let gate = Arc::downgrade(&self.gate);
        tokio::spawn(async move {
            while let Some((arrived, request, reply)) = waiting.recv().await {
                clock::sleep_until(arrived + by).await;
                let Some(gate) = gate.upgrade() else { return };
                gate.inbound.handle(request, reply);
            }
        });
    }

    /// A line from any replica, real or not, to any other.
    pub(super) async fn line(&self, range: u64, from: ReplicaId, to: ReplicaId, store: u64) -> PeerReplica {
        let node = Node {
            store: StoreId(store),
        };
        self.outbound
            .group(RangeId(range), from, |_| false, TaskTracker::new())
            .new_client(to, &node)
            .await
    }

    /// Files in the staging directory.
    pub(super) fn staged_files(&self) -> usize {
        std::fs::read_dir(self.dir.path())
            .expect("staging directory")
            .count()
    }
}

/// Several processes, stores 1, 2, ….
pub(super) struct Cluster {
    pub(super) world: Arc<World>,
    processes: Vec<Process>,
}

impl Cluster {
    pub(super) async fn start(processes: u64) -> Self {
        let world = Arc::new(World::default());
        let starting = (1..=processes).map(|store| Process::start(&world, StoreId(store)));
        let processes = join_all(starting).await;
        Self { world, processes }
    }

    pub(super) fn process(&self, store: u64) -> &Process {
        &self.processes[store as usize - 1]
    }

    /// Creates a range with replicas on these stores and waits for its leader, which the first store is.
    pub(super) async fn range(&self, range: u64, stores: &[u64]) -> Arc<Raft<MemoryMachine>> {
        for &store in stores {
            self.process(store).create(range).await;
        }
        self.begin(range, stores).await
    }

    /// Makes the replicas on these stores a group and waits for its leader, which the first store is.
    pub(super) async fn begin(&self, range: u64, stores: &[u64]) -> Arc<Raft<MemoryMachine>> {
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
        first.initialize(members).await.expect("initializes");
        first
            .wait(Some(PATIENCE))
            .metrics(
                |metrics| metrics.current_leader == Some(metrics.id),
                "the first store leads",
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
                raft.shutdown().await.expect("stops");
            }
            process.client.close();
        }
    }
}

/// Proposes `count` commands of `len` bytes, numbered from `from`, and waits until they are applied.
pub(super) async fn write(raft: &Raft<MemoryMachine>, from: u64, count: u64, len: usize) -> Vec<Bytes> {
    let commands: Vec<_> = (from..from + count).map(|number| command(number, len)).collect();
    for batch in commands.chunks(1000) {
        join_all(batch.iter().map(|command| propose(raft, command))).await;
    }
    commands
}

/// Has one command applied. A leader without a lease refuses, and has one as soon as a majority answers it.
async fn propose(raft: &Raft<MemoryMachine>, command: &Bytes) {
    while let Err(error) = raft.client_write(Command(command.clone())).await {
        let forward = error.forward_to_leader().expect("the only error that is met");
        assert_eq!(forward.reason, ForwardReason::LeaseExpired);
        let _ = raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
    }
}

/// Whether these are the commands, in any order.
pub(super) fn same(applied: &[Bytes], commands: &[Bytes]) -> bool {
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
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(started.elapsed() < PATIENCE, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// What a replica says of itself.
pub(super) fn metrics(raft: &Raft<MemoryMachine>) -> RaftMetrics<TypeConfig> {
    raft.metrics().borrow_watched().clone()
}

/// The replica of a range on a store.
pub(super) fn replica(range: u64, store: u64) -> ReplicaId {
    ReplicaId(range * 100 + store)
}

/// Timings by which nobody campaigns within a test.
pub(super) fn patient() -> RaftTimings {
    RaftTimings {
        election_min: Duration::from_secs(20),
        election_max: Duration::from_secs(30),
        ..RaftTimings::default()
    }
}

fn config(timings: &RaftTimings) -> Arc<Config> {
    let config = timings.config().expect("valid");
    // Logs are purged when a test says so.
    Arc::new(Config {
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        ..config
    })
}
