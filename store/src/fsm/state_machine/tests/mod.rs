//! Tests of a replica's state machine on a real data engine: restarts, log replay, splits and
//! merges.
//!
//! The tests pass log entries to it directly, without Raft. The replica is number 11, of range 5 on
//! store 1. A new range treats the log up to index 5 as applied, so its first entry is 6. The
//! writes of entry `i` start at revision `10 * i`. A split creates range 6, with replica 21.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_common::proto::kv::{Condition, Mutation};
use holdfast_common::types::ids::{LeaseId, SessionId};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::types::{self, Entry, Membership, Node, Payload};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::*;
use crate::fsm::apply::SplitChild;
use crate::fsm::command::{BatchHeader, Command, CommitMerge, Split, Write};
use crate::storage::engine::Options;
use crate::tests::kill::crash_image;

/// Stands in for the store that hosts the replica, and records its callbacks.
#[derive(Default)]
struct MockHost {
    tombstoned: HashSet<ReplicaId>,
    /// Ranges that have a newer replica on this store.
    superseded: HashSet<RangeId>,
    /// The range to report as overlapping with any span.
    overlapping: Mutex<Option<RangeId>>,
    /// The state of the source range of the next merge.
    neighbor: Mutex<Option<RangeState>>,
    events: Mutex<Vec<String>>,
    /// The newest supported version, if it is not that of this binary.
    newest: Option<ClusterVersion>,
}

impl RangeHost for MockHost {
    fn supported_versions(&self) -> SupportedVersions {
        let SupportedVersions { oldest, newest } = SupportedVersions::BINARY;
        let newest = self.newest.unwrap_or(newest);
        SupportedVersions { oldest, newest }
    }

    fn before_split<'a>(&'a self, child: &'a SplitChild) -> BoxFuture<'a, io::Result<bool>> {
        self.events
            .lock()
            .push(format!("before split {}", child.descriptor.id));
        let create = !self.superseded.contains(&child.descriptor.id);
        Box::pin(async move { Ok(create) })
    }

    fn after_split(&self, child: SplitChild) {
        self.events
            .lock()
            .push(format!("after split {}", child.descriptor.id));
    }

    fn before_merge<'a>(
        &'a self,
        commit: &'a CommitMerge,
    ) -> BoxFuture<'a, io::Result<RangeState>> {
        let event = format!(
            "before merge of {} frozen at {}",
            commit.source, commit.freeze_index
        );
        self.events.lock().push(event);
        let neighbor = self.neighbor.lock().take();
        Box::pin(async { neighbor.ok_or_else(|| io::Error::other("no neighbor")) })
    }

    fn after_merge(&self, source: RangeId) {
        self.events.lock().push(format!("after merge of {source}"));
    }

    fn is_tombstoned(&self, replica: ReplicaId) -> bool {
        self.tombstoned.contains(&replica)
    }

    fn find_overlap(&self, _: ReplicaId, _: &Span) -> Option<RangeId> {
        *self.overlapping.lock()
    }

    fn descriptor_changed(&self, range: RangeId) {
        self.events.lock().push(format!("changed {range}"));
    }
}

const RANGE: RangeId = RangeId(5);

fn identity(replica: u64, store: u64) -> ReplicaIdentity {
    ReplicaIdentity {
        range: RANGE,
        replica: ReplicaId(replica),
        store: StoreId(store),
    }
}

fn engine(dir: &Path) -> Engine {
    Engine::open(
        dir,
        Options {
            cache_bytes: 1 << 20,
            ..Options::default()
        },
    )
    .unwrap()
}

/// Returns the initial state of a single-voter range that covers the whole key space.
fn initial_state(identity: ReplicaIdentity) -> RangeState {
    let epoch = Epoch {
        bounds: 1,
        membership: INITIAL_LOG_INDEX,
    };
    let replicas = vec![Replica {
        id: identity.replica,
        store: identity.store,
        role: Role::Voter,
    }];
    let descriptor = Descriptor {
        id: identity.range,
        span: Span::everything(),
        epoch,
        replicas,
    };
    RangeState::empty(descriptor, identity.replica, identity.store)
}

