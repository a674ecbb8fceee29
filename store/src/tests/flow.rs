//! Writes while the engine is behind.

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Error;

use super::{Cluster, eventually, key};
use crate::replica::flow::Limit;

/// Has a bunch of writes come at a store that takes ten of them a second, and sees that those are applied that it says are. Whether any was turned away:
/// then half a second's worth of them have waited for their turn.
async fn is_crowd_turned_away(cluster: &Cluster) -> bool {
    let (address, target) = cluster.target(&key("a")).unwrap();
    let value = "v".repeat(1_000);
    let crowd = clock::random_id();
    let names: Vec<_> = (0..16).map(|number| format!("{crowd}-{number}")).collect();
    let requests: Vec<_> = names
        .iter()
        .map(|name| cluster.put(target, name, &value))
        .collect();
    cluster.store(1).host.site.flow.set(Limit::Paced(10_000));
    let outcomes = join_all(
        requests
            .iter()
            .map(|request| cluster.try_write(&address, request)),
    )
    .await;

    for (name, outcome) in names.iter().zip(&outcomes) {
        assert!(matches!(outcome, Ok(_) | Err(Error::Busy { .. })), "{outcome:?}");
        assert_eq!(cluster.read(name).await, outcome.is_ok().then(|| value.clone()));
    }
    let applied = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    assert!(applied >= 4, "{outcomes:?}");
    applied < outcomes.len()
}

#[tokio::test]
async fn writes_that_waited_for_their_turn_are_applied_and_those_without_one_are_not() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "first").await;
    // A limit lasts until the next look at the engine, which may come before the writes do.
    eventually("writes under the limit", || async {
        is_crowd_turned_away(&cluster).await.then_some(())
    })
    .await;
    cluster.stop_all().await;
}
