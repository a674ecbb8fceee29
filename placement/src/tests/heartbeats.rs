//! Tests of store heartbeat handling: sender checks, chunking, abandoned replicas and map updates.
//!
//! A replica is *abandoned* if an unsafe recovery has rebuilt its range without it. The placement
//! driver destroys it with a `Fence` step.

use bytes::Bytes;
use holdfast_common::proto::placement::{
    Capacity, Error as PlacementError, ReplicaReport, Step, StoreHeartbeat, StoreHeartbeatResponse,
};
use holdfast_common::proto::rollback::{IdWatermarks, RestoreStateRequest};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Error as CallError, ErrorCode, Lane};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range;
use holdfast_common::types::range::{Descriptor, Epoch, Replica};

use super::fake_store::register;
use super::*;

/// Sends a heartbeat or heartbeat chunk as peer `name`, and returns the raw response.
async fn send(
    placement: &TestPlacement,
    (role, name): (Role, &str),
    method: u16,
    request: &impl serde::Serialize,
) -> Result<Bytes, CallError> {
    let identity = PeerInfo::new(role, 0, name);
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let body = proto::encode(request);
    let deadline = clock::now() + TIMEOUT;
    let address = &placement.configs[0].rpc;
    client
        .call(address, Lane::Fast, method, body, deadline)
        .await
}

/// Sends a heartbeat without replicas for `store`, as peer `name`.
async fn send_empty_heartbeat(
    placement: &TestPlacement,
    role: Role,
    name: &str,
    store: StoreId,
    sequence: u64,
) -> Result<(), CallError> {
    let heartbeat = StoreHeartbeat {
        versions: Default::default(),
        is_slow: false,
        store,
        incarnation: 1,
        sequence,
        full: true,
        capacity: Capacity::default(),
        replicas: Vec::new(),
        removed_replicas: Vec::new(),
        utilization: Default::default(),
        seen: Default::default(),
    };
    let response = send(
        placement,
        (role, name),
        method::PLACEMENT_HEARTBEAT,
        &heartbeat,
    )
    .await?;
    let response: Result<StoreHeartbeatResponse, PlacementError> =
        proto::decode(&response).expect("decode response");
    response.expect("heartbeat is accepted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn store_registers_only_its_own_name() {
    let placement = TestPlacement::started(1).await;
    let register = async |number| {
        let request = mock_cluster::register(number, "a");
        let sender = (Role::Store, "store-1");
        send(&placement, sender, method::PLACEMENT_REGISTER, &request).await
    };

    let error = register(2).await.unwrap_err();
    assert!(error.to_string().contains("its own name"), "{error}");
    register(1).await.unwrap();
    assert_eq!(placement.get(0, "/v1/stores/1").await["name"], "store-1");
}

/// A certificate proves only the store's name. The ID is self-reported.
#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_for_another_store_is_rejected() {
    let placement = TestPlacement::started(1).await;
    let store = register(&placement.client(), 1, "127.0.0.1:9", None)
        .await
        .unwrap()
        .store;
    let forbidden = |response: Result<(), CallError>| match response {
        Err(CallError::Remote { code, .. }) => code == ErrorCode::Forbidden,
        _ => false,
    };
    assert!(forbidden(
        send_empty_heartbeat(&placement, Role::Store, "store-2", store, 1).await
    ));
    assert!(forbidden(
        send_empty_heartbeat(&placement, Role::Router, "store-1", store, 2).await
    ));
    assert_eq!(
        placement.get(0, "/v1/stores/1").await["last_heartbeat_age_ms"],
        Value::Null
    );
    send_empty_heartbeat(&placement, Role::Store, "store-1", store, 3)
        .await
        .unwrap();
    assert!(placement.get(0, "/v1/stores/1").await["last_heartbeat_age_ms"].is_u64());
}

/// Stores send chunks when their replicas do not fit in one message.
#[tokio::test(flavor = "multi_thread")]
async fn full_heartbeat_can_be_chunked() {
    let placement = TestPlacement::started(1).await;
    let registered = register(&placement.client(), 1, "127.0.0.1:9", None).await;
    let store = registered.unwrap().store;
    let chunk = |sequence| StoreHeartbeat {
        versions: Default::default(),
        is_slow: false,
        store,
        incarnation: 1,
        sequence,
        full: sequence == 1,
        capacity: Capacity::default(),
        // Enough reports for the leader to queue the chunk.
        replicas: (3_000 * sequence..3_000 * (sequence + 1))
            .map(|id| ReplicaReport {
                replica: ReplicaId(id),
                descriptor: Descriptor::unknown(RangeId(id)),
                term: 0,
                leader_stats: None,
                served: None,
            })
            .collect(),
        removed_replicas: Vec::new(),
        utilization: Default::default(),
        seen: Default::default(),
    };
    let sender = (Role::Store, "store-1");
    for sequence in [1, 2] {
        let result = send(
            &placement,
            sender,
            method::PLACEMENT_HEARTBEAT_CHUNK,
            &chunk(sequence),
        )
        .await;
        let result: Result<(), PlacementError> = proto::decode(&result.unwrap()).unwrap();
        result.unwrap();
    }
    let response = send(&placement, sender, method::PLACEMENT_HEARTBEAT, &chunk(3)).await;
    let response: Result<StoreHeartbeatResponse, PlacementError> =
        proto::decode(&response.unwrap()).unwrap();
    assert!(!response.unwrap().needs_full);
}

