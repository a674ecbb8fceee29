//! Handles a store's request to be marked as lost because its data is corrupt or was rolled back.
//!
//! A lost store counts as down immediately, so the repair scheduler replaces its replicas without
//! the usual delay. The store sends the request before it moves the corrupt data aside. The request
//! is rejected while any range needs this store's replica for its quorum, because an administrator
//! must decide that case. Concurrent requests are checked one at a time.

use std::time::Duration;

use futures::future::join_all;
use holdfast_common::proto::method;
use holdfast_common::proto::placement::Error;
use holdfast_common::proto::recovery::{CorruptionReport, RecoveryStatusRequest};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::{Descriptor, Replica};

use crate::cluster::view::{AWAITING_HEARTBEATS, ClusterView, StoreHealth};
use crate::coordinator::member::Member;
use crate::fsm::command::{Command, PlacementResult, unexpected_result};
use crate::fsm::state::StoreRecord;

/// Time within which a store must respond to count towards a quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks the requesting store as lost.
///
/// # Errors
/// Fails if the store does not belong to this cluster, or a range needs it for its quorum.
pub(crate) async fn handle_store_lost(
    member: &Member,
    request: &CorruptionReport,
) -> Result<(), Error> {
    let leader = member.leader_state()?;
    member.state().check_cluster(Some(request.cluster))?;

    // Check and propose in one serialized step. Otherwise two failed stores could each count the
    // other towards a quorum.
    let command = Command::MarkStoreLost {
        store: request.store,
        directory_id: request.directory_id,
    };
    let unresponsive = unresponsive_stores(member).await;
    let make_command = || {
        member
            .with_view(&leader, |view| check_can_lose(request, &unresponsive, view))
            .map(|()| command)
    };

    match member.group.propose_serialized(make_command).await? {
        PlacementResult::Applied(true) => {
            let reason = request.reason.as_str();
            let store = member.state().store_name(request.store);
            tracing::warn!(%store, reason, "store data is unusable: marked the \
                store as lost; its replicas will be replaced");
            leader.wake();
            Ok(())
        }
        PlacementResult::Applied(false) => Err(Error::UnknownStore(request.store)),
        other => Err(unexpected_result(&other)),
    }
}