/// Creates such a range and opens its state machine.
async fn bootstrap(dir: &TempDir, host: Arc<MockHost>) -> RangeStateMachine {
    let engine = engine(dir.path());
    let state = initial_state(identity(11, 1));
    let membership = StoredMembership::new(
        Some(initial_log_id()),
        range_row::membership_of(&state.descriptor.replicas),
    );
    let mut batch = WriteBatch::default();
    batch.put(
        keys::range_row(RANGE),
        range_row::encode(&state, Some(initial_log_id()), &membership),
    );
    engine.write(batch);
    RangeStateMachine::open(identity(11, 1), engine, host)
        .await
        .unwrap()
}

async fn apply_all(machine: &mut RangeStateMachine, entries: impl IntoIterator<Item = Entry>) {
    try_apply(machine, entries).await.unwrap();
}

async fn try_apply(
    machine: &mut RangeStateMachine,
    entries: impl IntoIterator<Item = Entry>,
) -> io::Result<()> {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    machine.apply(stream::iter(entries)).await
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry {
        log_id: LogId::new_term_index(1, index),
        payload,
    }
}

fn command(index: u64, command: &Command) -> Entry {
    entry(
        index,
        Payload::Normal(types::Command(command.encode(ClusterVersion::V0_3))),
    )
}

fn membership(index: u64, members: &[(u64, u64)]) -> Entry {
    let voters: BTreeSet<_> = members
        .iter()
        .map(|(replica, _)| ReplicaId(*replica))
        .collect();
    let nodes: BTreeMap<_, _> = members
        .iter()
        .map(|(replica, store)| {
            (
                ReplicaId(*replica),
                Node {
                    store: StoreId(*store),
                },
            )
        })
        .collect();
    entry(
        index,
        Payload::Membership(Membership::new(vec![voters], nodes).unwrap()),
    )
}

fn write(sequence: u64, key: &str, mutation: Mutation) -> Write {
    let key = Key::new(key.to_owned()).unwrap();
    let finished_below = sequence.saturating_sub(3);
    Write {
        session: SessionId(7),
        sequence,
        finished_below,
        known_revision: None,
        key,
        condition: Condition::None,
        mutation,
        idempotency_key: None,
        refused_leases: Default::default(),
    }
}

/// Returns the header of the entry at `index`, under the initial bounds.
fn header(index: u64, time_ms: u64) -> BatchHeader {
    BatchHeader {
        first_revision: Revision(10 * index),
        term: 1,
        bounds: 1,
        time_ms,
        clock_ms: time_ms,
    }
}

fn put(index: u64, key: &str, value: &str) -> Entry {
    put_with_bounds(1, index, key, value)
}

fn put_with_bounds(bounds: u64, index: u64, key: &str, value: &str) -> Entry {
    let mutation = Mutation::Put {
        value: value.to_owned().into(),
        ttl_ms: 0,
        lease: LeaseId::NONE,
    };
    command(
        index,
        &Command::Writes {
            header: BatchHeader {
                bounds,
                ..header(index, index)
            },
            writes: vec![write(index, key, mutation)],
        },
    )
}

/// Returns a mix of puts and deletes on a small set of keys.
fn workload(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let make_entry = |index: u64| {
        let key = |salt: u64| format!("key/{:02}", (index * 7 + salt * 13) % 40);
        let put = |salt: u64| Mutation::Put {
            value: format!("{index}.{salt}").into(),
            ttl_ms: salt * 1_000,
            lease: LeaseId::NONE,
        };
        let writes = vec![
            write(3 * index, &key(0), put(0)),
            write(
                3 * index + 1,
                &key(1),
                if index.is_multiple_of(3) {
                    Mutation::Delete
                } else {
                    put(1)
                },
            ),
            write(3 * index + 2, &key(2), put(2)),
        ];
        command(
            index,
            &Command::Writes {
                header: header(index, index / 2),
                writes,
            },
        )
    };
    indexes.map(make_entry).collect()
}

async fn rows(engine: &Engine) -> Vec<(Bytes, Bytes)> {
    engine
        .snapshot()
        .await
        .unwrap()
        .range(b"\x01", b"\xff")
        .collect::<Result<_, _>>()
        .unwrap()
}

