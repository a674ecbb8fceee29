use holdfast_api::operator::Change;
use holdfast_api::plan::{RejectedRemoval, StoreSummary, ViolationKind};
use holdfast_common::types::key::Key;

use super::*;
use crate::fsm::command::PlacementResult;
use crate::operator::OperatorKind;
use crate::schedule::precheck::plan_evacuation;
use crate::tests::mock_cluster::{MockCluster, register};

/// Returns a balanced cluster with one store per entry of `zones` and three voters per range.
fn build_cluster(zones: &[&str], ranges: usize) -> MockCluster {
    let mut cluster = MockCluster::new(zones);
    // Time passes in the mock cluster but not in a dry run, so idle ranges would be merged in only
    // one of them.
    cluster.state.settings.schedulers.merge = false;
    run_schedulers(&mut cluster);
    for number in 1..ranges {
        let at = Key::new(format!("{number:04}").into_bytes()).unwrap();
        let last = cluster.state.map.iter().last().unwrap().id;
        cluster
            .start(last.0, OperatorKind::Split { at: Some(at) })
            .unwrap();
        cluster.run();
    }
    for mock_range in cluster.stores.ranges.values_mut() {
        mock_range.size_bytes = 10 << 20;
    }
    cluster.heartbeats();
    run_schedulers(&mut cluster);
    cluster
}

/// Runs the schedulers and their operators until they converge. Returns the changes in order.
fn run_schedulers(cluster: &mut MockCluster) -> Vec<(u64, ChangeKind, Change)> {
    let mut controller = OperatorController::default();
    let mut changes = Vec::new();
    for _ in 0..500 {
        let reviewed = controller.run_schedulers(&cluster.view());
        let admitted: Vec<OperatorIntent> = reviewed
            .into_iter()
            .filter_map(|reviewed| reviewed.result.ok())
            .collect();
        if admitted.is_empty() && !remove_empty(cluster) {
            return changes;
        }
        for intent in admitted {
            changes.push((
                intent.range.0,
                intent.kind.change_kind(),
                intent.kind.change(),
            ));
            let now_ms = cluster.now;
            assert!(matches!(
                cluster.apply(Command::StartOperator { intent, now_ms }),
                PlacementResult::Started(Ok(_))
            ));
        }
        cluster.run();
        cluster.heartbeats();
    }
    panic!("scheduling did not converge");
}

fn remove_empty(cluster: &mut MockCluster) -> bool {
    let stores = cluster.state.stores.values();
    let leaving = stores.filter(|store| store.intent == StoreIntent::Decommissioning);
    let empty: Vec<StoreId> = leaving
        .map(|store| store.id)
        .filter(|id| !cluster.state.map.has_replica_on(*id))
        .collect();
    for store in &empty {
        cluster.apply(Command::SetStoreIntent {
            store: *store,
            intent: StoreIntent::Removed,
        });
    }
    !empty.is_empty()
}

fn dry_run(cluster: &MockCluster, scenario: &PlanRequest) -> Plan {
    let result = DryRun::new(&cluster.view()).run(scenario).unwrap();
    assert!(result.converged, "the dry run should converge");
    result
}

fn planned(result: &Plan) -> Vec<(u64, ChangeKind, Change)> {
    let changes = result.changes.iter();
    changes
        .map(|change| (change.range_id, change.kind, change.change.clone()))
        .collect()
}

fn summaries(cluster: &MockCluster) -> BTreeMap<StoreId, StoreSummary> {
    report::store_summaries(&cluster.view())
}

fn after(plan: &Plan) -> BTreeMap<StoreId, StoreSummary> {
    plan.stores
        .iter()
        .filter_map(|it| Some((StoreId(it.id), it.after?)))
        .collect()
}

#[test]
fn dry_run_predicts_store_removal() {
    let mut cluster = build_cluster(&["a", "b", "c", "d", "e"], 20);
    let before = cluster.state.clone();
    let scenario = PlanRequest {
        remove_stores: vec![2],
        ..PlanRequest::default()
    };
    let result = dry_run(&cluster, &scenario);
    assert_eq!(cluster.state, before, "a dry run must not change the state");
    cluster.apply(Command::SetStoreIntent {
        store: StoreId(2),
        intent: StoreIntent::Decommissioning,
    });
    let actual = run_schedulers(&mut cluster);
    assert_eq!(planned(&result), actual);
    assert_eq!(after(&result), summaries(&cluster));
    assert!(
        !after(&result).contains_key(&StoreId(2)),
        "the store should be removed"
    );
    assert_eq!(result.violations.items, []);
    assert!(result.size_bytes > 0 && result.seconds > 0.0);
}