/// Probes all stores. Heartbeats show a store as up for a while after it fails, and it may have
/// failed together with the requesting store.
pub(super) async fn unresponsive_stores(member: &Member) -> Vec<StoreId> {
    let stores: Vec<_> = member.state().live_stores().cloned().collect();
    let probes = stores.iter().map(|store| async move {
        let request = (store.id, RecoveryStatusRequest { ranges: Vec::new() });
        let address = &store.rpc_address;
        let method = method::STORE_RECOVERY_STATUS;
        let call = member.call(address, method, &request, PROBE_TIMEOUT);
        call.await.is_err().then_some(store.id)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Checks that every range keeps a quorum without the store. Performs no I/O.
pub(super) fn check_can_lose(
    request: &CorruptionReport,
    unresponsive: &[StoreId],
    view: &ClusterView<'_>,
) -> Result<(), Error> {
    let is_same = |record: &StoreRecord| record.directory_id == request.directory_id;
    let record = view.state.stores.get(&request.store);
    if !record.is_some_and(|record| record.is_alive() && is_same(record)) {
        return Err(view.state.unregistered_store_error(request.store, is_same));
    }

    // Until the others have reported, the map may be out of date and their health is unknown.
    let mut others = view
        .state
        .live_stores()
        .filter(|store| store.id != request.store);
    if others.any(|store| view.awaits_report(store.id)) {
        return Err(Error::Unavailable(AWAITING_HEARTBEATS.to_owned()));
    }

    let mut needed = Vec::from_iter(view.state.map.iter_with_system());
    needed.retain(|range| is_needed_for_quorum(range, request.store, unresponsive, view));
    match needed.first() {
        None => Ok(()),
        Some(example) => Err(Error::WouldLoseQuorum {
            store: request.store,
            ranges: needed.len() as u64,
            example: example.id,
        }),
    }
}

/// Returns true if `range` has a voter on `store` and its available voters on other stores are not
/// a quorum.
fn is_needed_for_quorum(
    range: &Descriptor,
    store: StoreId,
    unresponsive: &[StoreId],
    view: &ClusterView<'_>,
) -> bool {
    let is_available = |voter: &Replica| {
        view.store_health(voter.store) == StoreHealth::Up
            && !view.is_voter_down(range.id, voter)
            && !unresponsive.contains(&voter.store)
    };
    let others = range
        .voters()
        .filter(|voter| voter.store != store && is_available(voter));
    let has_voter = range.voters().any(|voter| voter.store == store);
    has_voter && 2 * others.count() <= range.voters().count()
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::{RegisterRequest, RegisterResponse};
    use holdfast_common::types::ids::ClusterId;

    use holdfast_common::types::ids::RangeId;

    use super::*;
    use crate::fsm::state::StoreIntent;
    use crate::schedule::repair;
    use crate::tests::mock_cluster::{MockCluster, register};

    fn lost_request(store: u64) -> CorruptionReport {
        CorruptionReport {
            cluster: ClusterId(7),
            store: StoreId(store),
            directory_id: register(store, "a").directory_id,
            reason: "bit flip".into(),
        }
    }

    fn mark_lost(cluster: &mut MockCluster, store: u64) -> bool {
        let CorruptionReport {
            store,
            directory_id: directory,
            ..
        } = lost_request(store);
        cluster.apply(Command::MarkStoreLost {
            store,
            directory_id: directory,
        }) == PlacementResult::Applied(true)
    }

    /// Returns a cluster of four stores with the first range on three of them.
    fn replicated() -> MockCluster {
        let mut cluster = MockCluster::new(&["a", "b", "c", "d"]);
        cluster.replicate(&[2, 3]);
        cluster
    }

    #[test]
    fn store_that_has_just_failed_does_not_count_towards_a_quorum() {
        let result = check_can_lose(&lost_request(2), &[StoreId(3)], &replicated().view());
        assert!(
            matches!(result, Err(Error::WouldLoseQuorum { .. })),
            "{result:?}"
        );
    }

    #[test]
    fn store_can_be_lost_only_if_others_keep_a_quorum() {
        let mut cluster = replicated();
        for store in 1..=4 {
            assert_eq!(
                check_can_lose(&lost_request(store), &[], &cluster.view()),
                Ok(())
            );
        }
        cluster.stores.stop(StoreId(3));
        let down_after = cluster.state.settings.store_down_after_ms;
        for _ in 0..=down_after / 1_000 {
            cluster.heartbeats();
        }
        assert_eq!(
            check_can_lose(&lost_request(3), &[], &cluster.view()),
            Ok(()),
            "the other two are a quorum"
        );
        let needed = Error::WouldLoseQuorum {
            store: StoreId(2),
            ranges: 1,
            example: RangeId(1),
        };
        assert_eq!(
            check_can_lose(&lost_request(2), &[], &cluster.view()),
            Err(needed),
            "one of three is not a quorum"
        );
        assert_eq!(
            check_can_lose(&lost_request(4), &[], &cluster.view()),
            Ok(()),
            "store has no replicas"
        );
    }

    #[test]
    fn wrong_directory_or_repeated_request_is_rejected() {
        let mut cluster = replicated();
        let other = CorruptionReport {
            directory_id: 12345,
            ..lost_request(2)
        };
        let unknown = Error::StateLost(StoreId(2));
        let removed = Error::UnknownStore(StoreId(2));
        assert_eq!(check_can_lose(&other, &[], &cluster.view()), Err(unknown));
        assert!(mark_lost(&mut cluster, 2));
        assert_eq!(
            check_can_lose(&lost_request(2), &[], &cluster.view()),
            Err(removed),
            "already lost"
        );
        assert!(!mark_lost(&mut cluster, 2));
    }

    #[test]
    fn lost_store_is_down_and_cannot_return() {
        let mut cluster = replicated();
        assert!(mark_lost(&mut cluster, 2));
        assert_eq!(
            cluster.view().store_health(StoreId(2)),
            StoreHealth::Down,
            "down without a delay"
        );
        for intent in [
            StoreIntent::Active,
            StoreIntent::Decommissioning,
            StoreIntent::Removed,
        ] {
            let store = StoreId(2);
            assert_eq!(
                cluster.apply(Command::SetStoreIntent { store, intent }),
                PlacementResult::Applied(false),
                "{intent:?}: the store still has a replica"
            );
        }
        let restarted = RegisterRequest {
            identity: Some((ClusterId(7), StoreId(2))),
            ..register(2, "b")
        };
        let result = cluster.apply(Command::RegisterStore {
            store: restarted,
            now_ms: 0,
        });
        assert_eq!(
            result,
            PlacementResult::Registered(Err(Error::UnknownStore(StoreId(2))))
        );
    }

    #[test]
    fn lost_store_frees_its_name_and_is_replaced() {
        let mut cluster = replicated();
        assert!(mark_lost(&mut cluster, 2));
        cluster.stores.stop(StoreId(2));
        let replacement = RegisterRequest {
            directory_id: 777,
            ..register(2, "b")
        };
        let registered = cluster.apply(Command::RegisterStore {
            store: replacement,
            now_ms: 0,
        });
        let cluster_id = ClusterId(7);
        let store = StoreId(5);
        assert_eq!(
            registered,
            PlacementResult::Registered(Ok(RegisterResponse {
                version: Default::default(),
                cluster: cluster_id,
                store
            }))
        );
        cluster.heartbeats();

        let proposal = repair::propose(&cluster.view()).remove(0);
        assert_eq!(proposal.range, RangeId(1), "replaced immediately");
        let started = cluster
            .start(1, proposal.change.expect("a feasible change"))
            .expect("start the operator");
        cluster.run();
        assert_eq!(
            cluster.operator(started).status,
            crate::operator::OperatorStatus::Done
        );
        let range = &cluster.stores.ranges[&RangeId(1)].descriptor;
        assert!(range.replica_on(StoreId(2)).is_none(), "{range:?}");
        let store = StoreId(2);
        let intent = StoreIntent::Removed;
        assert_eq!(
            cluster.apply(Command::SetStoreIntent { store, intent }),
            PlacementResult::Applied(true)
        );
    }
}
