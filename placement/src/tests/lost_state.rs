//! A driver whose state was lost, among the stores of its cluster.

use holdfast_common::proto::placement::{
    Capacity, Error as Refusal, Heartbeat, HeartbeatAnswer, Register, Registered,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{ClusterId, StoreId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::mock_cluster::register;
use super::*;

/// What the driver answers to the store with this number.
async fn ask<Answer: DeserializeOwned>(
    driver: &Driver,
    number: u64,
    method: u16,
    request: &impl Serialize,
) -> Result<Answer, Refusal> {
    let identity = PeerInfo::new(Role::Store, number, format!("store-{number}"));
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let (body, until) = (proto::encode(request), clock::now() + PATIENCE);
    let address = &driver.configs[0].rpc;
    let answer = client.call(address, Lane::Fast, method, body, until).await;
    proto::decode(&answer.expect("an answer")).expect("one of its kind")
}

async fn beat(driver: &Driver, number: u64) -> Result<HeartbeatAnswer, Refusal> {
    let heartbeat = Heartbeat {
        store: StoreId(number),
        incarnation: 1,
        sequence: 1,
        full: true,
        capacity: Capacity::default(),
        replicas: Vec::new(),
        gone: Vec::new(),
    };
    ask(driver, number, method::PLACEMENT_HEARTBEAT, &heartbeat).await
}

async fn join(driver: &Driver, number: u64, known: Option<ClusterId>) -> Result<Registered, Refusal> {
    let store = Register {
        known: known.map(|cluster| (cluster, StoreId(number))),
        ..register(number, "a")
    };
    ask(driver, number, method::PLACEMENT_REGISTER, &store).await
}

async fn cluster_of(driver: &Driver) -> ClusterId {
    let id = driver.get(0, "/v1/cluster").await["id"].clone();
    ClusterId(id.as_str().expect("an id").parse().expect("a number"))
}

/// They were taken for removed, and served nothing any more.
#[tokio::test(flavor = "multi_thread")]
async fn forgotten_stores_are_not_called_removed_and_no_new_one_joins_beside_them() {
    let driver = Driver::started(1).await;
    let cluster = cluster_of(&driver).await;
    let stranger = |number| Refusal::Stranger(StoreId(number));
    assert_eq!(beat(&driver, 3).await, Err(stranger(3)));
    assert_eq!(join(&driver, 2, Some(cluster)).await, Err(stranger(2)));
    let refused = join(&driver, 4, None).await;
    assert!(matches!(refused, Err(Refusal::Unavailable(_))), "{refused:?}");
    let now = driver.get(0, "/v1/cluster").await;
    let reasons = now["reasons"].to_string();
    assert!(
        reasons.contains("store 2 (store-2), store 3 (store-3)"),
        "{reasons}"
    );
    assert_eq!(now["counts"]["stores"], 0);
}

/// What there is to know of stores and ranges is with the stores.
#[tokio::test(flavor = "multi_thread")]
async fn a_driver_that_is_founded_anew_goes_on_with_the_stores_and_ranges_that_there_are() {
    let (mut driver, _floor, _stores) = super::ranges::cluster(1, 3).await;
    let split = async |driver: &Driver, key: &str| {
        let wish = json!({"key": key});
        let (status, split) = driver.post(0, "/v1/ranges/split?wait=true", wish).await;
        assert_eq!(status, StatusCode::OK, "{split}");
    };
    split(&driver, "m").await;
    let cluster = cluster_of(&driver).await;
    driver.kill(0).await;
    driver.wipe(0);
    (driver.configs[0].bootstrap, driver.configs[0].adopt) = (true, Some(cluster.to_string()));
    driver.start(0);
    driver.settled().await;
    assert_eq!(cluster_of(&driver).await, cluster);
    for number in 1..=3 {
        let store = StoreId(number);
        let taken = join(&driver, number, Some(cluster)).await;
        assert_eq!(taken, Ok(Registered { cluster, store }));
    }
    until("every range to be known", async || {
        let now = driver.get(0, "/v1/cluster").await;
        now["health"] == "ok" && now["counts"]["ranges"] == 2
    })
    .await;
    split(&driver, "t").await;
    let ranges = driver.get(0, "/v1/ranges").await["items"].clone();
    let is_beyond = |id: u64| id > 1 << 40;
    assert!(ranges[2]["id"].as_u64().is_some_and(is_beyond), "{ranges}");
    let newcomer = join(&driver, 4, None).await.expect("an id");
    assert!(is_beyond(newcomer.store.0), "{newcomer:?}");

    (driver.configs[0].bootstrap, driver.configs[0].adopt) = (false, None);
    driver.stop(0).await;
    driver.start(0);
    driver.settled().await;
    assert_eq!(driver.get(0, "/v1/cluster").await["counts"]["ranges"], 3);
}
