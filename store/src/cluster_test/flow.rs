//! Writes while the engine is behind.

use futures::future::join_all;
use holdfast_common::proto::kv::Error;

use super::{Cluster, key};
use crate::flow::Limit;

#[tokio::test]
async fn writes_that_waited_for_their_turn_are_applied_and_those_without_one_are_not() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "first").await;
    let (address, target) = cluster.target(&key("a")).unwrap();
    let value = "v".repeat(1_000);
    let names: Vec<_> = (0..16).map(|number| format!("k{number}")).collect();
    let requests: Vec<_> = names
        .iter()
        .map(|name| cluster.put(target, name, &value))
        .collect();
    // Ten of them a second, until the next look at the engine.
    cluster.store(1).host.site.flow.set(Limit::Paced(10_000));
    let outcomes = join_all(
        requests
            .iter()
            .map(|request| cluster.try_write(&address, request)),
    )
    .await;

    assert!(
        outcomes.iter().filter(|outcome| outcome.is_ok()).count() >= 5,
        "{outcomes:?}"
    );
    for (name, outcome) in names.iter().zip(outcomes) {
        assert!(matches!(outcome, Ok(_) | Err(Error::Busy { .. })), "{outcome:?}");
        assert_eq!(cluster.read(name).await, outcome.ok().map(|_| value.clone()));
    }
    cluster.stop_all().await;
}
