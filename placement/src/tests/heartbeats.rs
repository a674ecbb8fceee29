//! Whose heartbeats are taken.

use bytes::Bytes;
use holdfast_common::proto::placement::{
    AllocateIds, Capacity, Error as Refusal, Heartbeat, HeartbeatAnswer, IdBlock, ReplicaReport, Step,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Error as CallError, ErrorCode, Lane};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range;
use holdfast_common::types::range::{Descriptor, Epoch, Replica};

use super::fake_store::register;
use super::*;

/// What `name` is answered when it sends a heartbeat, or part of one.
async fn send(
    driver: &Driver,
    (role, name): (Role, &str),
    method: u16,
    heartbeat: &Heartbeat,
) -> Result<Bytes, CallError> {
    let identity = PeerInfo::new(role, 0, name);
    let client = Client::new(ClientConfig::default(), ClusterIdCell::default(), identity);
    let (body, until) = (proto::encode(heartbeat), clock::now() + PATIENCE);
    let address = &driver.configs[0].rpc;
    client.call(address, Lane::Fast, method, body, until).await
}

/// A heartbeat as `name` sends it, in the name of a store without replicas.
async fn beat(
    driver: &Driver,
    role: Role,
    name: &str,
    store: StoreId,
    sequence: u64,
) -> Result<(), CallError> {
    let heartbeat = Heartbeat {
        store,
        incarnation: 1,
        sequence,
        full: true,
        capacity: Capacity::default(),
        replicas: Vec::new(),
        gone: Vec::new(),
    };
    let answer = send(driver, (role, name), method::PLACEMENT_HEARTBEAT, &heartbeat).await?;
    let answer: Result<HeartbeatAnswer, Refusal> = proto::decode(&answer).expect("an answer");
    answer.expect("a heartbeat that is taken");
    Ok(())
}

/// What a certificate proves is a name; ids are what a store says.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_speaks_for_itself_alone() {
    let driver = Driver::started(1).await;
    let store = register(&driver.client(), 1, "127.0.0.1:9", None)
        .await
        .unwrap()
        .store;
    let forbidden = |answer: Result<(), CallError>| match answer {
        Err(CallError::Remote { code, .. }) => code == ErrorCode::Forbidden,
        _ => false,
    };
    assert!(forbidden(beat(&driver, Role::Store, "store-2", store, 1).await));
    assert!(forbidden(beat(&driver, Role::Router, "store-1", store, 2).await));
    assert_eq!(
        driver.get(0, "/v1/stores/1").await["last_heartbeat_age_ms"],
        Value::Null
    );
    beat(&driver, Role::Store, "store-1", store, 3).await.unwrap();
    assert!(driver.get(0, "/v1/stores/1").await["last_heartbeat_age_ms"].is_u64());
}

/// As they come from a store with more replicas than fit in a message.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_heartbeat_may_come_in_parts() {
    let driver = Driver::started(1).await;
    let registered = register(&driver.client(), 1, "127.0.0.1:9", None).await;
    let store = registered.unwrap().store;
    let part = |sequence| Heartbeat {
        store,
        incarnation: 1,
        sequence,
        full: sequence == 1,
        capacity: Capacity::default(),
        replicas: vec![ReplicaReport {
            replica: ReplicaId(900 + sequence),
            descriptor: Descriptor::unknown(RangeId(900 + sequence)),
            term: 0,
            leading: None,
        }],
        gone: Vec::new(),
    };
    let sender = (Role::Store, "store-1");
    for sequence in [1, 2] {
        let kept = send(&driver, sender, method::PLACEMENT_HEARTBEAT_PART, &part(sequence)).await;
        let kept: Result<(), Refusal> = proto::decode(&kept.unwrap()).unwrap();
        kept.unwrap();
    }
    let answer = send(&driver, sender, method::PLACEMENT_HEARTBEAT, &part(3)).await;
    let answer: Result<HeartbeatAnswer, Refusal> = proto::decode(&answer.unwrap()).unwrap();
    assert!(!answer.unwrap().want_full);
}

/// A driver of two stores, and the first of some ids that nobody has.
async fn two_stores() -> (Driver, u64) {
    let driver = Driver::started(1).await;
    let client = driver.client();
    for number in [1, 2] {
        let registered = register(&client, number, "127.0.0.1:9", None).await;
        assert_eq!(registered.unwrap().store.0, number);
    }
    let (wanted, until) = (AllocateIds { count: 10 }, clock::now() + PATIENCE);
    let ids = client.call::<_, IdBlock>(method::PLACEMENT_ALLOCATE_IDS, &wanted, until);
    (driver, ids.await.unwrap().first)
}

/// What the only voter of a range says of it, which has these bounds.
fn alone(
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
        leading: None,
    }
}

/// What a store is told that tells of these replicas: of all that it has, in its first heartbeat, and then of those that changed.
async fn told(driver: &Driver, store: u64, sequence: u64, replicas: Vec<ReplicaReport>) -> Vec<Step> {
    let heartbeat = Heartbeat {
        store: StoreId(store),
        incarnation: 1,
        sequence,
        full: sequence == 1,
        capacity: Capacity::default(),
        replicas,
        gone: Vec::new(),
    };
    let name = format!("store-{store}");
    let answer = send(
        driver,
        (Role::Store, name.as_str()),
        method::PLACEMENT_HEARTBEAT,
        &heartbeat,
    )
    .await;
    let answer: Result<HeartbeatAnswer, Refusal> = proto::decode(&answer.unwrap()).unwrap();
    answer.unwrap().steps
}

async fn known(driver: &Driver, range: u64) {
    until("the range to be known", async || {
        driver.get(0, &format!("/v1/ranges/{range}")).await["id"] == range
    })
    .await;
}

const YOUNG: Epoch = Epoch {
    bounds: 1,
    membership: 5,
};

/// Others of its group may be back, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_given_up_is_fenced_by_the_answer_that_first_hears_of_it() {
    let (driver, free) = two_stores().await;
    let everything = ("", "");
    told(
        &driver,
        1,
        1,
        vec![alone((1, 2), 1, everything, YOUNG.after_loss())],
    )
    .await;
    known(&driver, 1).await;
    let steps = told(&driver, 2, 1, vec![alone((1, free), 2, everything, YOUNG)]).await;
    let (range, replica) = (RangeId(1), ReplicaId(free));
    assert!(steps.contains(&Step::Fence { range, replica }), "{steps:?}");
}

/// Stores tell only once what does not change.
#[tokio::test(flavor = "multi_thread")]
async fn a_range_that_was_no_news_is_known_once_its_keys_are_nobody_elses() {
    let (driver, free) = two_stores().await;
    let merged = Epoch { bounds: 9, ..YOUNG };
    told(&driver, 1, 1, vec![alone((1, 2), 1, ("", ""), merged)]).await;
    known(&driver, 1).await;
    // Here the left range has not taken the right one over yet. Then it is brought back from this replica, without it.
    let right = alone((free, free + 1), 2, ("m", ""), YOUNG);
    told(
        &driver,
        2,
        1,
        vec![alone((1, free + 2), 2, ("", "m"), YOUNG), right],
    )
    .await;
    let back = alone((1, free + 3), 2, ("", "m"), merged.after_loss());
    told(&driver, 2, 2, vec![back]).await;
    known(&driver, free).await;
}
