//! Tests of watches at scale: many ranges, many watchers, large values and slow clients.
//!
//! In a router, a *feed* reads the new changes of a span once for all its watchers, in *pages*. It
//! has one *subscription* on each store, through which it learns of changes. A watcher that falls
//! behind its feed reads the missing pages itself, without a subscription. A `Budget` limits the
//! memory for buffered events. See `docs/internals/watches.md`.

use futures::StreamExt;
use holdfast_common::budget::Budget;
use holdfast_common::proto::feed::{MAX_FEED_RANGES, Projection};
use holdfast_common::proto::history::Change;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_VALUE_BYTES;
use holdfast_common::types::principal::PrincipalId;
use holdfast_router::testing::cluster::{Feeds, Watch};

use super::proxy::TESTED_ROUTER;
use super::watches::{WatchClient, wait_for_subscriptions};
use super::*;

/// Starts two watches of all keys, without HTTP and its socket buffers.
async fn start_watches(cluster: &TestCluster, budgets: [&Budget; 2]) -> [Watch; 2] {
    start_prefix_watches(cluster, budgets.map(|budget| (budget, "", true))).await
}

/// Starts two watches, each with a budget, a prefix and a choice of previous values.
async fn start_prefix_watches(
    cluster: &TestCluster,
    watches: [(&Budget, &'static str, bool); 2],
) -> [Watch; 2] {
    let client = cluster.rpc_client(TESTED_ROUTER);
    let feeds = Feeds::new(client, cluster.map().await, watches[0].0);
    let start = async |(budget, prefix, previous): (&Budget, &'static str, bool)| {
        let projection = Projection {
            keys_only: false,
            previous,
        };
        feeds
            .watch(Span::prefix(prefix), projection, budget.clone())
            .await
    };
    [start(watches[0]).await, start(watches[1]).await]
}

async fn next_change(watch: &mut Watch) -> Change {
    loop {
        if let Some((change, _)) = watch.next_event().await {
            return change;
        }
    }
}

#[test]
fn catch_up_over_many_ranges_is_paged_and_ordered() {
    simulate_stores(1, async |cluster| {
        // The store leads more ranges than one request can name.
        const RANGES: usize = MAX_FEED_RANGES + 10;
        let key = |n: usize| format!("{:04}", n % RANGES);

        // Each round splits every range in two. The placement driver runs at most 64 operators.
        for stride in (0..=RANGES.ilog2()).rev().map(|power| 1 << power) {
            let split = async |n| cluster.admin.split(&key(n)).await.expect("split");
            let splits = futures::stream::iter((stride..RANGES).step_by(2 * stride));
            splits.map(split).buffer_unordered(50).count().await;
        }
        assert_eq!(cluster.settle().await.len(), RANGES);
        let router = cluster.router(Limits::default()).await;

        // Spread the writes over the ranges. The watch starts after 500 of them, and must catch up.
        let keys = Vec::from_iter((0..510).map(|n| key(n * 79)));
        let value = "x".repeat(1_000);
        let mut written = cluster.write_all(&keys[..500], &value).await;
        let query = format!("from_revision={}", written[0].1);
        let mut watcher = WatchClient::start(&router, &query, "").await;
        written.extend(cluster.write_all(&keys[500..], &value).await);
        assert_eq!(watcher.changes(written.len()).await, written);
        let reads = &cluster.traffic().feed_reads;
        assert_eq!(
            reads.iter().map(|read| read.ranges.len()).max(),
            Some(MAX_FEED_RANGES)
        );
    });
}

#[test]
fn watchers_of_one_span_share_subscriptions_and_reads() {
    simulate(async |cluster| {
        let router = cluster.router(Limits::default()).await;
        let mut watchers = Vec::new();
        for _ in 0..20 {
            watchers.push(WatchClient::start(&router, "prefix=a", "").await);
        }
        let written = [cluster.write("a", "").await];
        for watcher in &mut watchers {
            assert_eq!(watcher.changes(1).await, written);
        }
        // All watchers share one feed, which subscribes to each of the three stores.
        wait_for_subscriptions(cluster, 3).await;
        assert_eq!(cluster.traffic().feed_reads.len(), 1);
    });
}

#[test]
fn principals_do_not_share_a_feed() {
    simulate(async |cluster| {
        let budget = Budget::new(64 << 20);
        let shares = [1, 2].map(|id| budget.share(PrincipalId::Tenant(id)));
        let _watches = start_watches(cluster, shares.each_ref()).await;
        // Each user has its own feed, which subscribes to each of the three stores.
        wait_for_subscriptions(cluster, 6).await;
    });
}

#[test]
fn different_filters_share_one_copy_of_a_value() {
    simulate_stores(1, async |cluster| {
        let budget = Budget::new(64 << 20);
        let [mut wide, mut narrow] =
            start_prefix_watches(cluster, [(&budget, "", true), (&budget, "a", false)]).await;
        for bytes in [2_000, 200_000] {
            cluster.write("a", &"x".repeat(bytes)).await;
            let mut changes = [next_change(&mut wide).await, next_change(&mut narrow).await];
            let [first, second] = changes
                .each_mut()
                .map(|it| it.records_mut()[0].take().unwrap());
            assert_eq!(
                (first.value.as_ptr(), first.value.len()),
                (second.value.as_ptr(), bytes)
            );
        }
    });
}

/// Together, the two values exceed the maximum size of an RPC message.
#[test]
fn largest_value_is_delivered_with_its_predecessor() {
    simulate_stores(1, async |cluster| {
        let budget = Budget::new(MAX_VALUE_BYTES);
        let [old, new] = ["o", "n"].map(|letter| letter.repeat(MAX_VALUE_BYTES));
        cluster.write("a", &old).await;
        let watches = start_watches(cluster, [&budget; 2]).await;
        cluster.write("a", &new).await;
        cluster.write("a", "later").await;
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
    });
}

#[test]
fn slow_client_catches_up_and_delays_no_other() {
    simulate_stores(1, async |cluster| {
        let budget = Budget::new(1 << 20);
        let [mut slow, mut fast] = start_watches(cluster, [&budget; 2]).await;
        let mut delivered = Vec::new();
        for key in 0..40 {
            let (_, revision) = cluster.write(&key.to_string(), &"x".repeat(50_000)).await;
            delivered.push(next_change(&mut fast).await);
            assert_eq!(delivered[key].revision.0, revision);
            assert!(budget.held() <= budget.limit() / 2);
        }
        for change in delivered {
            assert!(next_change(&mut slow).await == change);
        }
        let requests = &cluster.traffic().feed_reads;
        assert!(
            requests.iter().any(|read| read.subscription.is_none()),
            "the router buffered everything"
        );
    });
}

/// Writes 3,000 keys from "0000" on, starts two watches, and deletes the keys at one revision.
/// It revokes their lease, because a range delete of this size gives each key its own *position*,
/// the number that orders the changes within a revision.
async fn watch_large_delete(cluster: &TestCluster, budget: &Budget) -> (Vec<String>, [Watch; 2]) {
    let keys = Vec::from_iter((0..3_000).map(|n| format!("{n:04}")));
    let mut client = cluster.client().await;
    let lease = json!({"ID": "1", "TTL": "600"});
    let granted = post(&mut client, "/v3/lease/grant", &[], &lease).await;
    assert_eq!(granted.status, 200, "{}", granted.text());
    cluster
        .put_all(&keys, json!({"value": "x".repeat(1_000), "lease": "1"}))
        .await;
    let watches = start_watches(cluster, [budget; 2]).await;

    // The delete takes its locks at earlier revisions, which the watches must not see. So the
    // stores reject the requests of the watches until it has finished.
    cluster.traffic().unavailable.extend(1..=3);
    let revoked = post(&mut client, "/v3/lease/revoke", &[], &json!({"ID": "1"})).await;
    assert_eq!(revoked.status, 200, "{}", revoked.text());
    cluster.wait_for_unlock().await;
    *cluster.traffic() = Default::default();
    (keys, watches)
}

#[test]
fn large_revision_continues_across_range_changes() {
    simulate(async |cluster| {
        let budget = Budget::new(1 << 20);
        // All deleted keys sort before "4". The page with the last change thus ends at this range
        // bound, which is still inside the revision.
        cluster.split("4", 2).await;
        let (keys, watches) = watch_large_delete(cluster, &budget).await;

        // The second watcher has fallen behind the feed, and reads for itself.
        for (mut watch, is_behind) in watches.into_iter().zip([false, true]) {
            assert!(watch.next_event().await.is_none(), "progress comes first");
            for key in &keys {
                match key.as_str() {
                    "0500" if is_behind => cluster.split("1", 3).await,
                    "1500" if is_behind => cluster.merge_all(2).await,
                    "2500" if is_behind => cluster.set_leader("", 1).await,
                    _ => {}
                }
                let (change, ends_revision) = watch.next_event().await.expect("a change");
                assert_eq!(change.key.as_bytes(), key);
                assert_eq!(change.previous.expect("requested").value.len(), 1_000);
                assert_eq!(ends_revision, key == "2999");
            }
        }
    });
}

#[test]
fn large_revision_takes_about_one_request_per_page() {
    simulate(async |cluster| {
        let budget = Budget::new(1 << 20);
        cluster.split("1", 2).await;
        cluster.split("2", 3).await;
        let (keys, [mut watch, _]) = watch_large_delete(cluster, &budget).await;
        for _ in keys {
            next_change(&mut watch).await;
        }

        // There are about 30 pages. Only the first in each range is requested from all three
        // stores.
        let state = cluster.traffic();
        let reads = state.feed_reads.iter();
        let live = reads.filter(|read| read.subscription.is_some()).count();
        assert!(
            live < 45 && state.requests < 100,
            "{live} of {}",
            state.requests
        );
    });
}
