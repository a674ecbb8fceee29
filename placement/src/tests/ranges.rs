//! End-to-end tests of stores, ranges and operators through the placement driver.
//!
//! The placement members are real, and the stores are fakes that share one model of the ranges. The
//! first argument of `get` and `post` is the index of the member to ask. Range 1 is the first user
//! range, and range 3 is the system range.

use std::collections::{BTreeMap, VecDeque};

use futures::StreamExt;
use holdfast_common::proto::placement::StepError;
use holdfast_common::types::ids::RangeId;

use super::fake_store::{FakeStore, SharedMockStores, register};
use super::*;

/// Starts `members` placement members and `stores` fake stores, and waits until the first range is
/// fully replicated.
pub(super) async fn start_cluster(
    members: usize,
    stores: u64,
) -> (TestPlacement, SharedMockStores, Vec<FakeStore>) {
    let placement = TestPlacement::started(members).await;
    let mock_stores = SharedMockStores::default();
    let mut running = Vec::new();
    for number in 1..=stores {
        running.push(FakeStore::start(&placement, &mock_stores, number).await);
    }
    let voters = stores.min(3);
    wait_until("the first range to be replicated", async || {
        voters_of(&placement, 1).await.len() as u64 == voters
    })
    .await;
    wait_until("all operators to finish", async || {
        let cluster = placement.get(0, "/v1/cluster").await;
        cluster["counts"]["operators"] == 0 && cluster["settled"] == true
    })
    .await;
    (placement, mock_stores, running)
}

async fn voters_of(placement: &TestPlacement, range: u64) -> Vec<u64> {
    let range = placement.get(0, &format!("/v1/ranges/{range}")).await;
    let replicas = range["replicas"].as_array().cloned().unwrap_or_default();
    let voters = replicas.iter().filter(|replica| replica["role"] == "voter");
    let mut stores: Vec<u64> = voters
        .filter_map(|replica| replica["store_id"].as_u64())
        .collect();
    stores.sort_unstable();
    stores
}

