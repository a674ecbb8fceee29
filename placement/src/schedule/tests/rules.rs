//! Tests of placement rules, with all schedulers running on a mock cluster.
//!
//! A *rule* sets the replica count, the allowed stores, the leader preference or the storage quota
//! of a key prefix. The longest matching prefix decides a key's placement, and ranges are split at
//! the bounds of each prefix. The default is three replicas.

use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;
use serde_json::{Value, json};

use super::convergence::build_cluster;
use crate::cluster::health::ClusterHealth;
use crate::cluster::{quota, rule_status};
use crate::fsm::command::{Command, PlacementResult};
use crate::fsm::rules::Rule;
use crate::fsm::state::StoreIntent;
use crate::operator::{OperatorKind, SYSTEM_RANGE};
use crate::schedule::precheck::plan_evacuation;
use crate::schedule::{evacuate, scatter};
use crate::tests::mock_cluster::MockCluster;

/// Returns a balanced cluster with stores 1 and 2 in zone `a`, 3 and 4 in `b`, and 5 and 6 in `c`.
/// Its ranges start at `0001`, `0002` and so on.
fn six_stores(ranges: usize) -> MockCluster {
    let mut cluster = build_cluster(&["a", "a", "b", "b", "c", "c"], ranges, &[]);
    cluster.state.settings.schedulers.merge = false;
    cluster.converge();
    cluster
}

fn parse_rule(name: &str, spec: Value) -> Rule {
    Rule::new(name, serde_json::from_value(spec).unwrap()).unwrap()
}

pub(super) fn set(cluster: &mut MockCluster, name: &str, spec: Value) {
    let command = Command::set_rule(parse_rule(name, spec));
    assert_eq!(cluster.apply(command), PlacementResult::Rule(Ok(())));
}

fn set_label(cluster: &mut MockCluster, store: u64, name: &str, value: &str) {
    let store = cluster.state.stores.get_mut(&StoreId(store)).unwrap();
    store.labels.insert(name.into(), value.into());
}

fn range_of(cluster: &MockCluster, key: &str) -> Descriptor {
    cluster.state.map.find(key.as_bytes()).unwrap().clone()
}

fn stores_of(cluster: &MockCluster, key: &str) -> Vec<u64> {
    let mut stores: Vec<_> = range_of(cluster, key)
        .voters()
        .map(|voter| voter.store.0)
        .collect();
    stores.sort_unstable();
    stores
}

fn state(cluster: &MockCluster, name: &str) -> &'static str {
    rule_status::evaluate(&cluster.state.rules, &cluster.view())[name]
        .state()
        .name()
}

fn is_violated(cluster: &MockCluster) -> bool {
    let problems = ClusterHealth::evaluate(&cluster.view(), Default::default()).problems;
    problems
        .iter()
        .any(|problem| problem.check == "rule_violated")
}

#[test]
fn nested_rules_converge_and_then_nothing_moves() {
    let mut cluster = six_stores(24);
    set_label(&mut cluster, 1, "disk", "ssd");
    set_label(&mut cluster, 6, "disk", "ssd");
    let outer = json!({"prefix": "001", "forbid": ["zone=c"], "leader_preference": ["zone=b"]});
    let inner = json!({"prefix": "0015/", "replicas": 1, "require": ["zone=c", "disk=ssd"]});
    set(&mut cluster, "outer", outer);
    set(&mut cluster, "inner", inner);
    set(&mut cluster, "five", json!({"prefix": "x", "replicas": 5}));
    assert_eq!(state(&cluster, "outer"), "converging");
    assert!(is_violated(&cluster));
    cluster.converge();
    // These keys follow the outer rule. `00150` is the first key after the inner prefix.
    for key in (10..20)
        .map(|number| format!("00{number}"))
        .chain(["00150".into()])
    {
        let stores = stores_of(&cluster, &key);
        assert!(matches!(stores[..], [1 | 2, _, 3 | 4]), "{key}: {stores:?}");
        let leader = cluster.reports.leader(range_of(&cluster, &key).id).unwrap();
        assert!(matches!(leader.store.0, 3 | 4), "{key}");
    }
    assert_eq!(stores_of(&cluster, "0015/a"), [6]);
    assert_eq!(stores_of(&cluster, "x").len(), 5);
    for key in ["0009", "002", "w", "y"] {
        assert!(
            matches!(stores_of(&cluster, key)[..], [1 | 2, 3 | 4, 5 | 6]),
            "{key}"
        );
    }
    assert_eq!(
        ["outer", "inner", "five"].map(|name| state(&cluster, name)),
        ["satisfied"; 3]
    );
    assert!(!is_violated(&cluster));
    assert!((0..20).all(|_| !cluster.schedule()));
}