/// Returns a placement driver with two registered stores, and the first ID of an unused block.
async fn two_stores() -> (TestPlacement, u64) {
    let placement = TestPlacement::started(1).await;
    let client = placement.client();
    for number in [1, 2] {
        let registered = register(&client, number, "127.0.0.1:9", None).await;
        assert_eq!(registered.unwrap().store.0, number);
    }

    // The map accepts only range and replica IDs that were allocated. Claim that store 1 has seen
    // IDs up to 110, as it would after a rollback of the placement driver. Those then count as
    // allocated, and the tests use them from 100 on.
    let request = RestoreStateRequest {
        store: StoreId(1),
        ids: IdWatermarks {
            range_or_replica: 110,
            ..IdWatermarks::default()
        },
        auth_required: false,
    };
    let sender = (Role::Store, "store-1");
    let response = send(
        &placement,
        sender,
        method::PLACEMENT_RESTORE_STATE,
        &request,
    )
    .await;
    assert_eq!(
        response.unwrap(),
        proto::encode(&Ok::<(), PlacementError>(()))
    );
    (placement, 100)
}

/// Returns the report of the only voter of a range with this span.
fn sole_voter_report(
    (range, replica): (u64, u64),
    store: u64,
    (start, end): (&'static str, &'static str),
    epoch: Epoch,
) -> ReplicaReport {
    let replica = Replica {
        id: ReplicaId(replica),
        store: StoreId(store),
        role: range::Role::Voter,
    };
    ReplicaReport {
        replica: replica.id,
        descriptor: Descriptor {
            id: RangeId(range),
            span: Span::new(start, end).unwrap(),
            epoch,
            replicas: vec![replica],
        },
        term: 1,
        leader_stats: None,
        served: None,
    }
}

/// Sends a heartbeat with `replicas` and returns the steps in the response. Sequence 1 is a full
/// heartbeat, and later ones are incremental.
async fn report_replicas(
    placement: &TestPlacement,
    store: u64,
    sequence: u64,
    replicas: Vec<ReplicaReport>,
) -> Vec<Step> {
    let heartbeat = StoreHeartbeat {
        versions: Default::default(),
        is_slow: false,
        store: StoreId(store),
        incarnation: 1,
        sequence,
        full: sequence == 1,
        capacity: Capacity::default(),
        replicas,
        removed_replicas: Vec::new(),
        utilization: Default::default(),
        seen: Default::default(),
    };
    let name = format!("store-{store}");
    let response = send(
        placement,
        (Role::Store, name.as_str()),
        method::PLACEMENT_HEARTBEAT,
        &heartbeat,
    )
    .await;
    let response: Result<StoreHeartbeatResponse, PlacementError> =
        proto::decode(&response.unwrap()).unwrap();
    response.unwrap().steps
}

async fn wait_for_range(placement: &TestPlacement, range: u64) {
    wait_until("the range to be known", async || {
        placement.get(0, &format!("/v1/ranges/{range}")).await["id"] == range
    })
    .await;
}

const OLD_EPOCH: Epoch = Epoch {
    bounds: 1,
    membership: 5,
};

/// Range 1 was recovered on store 1. Store 2 then returns with a replica of the old Raft group. The
/// step must be immediate, because other replicas of that group may have returned too.
#[tokio::test(flavor = "multi_thread")]
async fn abandoned_replica_is_destroyed_in_the_first_response() {
    let (placement, free_id) = two_stores().await;
    let everything = ("", "");
    report_replicas(
        &placement,
        1,
        1,
        vec![sole_voter_report(
            (1, 2),
            1,
            everything,
            OLD_EPOCH.after_unsafe_recovery(),
        )],
    )
    .await;
    wait_for_range(&placement, 1).await;
    let steps = report_replicas(
        &placement,
        2,
        1,
        vec![sole_voter_report((1, free_id), 2, everything, OLD_EPOCH)],
    )
    .await;
    let range = RangeId(1);
    let replica = ReplicaId(free_id);
    assert!(steps.contains(&Step::Fence { range, replica }), "{steps:?}");
}

/// The map ignores the report of the right range, because a merge has superseded it. An unsafe
/// recovery then undoes the merge. Stores report an unchanged replica only once, so the placement
/// driver must learn the right range from the earlier report.
#[tokio::test(flavor = "multi_thread")]
async fn superseded_range_is_learned_once_its_keys_are_free() {
    let (placement, free_id) = two_stores().await;
    let merged = Epoch {
        bounds: 9,
        ..OLD_EPOCH
    };
    report_replicas(
        &placement,
        1,
        1,
        vec![sole_voter_report((1, 2), 1, ("", ""), merged)],
    )
    .await;
    wait_for_range(&placement, 1).await;
    // On store 2 the left range has not merged the right one yet. It is then recovered from that
    // replica, without the right range's keys.
    let right = sole_voter_report((free_id, free_id + 1), 2, ("m", ""), OLD_EPOCH);
    report_replicas(
        &placement,
        2,
        1,
        vec![
            sole_voter_report((1, free_id + 2), 2, ("", "m"), OLD_EPOCH),
            right,
        ],
    )
    .await;
    let recovered = sole_voter_report(
        (1, free_id + 3),
        2,
        ("", "m"),
        merged.after_unsafe_recovery(),
    );
    report_replicas(&placement, 2, 2, vec![recovered]).await;
    wait_for_range(&placement, free_id).await;
}
