//! Tests of watches at scale: many ranges, many watchers, large values and slow clients.

use futures::StreamExt;
use holdfast_common::budget::Budget;
use holdfast_common::env::clock;
use holdfast_common::proto::feed::Projection;
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::{MAX_DEADLINE, MAX_VALUE_BYTES};
use holdfast_common::types::principal::PrincipalId;

use super::watches::{
    LONG_IDLE_TIMEOUT_MS, WatchClient, start_with_idle_timeout, wait_for_subscriptions,
};
use super::*;
use crate::cluster::dispatch::sender::RequestSender;
use crate::cluster::routing::directory::RoutingTable;
use crate::data::watch::{self, Feeds, Watch, WatchEvent, WatchFilter};
use crate::metrics::RouterMetrics;

/// Starts two watches of all keys, without HTTP and its socket buffers.
async fn start_watches(cluster: &MockCluster, budgets: [&Budget; 2]) -> [Watch; 2] {
    start_prefix_watches(cluster, budgets.map(|budget| (budget, "", true))).await
}

/// Starts two watches, each with a budget, a prefix and a choice of previous values.
async fn start_prefix_watches(
    cluster: &MockCluster,
    watches: [(&Budget, &'static str, bool); 2],
) -> [Watch; 2] {
    let identity = PeerInfo::new(Role::Router, 0, "router-1");
    let client = rpc::Client::new(
        ClientConfig::default(),
        ClusterIdCell::known(CLUSTER),
        identity,
    );
    let metrics = Arc::new(RouterMetrics::register());
    let routing = Arc::new(RoutingTable::new(vec![client], metrics.clone()));
    routing.apply_map_event(cluster.map());
    let sender = RequestSender::new(routing, metrics, MAX_DEADLINE, Arc::new(|_, _| {}));
    let feeds = Feeds::new(&sender, watches[0].0, MAX_DEADLINE);
    let start = async |(budget, prefix, previous): (&Budget, &'static str, bool)| {
        let projection = Projection {
            keys_only: false,
            previous,
        };
        let filter = WatchFilter::unchecked(Span::prefix(prefix), projection);
        let started = watch::start(
            &feeds,
            filter,
            None,
            budget.clone(),
            clock::now() + MAX_DEADLINE,
        );
        started.await.expect("watch starts")
    };
    [start(watches[0]).await, start(watches[1]).await]
}

async fn next_change(watch: &mut Watch) -> Change {
    loop {
        let event = watch.next().await.expect("watch is open");
        if let WatchEvent::Change { event, .. } = event.expect("no error") {
            return event.load().await.expect("values");
        }
    }
}

#[tokio::test]
async fn catch_up_over_many_ranges_is_paged_and_ordered() {
    const RANGES: u64 = 1_200;
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    for range in 1..RANGES {
        cluster.split(&format!("{range:04}"), 1 + range % 3);
    }
    router.send_map(cluster.map());
    let write = |n: u64| cluster.write(&format!("{:04}", n * 77 % RANGES), &"x".repeat(1_000));
    let mut written: Vec<_> = (0..500).map(write).collect();
    let mut watcher = WatchClient::start(&router, "from_revision=1", "").await;
    written.extend((500..510).map(write));
    assert_eq!(watcher.changes(written.len()).await, written);
}

#[tokio::test]
async fn watchers_of_one_span_share_subscriptions_and_reads() {
    let (cluster, router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let mut watchers = Vec::new();
    for _ in 0..20 {
        watchers.push(WatchClient::start(&router, "prefix=a", "").await);
    }
    let written = [cluster.write("a", "")];
    for watcher in &mut watchers {
        assert_eq!(watcher.changes(1).await, written);
    }
    wait_for_subscriptions(&cluster, 3).await;
    assert_eq!(cluster.state.lock().feeds.requests.len(), 1);
}

#[tokio::test]
async fn principals_do_not_share_a_feed() {
    let (cluster, _router) = start_with_idle_timeout(LONG_IDLE_TIMEOUT_MS).await;
    let budget = Budget::new(64 << 20);
    let shares = [1, 2].map(|id| budget.share(PrincipalId::Tenant(id)));
    let _watches = start_watches(&cluster, shares.each_ref()).await;
    wait_for_subscriptions(&cluster, 6).await;
}

#[tokio::test]
async fn different_filters_share_one_copy_of_a_value() {
    let cluster = MockCluster::start().await;
    let budget = Budget::new(64 << 20);
    let [mut wide, mut narrow] =
        start_prefix_watches(&cluster, [(&budget, "", true), (&budget, "a", false)]).await;
    for bytes in [2_000, 200_000] {
        cluster.write("a", &"x".repeat(bytes));
        let mut changes = [next_change(&mut wide).await, next_change(&mut narrow).await];
        let [first, second] = changes
            .each_mut()
            .map(|it| it.records_mut()[0].take().unwrap());
        assert_eq!(
            (first.value.as_ptr(), first.value.len()),
            (second.value.as_ptr(), bytes)
        );
    }
}

/// Together, the two values exceed the maximum size of an RPC message.
#[tokio::test]
async fn largest_value_is_delivered_with_its_predecessor() {
    let cluster = MockCluster::start().await;
    let budget = Budget::new(MAX_VALUE_BYTES);
    let [old, new] = ["o", "n"].map(|letter| letter.repeat(MAX_VALUE_BYTES));
    cluster.write("a", &old);
    let watches = start_watches(&cluster, [&budget; 2]).await;
    cluster.write("a", &new);
    cluster.write("a", "later");
    for mut watch in watches {
        let mut change = next_change(&mut watch).await;
        assert!(
            change
                .records_mut()
                .into_iter()
                .flatten()
                .map(|record| &record.value)
                .eq([&new, &old])
        );
    }
}

#[tokio::test]
async fn slow_client_catches_up_and_delays_no_other() {
    let cluster = MockCluster::start().await;
    let budget = Budget::new(1 << 20);
    let [mut slow, mut fast] = start_watches(&cluster, [&budget; 2]).await;
    let mut delivered = Vec::new();
    for key in 0..40 {
        let (_, revision) = cluster.write(&key.to_string(), &"x".repeat(50_000));
        delivered.push(next_change(&mut fast).await);
        assert_eq!(delivered[key].revision.0, revision);
        assert!(budget.held() <= budget.limit() / 2);
    }
    for change in delivered {
        assert!(next_change(&mut slow).await == change);
    }
    let requests = &cluster.state.lock().feeds.requests;
    assert!(
        requests.iter().any(|read| read.subscription.is_none()),
        "the router buffered everything"
    );
}

/// Writes 3,000 keys from "0000" on, starts two watches, and deletes the keys at one revision.
async fn watch_large_delete(cluster: &MockCluster, budget: &Budget) -> (Vec<String>, [Watch; 2]) {
    let write = |n| cluster.write(&format!("{n:04}"), &"x".repeat(1_000)).0;
    let keys = Vec::from_iter((0..3_000).map(write));
    let watches = start_watches(cluster, [budget; 2]).await;
    let deleted = Vec::from_iter(keys.iter().map(String::as_bytes));
    cluster.remove(&deleted, ChangeKind::Deleted);
    (keys, watches)
}

#[tokio::test]
async fn large_revision_continues_across_range_changes() {
    let cluster = MockCluster::start().await;
    let budget = Budget::new(1 << 20);
    // The page with the last change ends at this bound, which is still inside the revision.
    cluster.split("4", 2);
    let (keys, watches) = watch_large_delete(&cluster, &budget).await;

    // The second watcher has fallen behind the feed, and reads for itself.
    for (mut watch, is_behind) in watches.into_iter().zip([false, true]) {
        assert!(matches!(
            watch.next().await,
            Some(Ok(WatchEvent::Progress(_)))
        ));
        for key in &keys {
            match key.as_str() {
                "0500" if is_behind => cluster.split("1", 3),
                "1500" if is_behind => cluster.merge_all(2),
                "2500" if is_behind => cluster.set_leader(0, Some(1)),
                _ => {}
            }
            let event = watch.next().await;
            let Some(Ok(WatchEvent::Change {
                event,
                ends_revision,
            })) = event
            else {
                panic!("no change to {key}");
            };
            let change = event.change;
            assert_eq!(change.key.as_bytes(), key);
            assert_eq!(change.previous.expect("requested").value.len(), 1_000);
            assert_eq!(ends_revision, key == "2999");
        }
    }
}

#[tokio::test]
async fn large_revision_takes_about_one_request_per_page() {
    let cluster = MockCluster::start().await;
    let budget = Budget::new(1 << 20);
    cluster.split("1", 2);
    cluster.split("2", 3);
    let (keys, [mut watch, _]) = watch_large_delete(&cluster, &budget).await;
    for _ in keys {
        next_change(&mut watch).await;
    }

    // There are about 30 pages. Only the first in each range is requested from all three stores.
    let state = cluster.state.lock();
    let reads = state.feeds.requests.iter();
    let live = reads.filter(|read| read.subscription.is_some()).count();
    assert!(
        live < 45 && state.requests < 100,
        "{live} of {}",
        state.requests
    );
}