#[test]
fn ranges_merge_within_a_rule_but_not_across_its_bounds() {
    let mut cluster = six_stores(4);
    set(
        &mut cluster,
        "five",
        json!({"prefix": "000", "replicas": 5}),
    );
    set(&mut cluster, "plain", json!({"prefix": "m"}));
    cluster.state.settings.schedulers.merge = true;
    cluster.state.settings.merge_after_ms = 0;
    cluster.converge();
    let starts: Vec<_> = cluster
        .state
        .map
        .iter()
        .map(|range| range.span.start().clone())
        .collect();
    assert_eq!(starts, ["", "000", "001", "m", "n"]);
    let (into, right) = (range_of(&cluster, "m").id, range_of(&cluster, "n").id);
    let error = cluster
        .start(right.0, OperatorKind::Merge { into })
        .unwrap_err();
    assert!(error.to_string().contains("placement rule"), "{error}");

    for name in ["five", "plain"] {
        cluster.apply(Command::DeleteRule(name.into()));
    }
    cluster.converge();
    assert_eq!(cluster.state.map.len(), 1);
    assert_eq!(stores_of(&cluster, "000").len(), 3);
}

#[test]
fn no_key_loses_replicas_before_its_range_is_split() {
    let mut cluster = six_stores(1);
    set(&mut cluster, "five", json!({"prefix": "", "replicas": 5}));
    cluster.converge();
    // The single range now falls under a rule for one replica, but `m` must keep its five.
    set(&mut cluster, "five", json!({"prefix": "m", "replicas": 5}));
    set(&mut cluster, "one", json!({"prefix": "", "replicas": 1}));
    for _ in 0..20 {
        cluster.schedule();
        assert_eq!(stores_of(&cluster, "m").len(), 5);
    }
    assert_eq!(stores_of(&cluster, "n").len(), 1);
}

#[test]
fn decommissioning_replaces_the_voter_of_a_range_that_awaits_a_split() {
    let mut cluster = six_stores(1);
    set(&mut cluster, "one", json!({"prefix": "", "replicas": 1}));
    set(&mut cluster, "three", json!({"prefix": "m"}));
    let store = StoreId(stores_of(&cluster, "m")[0]);
    cluster.state.stores.get_mut(&store).unwrap().intent = StoreIntent::Decommissioning;
    let change = evacuate::propose(&cluster.view()).remove(0).change;
    assert!(matches!(change, Some(OperatorKind::MoveReplica { .. })));
}

#[test]
fn rule_warns_if_a_zone_must_hold_half_of_its_replicas() {
    let mut cluster = MockCluster::new(&["a", "a", "a", "b", "c"]);
    for (replicas, count) in [(3, 0), (4, 1), (5, 1)] {
        let rule = json!({"prefix": "", "replicas": replicas});
        set(&mut cluster, "all", rule);
        let rules = &cluster.state.rules;
        let view = cluster.view();
        let mut warnings = rule_status::evaluate(rules, &view)["all"].warnings(rules, &view);
        warnings.retain(|warning| warning.contains("zone failure"));
        assert_eq!(warnings.len(), count, "{replicas}");
    }
}

#[test]
fn unsatisfiable_rule_keeps_its_replicas_until_stores_match() {
    let mut cluster = six_stores(1);
    set(
        &mut cluster,
        "pin",
        json!({"prefix": "m", "require": ["zone=a"]}),
    );
    cluster.converge();
    assert!(matches!(stores_of(&cluster, "m")[..], [1, 2, _]));
    assert_eq!(state(&cluster, "pin"), "unsatisfiable");
    assert!(is_violated(&cluster));

    // Only four stores match. A fifth then gets the label, but has no free space at first.
    let rule = json!({"prefix": "m", "replicas": 5, "require": ["zone=a", "zone=b"]});
    set(&mut cluster, "pin", rule);
    cluster.converge();
    assert_eq!(stores_of(&cluster, "m"), [1, 2, 3, 4]);
    set_label(&mut cluster, 6, "zone", "b");
    cluster.stores.usable_bytes.insert(StoreId(6), 0);
    cluster.converge();
    assert_eq!(state(&cluster, "pin"), "blocked");
    cluster.stores.usable_bytes.clear();
    cluster.converge();
    assert_eq!(stores_of(&cluster, "m"), [1, 2, 3, 4, 6]);
    assert_eq!(state(&cluster, "pin"), "satisfied");
}

