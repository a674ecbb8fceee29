//! In-process cluster tests: several stores over real sockets and directories, with no placement
//! driver. The tests send operator steps to the stores directly.
//!
//! The sequencer runs on an additional store, which stays up when others stop or are isolated.

mod consistency_check;
mod counts;
mod dead_data;
mod disk_full;
mod expiry;
mod flow;
mod fortification;
mod hibernation;
mod history;
pub(crate) mod kill;
mod leases;
mod locks;
mod membership;
mod merge;
mod mutations;
mod overload;
mod process;
mod reads;
mod recount;
mod restart;
mod rollback;
mod scan_cursors;
mod sequencer;
mod slow_disk;
mod split;
mod unsafe_recovery;
mod upgrade;
mod verify;
mod watch;
mod writes;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{
    Condition, Consistency, Error, GetRequest, GetResponse, Mutation, Record, TargetRange,
    WriteOutcome, WriteRequest,
};
use holdfast_common::proto::placement::{Step, StepError, StoreRoute, VoterChange};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, Lane, PeerInfo};
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::types::ids::{ClusterId, LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Replica, Role as MemberRole};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{ClusterVersion, SupportedVersions, VersionState};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::server::config::Config;
use crate::server::node::Store;

/// Timeout for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The range that initially has all keys.
const FIRST: RangeId = RangeId(1);
/// The sequencer's range.
const SYSTEM: RangeId = RangeId(9_999);

/// Number of the additional store that runs the sequencer.
const SEQUENCER_STORE: usize = 99;

/// Soft limit on a store's directory size. Only the disk-full tests come near it.
const DISK_BYTES: u64 = 4 << 30;

/// An address with no listener.
const UNREACHABLE_ADDRESS: &str = "127.0.0.1:1";

struct TestStore {
    id: StoreId,
    dir: TempDir,
    store: Option<Store>,
}

impl TestStore {
    fn new(id: usize) -> Self {
        Self {
            id: StoreId(id as u64),
            dir: tempfile::tempdir().unwrap(),
            store: None,
        }
    }
}

struct Cluster {
    cluster: ClusterIdCell,
    client: Client,
    members: Vec<TestStore>,
    sequencer_store: TestStore,
    sequencer: SequencerClient,
    /// The stores that `sequencer` tries.
    addresses: Arc<Mutex<Vec<Arc<str>>>>,
    timers: Timers,
    /// Memory budget for stores started from now on.
    memory_bytes: u64,
    /// Cluster version of stores started from now on.
    version: ClusterVersion,
    /// The sequence number of the next write.
    sequence: AtomicU64,
}

/// Store settings that tests can override. Durations are in milliseconds.
#[derive(Clone, Copy)]
struct Timers {
    heartbeat: u64,
    hibernate_after: u64,
    /// Number of leaders per store that renew their leases while hibernated.
    renewed_leases: usize,
    /// Number of active replicas above which a store is overloaded.
    max_active_replicas: usize,
    /// Minimum and maximum election timeout.
    election: (u64, u64),
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            heartbeat: 60,
            hibernate_after: Config::default().hibernate_after_ms,
            renewed_leases: 0,
            max_active_replicas: Config::default().hibernate_max_active_replicas,
            election: (300, 500),
        }
    }
}

impl Timers {
    /// Returns election timeouts so long that none fires during a test.
    fn without_elections() -> Self {
        let election = (10 * 60 * 1_000, 20 * 60 * 1_000);
        Self {
            election,
            ..Self::default()
        }
    }
}

/// Waits until both databases in `dir` are unlocked. Outstanding calls can keep a stopped store's
/// databases open; in production the process exits instead.
pub(crate) async fn await_dir_released(dir: &Path) {
    let is_locked = |database: &str| {
        // Closing the file would not unlock it while a child that another test has just forked
        // shares the descriptor.
        File::open(dir.join(database).join("lock"))
            .is_ok_and(|lock| lock.try_lock().is_err() || lock.unlock().is_err())
    };
    eventually("the directory locks to be released", || async {
        (!is_locked("raft") && !is_locked("data")).then_some(())
    })
    .await;
}

/// Returns the replica ID that these tests use for `range` on `store`.
fn replica(range: RangeId, store: usize) -> ReplicaId {
    ReplicaId(range.0 * 100 + store as u64)
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).unwrap()
}

fn config(store: StoreId) -> Config {
    Config {
        name: format!("store-{store}"),
        rpc: "127.0.0.1:0".to_owned(),
        disk_reserve_bytes: 1,
        disk_soft_limit_bytes: DISK_BYTES,
        shutdown_grace_ms: 300,
        ..Config::default()
    }
}

