//! Tests of growing the placement group and of moving its members to other addresses.

use holdfast_common::proto::method;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn added_members_join_and_are_found_without_config_change() {
    // p1 (index 0) starts alone, and its configuration never lists the other two.
    let mut placement = TestPlacement::new(3);
    let all = placement.configs[0].members.clone();
    placement.configs[0].members.truncate(1);
    placement.start(0);
    placement.wait_until_ready().await;
    placement.configs[0].bootstrap = false;

    // p2 cannot join before it is added.
    placement.start(1);
    let error = placement.wait_for_exit(1).await.unwrap_err().to_string();
    assert!(error.contains("holdfast placement add"), "{error}");

    // Add both members, and start them one after the other.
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

#[tokio::test(flavor = "multi_thread")]
async fn member_is_replaced_at_a_new_address() {
    let mut placement = TestPlacement::started(3).await;
    let client = placement.client();
    let port = ReservedPort::new().unwrap();
    placement.kill(2).await;
    placement.wipe(2);

    // p3 has lost its data. Remove it, and add it again at another address.
    let leader = placement.leader().await;
    let entry = format!("p3={}", port.address());
    for (path, body) in [
        ("/v1/placement/remove", json!({"name": "p3"})),
        ("/v1/placement/add", json!({"members": [entry]})),
    ] {
        let (status, body) = placement.post(leader, path, body).await;
        assert_eq!(status, StatusCode::OK, "{body}");
    }
    placement.configs[2].rpc = port.address();
    placement.configs[2].members[2] = entry;
    placement.start(2);
    placement.wait_until_ready().await;

    // p1 still has the old address in its configuration, and needs p3 for a quorum.
    placement.kill(1).await;
    placement.kill(0).await;
    placement.start(0);
    placement.wait_until_ready().await;
    // Stores and routers discover the members with this call.
    let call =
        client.call::<_, Vec<String>>(method::PLACEMENT_MEMBERS, &(), clock::now() + TIMEOUT);
    assert_eq!(call.await.unwrap(), placement.rpc_addresses());
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_move_at_once() {
    let mut placement = TestPlacement::started(3).await;

    // This second group never starts. It only supplies new addresses.
    let moved = TestPlacement::new(3);
    for (i, config) in moved.configs.iter().enumerate() {
        placement.kill(i).await;
        placement.configs[i].rpc.clone_from(&config.rpc);
        placement.configs[i].members.clone_from(&config.members);
    }
    (0..3).for_each(|i| placement.start(i));
    placement.wait_until_ready().await;
}