#[test]
fn nothing_places_a_replica_on_an_excluded_store() {
    let mut cluster = six_stores(1);
    set(
        &mut cluster,
        "pin",
        json!({"prefix": "", "replicas": 4, "forbid": ["zone=c"]}),
    );
    cluster.converge();
    let range = range_of(&cluster, "m");
    let from = StoreId(1);
    let to = StoreId(5);
    let error = cluster
        .start(range.id.0, OperatorKind::MoveReplica { from, to })
        .unwrap_err();
    assert!(error.to_string().contains("rule pin"), "{error}");
    let scattered = scatter(&range, &cluster.view(), &mut |_| 0);
    assert!(matches!(scattered, OperatorKind::Scatter { moves, .. } if moves.is_empty()));
    let intent = StoreIntent::Decommissioning;
    let plan = plan_evacuation(&cluster.state.stores[&from], intent, &cluster.view());
    assert!(plan.problems[0].contains("rule pin"), "{plan:?}");
    cluster.stores.stop(from);
    cluster.now += cluster.state.settings.store_replace_after_ms;
    cluster.converge();
    assert_eq!(stores_of(&cluster, "m"), [1, 2, 3, 4]);
}

/// Returns stores 1 to 3 in zone `old`, 4 and 5 in `new`, and 6 in `x`.
fn two_sites() -> MockCluster {
    let mut cluster = MockCluster::with_sequencer(&["old", "old", "old", "new", "new", "x"]);
    cluster.converge();
    cluster
}

fn sequencer_stores(cluster: &MockCluster) -> Vec<u64> {
    let range = cluster.state.map.system().unwrap();
    (1..=6)
        .filter(|store| range.replica_on(StoreId(*store)).is_some())
        .collect()
}

#[test]
fn sequencer_leaves_a_site_that_all_rules_exclude() {
    let three = |prefix| json!({"prefix": prefix, "forbid": ["zone=old"]});
    let one = |prefix| json!({"prefix": prefix, "replicas": 1, "require": ["zone=x"]});
    let two = json!({"prefix": "", "replicas": 2, "require": ["zone=new"]});
    // The sequencer follows the rule for all keys. If that has fewer than three replicas, a rule
    // with more takes its place.
    for (specs, expected) in [
        (vec![three("")], vec![4, 5, 6]),
        (vec![three(""), one("m")], vec![4, 5, 6]),
        (vec![one(""), three("m")], vec![4, 5, 6]),
        (vec![two], vec![4, 5]),
        (vec![one("")], vec![6]),
    ] {
        let mut cluster = two_sites();
        let rules = ["all", "m"].into_iter().zip(specs);
        rules.for_each(|(name, spec)| set(&mut cluster, name, spec));
        cluster.converge();
        assert_eq!(sequencer_stores(&cluster), expected);
        assert_eq!(state(&cluster, "all"), "satisfied");
    }
}

#[test]
fn rule_is_not_satisfied_until_the_sequencer_has_moved() {
    let mut cluster = two_sites();
    cluster.stores.range_mut(SYSTEM_RANGE).leader = None;
    cluster.converge();
    set(
        &mut cluster,
        "all",
        json!({"prefix": "", "forbid": ["zone=old"]}),
    );
    cluster.converge();
    assert_eq!(stores_of(&cluster, "m"), [4, 5, 6]);
    assert_ne!(state(&cluster, "all"), "satisfied");
    assert!(is_violated(&cluster));
}

#[test]
fn prefix_rule_leaves_the_sequencer_and_warns() {
    let mut cluster = two_sites();
    let before = sequencer_stores(&cluster);
    set(
        &mut cluster,
        "m",
        json!({"prefix": "m", "require": ["zone=old"]}),
    );
    cluster.converge();
    assert_eq!(sequencer_stores(&cluster), before);

    let rules = &cluster.state.rules;
    let view = cluster.view();
    let warnings = rule_status::evaluate(rules, &view)["m"].warnings(rules, &view);
    assert!(warnings.concat().contains("sequencer"), "{warnings:?}");
}

