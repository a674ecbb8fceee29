//! Tests of health and readiness when placement members fail.

use super::*;

async fn wait_until_not_ready(placement: &TestPlacement, i: usize) {
    wait_until("readiness to fail", async || {
        placement.get(i, "/ready").await["status"] != "ready"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_member_is_reported_and_last_follower_is_not_ready() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill((placement.leader().await + 1) % 3).await;
    let leader = placement.leader().await;
    wait_until("the dead member to be reported", async || {
        failed_checks(&placement.get(leader, "/v1/cluster").await)
            .contains(&"placement_member_not_up")
    })
    .await;
    placement.kill(leader).await;
    let follower = (0..3).find(|i| placement.is_running(*i)).unwrap();
    wait_until_not_ready(&placement, follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_is_not_ready() {
    let placement = TestPlacement::started(3).await;
    let leader = placement.leader().await;
    let follower = (leader + 1) % 3;
    let body = json!({"name": placement.configs[follower].name});
    placement.post(leader, "/v1/placement/remove", body).await;
    wait_until_not_ready(&placement, follower).await;
    let cluster = placement.get(leader, "/v1/cluster").await;
    assert!(
        failed_checks(&cluster).contains(&"placement_member_not_up"),
        "{cluster}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_was_never_proposed_is_unavailable() {
    let mut placement = TestPlacement::started(3).await;
    let leader = placement.leader().await;
    placement.kill((leader + 1) % 3).await;
    placement.kill((leader + 2) % 3).await;
    let (status, body) = placement
        .post(leader, "/v1/stores/1/drain", json!({}))
        .await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
}
