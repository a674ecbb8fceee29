//! Tests of bootstrapping, joining, losing and replacing placement members.
//!
//! The members at the indexes 0, 1 and 2 are named `p1`, `p2` and `p3`. At first, only `p1` is
//! configured with `--bootstrap`.

use holdfast_common::env::identity::Error::NameMismatch;
use holdfast_common::proto::placement::Error as PlacementError;

use super::fake_store::register;
use super::*;
use crate::membership::{bootstrap, identity as directory};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_bootstraps_once_and_keeps_its_id() {
    let mut placement = TestPlacement::new(1);
    placement.start(0);
    placement.wait_until_ready().await;
    let id = placement.get(0, "/v1/cluster").await["id"].clone();
    assert!(
        id.as_str().is_some_and(|id| id.parse::<u64>().is_ok()),
        "{id}"
    );
    placement.stop(0).await;

    placement.start(0);
    let error = placement.wait_for_exit(0).await.unwrap_err();
    assert!(
        error.to_string().contains("already belongs to cluster"),
        "{error}"
    );
    assert!(error.to_string().contains("start it without --bootstrap"));

    placement.configs[0].bootstrap = false;
    placement.start(0);
    placement.wait_until_ready().await;
    assert_eq!(placement.get(0, "/v1/cluster").await["id"], id);
    placement.kill(0).await;
    placement.start(0);
    placement.wait_until_ready().await;
    assert_eq!(placement.get(0, "/v1/cluster").await["id"], id);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_waits_without_bootstrap() {
    let mut placement = TestPlacement::new(1);
    placement.configs[0].bootstrap = false;
    placement.start(0);
    wait_until("the API to respond", async || {
        placement.get(0, "/health").await["status"] == "ok"
    })
    .await;
    let (status, problem) = placement
        .request(0, Method::GET, "/v1/stores", None)
        .await
        .unwrap();
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::SERVICE_UNAVAILABLE, &json!("not_bootstrapped"))
    );
    assert_eq!(
        placement
            .request(0, Method::GET, "/ready", None)
            .await
            .unwrap()
            .0,
        StatusCode::SERVICE_UNAVAILABLE
    );
    placement.stop(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_form_a_group_and_all_serve_requests() {
    let mut placement = TestPlacement::started(3).await;
    let leader = placement.leader().await;
    assert_eq!(leader, 0, "the bootstrapping member stays leader");
    for i in 0..3 {
        let cluster = placement.get(i, "/v1/cluster").await;
        assert_eq!(cluster["leader"], "p1");
        assert_eq!(
            names_and_roles(&cluster),
            json!([
                [1, "p1", "leader"],
                [2, "p2", "follower"],
                [3, "p3", "follower"]
            ])
        );
    }
    placement.kill(2).await;
    wait_until("p3 to be reported as unreachable", async || {
        let members = placement.get(0, "/v1/cluster").await["members"].clone();
        [0, 1, 2].map(|i| members[i]["reachable"] == true) == [true, true, false]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_cannot_bootstrap_a_second_cluster() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill(0).await;
    placement.wipe(0);
    placement.configs[0].bootstrap = true;
    placement.start(0);
    let error = placement.wait_for_exit(0).await.unwrap_err();
    assert!(
        error.to_string().contains("to join that cluster"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_bootstrap_is_rejected() {
    let mut placement = TestPlacement::new(3);
    placement.configs[1].bootstrap = true;
    placement.start(0);
    placement.start(1);
    let mut errors = Vec::new();
    wait_until("one member to be rejected", async || {
        let ended = (0..2).find(|i| {
            placement.running[*i]
                .as_ref()
                .is_some_and(|running| running.task.is_finished())
        });
        if let Some(i) = ended {
            errors.push(placement.wait_for_exit(i).await.unwrap_err());
        }
        ended.is_some()
    })
    .await;
    let error = errors.remove(0);
    assert!(
        error.to_string().contains("is also bootstrapping"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_waits_for_all_members_and_survives_restart() {
    let mut placement = TestPlacement::new(3);
    placement.start(0);
    placement.start(1);
    wait_until("the bootstrap phase to be persisted", async || {
        placement.path(0).join("IDENTITY").exists()
            && read_identity(&placement.path(0))["phase"] == "bootstrapping"
    })
    .await;
    placement.kill(0).await;
    placement.configs[0].bootstrap = false;
    placement.start(0);
    placement.start(2);
    placement.wait_until_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_rejoins_with_a_new_id_after_removal() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill(1).await;
    placement.wipe(1);
    placement.start(1);
    let error = placement.wait_for_exit(1).await.unwrap_err();
    let Error::Bootstrap(bootstrap::Error::Rejected(reason)) = &error else {
        panic!("{error}")
    };
    assert_eq!(
        reason,
        &PlacementError::MemberReplaced { name: "p2".into() }
    );
    assert!(
        error.to_string().contains("holdfast placement remove p2"),
        "{error}"
    );
    assert_eq!(
        read_identity(&placement.path(1))["phase"],
        "new",
        "the member never joined"
    );
    assert!(!placement.path(1).join("raft").exists());

    let (status, body) = placement
        .post(0, "/v1/placement/remove", json!({"name": "p2"}))
        .await;
    assert_eq!(status, StatusCode::OK, "{body}");
    placement.start(1);
    placement.wait_until_ready().await;

    // A member that replaces another gets its ID plus 100.
    wait_until("two followers", async || {
        let cluster = placement.get(0, "/v1/cluster").await;
        names_and_roles(&cluster)
            == json!([
                [1, "p1", "leader"],
                [3, "p3", "follower"],
                [102, "p2", "follower"]
            ])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_exits_on_restart() {
    let mut placement = TestPlacement::started(3).await;
    placement.stop(2).await;
    placement
        .post(0, "/v1/placement/remove", json!({"name": "p3"}))
        .await;
    placement.start(2);
    let error = placement.wait_for_exit(2).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Bootstrap(bootstrap::Error::Rejected(
                PlacementError::MemberReplaced { .. }
            ))
        ),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_or_incomplete_directory_is_rejected() {
    let mut placement = TestPlacement::started(1).await;
    let mut other = TestPlacement::started(1).await;
    placement.stop(0).await;
    other.stop(0).await;

    // The directory belongs to a member with another name.
    let name = std::mem::replace(&mut placement.configs[0].name, "q".into());
    placement.configs[0].members = vec![format!("q={}", placement.configs[0].rpc)];
    placement.start(0);
    let error = placement.wait_for_exit(0).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Identity(directory::Error::Directory(NameMismatch { .. }))
        ),
        "{error}"
    );

    // The directory has the right name, but has lost its Raft log.
    placement.configs[0].name = name;
    std::fs::remove_dir_all(placement.path(0).join("raft")).unwrap();
    placement.configs[0].members = vec![format!("p1={}", placement.configs[0].rpc)];
    placement.start(0);
    let error = placement.wait_for_exit(0).await.unwrap_err();
    assert!(
        matches!(error, Error::Identity(directory::Error::Quarantined { .. })),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_never_reuses_ids() {
    let mut placement = TestPlacement::started(3).await;
    let client = placement.client();
    let registered = register(&client, 1, "127.0.0.1:9", None).await.unwrap();
    let mut last = registered.store;
    for number in 2..=4 {
        let added = register(&client, number, "127.0.0.1:9", None)
            .await
            .unwrap();
        assert!(added.store > last, "{added:?} after {last}");
        last = added.store;
        let leader = placement.leader().await;
        placement.kill(leader).await;
        let other = placement.leader().await;
        assert_ne!(other, leader);
        let reregistered = register(
            &client,
            1,
            "127.0.0.1:9",
            Some((registered.cluster, registered.store)),
        )
        .await
        .unwrap();
        assert_eq!(reregistered, registered);
        placement.start(leader);
        placement.wait_until_ready().await;
    }
    for i in 0..3 {
        placement.stop(i).await;
    }
    for i in 0..3 {
        placement.start(i);
    }
    let added = register(&client, 5, "127.0.0.1:9", None).await.unwrap();
    assert!(added.store > last, "{added:?} after {last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_leadership_is_transferred() {
    let placement = TestPlacement::started(3).await;
    let (status, body) = placement
        .post(1, "/v1/placement/transfer-leader", json!({"to": "p3"}))
        .await;
    assert_eq!(
        (status, &body["leader"]),
        (StatusCode::OK, &json!("p3")),
        "{body}"
    );
    wait_until("p3 to become leader", async || {
        placement.get(0, "/v1/cluster").await["leader"] == "p3"
    })
    .await;
    let (status, _) = placement
        .post(0, "/v1/placement/remove", json!({"name": "p3"}))
        .await;
    assert_eq!(status, StatusCode::CONFLICT, "the leader cannot be removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_to_an_unreachable_member_is_rejected() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill(2).await;
    let (status, problem) = placement
        .post(0, "/v1/placement/transfer-leader", json!({"to": "p3"}))
        .await;
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::SERVICE_UNAVAILABLE, &json!("unavailable")),
        "{problem}"
    );
    assert_eq!(
        placement.get(0, "/v1/cluster").await["leader"],
        "p1",
        "the leader is unchanged"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_that_would_lose_quorum_is_rejected() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill(1).await;
    let remove = async |name: &str| {
        let request = json!({"name": name});
        placement.post(0, "/v1/placement/remove", request).await.0
    };
    assert_eq!(
        remove("p3").await,
        StatusCode::CONFLICT,
        "only p1 and the dead p2 would remain"
    );
    assert_eq!(remove("p2").await, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_member_catches_up() {
    let mut placement = TestPlacement::started(3).await;
    placement.kill(2).await;
    let client = placement.client();
    register(&client, 1, "127.0.0.1:9", None).await.unwrap();
    placement.stop(1).await;
    placement.start(1);
    placement.wait_until_ready().await;
    placement.start(2);
    placement.wait_until_ready().await;
    placement
        .post(0, "/v1/placement/transfer-leader", json!({"to": "p3"}))
        .await;
    wait_until("p3 to know the store", async || {
        placement.get(2, "/v1/stores/1").await["name"] == "store-1"
    })
    .await;
}
