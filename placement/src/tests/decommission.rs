//! Tests of concurrent store removals, each of which would be safe on its own.

use futures::future::join_all;
use holdfast_common::placement_client::Error as CallError;
use holdfast_common::proto::method;
use holdfast_common::proto::placement::Error as PlacementError;
use holdfast_common::proto::recovery::CorruptionReport;
use holdfast_common::proto::router::{LeaveRequest, LeaveResponse};
use holdfast_common::types::ids::{ClusterId, StoreId};

use super::fake_store::FakeStore;
use super::ranges::start_cluster;
use super::*;

/// Starts a cluster with `stores` stores and waits until all have reported.
async fn settled_cluster(stores: u64) -> (TestPlacement, Vec<FakeStore>) {
    let (placement, _, stores) = start_cluster(1, stores).await;
    wait_until("every store to report", async || {
        placement.get(0, "/v1/cluster").await["settled"] == true
    })
    .await;
    (placement, stores)
}

async fn decommission(placement: &TestPlacement, store: u64) -> StatusCode {
    let path = format!("/v1/stores/{store}/decommission");
    placement.post(0, &path, json!({})).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_four_stores_can_be_decommissioned() {
    let (placement, _stores) = settled_cluster(4).await;
    let mut statuses = join_all((1..=4).map(|store| decommission(&placement, store))).await;
    statuses.sort_unstable();
    let accepted = StatusCode::ACCEPTED;
    let rejected = StatusCode::CONFLICT;
    assert_eq!(statuses, [accepted, rejected, rejected, rejected]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_three_corrupt_stores_is_marked_lost() {
    let (placement, _stores) = settled_cluster(3).await;
    let id = placement.get(0, "/v1/cluster").await["id"].clone();
    let cluster = ClusterId(id.as_str().unwrap().parse().unwrap());
    let client = placement.client();
    let report_corrupt = async |store: u64| {
        let report = CorruptionReport {
            cluster,
            store: StoreId(store),
            directory_id: 1_000 + store,
            reason: "bit flip".to_owned(),
        };
        let call = client.call::<_, ()>(
            method::PLACEMENT_REPORT_CORRUPTION,
            &report,
            clock::now() + TIMEOUT,
        );
        match call.await {
            // If the response is late, the client retries and finds the store already marked as
            // lost.
            Ok(()) | Err(CallError::Rejected(PlacementError::UnknownStore(_))) => true,
            Err(CallError::Rejected(PlacementError::WouldLoseQuorum { .. })) => false,
            Err(other) => panic!("{other}"),
        }
    };
    let marked_lost = tokio::join!(report_corrupt(1), report_corrupt(2), report_corrupt(3));
    let marked_lost = [marked_lost.0, marked_lost.1, marked_lost.2];
    assert_eq!(
        marked_lost.into_iter().filter(|lost| *lost).count(),
        1,
        "{marked_lost:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leave_needs_an_admin_token_and_a_spare_store() {
    let (placement, _stores) = settled_cluster(4).await;
    let (_, created) = placement
        .post(0, "/v1/tokens", json!({"name": "root", "role": "admin"}))
        .await;
    let client = placement.client();
    let token = created["token"].as_str();
    let leave = async |store: &str, token: Option<&str>| -> LeaveResponse {
        let request = LeaveRequest {
            store: store.to_owned(),
            authorization: token.map(|token| format!("Bearer {token}")),
            request_id: "test".to_owned(),
        };
        client
            .call(method::PLACEMENT_LEAVE, &request, clock::now() + TIMEOUT)
            .await
            .unwrap()
    };
    assert_eq!(leave("store-4", None).await, LeaveResponse::Denied);
    assert_eq!(leave("store-9", token).await, LeaveResponse::NotFound);
    assert_eq!(
        leave("store-4", token).await,
        LeaveResponse::Accepted(StoreId(4))
    );
    assert!(matches!(
        leave("3", token).await,
        LeaveResponse::Rejected(_)
    ));
}
