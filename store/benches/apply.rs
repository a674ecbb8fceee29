//! Benchmarks the apply path and point reads of one replica, without Raft or the network. The range
//! has 50,000 keys with 128-byte values, which are overwritten and read in random order.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use futures::future::BoxFuture;
use futures::stream;
use holdfast_common::proto::kv::{Condition, Mutation};
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::{ClusterVersion, SupportedVersions};
use holdfast_raft::types::{self, Entry, LogId, Payload, StoredMembership};
use holdfast_store::fsm::apply::{INITIAL_LOG_INDEX, SplitChild};
use holdfast_store::fsm::command::{BatchHeader, CommitMerge, Write, encode_writes};
use holdfast_store::fsm::range_row;
use holdfast_store::fsm::state::{RangeState, ReplicaIdentity};
use holdfast_store::fsm::state_machine::{RangeHost, RangeStateMachine, initial_log_id};
use holdfast_store::storage::engine::{Engine, Options, WriteBatch};
use holdfast_store::storage::keys;
use holdfast_store::storage::keys::RecordKey;
use openraft::storage::RaftStateMachine;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

const KEYS: u64 = 50_000;

fn main() {
    divan::main();
}

/// Applies one entry that contains `writes` writes.
#[divan::bench(args = [1, 8, 64])]
fn apply(bencher: Bencher, writes: usize) {
    let mut fixture = Fixture::new();
    let Fixture {
        runtime,
        machine,
        generator,
        ..
    } = &mut fixture;
    bencher
        .counter(ItemsCount::new(writes))
        .with_inputs(|| generator.entry(writes))
        .bench_local_values(|entry| {
            runtime
                .block_on(machine.apply(stream::iter([Ok((entry, None))])))
                .expect("disk I/O succeeds")
        });
    fixture.close();
}

/// Reads one row by key.
#[divan::bench]
fn read(bencher: Bencher) {
    let mut fixture = Fixture::new();
    let Fixture {
        engine, generator, ..
    } = &mut fixture;
    bencher
        .with_inputs(|| generator.key())
        .bench_local_values(|key| {
            let row = engine.get(RecordKey::new(key.as_bytes()).as_ref());
            assert!(
                row.expect("disk I/O succeeds").is_some(),
                "{key} is missing"
            );
        });
    fixture.close();
}

/// A replica preloaded with all keys.
struct Fixture {
    runtime: Runtime,
    engine: Engine,
    machine: RangeStateMachine,
    generator: EntryGenerator,
    _dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build the runtime");
        let mut generator = EntryGenerator::new();
        let (engine, machine) = runtime
            .block_on(open(&dir, &mut generator))
            .expect("open the replica");
        Self {
            runtime,
            engine,
            machine,
            generator,
            _dir: dir,
        }
    }

    fn close(self) {
        self.runtime.block_on(self.engine.close());
    }
}

async fn open(
    dir: &TempDir,
    generator: &mut EntryGenerator,
) -> io::Result<(Engine, RangeStateMachine)> {
    let engine = Engine::open(dir.path(), Options::default()).map_err(io::Error::other)?;
    let identity = ReplicaIdentity {
        range: RangeId(1),
        replica: ReplicaId(1),
        store: StoreId(1),
    };
    create_range(&engine, identity);
    let mut machine = RangeStateMachine::open(identity, engine.clone(), Arc::new(NoopHost))
        .await
        .map_err(io::Error::other)?;
    for first in (0..KEYS).step_by(64) {
        let entry = generator.entry_for_keys(first..KEYS.min(first + 64));
        machine.apply(stream::iter([Ok((entry, None))])).await?;
    }
    Ok((engine, machine))
}

/// Writes the initial range row of a range that covers the whole key space.
fn create_range(engine: &Engine, identity: ReplicaIdentity) {
    let replicas = vec![Replica {
        id: identity.replica,
        store: identity.store,
        role: Role::Voter,
    }];
    let membership =
        StoredMembership::new(Some(initial_log_id()), range_row::membership_of(&replicas));
    let descriptor = Descriptor {
        id: identity.range,
        span: Span::everything(),
        epoch: Epoch {
            bounds: 1,
            membership: INITIAL_LOG_INDEX,
        },
        replicas,
    };
    let state = RangeState::empty(descriptor, identity.replica, identity.store);
    let mut batch = WriteBatch::with_capacity(1);
    let key = Bytes::copy_from_slice(&keys::range_row(identity.range));
    batch.put(
        key,
        range_row::encode(&state, Some(initial_log_id()), &membership),
    );
    engine.write(batch);
}

/// Builds entries as a leader would. The session reports its last 100 writes as in flight.
struct EntryGenerator {
    index: u64,
    sequence: u64,
    rng: SmallRng,
}

impl EntryGenerator {
    fn new() -> Self {
        Self {
            index: INITIAL_LOG_INDEX,
            sequence: 0,
            rng: SmallRng::seed_from_u64(42),
        }
    }

    /// Returns a random key.
    fn key(&mut self) -> String {
        key_name(self.rng.random_range(0..KEYS))
    }

    /// Returns an entry that overwrites `writes` random keys.
    fn entry(&mut self, writes: usize) -> Entry {
        let keys: Vec<_> = (0..writes)
            .map(|_| self.rng.random_range(0..KEYS))
            .collect();
        self.entry_for_keys(keys)
    }

    fn entry_for_keys(&mut self, keys: impl IntoIterator<Item = u64>) -> Entry {
        self.index += 1;
        let header = BatchHeader {
            first_revision: Revision(self.sequence + 1),
            term: 1,
            bounds: 1,
            time_ms: self.index,
            clock_ms: self.index,
        };
        let writes: Vec<Write> = keys
            .into_iter()
            .map(|key| {
                self.sequence += 1;
                Write {
                    session: SessionId(1),
                    sequence: self.sequence,
                    finished_below: self.sequence.saturating_sub(100),
                    known_revision: None,
                    key: Key::new(key_name(key)).expect("valid key"),
                    condition: Condition::None,
                    mutation: Mutation::Put {
                        value: Bytes::from_static(&[b'v'; 128]),
                        ttl_ms: 0,
                        lease: LeaseId::NONE,
                    },
                    idempotency_key: None,
                    refused_leases: Default::default(),
                }
            })
            .collect();
        let command = encode_writes(ClusterVersion::V0_3, header, writes.iter());
        Entry {
            log_id: LogId::new_term_index(1, self.index),
            payload: Payload::Normal(types::Command(command)),
        }
    }
}

fn key_name(key: u64) -> String {
    format!("key-{key:012}")
}

/// A host that does nothing; the benchmark never splits or merges.
struct NoopHost;

impl RangeHost for NoopHost {
    fn supported_versions(&self) -> SupportedVersions {
        SupportedVersions::BINARY
    }

    fn before_split<'a>(&'a self, _: &'a SplitChild) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async { Ok(true) })
    }
    fn after_split(&self, _: SplitChild) {}
    fn before_merge<'a>(&'a self, _: &'a CommitMerge) -> BoxFuture<'a, io::Result<RangeState>> {
        Box::pin(async { Err(io::Error::other("the range has no neighbor")) })
    }
    fn after_merge(&self, _: RangeId) {}
    fn is_tombstoned(&self, _: ReplicaId) -> bool {
        false
    }
    fn find_overlap(&self, _: ReplicaId, _: &Span) -> Option<RangeId> {
        None
    }
    fn descriptor_changed(&self, _: RangeId) {}
}
