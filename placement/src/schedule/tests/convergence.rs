//! Tests of the schedulers that move replicas and leaders, on a mock cluster.
//!
//! A cluster is described by the zone of each store, and stores are numbered from 1. Each call of
//! `heartbeats` advances the time by one second. A proposal without a `change` is *blocked*: the
//! range needs one, but none is possible. The *precheck* is the dry run of a drain or decommission.

use std::collections::{BTreeMap, HashSet};

use holdfast_api::store::EvacuationPlan;
use holdfast_common::proto::placement::{IndexedKeys, IndexedKeysReport, MAX_INDEXED_KEYS};
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Role};
use holdfast_common::types::version::ClusterVersion;

use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::state::StoreIntent;
use crate::operator::{OperatorKind, OperatorStatus};
use crate::schedule::precheck::plan_evacuation;
use crate::schedule::{
    MAX_PROPOSALS, Proposal, Propose, balance, balance_leaders, evacuate, merge, repair, split,
};
use crate::tests::mock_cluster::{MockCluster, register};

/// Runs a scheduler and its operators until it proposes no more changes. Returns the number of
/// changes.
pub(super) fn run_until_converged(cluster: &mut MockCluster, scheduler: Propose) -> usize {
    let mut changes = 0;
    for _ in 0..200 {
        let proposals: Vec<Proposal> = scheduler(&cluster.view());
        let actionable: Vec<_> = proposals
            .into_iter()
            .filter_map(|proposal| Some((proposal.range, proposal.change?)))
            .collect();
        if actionable.is_empty() {
            return changes;
        }
        for (range, change) in actionable {
            let id = cluster.start(range.0, change).unwrap();
            changes += 1;
            assert_eq!(cluster.operator(id).status, OperatorStatus::Running);
        }
        cluster.run();
    }
    panic!("the scheduler did not converge");
}

/// Returns a cluster with `ranges` replicated ranges on the stores in `zones`, plus one empty store
/// per entry of `added_zones`.
pub(super) fn build_cluster(zones: &[&str], ranges: usize, added_zones: &[&str]) -> MockCluster {
    let mut cluster = MockCluster::new(zones);
    run_until_converged(&mut cluster, repair::propose);
    for number in 1..ranges {
        let at = Key::new(format!("{number:04}").into_bytes()).unwrap();
        let last = cluster.state.map.iter().last().unwrap().id;
        cluster
            .start(last.0, OperatorKind::Split { at: vec![at] })
            .unwrap();
        cluster.run();
    }
    for (i, zone) in added_zones.iter().enumerate() {
        let number = (zones.len() + i + 1) as u64;
        let store = register(number, zone);
        cluster.apply(Command::RegisterStore { store, now_ms: 0 });
        cluster
            .stores
            .running
            .insert(StoreId(number), BTreeMap::new());
    }
    cluster.heartbeats();
    cluster
}

pub(super) fn replica_counts(cluster: &MockCluster) -> Vec<usize> {
    let count = |store: &StoreId| {
        let ranges = cluster.state.map.iter();
        ranges
            .filter(|range| range.replica_on(*store).is_some())
            .count()
    };
    cluster.state.stores.keys().map(count).collect()
}

pub(super) fn leader_counts(cluster: &MockCluster) -> Vec<usize> {
    let counts = cluster.reports.leader_counts();
    let stores = cluster.state.stores.keys();
    stores
        .map(|store| counts.get(store).copied().unwrap_or(0))
        .collect()
}

pub(super) fn set_intent(cluster: &mut MockCluster, store: u64, intent: StoreIntent) -> bool {
    let store = StoreId(store);
    cluster.apply(Command::SetStoreIntent { store, intent }) == PlacementResult::Applied(true)
}

fn has_three_voters(cluster: &MockCluster) -> bool {
    let voters = |range: &Descriptor| {
        let replicas = range.replicas.iter();
        replicas
            .filter(|replica| replica.role == Role::Voter)
            .count()
            == 3
    };
    cluster.state.map.iter().all(voters)
}

