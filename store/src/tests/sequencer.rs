//! Tests of the sequencer on its Raft group: leader changes, restarts and unsafe recovery.
//!
//! An *unsafe recovery* rebuilds a range that has lost its quorum from one surviving replica, or
//! from nothing. The *compact revision* is the oldest readable one, and a *hold* keeps it from
//! passing a given revision. `SYSTEM` is the sequencer's range, and `FIRST` the only user range.

use holdfast_common::proto::kv::Record;
use holdfast_common::proto::lease;
use holdfast_common::proto::recovery::{LogEnd, RecoverRequest};
use holdfast_common::proto::sequencer::{self, Hold, Request, Response, initial_revision};
use holdfast_common::types::key::Span;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::range::Epoch;

use super::*;
use crate::storage::engine::WriteBatch;
use crate::storage::record_index::LEASE_INDEX;
use crate::worker::lost_leases::report_keys;

/// Starts a cluster with the sequencer on stores 1 to 3 and the first range on store 4.
pub(super) async fn replicated() -> Cluster {
    let timers = Timers {
        hibernate_after: 100,
        ..Timers::default()
    };
    let cluster = Cluster::without_sequencer(4, timers).await;
    cluster.create_system_range(1).await;
    for store in [2, 3] {
        cluster.add_voter(SYSTEM, store).await;
    }
    let range = FIRST;
    let replica = replica(FIRST, 4);
    cluster.step(4, Step::CreateFirst { range, replica }).await;
    cluster
}

/// Writes a key, checks that its revision exceeds `last`, and advances `last` to the current one.
async fn write_after(cluster: &Cluster, last: &mut Revision) {
    let before = cluster.revision().await;
    let (WriteOutcome::Created(written) | WriteOutcome::Replaced(written)) =
        cluster.write("a", "1").await
    else {
        panic!("the put was not stored");
    };
    assert!(
        *last <= before && before < written,
        "{last} {before} {written}"
    );
    *last = cluster.revision().await;
    assert!(written <= *last);
}

pub(super) async fn hold(cluster: &Cluster, revision: Revision) -> Result<(), sequencer::Error> {
    let hold = Hold {
        id: 1,
        owner: PrincipalId::Admin(1),
        revision,
        ttl_ms: 600_000,
    };
    cluster.sequencer.hold(hold, clock::now() + TIMEOUT).await
}

async fn send(cluster: &Cluster, store: usize, request: Request) -> Response {
    cluster
        .call(&cluster.address(store), request.method(), &request)
        .await
        .unwrap()
}

/// Returns the step that recovers `range` on `store`, from its replica there if it has one.
async fn recovery(cluster: &Cluster, store: usize, range: RangeId, span: Span) -> Step {
    let survivor = cluster
        .store(store)
        .host
        .survey(&[range])
        .await
        .unwrap()
        .pop();
    let (from, log_end) = survivor.map_or((ReplicaId::NONE, LogEnd::default()), |survivor| {
        (survivor.replica, survivor.log_end)
    });
    let epoch = Epoch {
        bounds: 1,
        membership: 0,
    }
    .after_unsafe_recovery();
    let request = Box::new(RecoverRequest {
        from,
        to: replica(range, 50),
        log_end,
        epoch,
        span,
    });
    Step::Recover { range, request }
}

#[tokio::test]
async fn revisions_increase_across_leader_changes_and_restarts() {
    let mut cluster = replicated().await;
    let mut last = cluster.revision().await;
    assert_eq!(last, Revision(1));
    hold(&cluster, last).await.unwrap();
    for store in [2, 1, 2] {
        let range = SYSTEM;
        let to = replica(SYSTEM, store);
        cluster
            .step_on_leader(range, Step::TransferLeader { range, to })
            .await;
        write_after(&cluster, &mut last).await;
    }
    for store in 1..=4 {
        cluster.stop(store).await;
    }
    for store in 2..=4 {
        cluster.start(store).await;
    }
    write_after(&cluster, &mut last).await;
    let leader = cluster.await_leader(SYSTEM).await;
    let leader = cluster.store(leader).host.replica(SYSTEM).unwrap();
    assert_eq!(leader.shared.get().sequencer.unwrap().0.holds(), 1);
    assert!(!leader.is_hibernate_candidate(Duration::ZERO, clock::now()));
    cluster.stop_all().await;
}

