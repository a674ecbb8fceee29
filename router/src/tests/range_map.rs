//! Tests of range map events from the placement driver that arrive late or incomplete.

use holdfast_common::types::ids::{RangeId, StoreId};

use super::*;
use crate::cluster::routing::directory::{ReplicaSelector, RouteKey, RoutingTable};
use crate::metrics::RouterMetrics;

/// Returns a cluster split at "m", with the second range led by store 2, and a routing table that
/// has its full map.
async fn cluster_with_routing() -> (MockCluster, RoutingTable) {
    let cluster = MockCluster::start().await;
    cluster.split("m", 2);
    let identity = PeerInfo::new(Role::Router, 0, "router-1");
    let client = rpc::Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(CLUSTER),
        identity,
    );
    let routing = RoutingTable::new(vec![client], Arc::new(RouterMetrics::register()));
    routing.apply_map_event(cluster.map());
    (cluster, routing)
}

/// Returns the store selected for a key in the second range.
fn selected_store(routing: &RoutingTable) -> Option<StoreId> {
    let destination = routing.select(RouteKey::At(b"z"), ReplicaSelector::Leader, &[]);
    destination.ok().map(|destination| destination.store)
}

/// A new range's leader may report to the placement driver before the range is in the map, which
/// then lists the range as removed.
#[tokio::test]
async fn range_reported_as_removed_keeps_its_route() {
    let (cluster, routing) = cluster_with_routing().await;
    routing.apply_map_event(MapEvent {
        full: false,
        ranges: Vec::new(),
        removed_ranges: vec![RangeId(2)],
        ..cluster.map()
    });
    assert_eq!(selected_store(&routing), Some(StoreId(2)));
}

#[tokio::test]
async fn truncated_full_map_removes_no_routes() {
    let (cluster, routing) = cluster_with_routing().await;
    let mut first = cluster.map();
    first.ranges.truncate(1);
    routing.apply_map_event(first);
    assert_eq!(selected_store(&routing), Some(StoreId(2)));
}

#[tokio::test]
async fn full_map_updates_leaders() {
    let (cluster, routing) = cluster_with_routing().await;
    cluster.set_leader(1, Some(3));
    routing.apply_map_event(cluster.map());
    assert_eq!(selected_store(&routing), Some(StoreId(3)));
}

#[tokio::test]
async fn removed_store_is_forgotten_unless_a_route_needs_it() {
    let (cluster, routing) = cluster_with_routing().await;
    let before = routing.overview();
    let report = |id: u64, name: Option<&str>| {
        let mut event = cluster.map();
        event.full = false;
        event.stores.truncate(1);
        event.stores[0].id = StoreId(id);
        event.stores[0].name = name.map(str::to_owned);
        routing.apply_map_event(event);
    };

    report(99, Some("extra"));
    assert_ne!(routing.overview(), before);
    report(99, None);
    assert_eq!(routing.overview(), before);

    // This full map lacks store 99, and also stores that have replicas.
    report(99, Some("extra"));
    let mut full = cluster.map();
    full.stores.truncate(1);
    routing.apply_map_event(full);
    assert_eq!(routing.overview(), before);
}
