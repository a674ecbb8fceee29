//! Tests that health is `ok` only if any zone may be stopped, and that `repair` restores this.

use holdfast_api::settings::Schedulers;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::key::Key;
use serde_json::json;

use crate::cluster::health::{ClusterHealth, redundancy_warnings};
use crate::fsm::command::Command;
use crate::fsm::rules::Rule;
use crate::operator::{FIRST_RANGE, OperatorKind, SYSTEM_RANGE};
use crate::schedule::{OperatorController, repair};
use crate::tests::mock_cluster::MockCluster;

/// Returns a cluster with four user ranges and no scheduler but `repair`. Each letter of `zones`
/// stands for one store and names its zone.
fn cluster_in(zones: &str, replication_factor: u8) -> MockCluster {
    let zones = Vec::from_iter((0..zones.len()).map(|i| &zones[i..=i]));
    let mut cluster = MockCluster::registered(&zones);
    cluster.state.settings.replication_factor = replication_factor;
    cluster.state.settings.schedulers = Schedulers {
        repair: true,
        ..Schedulers::OFF
    };
    cluster.converge();
    for key in ["t", "m", "g"] {
        let at = vec![Key::new(key).unwrap()];
        let split = OperatorKind::Split { at };
        cluster.start(FIRST_RANGE.0, split).unwrap();
        cluster.run();
    }
    cluster
}

/// Returns six stores, just after stores 1 and 2 in zone a have returned from a long outage. Their
/// replicas were replaced meanwhile, so all voters are in zones b and c.
fn after_zone_outage() -> MockCluster {
    let mut cluster = cluster_in("aabbcc", 3);
    let zone = [StoreId(1), StoreId(2)];
    zone.iter().for_each(|store| cluster.stores.stop(*store));
    cluster.now += cluster.state.settings.store_replace_after_ms;
    cluster.converge();
    assert_eq!(failed_checks(&cluster), ["store_not_up"]);

    for store in zone {
        cluster.stores.running.insert(store, Default::default());
    }
    cluster.heartbeats();
    cluster
}

fn failed_checks(cluster: &MockCluster) -> Vec<String> {
    let problems = ClusterHealth::evaluate(&cluster.view(), Default::default()).problems;
    problems.into_iter().map(|problem| problem.check).collect()
}

fn survives_any_zone(cluster: &MockCluster) -> bool {
    let view = cluster.view();
    cluster.state.map.iter_with_system().all(|range| {
        let mut zones = range.voters().map(|voter| view.zone(voter.store));
        zones.all(|zone| !view.lacks_quorum(range.id, |voter| view.zone(voter.store) == zone))
    })
}

#[test]
fn health_is_degraded_until_repair_has_spread_the_voters() {
    let mut cluster = after_zone_outage();
    assert_eq!(repair::propose(&cluster.view())[0].range, SYSTEM_RANGE);
    while !survives_any_zone(&cluster) {
        assert_eq!(failed_checks(&cluster), ["zone_majority"]);
        assert!(cluster.schedule(), "repair makes progress");
    }
    assert!(failed_checks(&cluster).is_empty());
}

#[test]
fn other_moves_wait_until_the_sequencer_is_spread() {
    let mut cluster = after_zone_outage();
    cluster.state.settings.schedulers.balance = true;
    let user_ranges = |cluster: &MockCluster| Vec::from_iter(cluster.state.map.iter().cloned());
    let before = user_ranges(&cluster);

    // The sequencer gains one voter in each pass, while the user ranges stay unchanged.
    for voters in [4, 5] {
        cluster.schedule();
        assert_eq!(cluster.state.map.system().unwrap().voters().count(), voters);
        assert_eq!(user_ranges(&cluster), before);
    }
    cluster.converge();
    assert!(survives_any_zone(&cluster));
}

#[test]
fn sequencer_does_not_wait_for_other_moves() {
    let mut cluster = after_zone_outage();

    // Start all repairs except the first, which is the sequencer's. That one must still start when
    // the others exceed the limits on operators.
    for proposal in repair::propose(&cluster.view()).into_iter().skip(1) {
        let change = proposal.change.unwrap();
        cluster.start(proposal.range.0, change).unwrap();
    }
    cluster.state.settings.max_operators = 1;
    cluster.state.settings.max_operators_per_store = 1;
    let reviewed = OperatorController::default().run_schedulers(&cluster.view());
    let intent = reviewed[0].result.as_ref().unwrap();
    assert_eq!(intent.range, SYSTEM_RANGE);
    cluster.start_intent(intent).unwrap();
}

#[test]
fn zone_without_space_is_reported_as_a_blocked_repair() {
    let mut cluster = after_zone_outage();
    for store in [StoreId(1), StoreId(2)] {
        cluster.stores.usable_bytes.insert(store, 0);
    }
    cluster.heartbeats();
    let proposals = repair::propose(&cluster.view());

    // The sequencer and the four user ranges each get a proposal without a change.
    assert_eq!(proposals.len(), 5);
    assert!(proposals.iter().all(|proposal| proposal.change.is_none()));
}

/// With three zones and at least three replicas, a range is expected to survive the loss of a zone.
/// Fewer zones or replicas count as the administrator's choice, and do not degrade health.
#[test]
fn layout_that_no_move_can_fix_is_degraded_unless_it_is_deliberate() {
    for (zones, factor, expected) in [
        ("aabbcc", 4, &["zone_majority"][..]),
        ("aaabc", 5, &["zone_majority"]),
        ("aabbc", 5, &[]),
        ("aabb", 3, &[]),
        ("aabbcc", 2, &[]),
        ("aabbcc", 1, &[]),
    ] {
        let mut cluster = cluster_in(zones, factor);
        assert!(!cluster.schedule(), "{zones}, {factor}");
        assert_eq!(failed_checks(&cluster), expected, "{zones}, {factor}");
        let warnings = redundancy_warnings(&cluster.view());
        assert_eq!(warnings.len(), usize::from(factor < 3));
    }
}

#[test]
fn rule_that_allows_two_zones_is_a_warning() {
    let mut cluster = cluster_in("aabbcc", 3);
    let spec = json!({"prefix": "m", "forbid": ["zone=c"]});
    let rule = Rule::new("eu", serde_json::from_value(spec).unwrap()).unwrap();
    cluster.apply(Command::set_rule(rule));
    cluster.converge();
    assert!(!survives_any_zone(&cluster) && failed_checks(&cluster).is_empty());
    let warnings = redundancy_warnings(&cluster.view());
    assert!(warnings[0].starts_with("rule eu can use fewer than 3 zones"));
}
