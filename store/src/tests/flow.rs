//! Tests for admission control and for the backpressure of followers.

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, Origin, WriteRequest};
use holdfast_common::proto::store_status::StoreStatus;

use super::{Cluster, FIRST, eventually, key};
use crate::context::flow::WriteLimit;

#[tokio::test]
async fn writes_that_wait_for_admission_are_applied() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "first").await;
    let (address, target) = cluster.target(&key("a")).unwrap();

    // A store admits a limited number of bytes at a time, and further writes wait. This burst
    // exceeds that limit, and arrives during a write stall. The store's next tick ends the stall.
    let value = "v".repeat(200_000);
    let names = Vec::from_iter((0..16).map(|number| format!("key-{number}")));
    let requests = Vec::from_iter(names.iter().map(|name| cluster.put(target, name, &value)));
    let flow = &cluster.store(1).host.ctx.flow;
    flow.set_limit(WriteLimit::Stopped);
    let outcomes = join_all(requests.iter().map(|it| cluster.try_write(&address, it))).await;

    // On a slow machine, some may wait too long.
    assert!(outcomes.iter().any(Result::is_ok), "{outcomes:?}");
    for (name, outcome) in names.iter().zip(outcomes) {
        match outcome {
            Ok(_) => assert_eq!(cluster.read(name).await.as_ref(), Some(&value)),
            Err(Error::Busy { .. }) => assert_eq!(cluster.read(name).await, None),
            Err(error) => assert!(matches!(error, Error::OutcomeUnknown | Error::NotReady(_))),
        }
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn stalled_follower_is_paused_and_a_stalled_quorum_rejects_clients() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("a", "first").await;

    // Makes the leader believe that some of its followers are in a write stall. Returns the number
    // of paused followers, and the results of a client's write and of the system's.
    let write_with_stalled = async |count: usize| {
        let leader = cluster.await_leader(FIRST).await;
        let host = &cluster.store(leader).host;
        for (index, follower) in cluster.others(leader).into_iter().enumerate() {
            let status = StoreStatus {
                is_write_stalled: index < count,
                ..StoreStatus::default()
            };
            let store = cluster.store(follower).host.ctx.store;
            host.ctx.statuses.record(store, status, clock::now());
        }

        let (address, target) = cluster.target(&key("a"))?;
        let mut results = Vec::new();
        for origin in [Origin::default(), Origin::System] {
            let request = WriteRequest {
                origin,
                ..cluster.put(target, "a", "value")
            };
            results.push(cluster.try_write(&address, &request).await);
        }
        let replica = host.replica(FIRST)?;
        let peers = replica.peers().into_iter();
        let paused = peers.filter(|peer| replica.is_replication_paused(peer.replica));
        Some((paused.count(), results))
    };

    eventually("a paused follower", || async {
        let (paused, results) = write_with_stalled(1).await?;
        matches!((paused, &results[..]), (1, [Ok(_), Ok(_)])).then_some(())
    })
    .await;
    eventually("backpressure", || async {
        let (paused, results) = write_with_stalled(2).await?;
        let is_expected = matches!(results[..], [Err(Error::Busy { .. }), Ok(_)]);
        (paused == 0 && is_expected).then_some(())
    })
    .await;
    eventually("the end of the backpressure", || async {
        let (paused, results) = write_with_stalled(0).await?;
        matches!((paused, &results[..]), (0, [Ok(_), Ok(_)])).then_some(())
    })
    .await;
    cluster.await_same_applied(&[1, 2, 3]).await;
    cluster.stop_all().await;
}
