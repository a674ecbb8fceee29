//! Tests of range map events from the placement driver that arrive late or incomplete.

use holdfast_common::types::ids::{RangeId, StoreId};

use super::*;
use crate::metrics::RouterMetrics;
use crate::routing::directory::{ReplicaSelector, RouteKey, RoutingTable};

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
