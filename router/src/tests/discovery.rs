//! Tests a router that is configured with only the addresses of the placement driver.

use holdfast_common::proto::access::{AccessRules, AccessUpdate};
use holdfast_common::proto::placement::Error as PlacementError;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{ErrorCode, Reply, Request, Server, ServerConfig, Service};
use holdfast_common::types::ids::ClusterId;
use parking_lot::Mutex;

use super::*;

/// A mock placement member. Sends the range map or the access rules to a subscriber and keeps the
/// stream open.
struct MockPlacementMember {
    map: Result<MapEvent, PlacementError>,
    open: Mutex<Vec<rpc::StreamReply>>,
}

impl Service for MockPlacementMember {
    fn call(&self, request: Request, reply: Reply) {
        let event = match request.method {
            method::PLACEMENT_WATCH_MAP => proto::encode(&self.map),
            method::PLACEMENT_WATCH_ACCESS => proto::encode(&Ok::<_, PlacementError>(
                AccessUpdate::Rules(AccessRules::default()),
            )),
            _ => return reply.fail(ErrorCode::UnknownMethod, "unknown method"),
        };
        let mut stream = reply.into_stream();
        stream
            .try_send(event)
            .expect("stream has capacity for the first event");
        self.open.lock().push(stream);
    }
}

/// Starts a member and returns its address.
async fn start_member(
    cluster: ClusterId,
    map: Result<MapEvent, PlacementError>,
    stop: &CancellationToken,
) -> String {
    let mut config = ServerConfig::new(
        PeerInfo::new(Role::Placement, 1, "placement-1"),
        ClusterIdCell::known(cluster),
    );
    config.accept_unknown_cluster = true;
    let member = Arc::new(MockPlacementMember {
        map,
        open: Mutex::default(),
    });
    let server = Server::bind("127.0.0.1:0", config, member)
        .await
        .expect("bind a port");
    let address = server.local_addr().expect("valid address").to_string();
    tokio::spawn(server.serve(stop.clone()));
    address
}

#[tokio::test]
async fn router_discovers_cluster_and_map_from_the_leader() {
    let cluster = MockCluster::start().await;
    let stop = CancellationToken::new();
    let _shutdown_guard = stop.clone().drop_guard();
    let redirect = |leader| Err(PlacementError::NotLeader { leader });
    let leader = start_member(CLUSTER, Ok(cluster.map()), &stop).await;
    let follower = start_member(CLUSTER, redirect(Some(leader)), &stop).await;
    let other_bootstrap = start_member(CLUSTER.with_bootstrap_id(0), redirect(None), &stop).await;

    // The router must skip an unreachable address and a member of another cluster, and then follow
    // the redirect to the leader, whose address it does not have.
    let unreachable = "127.0.0.1:1".to_owned();
    let config = Config {
        placement: vec![unreachable, other_bootstrap, follower],
        name: "router-1".to_owned(),
        advertise: Some("router:80".to_owned()),
        ..Config::new(([127, 0, 0, 1], 0).into())
    };
    let router = Router::bind(config, 1, Default::default())
        .await
        .expect("start the router");
    let address = router.local_addr();
    let shutdown = CancellationToken::new();
    let serving = tokio::spawn(router.serve(shutdown.clone()));
    let mut client = TestClient::connect(address).await;
    super::readiness::await_readiness(&mut client, 200).await;
    // The stores accept the router's cluster ID.
    assert_eq!(client.put("/v1/kv/a", b"v").await.status, 201);
    shutdown.cancel();
    serving.await.expect("task should not panic");
}
