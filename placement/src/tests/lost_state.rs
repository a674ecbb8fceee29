//! Tests of a placement driver that has lost its state while its stores keep running.
//!
//! All of the state may be lost. A new placement driver then *adopts* the cluster (`--adopt`): it
//! keeps the cluster ID, and rebuilds its state from the stores' reports. Or the disk of a *sole
//! member*, the only one of its placement driver, may have been restored to an earlier state, which
//! looks like a restart (`docs/internals/disk-rollback.md`).
//!
//! In both cases the member may have forgotten that authentication is on, and must not admit
//! anonymous clients because of that. So each store's heartbeat reports whether it last saw
//! authentication on. A router serves no client until it has received access rules.

use futures::StreamExt;
use holdfast_common::proto::access::{AccessUpdate, WatchAccessRequest};
use holdfast_common::proto::placement::{
    Capacity, Error as PlacementError, RegisterRequest, RegisterResponse, ReplicaReport,
    StoreHeartbeat, StoreHeartbeatResponse,
};
use holdfast_common::proto::rollback::SeenState;
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{ClusterId, RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role as ReplicaRole};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::access::{create_first_admin, request_with_token};
use super::mock_cluster::register;
use super::*;

/// Calls the placement driver as store `number`.
async fn call_as_store<Resp: DeserializeOwned>(
    placement: &TestPlacement,
    number: u64,
    method: u16,
    request: &impl Serialize,
) -> Result<Resp, PlacementError> {
    let identity = PeerInfo::new(Role::Store, number, format!("store-{number}"));
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let body = proto::encode(request);
    let deadline = clock::now() + TIMEOUT;
    let address = &placement.configs[0].rpc;
    let response = client
        .call(address, Lane::Fast, method, body, deadline)
        .await;
    proto::decode(&response.expect("send request")).expect("decode response")
}

/// Sends a heartbeat from store `number`, which has last seen `auth_required`.
async fn send_heartbeat(
    placement: &TestPlacement,
    number: u64,
    auth_required: Option<bool>,
) -> Result<StoreHeartbeatResponse, PlacementError> {
    report_replicas(placement, number, auth_required, Vec::new()).await
}

async fn report_replicas(
    placement: &TestPlacement,
    number: u64,
    auth_required: Option<bool>,
    replicas: Vec<ReplicaReport>,
) -> Result<StoreHeartbeatResponse, PlacementError> {
    let heartbeat = StoreHeartbeat {
        versions: Default::default(),
        store: StoreId(number),
        incarnation: 1,
        sequence: 1,
        full: true,
        capacity: Capacity::default(),
        replicas,
        removed_replicas: Vec::new(),
        utilization: Default::default(),
        is_slow: false,
        seen: SeenState {
            auth_required,
            ..SeenState::default()
        },
    };
    call_as_store(placement, number, method::PLACEMENT_HEARTBEAT, &heartbeat).await
}

async fn register_store(
    placement: &TestPlacement,
    number: u64,
    cluster: Option<ClusterId>,
) -> Result<RegisterResponse, PlacementError> {
    let store = RegisterRequest {
        identity: cluster.map(|cluster| (cluster, StoreId(number))),
        ..register(number, "a")
    };
    call_as_store(placement, number, method::PLACEMENT_REGISTER, &store).await
}

async fn cluster_id(placement: &TestPlacement) -> ClusterId {
    let id = placement.get(0, "/v1/cluster").await["id"].clone();
    ClusterId(
        id.as_str()
            .expect("cluster ID is a string")
            .parse()
            .expect("cluster ID is numeric"),
    )
}

/// Stores of this cluster report to a placement driver that has no record of them. If it treated
/// them as removed, they would stop serving.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_stores_are_not_removed_and_block_new_stores() {
    let placement = TestPlacement::started(1).await;
    let cluster = cluster_id(&placement).await;
    let state_lost = |number| PlacementError::StateLost(StoreId(number));
    assert_eq!(
        send_heartbeat(&placement, 3, None).await,
        Err(state_lost(3))
    );
    assert_eq!(
        register_store(&placement, 2, Some(cluster)).await,
        Err(state_lost(2))
    );
    let result = register_store(&placement, 4, None).await;
    assert!(
        matches!(result, Err(PlacementError::Unavailable(_))),
        "{result:?}"
    );
    let status = placement.get(0, "/v1/cluster").await;
    let reasons = status["reasons"].to_string();
    assert!(
        reasons.contains("store-2 (ID 2), store-3 (ID 3)"),
        "{reasons}"
    );
    assert_eq!(status["counts"]["stores"], 0);
}

