//! What watches may take: ids of bounded length, memory, and streams.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use holdfast_common::types::revision::Revision;
use tokio::sync::Semaphore;

use super::mock_feed::Feeds;
use super::watches::{PATIENT, Watcher, start_feeding, until_open};
use super::*;
use crate::dispatch::sender::Sender;
use crate::http::memory_budget::Budget;
use crate::metrics::Metrics;
use crate::routing::directory::Directory;
use crate::watch::{Error, Plan, Watch};

/// Has the watcher leave, and tells where another one goes on: behind its first id.
async fn leave(mut watcher: Watcher) -> String {
    let first = watcher.next().await.expect("an answer that goes on");
    format!("after={}", first.id.expect("an id"))
}

/// Each range remembers nothing from before its last change, which no other one had at the same time.
#[tokio::test]
async fn a_watch_of_many_ranges_goes_on_from_its_id() {
    // Spreads numbers over all that there are.
    const STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let (cluster, router) = start_feeding(PATIENT).await;
    let mut forgotten = Vec::new();
    for range in 1..200u128 {
        let bound = format!("{:032x}", range.wrapping_mul(STEP));
        cluster.split(&bound, 1);
        let revision = cluster.write(&bound, "");
        forgotten.push((Span::prefix(bound), Revision(revision)));
    }
    cluster.state.lock().feeds.forgotten = forgotten;
    router.tell(cluster.map());
    let after = leave(Watcher::begin(&router, "", "").await).await;
    let mut watcher = Watcher::begin(&router, &after, "").await;
    let revision = cluster.write("f", "");
    assert_eq!(watcher.changes(1).await, [("f".to_owned(), revision)]);
}

#[tokio::test]
async fn what_a_client_has_missed_stays_with_the_ranges_until_it_is_told() {
    const BOUNDS: [&str; 7] = ["b", "c", "d", "e", "f", "g", "h"];
    // Together more than sockets hold.
    let value = "x".repeat(4 * 1024 * 1024);
    let (cluster, router) = start_feeding(PATIENT).await;
    BOUNDS.iter().for_each(|bound| cluster.split(bound, 1));
    let after = leave(Watcher::begin(&router, "", "").await).await;
    until_open(&cluster, 0).await;
    let write = |key: &&str| ((*key).to_owned(), cluster.write(key, &value));
    let written: Vec<_> = ["a"].iter().chain(&BOUNDS).map(write).collect();
    let mut watcher = Watcher::begin(&router, &after, "").await;
    // All ranges have begun, and most were let go of.
    while cluster.state.lock().feeds.open > BOUNDS.len() {
        tokio::task::yield_now().await;
    }
    let mut changes = watcher.changes(written.len()).await;
    changes.sort_by_key(|(_, revision)| *revision);
    assert_eq!(changes, written);
}

/// Where others change a lot, a range soon forgets what came after the revision that was heard last.
#[tokio::test]
async fn a_range_without_news_is_listened_to_however_far_behind_a_client_is() {
    // More than sockets hold.
    const CHANGES: usize = 128;
    let value = "x".repeat(256 * 1024);
    let (cluster, router) = start_feeding(PATIENT).await;
    cluster.split("m", 2);
    let mut watcher = Watcher::begin(&router, "start=a&end=n", "").await;
    for key in 0..CHANGES {
        cluster.write(&format!("b{key}"), &value);
    }
    // One of the two ranges was let go of: its turn did not come.
    while cluster.state.lock().feeds.open > 1 {
        tokio::task::yield_now().await;
    }
    let foreign = Revision(cluster.write("z", ""));
    let is_heard = |feeds: &Feeds| feeds.told >= foreign || feeds.open == 0;
    while !is_heard(&cluster.state.lock().feeds) {
        tokio::task::yield_now().await;
    }
    let right = Span::new("m", "").expect("a span");
    cluster.state.lock().feeds.forgotten = vec![(right, foreign)];
    watcher.changes(CHANGES).await;
    let revision = cluster.write("m", "");
    assert_eq!(watcher.changes(1).await, [("m".to_owned(), revision)]);
}

#[tokio::test]
async fn no_more_ranges_are_followed_than_there_are_streams_for() {
    let cluster = Cluster::start().await;
    cluster.split("m", 2);
    let identity = PeerInfo::new(Role::Router, 0, "router-1");
    let client = rpc::Client::new(ClientConfig::default(), ClusterIdCell::known(CLUSTER), identity);
    let metrics = Arc::new(Metrics::new());
    let directory = Arc::new(Directory::new(vec![client], metrics.clone()));
    directory.learn_map(cluster.map());
    let sender = Sender::new(directory, metrics, Duration::from_secs(2), Duration::ZERO);
    let feeds = Arc::new(Semaphore::new(3));
    let begin = || {
        let plan = Plan {
            span: Span::everything(),
            keys_only: false,
            from: None,
            silence: Duration::from_secs(15),
            budget: Budget::new(MAX_VALUE_BYTES),
            feeds: feeds.clone(),
        };
        Watch::begin(sender.another(), plan, clock::now() + Duration::from_secs(60))
    };
    let mut watch = begin().await.expect("a place for each range");
    assert_eq!(begin().await.err(), Some(Error::NoPlace));
    // There is a place for one of them.
    cluster.split("f", 3);
    cluster.split("t", 3);
    let ended = loop {
        if let Err(error) = watch.listen().await {
            break error;
        }
    };
    assert_eq!(ended, Error::NoPlace);
    drop(watch);
    while feeds.available_permits() < 3 {
        tokio::task::yield_now().await;
    }
}
