//! Tests which operations the sender batches.

use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::rpc::Lane;

use super::range_map::cluster_with_routing;
use super::*;
use crate::dispatch::sender::{Operation, RequestSender};
use crate::metrics::RouterMetrics;
use crate::routing::directory::{ReplicaSelector, RouteKey};
use crate::routing::range_cache::CachedRoute;

const MINUTE: Duration = Duration::from_secs(60);

/// An operation that records whether its request was encoded.
struct Probe<const WRITES: bool> {
    lane: Lane,
    was_sent: bool,
}

impl<const WRITES: bool> Probe<WRITES> {
    fn on_lane(lane: Lane) -> Self {
        Self {
            lane,
            was_sent: false,
        }
    }

    fn sends_immediately(mut self, sender: &RequestSender) -> bool {
        sender.send(&mut self, clock::now() + MINUTE).now_or_never();
        self.was_sent
    }
}

impl<const WRITES: bool> Operation for Probe<WRITES> {
    type Response = ();
    const IS_WRITE: bool = WRITES;

    fn route_key(&self) -> RouteKey<'_> {
        RouteKey::At(b"k")
    }

    fn method(&self) -> u16 {
        u16::MAX
    }

    fn selector(&self) -> ReplicaSelector {
        ReplicaSelector::Leader
    }

    fn lane(&self) -> Lane {
        self.lane
    }

    fn encode_request(&mut self, _: &CachedRoute) -> Bytes {
        self.was_sent = true;
        Bytes::new()
    }
}

#[tokio::test]
async fn only_small_writes_are_batched_under_load() {
    let (_cluster, routing) = cluster_with_routing().await;
    tokio::time::pause();
    let write_batch_max_delay = Duration::from_millis(10);
    let sender = RequestSender::new(
        Arc::new(routing),
        Arc::new(RouterMetrics::register()),
        MINUTE,
        write_batch_max_delay,
        Arc::new(|_, _| {}),
    );
    assert!(Probe::<true>::on_lane(Lane::Fast).sends_immediately(&sender));

    // One measurement window with 200 writes in flight.
    let mut writes: Vec<_> = (0..200)
        .map(|_| Probe::<true>::on_lane(Lane::Fast))
        .collect();
    let mut in_flight = Vec::new();
    for write in &mut writes {
        let mut sent = Box::pin(sender.send(write, clock::now() + MINUTE));
        assert!(sent.as_mut().now_or_never().is_none());
        in_flight.push(sent);
    }
    tokio::time::advance(Duration::from_millis(40)).await;
    in_flight.truncate(1);
    tokio::time::advance(Duration::from_millis(10)).await;
    drop(in_flight);

    assert!(!Probe::<true>::on_lane(Lane::Fast).sends_immediately(&sender));
    assert!(Probe::<true>::on_lane(Lane::Bulk).sends_immediately(&sender));
    assert!(Probe::<false>::on_lane(Lane::Fast).sends_immediately(&sender));
}
