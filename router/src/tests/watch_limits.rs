//! Tests of the limits on watches: event ID length, memory and number of streams.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::security::budget::Budget;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use holdfast_common::types::revision::Revision;

use super::mock_feed::MockFeeds;
use super::watches::{
    LONG_IDLE_TIMEOUT_MS, WatchClient, start_with_idle_timeout, wait_for_open_streams,
};
use super::*;
use crate::dispatch::sender::RequestSender;
use crate::metrics::RouterMetrics;
use crate::routing::directory::RoutingTable;
use crate::watch::{Error, Watch, WatchOptions};

/// Disconnects the watcher and returns the query that resumes after its first event ID.
async fn disconnect(mut watcher: WatchClient) -> String {
    let first = watcher.next().await.expect("response stream is open");
    format!("after={}", first.id.expect("event ID"))
}

/// Each range retains nothing from before its last change, and all those changes have different
/// revisions.
#[tokio::test]
async fn watch_over_many_ranges_resumes_from_id() {
    // Multiplier that spreads the bounds over the whole number range.
    const STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut compacted = Vec::new();
    for range in 1..200u128 {
        let bound = format!("{:032x}", range.wrapping_mul(STEP));
        cluster.split(&bound, 1);
        let revision = cluster.write(&bound, "");
        compacted.push((Span::prefix(bound), Revision(revision)));
    }
    cluster.state.lock().feeds.compacted = compacted;
    router.send_map(cluster.map());
    let after = disconnect(WatchClient::start(&router, "", "").await).await;
    let mut watcher = WatchClient::start(&router, &after, "").await;
    let revision = cluster.write("f", "");
    assert_eq!(watcher.changes(1).await, [("f".to_owned(), revision)]);
}

#[tokio::test]
async fn missed_changes_stay_on_stores_until_sent() {
    const BOUNDS: [&str; 7] = ["b", "c", "d", "e", "f", "g", "h"];
    // In total, more than the socket buffers hold.
    let value = "x".repeat(4 * 1024 * 1024);
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    BOUNDS.iter().for_each(|bound| cluster.split(bound, 1));
    let after = disconnect(WatchClient::start(&router, "", "").await).await;
    wait_for_open_streams(&cluster, 0).await;
    let write = |key: &&str| ((*key).to_owned(), cluster.write(key, &value));
    let written: Vec<_> = ["a"].iter().chain(&BOUNDS).map(write).collect();
    let mut watcher = WatchClient::start(&router, &after, "").await;
    // All ranges have started streaming. Wait until the router drops a stream.
    while cluster.state.lock().feeds.open > BOUNDS.len() {
        tokio::task::yield_now().await;
    }
    let mut changes = watcher.changes(written.len()).await;
    changes.sort_by_key(|(_, revision)| *revision);
    assert_eq!(changes, written);
}

/// Under heavy writes to other keys, a range soon evicts the history after the last revision
/// received.
#[tokio::test]
async fn idle_range_stays_subscribed_for_slow_client() {
    // More than the socket buffers hold.
    const CHANGES: usize = 128;
    let value = "x".repeat(256 * 1024);
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    cluster.split("m", 2);
    let mut watcher = WatchClient::start(&router, "start=a&end=n", "").await;
    for key in 0..CHANGES {
        cluster.write(&format!("b{key}"), &value);
    }
    // One of the two streams is dropped because it did not get a send permit.
    while cluster.state.lock().feeds.open > 1 {
        tokio::task::yield_now().await;
    }
    let unwatched = Revision(cluster.write("z", ""));
    let is_caught_up = |feeds: &MockFeeds| feeds.sent_through >= unwatched || feeds.open == 0;
    while !is_caught_up(&cluster.state.lock().feeds) {
        tokio::task::yield_now().await;
    }
    let right = Span::new("m", "").expect("valid span");
    cluster.state.lock().feeds.compacted = vec![(right, unwatched)];
    watcher.changes(CHANGES).await;
    let revision = cluster.write("m", "");
    assert_eq!(watcher.changes(1).await, [("m".to_owned(), revision)]);
}

#[tokio::test]
async fn range_streams_are_limited() {
    let cluster = MockCluster::start().await;
    cluster.split("m", 2);
    let identity = PeerInfo::new(Role::Router, 0, "router-1");
    let client = rpc::Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(CLUSTER),
        identity,
    );
    let metrics = Arc::new(RouterMetrics::new());
    let routing = Arc::new(RoutingTable::new(vec![client], metrics.clone()));
    routing.apply_map_event(cluster.map());
    let sender = RequestSender::new(routing, metrics, Duration::from_secs(2), Duration::ZERO);
    let stream_permits = Budget::new(3);
    let start_watch = || {
        let options = WatchOptions {
            span: Span::everything(),
            keys_only: false,
            resume_from: None,
            stream_timeout: Duration::from_secs(15),
            budget: Budget::new(MAX_VALUE_BYTES),
            stream_permits: stream_permits.clone(),
        };
        Watch::start(
            sender.clone_handle(),
            options,
            clock::now() + Duration::from_secs(60),
        )
    };
    let mut watch = start_watch().await.expect("a stream permit for each range");
    assert_eq!(start_watch().await.err(), Some(Error::TooManyStreams));
    // Only one of the two new ranges can get a permit.
    cluster.split("f", 3);
    cluster.split("t", 3);
    let watch_error = loop {
        if let Err(error) = watch.recv().await {
            break error;
        }
    };
    assert_eq!(watch_error, Error::TooManyStreams);
    drop(watch);
    while stream_permits.held() > 0 {
        tokio::task::yield_now().await;
    }
}