#[test]
fn new_stores_get_their_share_and_balancing_converges() {
    let mut cluster = build_cluster(&["a", "a", "a"], 60, &["a", "a"]);
    assert_eq!(replica_counts(&cluster), [60, 60, 60, 0, 0]);
    // An even share is 36 of the 180 replicas and 12 of the 60 leaders. Filling the two new stores
    // takes 72 moves.
    let moves = run_until_converged(&mut cluster, balance::propose);
    assert!(
        replica_counts(&cluster)
            .iter()
            .all(|count| (35..=37).contains(count))
    );
    assert!(moves <= 72, "too many moves: {moves}");
    assert!(has_three_voters(&cluster));
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert!(
        leader_counts(&cluster)
            .iter()
            .all(|count| (11..=13).contains(count))
    );
    assert_eq!(run_until_converged(&mut cluster, balance::propose), 0);
    assert_eq!(
        run_until_converged(&mut cluster, balance_leaders::propose),
        0
    );
}

#[test]
fn in_flight_moves_are_not_proposed_again() {
    let mut cluster = build_cluster(&["a", "a", "a"], 12, &["a"]);
    let first = balance::propose(&cluster.view());
    assert_eq!(first.len(), 9, "a quarter of 36 replicas");
    for proposal in first {
        cluster
            .start(proposal.range.0, proposal.change.unwrap())
            .unwrap();
    }
    assert_eq!(balance::propose(&cluster.view()), []);
}

#[test]
fn backed_off_ranges_are_skipped_but_counted() {
    // A scheduler leaves a *backed-off* range alone, for example after a failed operator. Each case
    // has the number of proposals at first, and the number once those ranges are backed off. The
    // imbalance is the same then, so all remaining ranges of the 12 are proposed.
    let cases: [(Propose, &[&str], [usize; 2]); 2] = [
        (balance::propose, &["a"], [9, 3]),
        (balance_leaders::propose, &[], [8, 4]),
    ];
    for (scheduler, added_zones, [first, second]) in cases {
        let cluster = build_cluster(&["a", "a", "a"], 12, added_zones);
        let view = cluster.view();
        let proposals = scheduler(&view);
        let backed_off: HashSet<RangeId> =
            proposals.iter().map(|proposal| proposal.range).collect();
        assert_eq!(backed_off.len(), first);
        let proposals = scheduler(&view.with_backoff(backed_off.clone()));
        assert!(
            proposals
                .iter()
                .all(|proposal| !backed_off.contains(&proposal.range)),
            "{proposals:?}"
        );
        assert_eq!(proposals.len(), second, "{proposals:?}");
    }
}

#[test]
fn zone_spread_takes_priority_over_balance() {
    // Every range needs a replica in each zone, so the two stores in zone c each hold half as many.
    let mut cluster = build_cluster(&["a", "b", "c"], 12, &["c"]);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(replica_counts(&cluster), [12, 12, 6, 6]);
}

#[test]
fn drained_store_loses_leaders_but_keeps_replicas() {
    let mut cluster = build_cluster(&["a", "a", "a"], 12, &[]);
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert!(set_intent(&mut cluster, 2, StoreIntent::Draining));
    run_until_converged(&mut cluster, evacuate::propose);
    assert_eq!(
        run_until_converged(&mut cluster, balance_leaders::propose),
        0,
        "no leader moves back"
    );
    assert_eq!(leader_counts(&cluster), [6, 0, 6]);
    assert_eq!(replica_counts(&cluster), [12, 12, 12]);
    assert!(set_intent(&mut cluster, 2, StoreIntent::Active));
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert_eq!(leader_counts(&cluster), [4, 4, 4]);
}

#[test]
fn decommissioned_store_is_removable_only_when_empty() {
    let mut cluster = build_cluster(&["a", "a", "a"], 12, &["a"]);
    run_until_converged(&mut cluster, balance::propose);
    assert!(
        !set_intent(&mut cluster, 2, StoreIntent::Removed),
        "the store is still active"
    );
    assert!(set_intent(&mut cluster, 2, StoreIntent::Decommissioning));
    assert!(
        !set_intent(&mut cluster, 2, StoreIntent::Removed),
        "the store is not empty"
    );
    run_until_converged(&mut cluster, evacuate::propose);
    assert_eq!(replica_counts(&cluster), [12, 0, 12, 12]);
    assert!(has_three_voters(&cluster));
    assert!(set_intent(&mut cluster, 2, StoreIntent::Removed));
    assert!(
        !set_intent(&mut cluster, 2, StoreIntent::Active),
        "a removed store cannot be resumed"
    );
}