/// The stores hold all the information needed to rebuild the store list and the range map.
#[tokio::test(flavor = "multi_thread")]
async fn adoption_keeps_existing_stores_and_ranges() {
    let (mut placement, _mock_stores, _stores) = super::ranges::start_cluster(1, 3).await;
    let split = async |placement: &TestPlacement, key: &str| {
        let request = json!({"key": key});
        let (status, split) = placement
            .post(0, "/v1/ranges/split?wait=true", request)
            .await;
        assert_eq!(status, StatusCode::OK, "{split}");
    };
    split(&placement, "m").await;
    let cluster = cluster_id(&placement).await;
    placement.kill(0).await;
    placement.wipe(0);
    (placement.configs[0].bootstrap, placement.configs[0].adopt) =
        (true, Some(cluster.to_string()));
    placement.start(0);
    placement.wait_until_ready().await;
    assert_eq!(cluster_id(&placement).await, cluster);
    for number in 1..=3 {
        let store = StoreId(number);
        let registered = register_store(&placement, number, Some(cluster)).await;
        let ids = registered.map(|it: RegisterResponse| (it.cluster, it.store));
        assert_eq!(ids, Ok((cluster, store)));
    }

    // This test has no router, and an adoption disables the schedulers.
    wait_until("every range to be known", async || {
        let status = placement.get(0, "/v1/cluster").await;
        failed_checks(&status) == ["no_router", "repair_disabled"]
            && status["counts"]["ranges"] == 2
    })
    .await;
    split(&placement, "t").await;
    let ranges = placement.get(0, "/v1/ranges").await["items"].clone();

    // After an adoption, new IDs start at the time in milliseconds, so that none is reused.
    let is_post_adoption = |id: u64| id > 1 << 40;
    assert!(
        ranges[2]["id"].as_u64().is_some_and(is_post_adoption),
        "{ranges}"
    );
    let new_store = register_store(&placement, 4, None)
        .await
        .expect("register new store");
    assert!(is_post_adoption(new_store.store.0), "{new_store:?}");

    (placement.configs[0].bootstrap, placement.configs[0].adopt) = (false, None);
    placement.stop(0).await;
    placement.start(0);
    placement.wait_until_ready().await;
    assert_eq!(placement.get(0, "/v1/cluster").await["counts"]["ranges"], 3);
}

/// Returns the first update that a new router receives, or `None` if it is rejected.
async fn first_access_update(placement: &TestPlacement) -> Option<AccessUpdate> {
    let identity = PeerInfo::new(Role::Router, 0, "router");
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let address = &placement.configs[0].rpc;
    let method = method::PLACEMENT_WATCH_ACCESS;
    let body = proto::encode(&WatchAccessRequest);
    let deadline = clock::now() + TIMEOUT;
    let opened = client.stream(address, Lane::Fast, method, body, deadline);
    let mut items = opened.await.unwrap();
    loop {
        let item = items.next().await.unwrap().unwrap();
        match proto::decode::<Result<AccessUpdate, PlacementError>>(&item).unwrap() {
            Ok(AccessUpdate::ExceededQuotas(_) | AccessUpdate::HistoryLimits(_)) => {}
            update => return update.ok(),
        }
    }
}