impl Cluster {
    /// Starts `count` empty stores, numbered from 1.
    async fn of(count: usize) -> Self {
        Self::with_timers(count, Timers::default()).await
    }

    async fn with_timers(count: usize, timers: Timers) -> Self {
        let mut cluster = Self::without_sequencer(count, timers).await;
        cluster.start_sequencer().await;
        cluster.create_system_range(SEQUENCER_STORE).await;
        cluster
    }

    async fn without_sequencer(count: usize, timers: Timers) -> Self {
        // Unique, because another test's sequencer may get the port of a stopped store.
        let cluster = ClusterIdCell::known(ClusterId(clock::random_id()));
        let identity = PeerInfo::new(Role::Router, 0, "test");
        let client = Client::new(ClientConfig::default(), cluster.clone(), identity);
        let members = (1..=count).map(TestStore::new).collect();
        let addresses = Arc::new(Mutex::new(Vec::new()));
        let known = addresses.clone();
        let sequencer = SequencerClient::new(client.clone(), move || known.lock().clone());
        let mut cluster = Self {
            cluster,
            client,
            members,
            sequencer_store: TestStore::new(SEQUENCER_STORE),
            sequencer,
            addresses,
            timers,
            memory_bytes: Config::default().memory_bytes,
            version: SupportedVersions::BINARY.newest,
            sequence: AtomicU64::new(1),
        };
        for store in 1..=count {
            cluster.start(store).await;
        }
        cluster
    }

    /// Starts `count` stores that all replicate the first range, with store 1 as leader.
    async fn with_first_range(count: usize) -> Self {
        Self::with_first_range_and(count, Timers::default()).await
    }

    async fn with_first_range_and(count: usize, timers: Timers) -> Self {
        let cluster = Self::with_timers(count, timers).await;
        cluster.create_first_range().await;
        cluster
    }

    async fn create_first_range(&self) {
        self.step(
            1,
            Step::CreateFirst {
                range: FIRST,
                replica: replica(FIRST, 1),
            },
        )
        .await;
        self.await_leader(FIRST).await;
        for store in 2..=self.members.len() {
            self.add_voter(FIRST, store).await;
        }
    }

    async fn create_system_range(&self, store: usize) {
        let range = SYSTEM;
        let replica = replica(SYSTEM, store);
        self.step(store, Step::CreateSystem { range, replica })
            .await;
        self.revision().await;
    }

    async fn start_sequencer(&mut self) {
        self.start(SEQUENCER_STORE).await;
    }

    async fn stop_sequencer(&mut self) {
        self.sequencer_store.store.take().unwrap().stop().await;
    }

    /// Returns the current revision.
    async fn revision(&self) -> Revision {
        let bounds = self.sequencer.current(clock::now() + TIMEOUT).await;
        bounds.unwrap().current
    }

    async fn start(&mut self, store: usize) {
        let member = match store {
            SEQUENCER_STORE => &mut self.sequencer_store,
            _ => &mut self.members[store - 1],
        };
        let identity = PeerInfo::new(Role::Store, member.id.0, format!("store-{store}"));
        identity.versions.raise(VersionState::at(self.version));
        let client = Client::new(ClientConfig::default(), self.cluster.clone(), identity);
        let config = Config {
            hibernate_after_ms: self.timers.hibernate_after,
            hibernate_renewed_leases: self.timers.renewed_leases,
            hibernate_recent_leases: 0,
            hibernate_max_active_replicas: self.timers.max_active_replicas,
            raft_timings: Some(holdfast_raft::network::RaftTimings {
                heartbeat: Duration::from_millis(self.timers.heartbeat),
                election_min: Duration::from_millis(self.timers.election.0),
                election_max: Duration::from_millis(self.timers.election.1),
                ..Default::default()
            }),
            memory_bytes: self.memory_bytes,
            ..config(member.id)
        };
        await_dir_released(member.dir.path()).await;
        let started = Store::start(
            &config,
            member.dir.path(),
            member.id,
            self.cluster.clone(),
            (client, None),
            Default::default(),
        );
        member.store = Some(started.await.unwrap());
        self.connect_all().await;
    }

    async fn stop(&mut self, store: usize) {
        self.members[store - 1].store.take().unwrap().stop().await;
    }

    async fn stop_all(mut self) {
        let stores: Vec<Store> = self
            .members
            .iter_mut()
            .chain([&mut self.sequencer_store])
            .filter_map(|member| member.store.take())
            .collect();
        futures::future::join_all(stores.into_iter().map(Store::stop)).await;
    }

