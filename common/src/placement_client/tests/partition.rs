//! Tests that watches fail over from a member that is partitioned or belongs to another cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::env::clock;
use crate::placement_client::PlacementClient;
use crate::proto::access::{AccessRules, AccessUpdate};
use crate::proto::placement::{Error as PlacementError, MapEvent, MapVersion};
use crate::proto::{self, method};
use crate::rpc::{
    Client, ClientConfig, ClusterIdCell, PeerInfo, Reply, Request, Server, ServerConfig, Service,
};
use crate::types::ids::ClusterId;
use crate::types::role::Role;

/// A timeout that only a hung test would reach.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const CLUSTER: ClusterId = ClusterId(7);

/// A fake placement member that serves only watches.
enum FakeMember {
    Leader,
    /// Accepts every stream and then reports that it is unavailable.
    Partitioned,
}

impl Service for FakeMember {
    fn call(&self, request: Request, reply: Reply) {
        let item = match (self, request.method) {
            (Self::Partitioned, _) => {
                let rejection = PlacementError::Unavailable("no quorum".to_owned());
                proto::encode(&Err::<(), _>(rejection))
            }
            (Self::Leader, method::PLACEMENT_WATCH_MAP) => {
                proto::encode(&Ok::<_, PlacementError>(MapEvent {
                    version: MapVersion {
                        stream: 1,
                        number: 1,
                    },
                    full: true,
                    ranges: Vec::new(),
                    removed_ranges: Vec::new(),
                    stores: Vec::new(),
                }))
            }
            (Self::Leader, _) => proto::encode(&Ok::<_, PlacementError>(AccessUpdate::Rules(
                AccessRules::default(),
            ))),
        };
        let mut stream = reply.into_stream();
        stream.try_send(item).expect("send an item");
        stream.finish();
    }
}

/// Serves until the guard is dropped.
async fn serve(member: FakeMember, cluster: ClusterId) -> (String, DropGuard) {
    let identity = PeerInfo::new(Role::Placement, 1, "placement-1");
    let config = ServerConfig::new(identity, ClusterIdCell::known(cluster));
    let server = Server::bind("127.0.0.1:0", config, Arc::new(member)).await;
    let server = server.expect("bind a port");
    let address = server.local_addr().expect("get the address").to_string();
    let stop = CancellationToken::new();
    tokio::spawn(server.serve(stop.clone()));
    (address, stop.drop_guard())
}

/// Watches the range map and the access rules on these members until each yields an item.
async fn watch(members: Vec<String>) {
    let identity = PeerInfo::new(Role::Router, 1, "router-1");
    let client = Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(CLUSTER),
        identity,
    );
    let placement = || PlacementClient::new(members.clone(), client.clone());

    let mut map = placement().watch_map();
    let event = clock::timeout(TEST_TIMEOUT, map.next()).await;
    assert!(event.expect("receive the range map").is_some());
    let mut access = placement().watch_access();
    let update = clock::timeout(TEST_TIMEOUT, access.next()).await;
    assert!(update.expect("receive the access rules").is_some());
}

#[tokio::test]
async fn watch_fails_over_from_a_partitioned_member() {
    let (partitioned, _first) = serve(FakeMember::Partitioned, CLUSTER).await;
    let (leader, _second) = serve(FakeMember::Leader, CLUSTER).await;
    watch(vec![partitioned, leader]).await;
}

#[tokio::test]
async fn watch_fails_over_from_another_clusters_member() {
    let (foreign, _first) = serve(FakeMember::Leader, ClusterId(8)).await;
    let (leader, _second) = serve(FakeMember::Leader, CLUSTER).await;
    watch(vec![foreign, leader]).await;
}