async fn user_keys(engine: &Engine) -> Vec<String> {
    let rows = rows(engine).await;
    let keys = rows.iter().filter_map(|(key, _)| keys::user_key(key));
    keys.map(|key| String::from_utf8(key.to_vec()).unwrap())
        .collect()
}

/// Returns a copy of the data directory as a process killed now would leave it.
async fn crash_copy(engine: &Engine, dir: &Path) -> TempDir {
    // A snapshot waits until the earlier writes are committed.
    drop(engine.snapshot().await.unwrap());
    crash_image(dir)
}

#[tokio::test]
async fn applied_state_survives_a_restart() {
    let dir = TempDir::new().unwrap();
    let host = Arc::new(MockHost::default());
    let mut machine = bootstrap(&dir, host.clone()).await;
    let shared = machine.shared();
    assert_eq!(
        shared.descriptor().unwrap().replicas,
        range_row::replicas(machine.membership.membership())
    );
    apply_all(
        &mut machine,
        [entry(6, Payload::Blank), put(7, "a", "1"), put(8, "b", "1")],
    )
    .await;
    apply_all(
        &mut machine,
        [membership(9, &[(11, 1), (12, 2)]), put(10, "a", "2")],
    )
    .await;

    let view = shared.get();
    assert_eq!(view.applied, Some(LogId::new_term_index(1, 10)));
    assert_eq!((view.last_revision, view.keys), (Revision(100), 2));
    let descriptor = view.descriptor.unwrap();
    assert_eq!(
        descriptor.epoch,
        Epoch {
            bounds: 1,
            membership: 9
        }
    );
    assert_eq!(descriptor.replicas.len(), 2);
    assert_eq!(*host.events.lock(), ["changed 5"]);

    let crash_dir = crash_copy(&machine.engine, dir.path()).await;
    let reopened = RangeStateMachine::open(identity(11, 1), engine(crash_dir.path()), host.clone())
        .await
        .unwrap();
    assert_eq!(reopened.state, machine.state);
    assert_eq!(
        (reopened.applied, &reopened.membership),
        (machine.applied, &machine.membership)
    );
    let other = RangeStateMachine::open(
        identity(99, 1),
        engine(crash_copy(&machine.engine, dir.path()).await.path()),
        host,
    )
    .await;
    assert!(matches!(other, Err(OpenError::ReplicaMismatch { .. })));
}

#[tokio::test]
async fn uninitialized_replica_applies_nothing() {
    let dir = TempDir::new().unwrap();
    let mut machine = RangeStateMachine::open(
        identity(12, 2),
        engine(dir.path()),
        Arc::new(MockHost::default()),
    )
    .await
    .unwrap();
    assert_eq!(
        machine.applied_state().await.unwrap(),
        (None, StoredMembership::default())
    );
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
    assert!(machine.shared().descriptor().is_none());
    assert!(try_apply(&mut machine, [put(1, "a", "1")]).await.is_err());
}

