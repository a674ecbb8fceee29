//! Tests for write flow control.

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::Error;

use super::{Cluster, eventually, key};
use crate::context::flow::WriteLimit;

/// Sends a burst of writes to a store limited to ten per second, and checks that exactly the
/// acknowledged ones are applied. Returns true if any was rejected, which means that half a
/// second's worth were delayed.
async fn burst_has_rejections(cluster: &Cluster) -> bool {
    let (address, target) = cluster.target(&key("a")).unwrap();
    let value = "v".repeat(1_000);
    let burst_id = clock::random_id();
    let names: Vec<_> = (0..16)
        .map(|number| format!("{burst_id}-{number}"))
        .collect();
    let requests: Vec<_> = names
        .iter()
        .map(|name| cluster.put(target, name, &value))
        .collect();
    cluster
        .store(1)
        .host
        .ctx
        .flow
        .set_limit(WriteLimit::Rate(10_000));
    let outcomes = join_all(
        requests
            .iter()
            .map(|request| cluster.try_write(&address, request)),
    )
    .await;

    for (name, outcome) in names.iter().zip(&outcomes) {
        assert!(
            matches!(outcome, Ok(_) | Err(Error::Busy { .. })),
            "{outcome:?}"
        );
        assert_eq!(
            cluster.read(name).await,
            outcome.is_ok().then(|| value.clone())
        );
    }
    let applied = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    assert!(applied >= 4, "{outcomes:?}");
    applied < outcomes.len()
}

#[tokio::test]
async fn delayed_writes_apply_and_rejected_writes_do_not() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "first").await;
    // The limit lasts only until the next flow control tick, which may come before the writes.
    eventually("rate-limited writes", || async {
        burst_has_rejections(&cluster).await.then_some(())
    })
    .await;
    cluster.stop_all().await;
}
