//! Stores that leave at the same time, of which each could be spared alone.

use futures::future::join_all;
use holdfast_common::placement_client::Error as CallError;
use holdfast_common::proto::method;
use holdfast_common::proto::placement::Error as Refusal;
use holdfast_common::proto::recovery::Lose;
use holdfast_common::types::ids::{ClusterId, StoreId};

use super::fake_store::FakeStore;
use super::ranges::cluster;
use super::*;

/// So many stores, and a driver that has heard of all that they have.
async fn settled(stores: u64) -> (Driver, Vec<FakeStore>) {
    let (driver, _, stores) = cluster(1, stores).await;
    until("every store to be heard of", async || {
        driver.get(0, "/v1/cluster").await["settled"] == true
    })
    .await;
    (driver, stores)
}

async fn decommission(driver: &Driver, store: u64) -> StatusCode {
    let path = format!("/v1/stores/{store}/decommission");
    driver.post(0, &path, json!({})).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn of_four_stores_one_is_decommissioned_while_ranges_need_three() {
    let (driver, _stores) = settled(4).await;
    let mut answers = join_all((1..=4).map(|store| decommission(&driver, store))).await;
    answers.sort_unstable();
    let (taken, refused) = (StatusCode::ACCEPTED, StatusCode::CONFLICT);
    assert_eq!(answers, [taken, refused, refused, refused]);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_three_damaged_stores_one_is_given_up_while_ranges_need_two() {
    let (driver, _stores) = settled(3).await;
    let id = driver.get(0, "/v1/cluster").await["id"].clone();
    let cluster = ClusterId(id.as_str().unwrap().parse().unwrap());
    let client = driver.client();
    let give_up = async |store: u64| {
        let lose = Lose {
            cluster,
            store: StoreId(store),
            directory: 1_000 + store,
            reason: "a flipped bit".to_owned(),
        };
        let told = client.call::<_, ()>(method::PLACEMENT_LOSE, &lose, clock::now() + PATIENCE);
        match told.await {
            // An answer that comes too late is asked for again, and then the store is gone.
            Ok(()) | Err(CallError::Refused(Refusal::UnknownStore(_))) => true,
            Err(CallError::Refused(Refusal::StillNeeded { .. })) => false,
            Err(other) => panic!("{other}"),
        }
    };
    let given_up = tokio::join!(give_up(1), give_up(2), give_up(3));
    let given_up = [given_up.0, given_up.1, given_up.2];
    assert_eq!(given_up.into_iter().filter(|up| *up).count(), 1, "{given_up:?}");
}