#[tokio::test]
async fn undecodable_entry_is_a_fatal_error() {
    let dir = TempDir::new().unwrap();
    let mut machine = bootstrap(&dir, Arc::default()).await;
    let garbage = entry(
        6,
        Payload::Normal(types::Command(Bytes::from_static(b"noise"))),
    );
    assert_eq!(
        try_apply(&mut machine, [garbage]).await.unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
    assert_eq!(machine.shared().get().applied, Some(initial_log_id()));
}

#[tokio::test]
async fn entry_of_a_later_release_is_refused_before_it_is_decoded() {
    let dir = TempDir::new().unwrap();
    let mut machine = bootstrap(&dir, Arc::default()).await;
    let unknown = proto::LOG.encode(&(ClusterVersion(9, 0), 100_u8));
    let later = entry(6, Payload::Normal(types::Command(unknown)));
    let error = try_apply(&mut machine, [later]).await.unwrap_err();
    assert!(error.get_ref().unwrap().is::<VersionError>(), "{error}");
    assert_eq!(machine.shared().get().applied, Some(initial_log_id()));
}

/// A power failure can lose the data engine's latest writes. Replaying the log from the surviving
/// applied index must produce the same state.
#[tokio::test]
async fn log_replay_restores_lost_writes() {
    let dir = TempDir::new().unwrap();
    let mut machine = bootstrap(&dir, Arc::default()).await;
    apply_all(&mut machine, workload(6..=40)).await;
    let rewound = crash_copy(&machine.engine, dir.path()).await;
    apply_all(&mut machine, workload(41..=100)).await;

    let mut reopened = RangeStateMachine::open(
        identity(11, 1),
        engine(rewound.path()),
        Arc::new(MockHost::default()),
    )
    .await
    .unwrap();
    assert_eq!(reopened.applied, Some(LogId::new_term_index(1, 40)));
    apply_all(&mut reopened, workload(41..=100)).await;
    assert_eq!(reopened.state, machine.state);
    assert_eq!(rows(&reopened.engine).await, rows(&machine.engine).await);
}

fn split(index: u64, at: &str) -> Entry {
    let at = Key::new(at.to_owned()).unwrap();
    let replicas = vec![(StoreId(1), ReplicaId(21))];
    command(
        index,
        &Command::Split(Split {
            bounds: 1,
            at,
            right: RangeId(6),
            replicas,
            right_size: 10,
            right_keys: 1,
        }),
    )
}

#[tokio::test]
async fn split_produces_two_ranges_covering_the_parent() {
    let dir = TempDir::new().unwrap();
    let host = Arc::new(MockHost::default());
    let mut machine = bootstrap(&dir, host.clone()).await;
    apply_all(
        &mut machine,
        [
            put(6, "a", "1"),
            put(7, "x", "1"),
            split(8, "m"),
            put_with_bounds(2, 9, "b", "1"),
        ],
    )
    .await;
    assert_eq!(
        *host.events.lock(),
        ["before split 6", "changed 5", "after split 6"]
    );

    let crash_dir = crash_copy(&machine.engine, dir.path()).await;
    let engine = engine(crash_dir.path());
    let parent = RangeStateMachine::open(identity(11, 1), engine.clone(), host.clone())
        .await
        .unwrap();
    assert_eq!(parent.state, machine.state);
    let identity = ReplicaIdentity {
        range: RangeId(6),
        replica: ReplicaId(21),
        store: StoreId(1),
    };
    let mut child = RangeStateMachine::open(identity, engine.clone(), host)
        .await
        .unwrap();
    let (applied, membership) = child.applied_state().await.unwrap();
    assert_eq!(
        (applied, *membership.log_id()),
        (Some(initial_log_id()), Some(initial_log_id()))
    );
    assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [ReplicaId(21)]);
    let parent = parent.shared().descriptor().unwrap();
    let child_range = child.shared().descriptor().unwrap();
    assert_eq!(parent.span.split_at(&Key::new("m").unwrap()), None);
    assert_eq!(
        (parent.span.end(), child_range.span.start()),
        (&Bytes::from("m"), &Bytes::from("m"))
    );
    assert_eq!((parent.epoch.bounds, child_range.epoch.bounds), (2, 2));

    // Use new sequence numbers, since the child inherits the parent's sessions.
    apply_all(
        &mut child,
        [
            put_with_bounds(2, 26, "y", "1"),
            put_with_bounds(2, 27, "z", "1"),
        ],
    )
    .await;
    assert_eq!(user_keys(&engine).await, ["a", "b", "x", "y", "z"]);
    let reopened = RangeStateMachine::open(identity, engine, Arc::new(MockHost::default()))
        .await
        .unwrap();
    assert_eq!(reopened.state, child.state);
}

#[tokio::test]
async fn split_does_not_recreate_a_tombstoned_child() {
    let dir = TempDir::new().unwrap();
    let host = Arc::new(MockHost {
        tombstoned: HashSet::from([ReplicaId(21)]),
        ..MockHost::default()
    });
    let mut machine = bootstrap(&dir, host.clone()).await;
    apply_all(
        &mut machine,
        [
            put(6, "a", "1"),
            put(7, "x", "1"),
            split(8, "m"),
            put_with_bounds(2, 9, "b", "1"),
        ],
    )
    .await;
    assert_eq!(*host.events.lock(), ["changed 5"]);
    assert_eq!(user_keys(&machine.engine).await, ["a", "b"]);
    assert_eq!(
        machine.engine.get(&keys::range_row(RangeId(6))).unwrap(),
        None
    );
    let crash_dir = crash_copy(&machine.engine, dir.path()).await;
    let reopened = RangeStateMachine::open(identity(11, 1), engine(crash_dir.path()), host)
        .await
        .unwrap();
    assert_eq!(reopened.state, machine.state);
}