#[test]
fn dry_run_predicts_rebalancing_to_new_stores() {
    let mut cluster = build_cluster(&["a", "b", "c"], 20);
    let scenario = PlanRequest {
        add_stores: 2,
        labels: BTreeMap::from([("zone".to_owned(), "d".to_owned())]),
        ..PlanRequest::default()
    };
    let result = dry_run(&cluster, &scenario);
    for number in [4, 5] {
        let store = register(number, "d");
        cluster.apply(Command::RegisterStore { store, now_ms: 0 });
        cluster
            .stores
            .running
            .insert(StoreId(number), BTreeMap::new());
    }
    cluster.heartbeats();
    let actual = run_schedulers(&mut cluster);
    assert!(!actual.is_empty());
    assert_eq!(planned(&result), actual);
    assert_eq!(after(&result), summaries(&cluster));
}

#[test]
fn dry_run_predicts_repair_after_zone_failure() {
    let mut cluster = build_cluster(&["a", "a", "b", "b", "c", "c"], 12);
    let scenario = PlanRequest {
        fail: vec!["zone=a".into()],
        ..PlanRequest::default()
    };
    let result = dry_run(&cluster, &scenario);
    assert!(
        result
            .initial_violations
            .items
            .iter()
            .all(|violation| matches!(violation.rule, ViolationKind::UnderReplicated)),
        "each range has one replica per zone: {:?}",
        result.initial_violations.items
    );
    assert_eq!(result.initial_violations.items.len(), 12);
    assert!(
        !result.violations.items.iter().any(|violation| matches!(
            violation.rule,
            ViolationKind::UnderReplicated | ViolationKind::NoQuorum
        )),
        "{:?}",
        result.violations.items
    );
    for store in [1, 2] {
        cluster.stores.stop(StoreId(store));
    }
    for _ in 0..=cluster.state.settings.store_replace_after_ms / 1_000 {
        cluster.heartbeats();
    }
    let actual = run_schedulers(&mut cluster);
    let moved = |changes: &[(u64, ChangeKind, Change)]| {
        let moves = changes
            .iter()
            .filter(|(_, kind, _)| *kind == ChangeKind::MoveReplica);
        moves.map(|(range, ..)| *range).collect::<BTreeSet<_>>()
    };
    assert_eq!(moved(&planned(&result)), moved(&actual));
    let replicas = |loads: &BTreeMap<StoreId, StoreSummary>| -> Vec<usize> {
        loads.values().map(|load| load.replicas).collect()
    };
    assert_eq!(replicas(&after(&result)), replicas(&summaries(&cluster)));
}

#[test]
fn violations_are_reported() {
    let cluster = build_cluster(&["a", "b", "c"], 4);
    let scenario = PlanRequest {
        fail: vec!["store=1".into(), "store=2".into()],
        ..PlanRequest::default()
    };
    let result = dry_run(&cluster, &scenario);
    let lost = result
        .violations
        .items
        .iter()
        .filter(|violation| matches!(violation.rule, ViolationKind::NoQuorum));
    assert_eq!(lost.count(), 4);

    let small = build_cluster(&["a", "b"], 4);
    let scenario = PlanRequest {
        fail: vec!["store=2".into()],
        ..PlanRequest::default()
    };
    assert!(
        dry_run(&small, &scenario)
            .violations
            .items
            .iter()
            .any(|it| it.rule == ViolationKind::TooFewStores)
    );
}

#[test]
fn dry_run_rejects_the_same_removals_as_decommission() {
    let cluster = build_cluster(&["a", "b", "c"], 4);
    let mut scenario = PlanRequest {
        remove_stores: vec![3],
        ..PlanRequest::default()
    };
    let result = dry_run(&cluster, &scenario);
    let store = StoreId(3);
    let view = cluster.view();
    let plan = plan_evacuation(
        &view.state.stores[&store],
        StoreIntent::Decommissioning,
        &view,
    );
    let problems = plan.problems;
    assert!(!problems.is_empty());
    assert_eq!(
        result.refused,
        [RejectedRemoval {
            store_id: store.0,
            problems
        }]
    );
    assert_eq!(
        (planned(&result), result.violations.items),
        (Vec::new(), Vec::new())
    );
    assert!(result.stores.iter().all(|it| it.after == it.before));

    scenario.add_stores = 1;
    let result = dry_run(&cluster, &scenario);
    assert_eq!(result.refused, []);
    assert!(
        !after(&result).contains_key(&store),
        "the new store should replace it"
    );
}

#[test]
fn invalid_scenario_is_rejected() {
    let cluster = build_cluster(&["a", "b", "c"], 1);
    for (scenario, error) in [
        (PlanRequest::default(), "the scenario is empty"),
        (
            PlanRequest {
                remove_stores: vec![9],
                ..PlanRequest::default()
            },
            "store 9 not found",
        ),
        (
            PlanRequest {
                fail: vec!["zone=x".into()],
                ..PlanRequest::default()
            },
            "no store has the label zone=x",
        ),
        (
            PlanRequest {
                add_stores: 101,
                ..PlanRequest::default()
            },
            "at most 100 stores",
        ),
    ] {
        let actual = DryRun::new(&cluster.view()).run(&scenario).unwrap_err();
        assert!(actual.starts_with(error), "{actual}");
    }
}
