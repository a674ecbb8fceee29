//! What a replica takes to apply entries and to read rows, without Raft and the network: one range of 50,000 keys with values of 128
//! bytes, written over and read in random order.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use futures::future::BoxFuture;
use futures::stream;
use holdfast_common::proto::kv::{Condition, Mutation};
use holdfast_common::raft::types::{self, Entry, LogId, Payload, StoredMembership};
use holdfast_common::types::ids::{RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_store::fsm::apply::{BIRTH_INDEX, ChildSeed};
use holdfast_store::fsm::command::{Absorb, Write, encode_writes};
use holdfast_store::fsm::range_row;
use holdfast_store::fsm::state::{Identity, RangeState};
use holdfast_store::fsm::state_machine::{RangeHost, RangeMachine, birth_log_id};
use holdfast_store::storage::engine::{Batch, Engine, Options};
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

/// One entry with so many writes.
#[divan::bench(args = [1, 8, 64])]
fn apply(bencher: Bencher, writes: usize) {
    let mut bed = Bed::new();
    let Bed {
        runtime,
        machine,
        proposals,
        ..
    } = &mut bed;
    bencher
        .counter(ItemsCount::new(writes))
        .with_inputs(|| proposals.entry(writes))
        .bench_local_values(|entry| {
            runtime
                .block_on(machine.apply(stream::iter([Ok((entry, None))])))
                .expect("a healthy disk")
        });
    bed.close();
}

/// One row, by its key.
#[divan::bench]
fn read(bencher: Bencher) {
    let mut bed = Bed::new();
    let Bed {
        engine, proposals, ..
    } = &mut bed;
    bencher.with_inputs(|| proposals.key()).bench_local_values(|key| {
        let found = engine.get(RecordKey::new(key.as_bytes()).as_ref());
        assert!(found.expect("a healthy disk").is_some(), "{key} is missing");
    });
    bed.close();
}

/// A replica with all keys written.
struct Bed {
    runtime: Runtime,
    engine: Engine,
    machine: RangeMachine,
    proposals: Proposals,
    _dir: TempDir,
}

impl Bed {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let mut proposals = Proposals::new();
        let (engine, machine) = runtime
            .block_on(open(&dir, &mut proposals))
            .expect("a new replica");
        Self {
            runtime,
            engine,
            machine,
            proposals,
            _dir: dir,
        }
    }

    fn close(self) {
        self.runtime.block_on(self.engine.close());
    }
}

async fn open(dir: &TempDir, proposals: &mut Proposals) -> io::Result<(Engine, RangeMachine)> {
    let engine = Engine::open(dir.path(), Options::default()).map_err(io::Error::other)?;
    let identity = Identity {
        range: RangeId(1),
        replica: ReplicaId(1),
        store: StoreId(1),
    };
    give_birth(&engine, identity);
    let mut machine = RangeMachine::open(identity, engine.clone(), Arc::new(Alone))
        .await
        .map_err(io::Error::other)?;
    for first in (0..KEYS).step_by(64) {
        let entry = proposals.entry_of(first..KEYS.min(first + 64));
        machine.apply(stream::iter([Ok((entry, None))])).await?;
    }
    Ok((engine, machine))
}

/// Writes the row of a range over everything, as one is born.
fn give_birth(engine: &Engine, identity: Identity) {
    let replicas = vec![Replica {
        id: identity.replica,
        store: identity.store,
        role: Role::Voter,
    }];
    let membership = StoredMembership::new(Some(birth_log_id()), range_row::membership_of(&replicas));
    let descriptor = Descriptor {
        id: identity.range,
        span: Span::everything(),
        epoch: Epoch {
            bounds: 1,
            membership: BIRTH_INDEX,
        },
        replicas,
    };
    let state = RangeState::empty(descriptor, identity.replica, identity.store);
    let mut batch = Batch::with_capacity(1);
    let key = Bytes::copy_from_slice(&keys::range_row(identity.range));
    batch.put(key, range_row::encode(&state, Some(birth_log_id()), &membership));
    engine.write(batch);
}

/// Makes entries as a leader would; writes of the last hundred sequence numbers are unfinished.
struct Proposals {
    index: u64,
    sequence: u64,
    random: SmallRng,
}

impl Proposals {
    fn new() -> Self {
        Self {
            index: BIRTH_INDEX,
            sequence: 0,
            random: SmallRng::seed_from_u64(42),
        }
    }

    /// Any key.
    fn key(&mut self) -> String {
        name(self.random.random_range(0..KEYS))
    }

    /// An entry that writes `writes` keys over.
    fn entry(&mut self, writes: usize) -> Entry {
        let keys: Vec<_> = (0..writes).map(|_| self.random.random_range(0..KEYS)).collect();
        self.entry_of(keys)
    }

    fn entry_of(&mut self, keys: impl IntoIterator<Item = u64>) -> Entry {
        self.index += 1;
        let writes: Vec<Write> = keys
            .into_iter()
            .map(|key| {
                self.sequence += 1;
                Write {
                    session: SessionId(1),
                    sequence: self.sequence,
                    finished_below: self.sequence.saturating_sub(100),
                    key: Key::new(name(key)).expect("a short key"),
                    condition: Condition::None,
                    mutation: Mutation::Put {
                        value: Bytes::from_static(&[b'v'; 128]),
                        ttl_ms: 0,
                    },
                    once: None,
                }
            })
            .collect();
        let command = encode_writes(Revision::at_millis(self.index), writes.iter());
        Entry {
            log_id: LogId::new_term_index(1, self.index),
            payload: Payload::Normal(types::Command(command)),
        }
    }
}

fn name(key: u64) -> String {
    format!("key-{key:012}")
}

/// The store around the range, which has no part in this.
struct Alone;

impl RangeHost for Alone {
    fn before_split<'a>(&'a self, _: &'a ChildSeed) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async { Ok(true) })
    }
    fn after_split(&self, _: ChildSeed) {}
    fn take_over<'a>(&'a self, _: &'a Absorb) -> BoxFuture<'a, io::Result<RangeState>> {
        Box::pin(async { Err(io::Error::other("it has no neighbour")) })
    }
    fn taken_over(&self, _: RangeId) {}
    fn buried(&self, _: ReplicaId) -> bool {
        false
    }
    fn overlaps(&self, _: ReplicaId, _: &Span) -> Option<RangeId> {
        None
    }
    fn changed(&self, _: RangeId) {}
}
