use holdfast_common::types::key::Key;

use super::*;
use crate::fsm::command::PlacementResult;
use crate::schedule::precheck::plan_evacuation;
use crate::tests::mock_cluster::{MockCluster, register};

/// A high transfer rate. These tests do not check durations.
const RATE: u64 = 100 << 20;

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
fn run_schedulers(cluster: &mut MockCluster) -> Vec<(RangeId, OperatorKind)> {
    let (mut controller, mut changes) = (OperatorController::default(), Vec::new());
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
            changes.push((intent.range, intent.kind.clone()));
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

fn dry_run(cluster: &MockCluster, scenario: &Scenario) -> DryRunResult {
    let result = DryRun::new(&cluster.view(), RATE).run(scenario).unwrap();
    assert!(result.converged, "the dry run should converge");
    result
}

fn planned(result: &DryRunResult) -> Vec<(RangeId, OperatorKind)> {
    let changes = result.changes.iter();
    changes
        .map(|change| (change.range, change.kind.clone()))
        .collect()
}

fn summaries(cluster: &MockCluster) -> BTreeMap<StoreId, StoreSummary> {
    report::store_summaries(&cluster.view())
}

#[test]
fn dry_run_predicts_store_removal() {
    let mut cluster = build_cluster(&["a", "b", "c", "d", "e"], 20);
    let before = cluster.state.clone();
    let scenario = Scenario {
        remove_stores: vec![StoreId(2)],
        ..Scenario::default()
    };
    let result = dry_run(&cluster, &scenario);
    assert_eq!(cluster.state, before, "a dry run must not change the state");
    cluster.apply(Command::SetStoreIntent {
        store: StoreId(2),
        intent: StoreIntent::Decommissioning,
    });
    let actual = run_schedulers(&mut cluster);
    assert_eq!(planned(&result), actual);
    assert_eq!(result.after, summaries(&cluster));
    assert!(
        !result.after.contains_key(&StoreId(2)),
        "the store should be removed"
    );
    assert_eq!(result.final_violations, []);
    assert!(result.bytes() > 0 && result.duration > Duration::ZERO);
}

#[test]
fn dry_run_predicts_rebalancing_to_new_stores() {
    let mut cluster = build_cluster(&["a", "b", "c"], 20);
    let scenario = Scenario {
        add_stores: 2,
        labels: BTreeMap::from([("zone".to_owned(), "d".to_owned())]),
        ..Scenario::default()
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
    assert_eq!(result.after, summaries(&cluster));
}

#[test]
fn dry_run_predicts_repair_after_zone_failure() {
    let mut cluster = build_cluster(&["a", "a", "b", "b", "c", "c"], 12);
    let scenario = Scenario {
        fail: vec![FailureTarget::Label("zone".to_owned(), "a".to_owned())],
        ..Scenario::default()
    };
    let result = dry_run(&cluster, &scenario);
    assert!(
        result
            .initial_violations
            .iter()
            .all(|violation| matches!(violation, Violation::UnderReplicated(_))),
        "each range has one replica per zone: {:?}",
        result.initial_violations
    );
    assert_eq!(result.initial_violations.len(), 12);
    assert!(
        !result.final_violations.iter().any(|violation| matches!(
            violation,
            Violation::UnderReplicated(_) | Violation::NoQuorum(_)
        )),
        "{:?}",
        result.final_violations
    );
    for store in [1, 2] {
        cluster.stores.stop(StoreId(store));
    }
    for _ in 0..=cluster.state.settings.store_replace_after_ms / 1_000 {
        cluster.heartbeats();
    }
    let actual = run_schedulers(&mut cluster);
    let moved = |changes: &[(RangeId, OperatorKind)]| {
        let moves = changes
            .iter()
            .filter(|(_, kind)| matches!(kind, OperatorKind::MoveReplica { .. }));
        moves.map(|(range, _)| *range).collect::<BTreeSet<_>>()
    };
    assert_eq!(moved(&planned(&result)), moved(&actual));
    let replicas = |loads: &BTreeMap<StoreId, StoreSummary>| -> Vec<usize> {
        loads.values().map(|load| load.replicas).collect()
    };
    assert_eq!(replicas(&result.after), replicas(&summaries(&cluster)));
}

#[test]
fn violations_are_reported() {
    let cluster = build_cluster(&["a", "b", "c"], 4);
    let scenario = Scenario {
        fail: vec![
            FailureTarget::Store(StoreId(1)),
            FailureTarget::Store(StoreId(2)),
        ],
        ..Scenario::default()
    };
    let result = dry_run(&cluster, &scenario);
    let lost = result
        .final_violations
        .iter()
        .filter(|violation| matches!(violation, Violation::NoQuorum(_)));
    assert_eq!(lost.count(), 4);

    let small = build_cluster(&["a", "b"], 4);
    let scenario = Scenario {
        fail: vec![FailureTarget::Store(StoreId(2))],
        ..Scenario::default()
    };
    let too_few = Violation::TooFewStores {
        stores: 2,
        wanted: 3,
    };
    assert!(
        dry_run(&small, &scenario)
            .final_violations
            .contains(&too_few)
    );
}

#[test]
fn dry_run_rejects_the_same_removals_as_decommission() {
    let cluster = build_cluster(&["a", "b", "c"], 4);
    let mut scenario = Scenario {
        remove_stores: vec![StoreId(3)],
        ..Scenario::default()
    };
    let result = dry_run(&cluster, &scenario);
    let (store, view) = (StoreId(3), cluster.view());
    let plan = plan_evacuation(
        &view.state.stores[&store],
        StoreIntent::Decommissioning,
        &view,
    );
    let problems = plan.problems;
    assert!(!problems.is_empty());
    assert_eq!(
        result.rejected,
        [RejectedRemoval {
            store_id: store.0,
            problems
        }]
    );
    assert_eq!(
        (planned(&result), result.final_violations),
        (Vec::new(), Vec::new())
    );
    assert_eq!(result.after, result.before);

    scenario.add_stores = 1;
    let result = dry_run(&cluster, &scenario);
    assert_eq!(result.rejected, []);
    assert!(
        !result.after.contains_key(&store),
        "the new store should replace it"
    );
}

#[test]
fn invalid_scenario_is_rejected() {
    let cluster = build_cluster(&["a", "b", "c"], 1);
    for (scenario, error) in [
        (Scenario::default(), scenario::Error::Empty),
        (
            Scenario {
                remove_stores: vec![StoreId(9)],
                ..Scenario::default()
            },
            scenario::Error::NoSuchStore(StoreId(9)),
        ),
        (
            Scenario {
                fail: vec![FailureTarget::Label("zone".into(), "x".into())],
                ..Scenario::default()
            },
            scenario::Error::NoSuchLabel("zone".into(), "x".into()),
        ),
        (
            Scenario {
                add_stores: 101,
                ..Scenario::default()
            },
            scenario::Error::TooManyStores,
        ),
    ] {
        assert_eq!(
            DryRun::new(&cluster.view(), RATE).run(&scenario),
            Err(error)
        );
    }
}