#[test]
fn surplus_voter_on_decommissioning_store_is_removed() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &[]);
    assert!(set_intent(&mut cluster, 3, StoreIntent::Decommissioning));
    // Only two stores remain, but that does not justify dropping the third replica.
    assert_eq!(evacuate::propose(&cluster.view())[0].change, None);
    assert_eq!(repair::propose(&cluster.view()), []);
    cluster.state.settings.replication_factor = 2;
    let proposal = evacuate::propose(&cluster.view()).remove(0);
    assert!(
        matches!(proposal.change, Some(OperatorKind::RemoveReplica { .. })),
        "{proposal:?}"
    );
}

#[test]
fn surplus_voter_stays_while_the_quorum_needs_it() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &[]);
    assert!(set_intent(&mut cluster, 3, StoreIntent::Decommissioning));
    cluster.state.settings.replication_factor = 2;
    cluster.stores.stop(StoreId(2));
    cluster.now += cluster.state.settings.store_down_after_ms;
    cluster.heartbeats();
    assert_eq!(evacuate::propose(&cluster.view()), []);
}

#[test]
fn blocked_proposals_do_not_starve_others() {
    let store = StoreId(3);
    let intent = StoreIntent::Decommissioning;
    let directory_id = register(3, "a").directory_id;
    let mark_lost = Command::MarkStoreLost {
        store,
        directory_id,
    };
    let decommission = Command::SetStoreIntent { store, intent };
    let cases: [(Propose, Command); 2] = [
        (repair::propose, mark_lost),
        (evacuate::propose, decommission),
    ];
    for (scheduler, command) in cases {
        let mut cluster = build_cluster(&["a", "a", "a"], MAX_PROPOSALS + 1, &["a"]);
        // Store 2 can take only the last range, the one that it lacks. Store 4 accepts no more
        // replicas.
        let last = cluster.state.map.iter().last().unwrap().id;
        let (from, to) = (StoreId(2), StoreId(4));
        cluster
            .start(last.0, OperatorKind::MoveReplica { from, to })
            .unwrap();
        cluster.run();
        assert!(set_intent(&mut cluster, 4, StoreIntent::Draining));
        cluster.apply(command);
        let proposals = scheduler(&cluster.view());
        let (from, to) = (store, StoreId(2));
        let replica_move = Some(OperatorKind::MoveReplica { from, to });
        assert_eq!(
            (proposals[0].range, &proposals[0].change),
            (last, &replica_move)
        );
        assert_eq!(
            proposals.len(),
            1 + MAX_PROPOSALS,
            "the blocked ranges are reported too"
        );
    }
}

#[test]
fn leader_is_transferred_when_replica_move_is_blocked() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &["a"]);
    assert!(set_intent(&mut cluster, 3, StoreIntent::Decommissioning));
    assert!(set_intent(&mut cluster, 4, StoreIntent::Draining));
    assert_eq!(evacuate::propose(&cluster.view())[0].change, None);
    assert!(set_intent(&mut cluster, 1, StoreIntent::Draining));
    let to = StoreId(2);
    assert_eq!(
        evacuate::propose(&cluster.view())[0].change,
        Some(OperatorKind::TransferLeader { to })
    );
}

#[test]
fn voter_needed_for_quorum_is_not_evacuated() {
    let mut cluster = MockCluster::new(&["a"; 5]);
    cluster.state.settings.replication_factor = 5;
    cluster.replicate(&[2, 3, 4, 5]);
    cluster.state.settings.replication_factor = 3;
    assert!(set_intent(&mut cluster, 3, StoreIntent::Decommissioning));
    assert_eq!(
        evacuate::propose(&cluster.view()).len(),
        1,
        "all voters are up"
    );
    cluster.stores.stop(StoreId(4));
    cluster.stores.stop(StoreId(5));
    let down_after = cluster.state.settings.store_down_after_ms;
    for _ in 0..=down_after / 1_000 {
        cluster.heartbeats();
    }
    // Only two of the four remaining voters would be up.
    assert_eq!(evacuate::propose(&cluster.view()), []);
}

fn evacuation_plan(cluster: &MockCluster, store: u64, intent: StoreIntent) -> EvacuationPlan {
    plan_evacuation(
        &cluster.state.stores[&StoreId(store)],
        intent,
        &cluster.view(),
    )
}