    fn store(&self, store: usize) -> &Store {
        let member = match store {
            SEQUENCER_STORE => &self.sequencer_store,
            _ => &self.members[store - 1],
        };
        member.store.as_ref().unwrap()
    }

    fn running(&self) -> impl Iterator<Item = (StoreId, &Store)> {
        self.members
            .iter()
            .filter_map(|member| Some((member.id, member.store.as_ref()?)))
    }

    fn address(&self, store: usize) -> String {
        self.store(store).rpc.to_string()
    }

    /// Gives every store the addresses of all running stores, which also heals a partition.
    async fn connect_all(&self) {
        let sequencer = self.sequencer_store.store.as_ref();
        let sequencer = sequencer.map(|store| (self.sequencer_store.id, store));
        let routes: Vec<_> = self
            .running()
            .chain(sequencer)
            .map(|(id, store)| route(id, &store.rpc.to_string()))
            .collect();
        *self.addresses.lock() = routes
            .iter()
            .map(|route| route.rpc_address.as_str().into())
            .collect();
        for (_, store) in self.running() {
            store
                .host
                .ctx
                .addresses
                .update(&store.log, routes.clone())
                .await
                .unwrap();
        }
    }

    /// Partitions a store from all other stores in both directions. Clients can still reach it.
    async fn isolate(&self, isolated: usize) {
        let isolated = StoreId(isolated as u64);
        for (id, store) in self.running() {
            let unreachable = self
                .running()
                .map(|(other, _)| other)
                .filter(|other| (*other == isolated) != (id == isolated));
            let unreachable = unreachable
                .map(|other| route(other, UNREACHABLE_ADDRESS))
                .collect();
            store
                .host
                .ctx
                .addresses
                .update(&store.log, unreachable)
                .await
                .unwrap();
        }
    }

    /// Executes a step on `store`, retrying while the store is busy.
    async fn step(&self, store: usize, step: Step) {
        eventually(&format!("{step:?}"), || async {
            match self.try_step(store, step.clone()).await {
                Ok(()) => Some(()),
                Err(StepError::Busy(_) | StepError::NotLeader(_)) => None,
                Err(error) => panic!("{step:?}: {error}"),
            }
        })
        .await;
    }

    /// Returns the store's first response to a step. Like the placement driver, it resends the step
    /// after a connection failure. The deadline is long, because a step may sync several times.
    async fn try_step(&self, store: usize, step: Step) -> Result<(), StepError> {
        let address = self.address(store);
        let deadline = clock::now() + TIMEOUT;
        let response = eventually(&format!("a response to {step:?}"), || async {
            let body = proto::encode(&(StoreId(store as u64), &step));
            self.client
                .call(&address, Lane::Fast, method::STORE_STEP, body, deadline)
                .await
                .inspect_err(|error| eprintln!("{step:?}: {error}"))
                .ok()
        })
        .await;
        proto::decode(&response).unwrap()
    }

    /// Adds `store` as a voter of `range` through the current leader.
    async fn add_voter(&self, range: RangeId, store: usize) {
        let id = replica(range, store);
        let member = Replica {
            id,
            store: StoreId(store as u64),
            role: MemberRole::Learner,
        };
        self.step(store, Step::CreateReplica { range, replica: id })
            .await;
        self.step_on_leader(
            range,
            Step::AddLearner {
                range,
                replica: member,
            },
        )
        .await;
        self.change_voters(range, &[id], &[]).await;
    }

    /// Changes the voters of `range`, starting from its current membership.
    async fn change_voters(&self, range: RangeId, promote: &[ReplicaId], remove: &[ReplicaId]) {
        let leader = self.await_leader(range).await;
        let membership = self.store(leader).host.replica(range).unwrap().membership();
        let change = VoterChange {
            from: membership.voter_ids().collect(),
            promote: promote.to_vec(),
            remove: remove.to_vec(),
        };
        self.step_on_leader(range, Step::ChangeVoters { range, change })
            .await;
    }

    /// Executes a step on the current leader of `range`.
    async fn step_on_leader(&self, range: RangeId, step: Step) {
        eventually(&format!("{step:?}"), || async {
            let leader = self.leader(range)?;
            match self.try_step(leader, step.clone()).await {
                Ok(()) => Some(()),
                Err(StepError::Busy(_) | StepError::NotLeader(_) | StepError::NoSuchRange(_)) => {
                    None
                }
                Err(error) => panic!("{step:?}: {error}"),
            }
        })
        .await;
    }

    /// Returns a store that considers itself the leader of `range`.
    fn leader(&self, range: RangeId) -> Option<usize> {
        let leads = |store: &Store| {
            store
                .host
                .replica(range)
                .is_some_and(|replica| replica.is_leader())
        };
        self.running()
            .find(|(_, store)| leads(store))
            .map(|(id, _)| id.0 as usize)
    }