#[tokio::test]
async fn split_does_not_create_a_superseded_child() {
    let dir = TempDir::new().unwrap();
    let host = Arc::new(MockHost {
        superseded: HashSet::from([RangeId(6)]),
        ..MockHost::default()
    });
    let mut machine = bootstrap(&dir, host.clone()).await;
    apply_all(
        &mut machine,
        [put(6, "a", "1"), put(7, "x", "1"), split(8, "m")],
    )
    .await;
    assert_eq!(*host.events.lock(), ["before split 6", "changed 5"]);
    assert_eq!(user_keys(&machine.engine).await, ["a"]);
    assert_eq!(
        machine.engine.get(&keys::range_row(RangeId(6))).unwrap(),
        None
    );
}

/// The target has not published the source's changes to the buffers of watches. So after the merge,
/// a watch must read the changes up to the source's last revision from disk.
#[tokio::test]
async fn merge_marks_the_changes_of_the_source_as_unpublished() {
    let dir = TempDir::new().unwrap();
    let host = Arc::new(MockHost {
        superseded: HashSet::from([RangeId(6)]),
        ..MockHost::default()
    });
    let mut machine = bootstrap(&dir, host.clone()).await;
    apply_all(&mut machine, [split(6, "m")]).await;
    let mut neighbor = initial_state(ReplicaIdentity {
        range: RangeId(6),
        ..identity(21, 1)
    });
    Arc::make_mut(&mut neighbor.descriptor).span = Span::new("m", "").unwrap();
    neighbor.last_revision = Revision(77);
    *host.neighbor.lock() = Some(neighbor);
    host.events.lock().clear();
    let commit = Command::CommitMerge(CommitMerge {
        bounds: 2,
        membership: INITIAL_LOG_INDEX,
        source: RangeId(6),
        freeze_index: 9,
    });
    apply_all(&mut machine, [command(7, &commit)]).await;
    assert_eq!(
        *host.events.lock(),
        [
            "before merge of 6 frozen at 9",
            "after merge of 6",
            "changed 5"
        ]
    );
    assert_eq!(machine.shared().unpublished_revision(), Revision(77));
    assert_eq!(machine.shared().descriptor().unwrap().epoch.bounds, 3);
}

#[tokio::test]
async fn split_key_halves_the_bytes() {
    let dir = TempDir::new().unwrap();
    let mut machine = bootstrap(&dir, Arc::default()).await;
    let view = machine.engine.snapshot().await.unwrap();
    assert_eq!(
        crate::storage::split_check::find_middle(&view, &Span::everything()).unwrap(),
        None
    );
    let entries = (0..3_000u64).map(|at| {
        put(
            at + 6,
            &format!("{at:05}"),
            &"v".repeat(if at < 100 { 1_000 } else { 10 }),
        )
    });
    apply_all(&mut machine, entries).await;
    let without_history = machine.engine.advance_gc_revision(Revision::MAX);
    without_history.await.unwrap();
    let view = machine.engine.snapshot().await.unwrap();
    let state = machine.state.as_ref().unwrap();
    let middle = crate::storage::split_check::find_middle(&view, &Span::everything())
        .unwrap()
        .unwrap();
    assert_eq!(middle.left_size + middle.right_size, state.size_bytes);
    assert_eq!(middle.left_keys + middle.right_keys, 3_000);
    assert!(
        middle.left_size.abs_diff(middle.right_size) * 50 < state.size_bytes,
        "{middle:?}"
    );
    assert_eq!(
        crate::storage::split_check::sizes_at(&view, &Span::everything(), &middle.at).unwrap(),
        Some(middle)
    );
    let single_key = Span::new("00007", "00008").unwrap();
    assert_eq!(
        crate::storage::split_check::find_middle(&view, &single_key).unwrap(),
        None,
        "a single row has no split key"
    );
}

mod snapshots;