#[test]
fn precheck_lists_moves_or_problems() {
    let cluster = build_cluster(&["a", "a", "a"], 4, &[]);
    let blocked = evacuation_plan(&cluster, 3, StoreIntent::Decommissioning);
    // One problem for too few stores, and four for ranges without a target.
    assert_eq!(
        (blocked.moves.len(), blocked.problems.len()),
        (0, 5),
        "{blocked:?}"
    );

    let cluster = build_cluster(&["a", "a", "a"], 4, &["a", "a"]);
    let feasible = evacuation_plan(&cluster, 3, StoreIntent::Decommissioning);
    assert_eq!(feasible.problems, Vec::<String>::new());
    assert_eq!(
        (feasible.ranges, feasible.moves.len(), feasible.shared_zones),
        (4, 4, 4)
    );
    let to = |store| {
        feasible
            .moves
            .iter()
            .filter(|replica_move| replica_move.to_store == store)
            .count()
    };
    assert_eq!((to(4), to(5)), (2, 2), "earlier assignments count");

    let drain = evacuation_plan(&cluster, 1, StoreIntent::Draining);
    assert_eq!((drain.leaders, drain.moves.len()), (4, 0));
    assert_eq!(drain.problems, Vec::<String>::new());
}

#[test]
fn drain_tolerates_lag_but_needs_another_active_voter() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &[]);
    let range = cluster.state.map.iter().next().unwrap().id;
    cluster.stores.range_mut(range).lag = 1 << 20;
    cluster.heartbeats();
    let drain = evacuation_plan(&cluster, 1, StoreIntent::Draining);
    assert_eq!((drain.leaders, drain.problems), (1, Vec::new()));

    for other in [2, 3] {
        assert!(set_intent(&mut cluster, other, StoreIntent::Draining));
    }
    let blocked = evacuation_plan(&cluster, 1, StoreIntent::Draining);
    assert_eq!(blocked.problems.len(), 1, "{blocked:?}");
}

#[test]
fn precheck_accounts_for_running_operators() {
    let (from, to) = (StoreId(2), StoreId(4));
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &["a"]);
    let range = cluster.state.map.iter().next().unwrap().id;
    let targets_of = |cluster: &MockCluster, store| {
        let plan = evacuation_plan(cluster, store, StoreIntent::Decommissioning);
        assert_eq!(plan.problems, Vec::<String>::new(), "store {store}");
        plan.moves
            .iter()
            .map(|replica_move| replica_move.to_store)
            .collect::<Vec<u64>>()
    };
    let id = cluster
        .start(range.0, OperatorKind::MoveReplica { from, to })
        .unwrap();
    let mut passes = 0;
    while cluster.operator(id).status == OperatorStatus::Running {
        // The only store without a replica is receiving one, and the source of that move will have
        // none.
        assert_eq!(targets_of(&cluster, 1), [2]);
        assert_eq!(
            targets_of(&cluster, 4),
            [2],
            "the incoming replica must move out again"
        );
        assert!(
            targets_of(&cluster, 2).is_empty(),
            "the replica is already moving out"
        );
        cluster.tick();
        cluster.heartbeats();
        passes += 1;
    }
    assert!(passes > 4, "every step should be checked: {passes}");
    assert_eq!(cluster.operator(id).status, OperatorStatus::Done);
    assert_eq!(targets_of(&cluster, 1), [2]);
}

#[test]
fn only_small_ranges_with_old_bounds_are_merged() {
    let mut cluster = build_cluster(&["a", "a", "a"], 40, &["a"]);
    run_until_converged(&mut cluster, balance::propose);
    assert_eq!(
        run_until_converged(&mut cluster, merge::propose),
        0,
        "the bounds are too recent"
    );
    cluster.state.settings.merge_after_ms = 30_000;
    let large = cluster.state.map.iter().nth(20).unwrap().id;
    cluster.stores.range_mut(large).size_bytes = 480 << 20;
    for _ in 0..40 {
        // A merged range has to wait again.
        run_until_converged(&mut cluster, merge::propose);
        (0..31).for_each(|_| cluster.heartbeats());
    }
    let remaining: Vec<_> = cluster.state.map.iter().map(|range| range.id).collect();
    assert_eq!(
        remaining.len(),
        3,
        "expected the large range and one on each side: {remaining:?}"
    );
    assert!(remaining.contains(&large));
    assert_eq!(
        run_until_converged(&mut cluster, split::propose),
        0,
        "nothing is split again"
    );
    assert!(has_three_voters(&cluster));
}

