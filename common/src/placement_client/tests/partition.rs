//! Members that are of no use to those who watch: they have lost the others, or are another cluster's.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::env::clock;
use crate::placement_client::PlacementClient;
use crate::proto::access::{Rules, Told};
use crate::proto::placement::{Error as Refusal, MapEvent, MapVersion};
use crate::proto::{self, method};
use crate::rpc::{
    Client, ClientConfig, ClusterIdCell, PeerInfo, Reply, Request, Role, Server, ServerConfig, Service,
};
use crate::types::ids::ClusterId;

/// Long enough for anything that is going to happen at all.
const PATIENCE: Duration = Duration::from_secs(30);

const CLUSTER: ClusterId = ClusterId(7);

/// A placement member, as those see it who watch.
enum Member {
    Leads,
    /// It begins every stream, and then has nothing to tell.
    CutOff,
}

impl Service for Member {
    fn call(&self, request: Request, reply: Reply) {
        let item = match (self, request.method) {
            (Self::CutOff, _) => {
                let refusal = Refusal::Unavailable("no majority".to_owned());
                proto::encode(&Err::<(), _>(refusal))
            }
            (Self::Leads, method::PLACEMENT_WATCH_MAP) => proto::encode(&Ok::<_, Refusal>(MapEvent {
                version: MapVersion { stream: 1, number: 1 },
                full: true,
                ranges: Vec::new(),
                gone: Vec::new(),
                stores: Vec::new(),
            })),
            (Self::Leads, _) => proto::encode(&Ok::<_, Refusal>(Told::Rules(Rules::default()))),
        };
        let mut stream = reply.into_stream();
        stream.try_send(item).expect("a reader");
        stream.finish();
    }
}

/// Serves until the guard is dropped.
async fn serve(member: Member, cluster: ClusterId) -> (String, DropGuard) {
    let identity = PeerInfo::new(Role::Placement, 1, "placement-1");
    let config = ServerConfig::new(identity, ClusterIdCell::known(cluster));
    let server = Server::bind("127.0.0.1:0", config, Arc::new(member)).await;
    let server = server.expect("a port");
    let address = server.local_addr().expect("an address").to_string();
    let stop = CancellationToken::new();
    tokio::spawn(server.serve(stop.clone()));
    (address, stop.drop_guard())
}

/// Watches the map and the rules of the cluster with these members until there is something of both.
async fn watch(members: Vec<String>) {
    let identity = PeerInfo::new(Role::Router, 1, "router-1");
    let client = Client::new(ClientConfig::default(), ClusterIdCell::known(CLUSTER), identity);
    let placement = || PlacementClient::new(members.clone(), client.clone());

    let mut map = placement().watch_map();
    let event = clock::timeout(PATIENCE, map.next()).await;
    assert!(event.expect("the map").is_some());
    let mut access = placement().watch_access();
    let told = clock::timeout(PATIENCE, access.next()).await;
    assert!(told.expect("the rules").is_some());
}

#[tokio::test]
async fn who_watches_leaves_a_member_that_is_cut_off_for_the_one_that_leads() {
    let (cut_off, _first) = serve(Member::CutOff, CLUSTER).await;
    let (leader, _second) = serve(Member::Leads, CLUSTER).await;
    watch(vec![cut_off, leader]).await;
}

#[tokio::test]
async fn who_watches_leaves_an_address_that_went_to_another_cluster() {
    let (stranger, _first) = serve(Member::Leads, ClusterId(8)).await;
    let (leader, _second) = serve(Member::Leads, CLUSTER).await;
    watch(vec![stranger, leader]).await;
}
