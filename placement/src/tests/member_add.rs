//! One member becomes three.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn who_was_added_comes_and_is_found_by_one_that_was_never_told() {
    let mut driver = Driver::new(3);
    let all = driver.configs[0].members.clone();
    driver.configs[0].members.truncate(1);
    driver.start(0);
    driver.settled().await;
    driver.configs[0].bootstrap = false;
    driver.start(1);
    let refused = driver.outcome(1).await.unwrap_err().to_string();
    assert!(refused.contains("holdfast placement add"), "{refused}");

    let (status, body) = driver
        .post(0, "/v1/placement/add", json!({"members": all[1..]}))
        .await;
    assert_eq!(
        (status, &body["members"]),
        (StatusCode::OK, &json!(all)),
        "{body}"
    );
    driver.start(1);
    until("the second to learn", async || {
        let cluster = driver.get(0, "/v1/cluster").await;
        names_and_roles(&cluster) == json!([[1, "p1", "leader"], [2, "p2", "learner"], [3, "p3", "joining"]])
    })
    .await;
    driver.start(2);
    driver.settled().await;

    // What p3 misses makes p1 the only one that can lead it, and all that p1 has of its address is in the log.
    driver.kill(2).await;
    driver.configure(json!({"max_operators": 7})).await;
    driver.kill(1).await;
    driver.kill(0).await;
    driver.start(0);
    driver.start(2);
    driver.settled().await;
    assert_eq!(driver.leader().await, 0);
}
