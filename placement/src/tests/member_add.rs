//! Tests of growing the placement group from one member to three.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn added_members_join_and_are_found_without_config_change() {
    let mut placement = TestPlacement::new(3);
    let all = placement.configs[0].members.clone();
    placement.configs[0].members.truncate(1);
    placement.start(0);
    placement.wait_until_ready().await;
    placement.configs[0].bootstrap = false;
    placement.start(1);
    let error = placement.wait_for_exit(1).await.unwrap_err().to_string();
    assert!(error.contains("holdfast placement add"), "{error}");

    let (status, body) = placement
        .post(0, "/v1/placement/add", json!({"members": all[1..]}))
        .await;
    assert_eq!(
        (status, &body["members"]),
        (StatusCode::OK, &json!(all)),
        "{body}"
    );
    placement.start(1);
    wait_until("the second member to become a learner", async || {
        let cluster = placement.get(0, "/v1/cluster").await;
        names_and_roles(&cluster)
            == json!([
                [1, "p1", "leader"],
                [2, "p2", "learner"],
                [3, "p3", "joining"]
            ])
    })
    .await;
    placement.start(2);
    placement.wait_until_ready().await;

    // p3 misses a write, so only p1 can become leader. p1 has p3's address only in its log.
    placement.kill(2).await;
    placement.configure(json!({"max_operators": 7})).await;
    placement.kill(1).await;
    placement.kill(0).await;
    placement.start(0);
    placement.start(2);
    placement.wait_until_ready().await;
    assert_eq!(placement.leader().await, 0);
}
