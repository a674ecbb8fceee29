//! What a router makes of the placement driver's word, which may come late, or in part.

use holdfast_common::types::ids::{RangeId, StoreId};

use super::*;
use crate::metrics::Metrics;
use crate::routing::directory::{Ask, Directory, Place};

/// A cluster of two ranges that meet at "m", the second led by store 2; and what knows all of it.
pub(super) async fn known() -> (Cluster, Directory) {
    let cluster = Cluster::start().await;
    cluster.split("m", 2);
    let identity = PeerInfo::new(Role::Router, 0, "router-1");
    let client = rpc::Client::new(ClientConfig::default(), ClusterIdCell::known(CLUSTER), identity);
    let directory = Directory::new(vec![client], Arc::new(Metrics::new()));
    directory.learn_map(cluster.map());
    (cluster, directory)
}

/// Which store is asked for a key of the second range.
fn asked(directory: &Directory) -> Option<StoreId> {
    let choice = directory.choose(Place::At(b"z"), Ask::Leader, &[]);
    choice.ok().map(|choice| choice.store)
}

/// Its leader may tell the driver that it leads before the driver has it in its map, which then says that there is no such range.
#[tokio::test]
async fn a_range_that_the_driver_does_not_know_yet_is_not_forgotten() {
    let (cluster, directory) = known().await;
    directory.learn_map(MapEvent {
        full: false,
        ranges: Vec::new(),
        gone: vec![RangeId(2)],
        ..cluster.map()
    });
    assert_eq!(asked(&directory), Some(StoreId(2)));
}

#[tokio::test]
async fn a_large_map_that_breaks_off_takes_no_way_away() {
    let (cluster, directory) = known().await;
    let mut first = cluster.map();
    first.ranges.truncate(1);
    directory.learn_map(first);
    assert_eq!(asked(&directory), Some(StoreId(2)));
}

#[tokio::test]
async fn who_leads_since_the_driver_was_heard_last_is_learnt_from_the_whole_map() {
    let (cluster, directory) = known().await;
    cluster.lead(1, Some(3));
    directory.learn_map(cluster.map());
    assert_eq!(asked(&directory), Some(StoreId(3)));
}