/// Restarts the sole member, and waits for it without a credential.
async fn restart(placement: &mut TestPlacement) {
    placement.stop(0).await;
    placement.start(0);
    wait_until("the member to lead", async || {
        let url = format!("http://{}/ready", placement.configs[0].http);
        let response = placement.http.get(url).send().await;
        response.is_ok_and(|it| it.status().is_success())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_member_accepts_tokens_while_its_stores_are_down() {
    let mut placement = TestPlacement::started(1).await;
    register_store(&placement, 1, None).await.unwrap();
    let token = create_first_admin(&placement).await;
    restart(&mut placement).await;

    let request = (Method::GET, "/v1/tokens");
    let (status, _) = request_with_token(&placement, 0, &token, request, Value::Null).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(router_auth(&placement).await, Some(true));
}

/// After a restart, the member's disk may be from before authentication was turned on. So routers
/// get rules that admit anonymous clients only once a store has confirmed them. A change of the
/// rules waits until most stores have reported.
#[tokio::test(flavor = "multi_thread")]
async fn sole_member_needs_one_store_to_open_routers_and_most_to_change_access() {
    let mut placement = TestPlacement::started(1).await;
    register_store(&placement, 1, None).await.unwrap();
    register_store(&placement, 2, None).await.unwrap();
    restart(&mut placement).await;
    assert_eq!(router_auth(&placement).await, None);

    send_heartbeat(&placement, 2, Some(false)).await.unwrap();
    assert_eq!(router_auth(&placement).await, Some(false));
    let user = json!({"name": "root", "role": "admin"});
    let (status, _) = placement.post(0, "/v1/tokens", user).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);

    send_heartbeat(&placement, 1, Some(false)).await.unwrap();
    create_first_admin(&placement).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adoption_does_not_turn_authentication_off() {
    let mut placement = TestPlacement::new(1);
    placement.configs[0].adopt = Some("7".to_owned());
    placement.start(0);
    placement.wait_until_ready().await;
    assert!(first_access_update(&placement).await.is_none());

    // Stores 1 and 3 were down when authentication was turned on.
    for (store, seen, expected) in [
        (1, false, None),
        (2, true, Some(true)),
        (3, false, Some(true)),
    ] {
        register_store(&placement, store, Some(ClusterId(7)))
            .await
            .unwrap();
        let response = send_heartbeat(&placement, store, Some(seen)).await.unwrap();
        assert_eq!(response.auth_required, expected);
        assert_eq!(router_auth(&placement).await, expected);
    }

    // Only the token in the data directory opens the admin API.
    let url = format!("http://{}/v1/tokens", placement.configs[0].http);
    for request in [
        placement.http.get(&url),
        placement.http.get(&url).bearer_auth("guess"),
    ] {
        assert_eq!(
            request.send().await.unwrap().status(),
            StatusCode::UNAUTHORIZED
        );
    }
    assert!(placement.get(0, "/v1/tokens").await["items"].is_array());
}

/// Returns the authentication switch that a new router receives, if it receives rules.
async fn router_auth(placement: &TestPlacement) -> Option<bool> {
    let AccessUpdate::Rules(rules) = first_access_update(placement).await? else {
        panic!("expected the rules");
    };
    Some(rules.auth_required)
}

/// Reports from store 1 that the only range is on the stores 1 to `stores`, and waits for the map.
async fn report_range(placement: &TestPlacement, stores: u64) {
    let voter = |store: u64| Replica {
        id: ReplicaId(70 + store),
        store: StoreId(store),
        role: ReplicaRole::Voter,
    };
    let report = ReplicaReport {
        replica: voter(1).id,
        descriptor: Descriptor {
            id: RangeId(69),
            span: Span::everything(),
            epoch: Epoch {
                bounds: 4,
                membership: 5,
            },
            replicas: (1..=stores).map(voter).collect(),
        },
        term: 1,
        leader_stats: None,
        served: None,
    };
    report_replicas(placement, 1, Some(false), vec![report])
        .await
        .unwrap();
    wait_until("the range to be known", async || {
        placement.get(0, "/v1/cluster").await["counts"]["ranges"] == 1
    })
    .await;
}

/// Adopts a cluster that has one range, with a replica on each store.
async fn adopt_stores(stores: u64) -> TestPlacement {
    let mut placement = TestPlacement::new(1);
    placement.configs[0].adopt = Some("7".to_owned());
    placement.start(0);
    placement.wait_until_ready().await;
    (placement.configs[0].bootstrap, placement.configs[0].adopt) = (false, None);
    for store in 1..=stores {
        register_store(&placement, store, Some(ClusterId(7)))
            .await
            .unwrap();
    }
    report_range(&placement, stores).await;
    placement
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_api_opens_after_adoption_only_once_a_quorum_reports_off() {
    let placement = adopt_stores(3).await;
    let url = format!("http://{}/v1/tokens", placement.configs[0].http);
    for (store, seen, expected) in [
        (1, false, StatusCode::UNAUTHORIZED),
        (2, false, StatusCode::OK),
        (3, true, StatusCode::UNAUTHORIZED),
    ] {
        send_heartbeat(&placement, store, Some(seen)).await.unwrap();
        let response = placement.http.get(&url).send().await.unwrap();
        assert_eq!(response.status(), expected, "{store}");
    }
}

/// The only store that reports may have been down since before the cluster grew and turned
/// authentication on. So routers get no rules until an administrator turns it off explicitly.
#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_opens_routers_after_adoption() {
    let mut placement = adopt_stores(1).await;
    send_heartbeat(&placement, 1, Some(false)).await.unwrap();
    assert_eq!(router_auth(&placement).await, None);

    let url = format!("http://{}/v1/auth", placement.configs[0].http);
    let off = json!({"required": false});
    let response = placement.http.put(url).json(&off).send().await;
    assert_eq!(response.unwrap().status(), StatusCode::OK);
    assert_eq!(router_auth(&placement).await, Some(false));

    restart(&mut placement).await;
    send_heartbeat(&placement, 1, Some(false)).await.unwrap();
    assert_eq!(router_auth(&placement).await, Some(false));
}