#[test]
fn only_indexed_keys_count_toward_the_key_limit() {
    let mut cluster = build_cluster(&["a", "a", "a"], 1, &[]);
    let range = cluster.state.map.iter().next().unwrap().clone();
    // The range has two million keys, but none is *indexed*, that is, has a TTL or a lease. Before
    // version 0.5, stores do not report that, so all keys count.
    cluster.stores.record_bytes = 100;
    cluster.stores.range_mut(range.id).size_bytes = 200 << 20;
    cluster.heartbeats();
    cluster.state.version.active = ClusterVersion::V0_4;
    assert_eq!(split::propose(&cluster.view()).len(), 1);
    cluster.state.version.active = ClusterVersion::V0_5;
    assert_eq!(split::propose(&cluster.view()), []);

    let store = cluster.view().leader(range.id).unwrap().store;
    let current = range.epoch.bounds;
    // A count that was made for earlier bounds of the range is ignored.
    for (bounds, keys, splits) in [
        (current, MAX_INDEXED_KEYS + 1, 1),
        (current, MAX_INDEXED_KEYS, 0),
        (current - 1, MAX_INDEXED_KEYS + 1, 0),
    ] {
        let range = range.id;
        let ranges = vec![IndexedKeys {
            range,
            bounds,
            keys,
        }];
        cluster
            .reports
            .record_indexed_keys(IndexedKeysReport { store, ranges });
        assert_eq!(split::propose(&cluster.view()).len(), splits);
    }
}

#[test]
fn merge_does_not_move_replicas_to_a_draining_store() {
    let mut cluster = build_cluster(&["a", "a", "a"], 2, &["a"]);
    cluster.state.settings.merge_after_ms = 0;
    let left = cluster.state.map.iter().next().unwrap().id;
    let (from, to) = (StoreId(3), StoreId(4));
    cluster
        .start(left.0, OperatorKind::MoveReplica { from, to })
        .unwrap();
    cluster.run();
    assert_eq!(merge::propose(&cluster.view()).len(), 1);
    assert!(set_intent(&mut cluster, 4, StoreIntent::Draining));
    assert_eq!(merge::propose(&cluster.view()), []);
}

#[test]
fn leaders_follow_leader_preference_and_converge() {
    let mut cluster = build_cluster(&["a", "b", "c"], 12, &[]);
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert_eq!(leader_counts(&cluster), [4, 4, 4]);
    let prefer = |cluster: &mut MockCluster, labels: &[&str]| {
        let labels = labels.iter().map(|label| (*label).to_owned());
        cluster.state.settings.leader_preference = labels.collect();
        run_until_converged(cluster, balance_leaders::propose)
    };
    assert_eq!(prefer(&mut cluster, &["zone=b"]), 8);
    assert_eq!(leader_counts(&cluster), [0, 12, 0]);
    assert_eq!(
        run_until_converged(&mut cluster, balance_leaders::propose),
        0,
        "balancing has converged"
    );
    // While the most preferred store is down, the next one takes its leaders. They move back
    // afterwards.
    cluster.stores.stop(StoreId(2));
    for _ in 0..40 {
        cluster.heartbeats();
    }
    prefer(&mut cluster, &["zone=b", "zone=c"]);
    assert_eq!(leader_counts(&cluster)[2], 12);
    cluster.stores.restart(StoreId(2));
    cluster.heartbeats();
    run_until_converged(&mut cluster, balance_leaders::propose);
    assert_eq!(leader_counts(&cluster), [0, 12, 0]);
    prefer(&mut cluster, &[]);
    assert_eq!(
        leader_counts(&cluster),
        [4, 4, 4],
        "leaders are rebalanced without a preference"
    );
}

#[test]
fn slow_store_gets_leaders_only_after_recovering() {
    let mut cluster = build_cluster(&["a", "b", "c"], 12, &[]);
    for (is_slow, share) in [(true, 0..=0), (false, 3..=4)] {
        cluster.stores.slow = is_slow.then_some(StoreId(3));
        cluster.heartbeats();
        run_until_converged(&mut cluster, balance_leaders::propose);
        assert!(
            share.contains(&leader_counts(&cluster)[2]),
            "{:?}",
            leader_counts(&cluster)
        );
    }
}
