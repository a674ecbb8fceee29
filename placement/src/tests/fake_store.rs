//! Fake stores that register, send heartbeats and execute steps without storing any data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::proto::placement::{
    RegisterRequest, RegisterResponse, Step, StepError, StoreHeartbeatResponse,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{
    Client, ClientConfig, ClusterIdCell, ErrorCode, PeerInfo, Reply, Request, Server, ServerConfig,
    Service,
};
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_common::types::role::Role;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::mock_cluster::MockStores;
use super::{TIMEOUT, TestPlacement};

/// State shared by all fake stores of a cluster.
pub(super) type SharedMockStores = Arc<Mutex<MockStores>>;

/// A store that runs until it is dropped.
pub(super) struct FakeStore {
    pub(super) id: StoreId,
    _stop: DropGuard,
}

struct StepService {
    mock_stores: SharedMockStores,
    id: Arc<Mutex<StoreId>>,
}

impl Service for StepService {
    fn call(&self, request: Request, reply: Reply) {
        if request.method == method::STORE_RECOVERY_STATUS {
            // The placement driver sends it as a liveness probe, and does not read the response.
            return reply.send(proto::encode(&()));
        }
        assert_eq!(request.method, method::STORE_STEP);
        let (recipient, step): (StoreId, Step) = proto::decode(&request.body).unwrap();
        if recipient != *self.id.lock() {
            return reply.fail(ErrorCode::Unavailable, "wrong store");
        }
        let mut mock_stores = self.mock_stores.lock();
        let response: Result<(), StepError> = mock_stores.respond(&step);
        mock_stores.execute(*self.id.lock(), step);
        reply.send(proto::encode(&response));
    }
}

impl FakeStore {
    /// Starts fake store `number` and asserts that it is assigned that ID.
    pub(super) async fn start(
        placement: &TestPlacement,
        mock_stores: &SharedMockStores,
        number: u64,
    ) -> Self {
        let cluster = ClusterIdCell::default();
        let identity = PeerInfo::new(Role::Store, number, format!("store-{number}"));
        let id = Arc::new(Mutex::new(StoreId::NONE));
        let service = Arc::new(StepService {
            mock_stores: mock_stores.clone(),
            id: id.clone(),
        });
        let config = ServerConfig::new(identity.clone(), cluster.clone());
        let server = Server::bind("127.0.0.1:0", config, service).await.unwrap();
        let address = server.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        tokio::spawn(server.serve(stop.clone()));

        let client = Client::new(ClientConfig::default(), cluster.clone(), identity);
        let placement_client = PlacementClient::new(placement.rpc_addresses(), client);
        let registered = register(&placement_client, number, &address, None)
            .await
            .unwrap();
        assert_eq!(registered.store, StoreId(number));
        cluster.set(registered.cluster).unwrap();
        *id.lock() = registered.store;
        mock_stores
            .lock()
            .running
            .entry(registered.store)
            .or_default();
        tokio::spawn(heartbeat_loop(
            placement_client,
            mock_stores.clone(),
            registered.store,
            stop.clone(),
        ));
        Self {
            id: registered.store,
            _stop: stop.drop_guard(),
        }
    }
}

/// Registers a store.
pub(super) async fn register(
    placement: &PlacementClient,
    number: u64,
    address: &str,
    identity: Option<(ClusterId, StoreId)>,
) -> Result<RegisterResponse, holdfast_common::placement_client::Error> {
    let register = RegisterRequest {
        name: format!("store-{number}"),
        identity,
        directory_id: 1_000 + number,
        rpc_address: address.to_owned(),
        http_address: address.to_owned(),
        labels: BTreeMap::new(),
    };
    placement
        .call(
            method::PLACEMENT_REGISTER,
            &register,
            clock::now() + TIMEOUT,
        )
        .await
}

async fn heartbeat_loop(
    placement: PlacementClient,
    mock_stores: SharedMockStores,
    store: StoreId,
    stop: CancellationToken,
) {
    let incarnation = clock::random_id();
    for sequence in 1.. {
        let heartbeat = mock_stores.lock().heartbeat(store, incarnation, sequence);
        let call = placement.call(
            method::PLACEMENT_HEARTBEAT,
            &heartbeat,
            clock::now() + Duration::from_secs(5),
        );
        tokio::select! {
            response = call => if let Ok(response) = response {
                let response: StoreHeartbeatResponse = response;
                response.steps.into_iter().for_each(|step| mock_stores.lock().execute(store, step));
            },
            () = stop.cancelled() => return,
        }
        tokio::select! {
            () = clock::sleep(Duration::from_millis(20)) => {}
            () = stop.cancelled() => return,
        }
    }
}