#[tokio::test]
async fn advance_and_explicit_compaction_survive_a_restart() {
    let mut cluster = Cluster::of(1).await;
    let far = Revision(1 << 40);
    let client = cluster.sequencer.clone();
    let deadline = || clock::now() + TIMEOUT;
    assert!(matches!(
        client.call(Request::CompactNow(far), deadline()).await,
        Err(sequencer::Error::Future(_))
    ));
    for target in [far, far, Revision(5)] {
        let bounds = client
            .call(Request::AdvanceTo(target), deadline())
            .await
            .unwrap();
        assert_eq!((bounds.current, bounds.compact), (far.next(), Revision(1)));
    }
    assert_eq!(
        client
            .call(Request::CompactNow(far), deadline())
            .await
            .unwrap()
            .compact,
        far
    );
    cluster.stop_sequencer().await;
    cluster.start_sequencer().await;
    assert_eq!(
        client
            .call(Request::CompactNow(Revision(5)), deadline())
            .await
            .unwrap()
            .compact,
        far
    );
    cluster.create_first_range().await;
    write_after(&cluster, &mut far.next()).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn deposed_leader_serves_nothing() {
    let cluster = replicated().await;
    let mut last = Revision::ZERO;
    write_after(&cluster, &mut last).await;
    let old = cluster.await_leader(SYSTEM).await;
    cluster.isolate(old).await;
    eventually("a new leader", || async {
        let first = send(&cluster, old % 3 + 1, Request::Current).await;
        first
            .or(send(&cluster, (old + 1) % 3 + 1, Request::Current).await)
            .ok()
    })
    .await;
    for request in [Request::Current, Request::Allocate(1, Vec::new())] {
        assert!(send(&cluster, old, request).await.is_err());
    }
    write_after(&cluster, &mut last).await;
    cluster.stop_all().await;
}

/// A recovered sequencer cannot know which revisions the lost replicas allocated. So it starts at
/// `initial_revision(1)`, far above all of them, and treats the earlier ones as compacted.
#[tokio::test]
async fn recovered_sequencer_starts_above_all_revisions() {
    // Store 3 has a surviving replica, and store 4 has none.
    for store in [3, 4] {
        let mut cluster = replicated().await;
        let mut last = Revision::ZERO;
        write_after(&cluster, &mut last).await;
        cluster.isolate(3).await;
        for lost in 1..store {
            cluster.stop(lost).await;
        }
        cluster.connect_all().await;
        eventually("the recovery", || async {
            let step = recovery(&cluster, store, SYSTEM, Span::system()).await;
            cluster.try_step(store, step).await.ok()
        })
        .await;
        assert_eq!(
            hold(&cluster, last).await,
            Err(sequencer::Error::Compacted(initial_revision(1)))
        );
        write_after(&cluster, &mut last).await;
        cluster.stop_all().await;
    }
}

/// The recovery can lose writes, so earlier revisions must become unreadable. It therefore waits
/// while the sequencer is down, and ignores holds.
#[tokio::test]
async fn recovery_of_a_user_range_first_compacts_all_history() {
    let mut cluster = Cluster::of(1).await;
    let mut last = cluster.revision().await;
    hold(&cluster, last).await.unwrap();
    let step = recovery(&cluster, 1, FIRST, Span::everything()).await;
    cluster.stop_sequencer().await;
    assert!(matches!(
        cluster.try_step(1, step.clone()).await,
        Err(StepError::Busy(_))
    ));
    assert!(cluster.store(1).host.replica(FIRST).is_none());
    cluster.start_sequencer().await;
    cluster.step(1, step).await;
    assert!(matches!(
        hold(&cluster, last.next()).await,
        Err(sequencer::Error::Compacted(_))
    ));
    write_after(&cluster, &mut last).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn system_range_moves_without_touching_user_data() {
    let cluster = Cluster::without_sequencer(2, Timers::default()).await;
    cluster.create_system_range(1).await;
    cluster.create_first_range().await;
    cluster.write("\0", "least").await;
    let range = SYSTEM;
    let old = replica(SYSTEM, 1);
    let to = replica(SYSTEM, 2);
    let merge = cluster.try_step(1, Step::Merge { range, bounds: 1 }).await;
    assert!(matches!(merge, Err(StepError::Rejected(_))));
    cluster.add_voter(range, 2).await;
    cluster
        .step_on_leader(range, Step::TransferLeader { range, to })
        .await;
    cluster.change_voters(range, &[], &[old]).await;
    cluster
        .step(
            1,
            Step::DestroyReplica {
                range,
                replica: old,
            },
        )
        .await;
    for store in [2, 1] {
        let range = FIRST;
        let to = replica(FIRST, store);
        cluster
            .step_on_leader(range, Step::TransferLeader { range, to })
            .await;
        write_after(&cluster, &mut Revision(1)).await;
        assert_eq!(cluster.read("\0").await.as_deref(), Some("least"));
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn routers_cannot_allocate() {
    let cluster = Cluster::of(0).await;
    let request = Request::Allocate(1, Vec::new());
    assert!(!proto::is_permitted(
        Role::Store,
        Role::Router,
        request.method()
    ));
    let address = cluster.address(SEQUENCER_STORE);
    assert!(
        cluster
            .call::<Response>(&address, method::SEQUENCER, &request)
            .await
            .is_err()
    );
    assert_eq!(
        hold(&cluster, Revision(2)).await,
        Err(sequencer::Error::Future(Revision(1)))
    );
    cluster.stop_all().await;
}

/// An *ingest* write loads a record from a backup. The stores accept one only between
/// `BeginRestore` and `EndRestore`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_ingests_only_during_a_restore() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let call = |request| cluster.sequencer.call(request, clock::now() + TIMEOUT);
    let ingest = async |name: &str| {
        let (address, target) = cluster.target(&key(name)).unwrap();
        let mut request = cluster.put(target, name, "");
        request.condition = Condition::Absent;
        request.mutation = Mutation::Ingest(Box::new(Record {
            revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            expires_ms: 0,
            lease: Default::default(),
            value: Default::default(),
        }));
        eventually("an outcome", || async {
            match cluster.try_write(&address, &request).await {
                Ok(WriteOutcome::Created(revision)) => Some(Some(revision)),
                Err(Error::Invalid(_)) => Some(None),
                _ => None,
            }
        })
        .await
    };

    assert_eq!(ingest("before").await, None);
    let begin = Request::BeginRestore(cluster.revision().await);
    call(begin.clone()).await.unwrap();
    let ingested = ingest("during").await.unwrap();
    assert!(call(Request::EndRestore).await.unwrap().compact > ingested);
    assert!(call(begin).await.is_err(), "a delayed duplicate");
    assert_eq!(ingest("after").await, None);
    cluster.stop_all().await;
}

/// Returns the error of a request from `store` for lease 7.
async fn lease_error(store: &Store) -> Option<lease::Error> {
    let caller = None;
    let id = LeaseId(7);
    let op = lease::Op::Get;
    let request = lease::Request { caller, id, op };
    let deadline = clock::now() + TIMEOUT;
    store
        .host
        .ctx
        .sequencer
        .lease(request, deadline)
        .await
        .err()
}

#[tokio::test]
async fn every_store_reaches_the_lease_service() {
    let cluster = Cluster::without_sequencer(2, Timers::default()).await;
    cluster.create_system_range(1).await;
    for store in [1, 2] {
        let error = lease_error(cluster.store(store)).await;
        assert_eq!(error, Some(lease::Error::NotFound));
    }
    cluster.stop_all().await;
}

/// After an unsafe recovery, stores report their leased keys, and the sequencer recreates a lost
/// lease so that its keys get deleted. A lagging follower may still have deleted keys, so only a
/// leader reports. The test plants a key with the unknown lease 7 on each in turn.
#[tokio::test]
async fn only_a_leaders_key_brings_back_its_lease() {
    let cluster = Cluster::with_first_range(3).await;
    let leader = cluster.await_leader(FIRST).await;
    let follower = cluster.others(leader)[0];
    for (store, error) in [(follower, Some(lease::Error::NotFound)), (leader, None)] {
        let store = cluster.store(store);
        let mut batch = WriteBatch::with_capacity(1);
        batch.put(LEASE_INDEX.key(7, b"a"), Bytes::new());
        store.host.ctx.engine.write(batch);
        store.host.ctx.engine.persist().await.unwrap();

        report_keys(&store.host).await.unwrap();
        assert_eq!(lease_error(store).await, error);
    }
    cluster.stop_all().await;
}