/// Waits until a range's leader is known and returns its store. A follower may report the range
/// first.
async fn leader_of(placement: &TestPlacement, range: u64) -> u64 {
    let mut leader = None;
    super::wait_until("a leader", async || {
        let range = placement.get(0, &format!("/v1/ranges/{range}")).await;
        leader = range["leader_store"].as_u64();
        leader.is_some()
    })
    .await;
    leader.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn first_range_is_created_and_replicated_as_stores_join() {
    let (placement, _mock_stores, stores) = start_cluster(1, 3).await;
    assert_eq!(
        stores.iter().map(|store| store.id.0).collect::<Vec<_>>(),
        [1, 2, 3]
    );
    let cluster = placement.get(0, "/v1/cluster").await;
    assert_eq!(
        (failed_checks(&cluster), &cluster["under_replicated_ranges"]),
        (vec!["no_router"], &json!(0)),
        "{cluster}"
    );
    let range = placement.get(0, "/v1/ranges/1").await;
    assert_eq!(
        (&range["start"], &range["end"], &range["state"]),
        (&json!(""), &json!(""), &json!("ok"))
    );
    assert_eq!(range["leader_store"], 1);
    let store = placement.get(0, "/v1/stores/2").await;
    assert_eq!(
        (&store["name"], &store["state"], &store["ranges"]),
        (&json!("store-2"), &json!("up"), &json!(1))
    );
    let decisions = placement.get(0, "/v1/decisions").await;
    let taken_count = decisions["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|decision| decision["verdict"] == "taken" && decision["range_id"] == 1)
        .count();
    // The schedulers have added the second and the third replica.
    assert_eq!(taken_count, 2, "{decisions}");
}

#[tokio::test(flavor = "multi_thread")]
async fn first_range_is_reassigned_if_its_store_is_removed() {
    let placement = TestPlacement::started(1).await;
    let mock_stores = SharedMockStores::default();
    // Store 1 is wiped before it receives the step.
    let wiped = register(&placement.client(), 1, "127.0.0.1:9", None).await;
    assert_eq!(wiped.unwrap().store.0, 1);
    let _second = FakeStore::start(&placement, &mock_stores, 2).await;
    placement
        .configure(json!({"store_suspect_after_ms": 2_000, "store_down_after_ms": 2_500}))
        .await;
    let path = "/v1/stores/1/decommission";
    let (status, body) = placement.post(0, path, json!({})).await;
    assert_eq!(status, StatusCode::ACCEPTED, "{body}");
    wait_until("the first range", async || {
        voters_of(&placement, 1).await == [2] && voters_of(&placement, 3).await == [2]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_split_move_and_leader_transfer_succeed() {
    let (placement, _mock_stores, _stores) = start_cluster(1, 4).await;
    // Split at `m\xff`, which is `bf8=` in base64, and find both halves in the list.
    let (status, split) = placement
        .post(
            0,
            "/v1/ranges/split?wait=true",
            json!({"key_base64": "bf8="}),
        )
        .await;
    assert_eq!(
        (status, &split["state"]),
        (StatusCode::OK, &json!("done")),
        "{split}"
    );
    let ranges = placement.get(0, "/v1/ranges?limit=1").await;
    assert_eq!(ranges["items"].as_array().unwrap().len(), 1);
    assert_eq!(ranges["items"][0]["end_base64"], "bf8=");
    let cursor = ranges["next_cursor"].as_str().unwrap();
    let next_page = placement
        .get(0, &format!("/v1/ranges?cursor={cursor}"))
        .await;
    assert_eq!(
        (
            next_page["items"].as_array().unwrap().len(),
            &next_page["next_cursor"]
        ),
        (1, &Value::Null)
    );
    let right = next_page["items"][0]["id"].as_u64().unwrap();
    let by_key = placement.get(0, "/v1/ranges?key=m%FF").await;
    assert_eq!(
        (
            by_key["items"].as_array().unwrap().len(),
            &by_key["items"][0]["id"]
        ),
        (1, &json!(right))
    );

    // Move the right half's leader to the store without a replica.
    let unused_store = (1..=4)
        .find(|store| !futures::executor::block_on(voters_of(&placement, right)).contains(store))
        .unwrap();
    let leader = leader_of(&placement, right).await;
    let path = format!("/v1/ranges/{right}/move?wait=true");
    let (status, moved) = placement
        .post(
            0,
            &path,
            json!({"from_store": leader, "to_store": unused_store}),
        )
        .await;
    assert_eq!(
        (status, &moved["state"]),
        (StatusCode::OK, &json!("done")),
        "{moved}"
    );
    let voters = voters_of(&placement, right).await;
    assert!(
        voters.contains(&unused_store) && !voters.contains(&leader) && voters.len() == 3,
        "{voters:?}"
    );

    let (status, moved) = placement
        .post(
            0,
            &format!("/v1/ranges/{right}/transfer-leader?wait=true"),
            json!({"to_store": unused_store}),
        )
        .await;
    assert_eq!(
        (status, &moved["state"]),
        (StatusCode::OK, &json!("done")),
        "{moved}"
    );
    assert_eq!(
        placement.get(0, &format!("/v1/ranges/{right}")).await["leader_store"],
        unused_store
    );
    let operators = placement.get(0, "/v1/operators?limit=100").await;
    // Ignore the schedulers' operators.
    let items = operators["items"].as_array().unwrap().iter();
    let kinds: Vec<_> = items
        .filter(|operator| operator["source"] == "admin")
        .map(|operator| operator["kind"].clone())
        .collect();
    assert_eq!(kinds[..2], ["transfer_leader", "move_replica"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn step_is_resent_after_busy_and_its_rejection_is_seen() {
    let (placement, mock_stores, _stores) = start_cluster(1, 1).await;
    mock_stores.lock().split_errors = VecDeque::from([
        StepError::Busy("another step is in progress".to_owned()),
        StepError::Rejected("split key is not inside the range".to_owned()),
    ]);
    let (status, split) = placement
        .post(0, "/v1/ranges/split?wait=true", json!({"key": "m"}))
        .await;
    assert_eq!(
        (status, &split["state"]),
        (StatusCode::OK, &json!("failed")),
        "{split}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_survives_failover_and_can_be_cancelled() {
    let (mut placement, mock_stores, _stores) = start_cluster(3, 4).await;
    // The lag keeps the learner from catching up, so the move is still running at the failover.
    mock_stores.lock().range_mut(RangeId(1)).lag = 1_000_000;
    let unused_store = (1..=4)
        .find(|store| !futures::executor::block_on(voters_of(&placement, 1)).contains(store))
        .unwrap();
    let follower = voters_of(&placement, 1).await[1];
    let (status, operator) = placement
        .post(
            0,
            "/v1/ranges/1/move",
            json!({"from_store": follower, "to_store": unused_store}),
        )
        .await;
    assert_eq!(
        (status, &operator["state"]),
        (StatusCode::ACCEPTED, &json!("running")),
        "{operator}"
    );
    let path = format!("/v1/operators/{}", operator["id"]);
    wait_until("the learner to start catching up", async || {
        placement.get(0, &path).await["step"] == "catch_up"
    })
    .await;
    let leader = placement.leader().await;
    placement.kill(leader).await;
    let other = placement.leader().await;
    assert_eq!(placement.get(other, &path).await["step"], "catch_up");
    mock_stores.lock().range_mut(RangeId(1)).lag = 0;
    wait_until("the move to be done", async || {
        placement.get(other, &path).await["state"] == "done"
    })
    .await;

    // Stall a second move and cancel it. Cancelling it again is a conflict.
    mock_stores.lock().range_mut(RangeId(1)).lag = 1_000_000;
    let (_, operator) = placement
        .post(
            other,
            "/v1/ranges/1/move",
            json!({"from_store": unused_store, "to_store": follower}),
        )
        .await;
    let path = format!("/v1/operators/{}", operator["id"]);
    let (status, cancelled) = placement
        .request(other, Method::DELETE, &path, None)
        .await
        .unwrap();
    assert_eq!(
        (status, &cancelled["state"]),
        (StatusCode::OK, &json!("cancelled")),
        "{cancelled}"
    );
    let (status, _) = placement
        .request(other, Method::DELETE, &path, None)
        .await
        .unwrap();
    assert_eq!(status, StatusCode::CONFLICT);
    mock_stores.lock().range_mut(RangeId(1)).lag = 0;
    wait_until("the leftover replica to be removed", async || {
        let mock_stores = mock_stores.lock();
        let voters = mock_stores.ranges[&RangeId(1)].descriptor.replicas.clone();
        voters.len() == 3
            && mock_stores
                .running
                .values()
                .flat_map(BTreeMap::values)
                .filter(|range| **range == RangeId(1))
                .count()
                == 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_receive_addresses_without_ranges() {
    let (placement, _mock_stores, _stores) = start_cluster(1, 3).await;
    let identity = PeerInfo::new(Role::Store, 1, "store-1");
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let mut events = PlacementClient::new(placement.rpc_addresses(), client).watch_map();
    let event = clock::timeout(TIMEOUT, events.next())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((event.stores.len(), event.ranges.len()), (3, 0));
    register(&placement.client(), 4, "127.0.0.1:9", None)
        .await
        .unwrap();
    let event = clock::timeout(TIMEOUT, events.next())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((event.stores.len(), event.ranges.len()), (4, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn map_watch_continues_across_failover() {
    let (mut placement, _mock_stores, _stores) = start_cluster(3, 3).await;
    let mut events = placement.client().watch_map();
    let mut map = BTreeMap::new();
    let mut follow_until = async |done: &dyn Fn(
        &BTreeMap<RangeId, holdfast_common::proto::placement::RangeRoute>,
    ) -> bool| {
        clock::timeout(TIMEOUT, async {
            while !done(&map) {
                let event = events.next().await.unwrap();
                if event.full {
                    map.clear();
                }
                event
                    .removed_ranges
                    .iter()
                    .for_each(|id| drop(map.remove(id)));
                map.extend(
                    event
                        .ranges
                        .into_iter()
                        .map(|route| (route.descriptor.id, route)),
                );
            }
        })
        .await
        .expect("the change is streamed in time");
    };
    follow_until(&|map| {
        map.values().any(|route| {
            route.leader.is_some()
                && route.descriptor.span.is_system()
                && route.descriptor.replicas.len() == 3
        })
    })
    .await;
    placement
        .post(0, "/v1/ranges/split?wait=true", json!({"key": "m"}))
        .await;
    // The map has both halves and the system range.
    follow_until(&|map| map.len() == 3 && map.values().all(|route| route.leader.is_some())).await;
    let leader = placement.leader().await;
    placement.kill(leader).await;
    let other = placement.leader().await;
    wait_until("the split to be accepted", async || {
        placement
            .post(other, "/v1/ranges/split?wait=true", json!({"key": "t"}))
            .await
            .0
            == StatusCode::OK
    })
    .await;
    follow_until(&|map| map.len() == 4 && map.values().all(|route| route.leader.is_some())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_get_distinct_error_codes() {
    let (placement, _mock_stores, _stores) = start_cluster(1, 1).await;
    let table = [
        (
            Method::GET,
            "/v1/ranges?kye=a",
            None,
            400,
            "invalid_argument",
        ),
        (
            Method::GET,
            "/v1/ranges?limit=0",
            None,
            400,
            "invalid_argument",
        ),
        (
            Method::GET,
            "/v1/ranges?cursor=!",
            None,
            400,
            "invalid_argument",
        ),
        (Method::GET, "/v1/ranges/one", None, 400, "invalid_argument"),
        (Method::GET, "/v1/ranges/%FF", None, 400, "invalid_argument"),
        (Method::GET, "/v1/ranges/77", None, 404, "not_found"),
        (Method::GET, "/v1/stores/77", None, 404, "not_found"),
        (Method::GET, "/v1/operators/77", None, 404, "not_found"),
        (Method::GET, "/v2/ranges", None, 404, "unknown_path"),
        (Method::PUT, "/v1/ranges", None, 405, "method_not_allowed"),
        (
            Method::GET,
            "/v1/heatmap?metric=colour",
            None,
            400,
            "invalid_argument",
        ),
    ];
    let bodies = [
        ("/v1/ranges/split", json!({}), 400, "invalid_argument"),
        (
            "/v1/ranges/split",
            json!({"key": ""}),
            400,
            "invalid_argument",
        ),
        (
            "/v1/ranges/split",
            json!({"key": "m", "range_id": 1}),
            400,
            "invalid_argument",
        ),
        (
            "/v1/ranges/split",
            json!({"range_id": 77}),
            404,
            "not_found",
        ),
        (
            "/v1/ranges/split",
            json!({"key": "x".repeat(100_000)}),
            413,
            "too_large",
        ),
        (
            "/v1/ranges/1/move",
            json!({"from_store": 1, "to_store": 1}),
            409,
            "conflict",
        ),
        (
            "/v1/ranges/1/move",
            json!({"from_store": 1, "to_store": 9}),
            404,
            "not_found",
        ),
        (
            "/v1/ranges/1/transfer-leader",
            json!({"to": 1}),
            400,
            "invalid_argument",
        ),
        ("/v1/ranges/1/merge", json!({}), 409, "conflict"),
        ("/v1/ranges/77/merge", json!({}), 404, "not_found"),
        ("/v1/stores/9/drain", json!({}), 404, "not_found"),
        ("/v1/stores/1/drain", json!({}), 409, "conflict"),
        ("/v1/stores/1/decommission", json!({}), 409, "conflict"),
    ];
    let bodies =
        bodies.map(|(path, body, status, code)| (Method::POST, path, Some(body), status, code));
    let patches = [
        json!({"replication_factor": 9}),
        json!({"history_retention_seconds": 9}),
        json!({"nonsense": 9}),
        json!([]),
    ];
    let patches = patches.map(|patch| {
        (
            Method::PATCH,
            "/v1/config",
            Some(patch),
            400,
            "invalid_argument",
        )
    });
    let table = table.into_iter().chain(bodies).chain(patches);
    for (method, path, body, status, code) in table {
        let (actual_status, problem) = placement
            .request(0, method.clone(), path, body)
            .await
            .unwrap();
        assert_eq!(
            (actual_status.as_u16(), &problem["code"]),
            (status, &json!(code)),
            "{method} {path}: {problem}"
        );
        assert!(
            problem["request_id"]
                .as_str()
                .is_some_and(|id| !id.is_empty()),
            "{problem}"
        );
    }
    placement
        .configure(json!({"split_bytes": 33_554_432, "schedulers": {"repair": false}}))
        .await;
    let settings = placement.get(0, "/v1/config").await;
    assert_eq!(
        (&settings["split_bytes"], &settings["schedulers"]["repair"]),
        (&json!(33_554_432), &json!(false))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_range_is_split() {
    let (placement, mock_stores, _stores) = start_cluster(1, 3).await;
    mock_stores.lock().range_mut(RangeId(1)).size_bytes = 600 << 20;
    wait_until("a second range", async || {
        // In the mock cluster both halves keep the full size, so reset it to stop further splits.
        if mock_stores.lock().ranges.len() > 2 {
            mock_stores
                .lock()
                .ranges
                .values_mut()
                .for_each(|range| range.size_bytes = 0);
        }
        placement.get(0, "/v1/cluster").await["counts"]["ranges"].as_u64() > Some(1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn system_range_is_listed_on_request_and_moves_but_never_splits() {
    let (placement, _mock_stores, _stores) = start_cluster(1, 4).await;
    let cluster = placement.get(0, "/v1/cluster").await;
    assert_eq!(cluster["counts"]["ranges"], 1);
    assert_eq!(cluster["sequencer"]["range_id"], 3);
    assert_eq!(cluster["sequencer"]["state"], "ok");
    assert_eq!(placement.get(0, "/v1/stores/1").await["leaders"], 1);
    assert!(placement.get(0, "/v1/ranges").await["items"][1].is_null());
    let path = "/v1/ranges?system=true&limit=1";
    let page = placement.get(0, path).await;
    let cursor = page["next_cursor"].as_str().unwrap();
    let page = placement.get(0, &format!("{path}&cursor={cursor}")).await;
    assert!(page["items"][0]["system"] == true && page["next_cursor"].is_null());

    for path in ["/v1/ranges/split", "/v1/ranges/3/merge"] {
        let (status, problem) = placement.post(0, path, json!({"range_id": 3})).await;
        assert_eq!(status, StatusCode::CONFLICT);
        assert!(problem.to_string().contains("system range"), "{problem}");
    }
    let voters = voters_of(&placement, 3).await;
    let to = (1..=4).find(|store| !voters.contains(store)).unwrap();
    for (action, body) in [
        ("move", json!({"from_store": 1, "to_store": to})),
        ("transfer-leader", json!({"to_store": to})),
    ] {
        let path = format!("/v1/ranges/3/{action}?wait=true");
        assert_eq!(placement.post(0, &path, body).await.1["state"], "done");
    }
    for (store, expected) in [(1, false), (to, true)] {
        let store = placement.get(0, &format!("/v1/stores/{store}")).await;
        assert_eq!(store["sequencer_replica"], expected);
        assert_eq!(store["sequencer_leader"], expected);
    }
    let path = format!("/v1/stores/{to}/drain?wait=true");
    assert_eq!(placement.post(0, &path, json!({})).await.0, StatusCode::OK);
    assert_ne!(leader_of(&placement, 3).await, to);

    // A rule for all keys also applies to the system range. This one allows no store.
    let rule = json!({"prefix": "", "require": ["zone=none"]});
    placement
        .request(0, Method::PUT, "/v1/rules/all?force=true", Some(rule))
        .await;
    let back = json!({"from_store": to, "to_store": 1});
    let (_, problem) = placement.post(0, "/v1/ranges/3/move", back).await;
    assert!(problem.to_string().contains("rule all"), "{problem}");
}