    async fn await_leader(&self, range: RangeId) -> usize {
        eventually("a leader", || async { self.leader(range) }).await
    }

    /// Returns the leader's address and the request target for the range that contains `key`.
    fn target(&self, key: &Key) -> Option<(String, TargetRange)> {
        self.running().find_map(|(_, store)| {
            let replicas = store.host.replicas();
            let replica = replicas.iter().find(|replica| {
                let contains_key = replica
                    .descriptor()
                    .is_some_and(|range| range.span.contains(key.as_bytes()));
                contains_key && replica.is_leader()
            })?;
            let target = TargetRange {
                range: replica.range,
                bounds: replica.descriptor()?.epoch.bounds,
            };
            Some((store.rpc.to_string(), target))
        })
    }

    /// Builds a put with a new sequence number, without sending it.
    fn put(&self, target: TargetRange, name: &str, value: &str) -> WriteRequest {
        WriteRequest {
            target,
            session: SessionId(1),
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed),
            finished_below: 0,
            origin: Default::default(),
            known_revision: None,
            key: key(name),
            condition: Condition::None,
            mutation: Mutation::Put {
                value: Bytes::copy_from_slice(value.as_bytes()),
                ttl_ms: 0,
                lease: LeaseId::NONE,
            },
        }
    }

    /// Writes through the current leader, retrying until the write is acknowledged.
    async fn write(&self, name: &str, value: &str) -> WriteOutcome {
        // This target is a placeholder. Each attempt replaces it, and keeps the sequence number.
        let mut request = self.put(
            TargetRange {
                range: FIRST,
                bounds: 0,
            },
            name,
            value,
        );
        eventually(&format!("a write of {name}"), || {
            let route = self.target(&request.key);
            if let Some((_, target)) = &route {
                request.target = *target;
            }
            let request = request.clone();
            async move { self.try_write(&route?.0, &request).await.ok() }
        })
        .await
    }

    async fn try_write(
        &self,
        address: &str,
        request: &WriteRequest,
    ) -> Result<WriteOutcome, Error> {
        self.call(address, method::KV_WRITE, request)
            .await
            .unwrap_or(Err(Error::OutcomeUnknown))
    }

    /// Reads through the current leader, retrying until the read succeeds.
    async fn read(&self, name: &str) -> Option<String> {
        eventually(&format!("a read of {name}"), || async {
            let (address, target) = self.target(&key(name))?;
            self.try_read(&address, target, name, Consistency::Linearizable)
                .await
                .ok()
        })
        .await
        .record
        .map(text)
    }

    async fn try_read(
        &self,
        address: &str,
        target: TargetRange,
        name: &str,
        consistency: Consistency,
    ) -> Result<GetResponse, Error> {
        let request = GetRequest {
            target,
            consistency,
            key: key(name),
            keys_only: false,
        };
        let unreachable = Err(Error::NotReady("unreachable".to_owned()));
        self.call(address, method::KV_GET, &request)
            .await
            .unwrap_or(unreachable)
    }

    async fn call<A: DeserializeOwned>(
        &self,
        address: &str,
        method: u16,
        request: &impl Serialize,
    ) -> Result<A, holdfast_common::rpc::Error> {
        let response = self
            .client
            .call(
                address,
                Lane::Fast,
                method,
                proto::encode(request),
                deadline(),
            )
            .await?;
        Ok(proto::timing::decode(&response).unwrap().0)
    }
}

fn deadline() -> Instant {
    clock::now() + Duration::from_secs(5)
}

fn route(id: StoreId, address: &str) -> StoreRoute {
    StoreRoute {
        id,
        name: Some(String::new()),
        rpc_address: address.to_owned(),
    }
}

fn text(record: Record) -> String {
    String::from_utf8(record.value.to_vec()).unwrap()
}

/// Retries `attempt` until it returns a value. Panics after [`TIMEOUT`].
async fn eventually<T, F>(what: &str, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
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

/// Writes a snapshot to a file, as a receiver does, and returns its length.
pub(crate) fn write_snapshot(
    parts: holdfast_raft::types::SnapshotParts,
    path: &std::path::Path,
) -> u64 {
    let content = parts.map(Result::unwrap).collect::<Vec<_>>().concat();
    std::fs::write(path, &content).unwrap();
    content.len() as u64
}

/// Returns random characters, which compression does not shrink.
fn incompressible(bytes: usize) -> String {
    let random = |_| char::from(holdfast_common::env::clock::random_below(128) as u8);
    (0..bytes).map(random).collect()
}