#[test]
fn quota_alone_splits_ranges_but_leaves_placement_to_the_outer_rule() {
    let mut cluster = six_stores(2);
    set(&mut cluster, "outer", json!({"prefix": "t", "replicas": 5}));
    set(
        &mut cluster,
        "quota",
        json!({"prefix": "t/", "max_bytes": 9}),
    );
    cluster.converge();

    let range = range_of(&cluster, "t/x");
    assert_eq!(&range.span.start()[..], b"t/");
    assert_eq!(range.voters().count(), 5);
    let statuses = rule_status::evaluate(&cluster.state.rules, &cluster.view());
    let status = &statuses["quota"];
    assert_eq!((status.replicas, status.ranges, status.pending), (5, 1, 0));
}

#[test]
fn rules_split_ranges_but_move_nothing_while_repair_is_off() {
    let mut cluster = six_stores(2);
    cluster.state.settings.schedulers = holdfast_api::settings::Schedulers::OFF;
    let before = stores_of(&cluster, "u");
    set_label(&mut cluster, before[0], "disk", "hdd");
    set(&mut cluster, "q", json!({"prefix": "t/", "max_bytes": 9}));
    set(
        &mut cluster,
        "u",
        json!({"prefix": "u", "forbid": ["disk=hdd"]}),
    );
    cluster.converge();

    assert_eq!(&range_of(&cluster, "t/x").span.start()[..], b"t/");
    assert_eq!(state(&cluster, "q"), "satisfied");
    assert_eq!(stores_of(&cluster, "u"), before);
}

#[test]
fn quota_counts_nested_rules_and_is_released_only_with_all_sizes() {
    /// Applies the leader's decision, and returns the names of the exceeded rules.
    fn exceeded(cluster: &mut MockCluster) -> String {
        if let Some(names) = quota::next_exceeded(&cluster.view()) {
            cluster.apply(Command::SetExceededQuotas(names));
        }
        let exceeded = cluster.state.rules.exceeded().into_iter();
        Vec::from_iter(exceeded.map(|it| it.rule)).join(" ")
    }
    fn resize(cluster: &mut MockCluster, sizes: [u64; 4]) {
        for (key, size) in ["t/a", "t/m/x", "t/z", "u"].into_iter().zip(sizes) {
            let range = range_of(cluster, key).id;
            cluster.stores.range_mut(range).size_bytes = size;
        }
        // New leaders report complete sizes only after their warm-up.
        (0..10).for_each(|_| cluster.heartbeats());
    }

    let mut cluster = six_stores(2);
    let outer = |max_bytes: u64| json!({"prefix": "t/", "max_bytes": max_bytes});
    set(&mut cluster, "outer", outer(100));
    set(
        &mut cluster,
        "inner",
        json!({"prefix": "t/m/", "max_bytes": 60}),
    );
    let span = cluster.state.rules.iter().next().unwrap().span.clone();
    assert_eq!(quota::used_bytes(&span, &cluster.view()), None);
    cluster.converge();
    resize(&mut cluster, [20, 59, 20, 1_000]);
    assert_eq!(quota::used_bytes(&span, &cluster.view()), Some(99));
    assert_eq!(exceeded(&mut cluster), "");
    resize(&mut cluster, [20, 59, 21, 0]);
    assert_eq!(exceeded(&mut cluster), "outer");
    resize(&mut cluster, [0, 60, 0, 0]);
    assert_eq!(exceeded(&mut cluster), "inner");
    resize(&mut cluster, [50, 60, 0, 0]);
    assert_eq!(exceeded(&mut cluster), "outer inner");

    // A new placement leader has no reports, so the quotas stay exceeded. Setting the same limit
    // again does not release one, but raising it does.
    assert!(!quota::is_lower_bound(&span, &cluster.view()));
    cluster.reports = Default::default();
    set(&mut cluster, "outer", outer(100));
    assert_eq!(exceeded(&mut cluster), "outer inner");
    set(&mut cluster, "outer", outer(200));
    assert_eq!(exceeded(&mut cluster), "inner");

    // One range has no leader to report its size.
    let range = range_of(&cluster, "t/m/x").id;
    cluster.stores.range_mut(range).leader = None;
    cluster.heartbeats();
    let (rules, view) = (&cluster.state.rules, cluster.view());
    let warnings = rule_status::evaluate(rules, &view)["outer"].warnings(rules, &view);
    assert_eq!(quota::used_bytes(&span, &view), Some(50));
    assert!(warnings[0].contains("may be higher"), "{warnings:?}");
}
