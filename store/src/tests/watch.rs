//! Change feed tests: a read returns the same changes from memory and from disk, across splits,
//! merges, leader changes and restarts.
//!
//! A router *reads* the changes between two revisions from a range's leader. It also *subscribes*
//! to its keys on the stores. A leader *publishes* the changes that it applies to the matching
//! subscriptions, which buffer them in memory and send the router a *notice*. Changes that it
//! applied as a follower or took over in a merge are not in the buffer, so it must read those from
//! disk. A *poll* asks which subscriptions may have changes. See `docs/internals/watches.md`.

use futures::StreamExt;
use holdfast_common::proto::feed::{
    FeedCursor, FeedNotice, FeedRequest, FeedResponse, PollRequest, PollResponse, Projection,
    SubscriberId, SubscriptionId, SubscriptionUpdate,
};
use holdfast_common::proto::history::{Change, ChangeKind};
use holdfast_common::rpc::ResponseStream;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;

use super::merge::merge;
use super::split::RIGHT;
use super::*;

const ID: SubscriptionId = SubscriptionId(1);
const SUBSCRIBER: SubscriberId = SubscriberId(7);

/// Watches one key, as a router does.
struct Watcher {
    key: Key,
    /// A subscription on each store.
    notices: Vec<ResponseStream>,
    /// The watcher has received all changes up to this revision.
    position: Revision,
}

impl Watcher {
    /// Starts a watcher that receives every write from now on.
    async fn start(cluster: &Cluster, name: &str) -> Self {
        let key = key(name);
        let mut notices = Vec::new();
        for (_, store) in cluster.running() {
            let body = proto::encode(&SUBSCRIBER);
            let peer = cluster.client.peer(&store.rpc.to_string(), Lane::Fast);
            let mut stream = peer
                .stream(method::KV_SUBSCRIBE, body, deadline())
                .await
                .unwrap();
            assert_eq!(next_notice(&mut stream).await, FeedNotice::Refresh);
            notices.push(stream);
        }
        subscribe(cluster, vec![(ID, Span::single(&key))]).await;
        let position = cluster.revision().await;
        Self {
            key,
            notices,
            position,
        }
    }

    /// Reads through the current revision, in the smallest possible pages.
    async fn read(&mut self, cluster: &Cluster) -> Result<Vec<Change>, Error> {
        let through = cluster.revision().await;
        let mut changes = Vec::new();
        while self.position < through {
            let mut response = eventually("a page", || self.request(cluster, through)).await;
            if let Some((_, error)) = response.failures.pop() {
                return Err(error);
            }
            self.position = response.page.end.last_whole();
            changes.extend(response.page.changes.into_iter().map(|item| item.change));
        }
        Ok(changes)
    }

    /// Sends the read to every replica in turn, and returns the first page. A follower or a deposed
    /// leader that wrongly serves it would thus make the test fail.
    async fn request(&self, cluster: &Cluster, through: Revision) -> Option<FeedResponse> {
        let request = FeedRequest {
            ranges: vec![(cluster.target(&self.key)?.1, Span::single(&self.key))],
            start: FeedCursor::after(self.position),
            end: FeedCursor::after(through),
            projection: Projection {
                keys_only: false,
                previous: true,
            },
            max_bytes: 300,
            subscription: Some((SUBSCRIBER, ID)),
        };
        for (_, store) in cluster.running() {
            let peer = cluster.client.peer(&store.rpc.to_string(), Lane::Fast);
            let Ok(body) = peer
                .call(method::KV_FEED, proto::encode(&request), deadline())
                .await
            else {
                continue;
            };
            let response: FeedResponse = proto::decode(&body).unwrap();
            if matches!(response.failures[..], [] | [(_, Error::Compacted(_))]) {
                return Some(response);
            }
        }
        None
    }

    /// Checks that exactly these values were written since the last read.
    async fn expect(&mut self, cluster: &Cluster, values: &[&str]) {
        let changes = self.read(cluster).await.unwrap().into_iter();
        let read = changes.map(|change| match change.kind {
            ChangeKind::Put(record) => record.value,
            other => panic!("{other:?}"),
        });
        assert_eq!(Vec::from_iter(read), values);
    }
}

async fn subscribe(cluster: &Cluster, added: Vec<(SubscriptionId, Span)>) {
    let update = SubscriptionUpdate {
        subscriber: SUBSCRIBER,
        added,
        removed: Vec::new(),
    };
    for (_, store) in cluster.running() {
        let address = store.rpc.to_string();
        let is_known: bool = cluster
            .call(&address, method::KV_SUBSCRIPTION_UPDATE, &update)
            .await
            .unwrap();
        assert!(is_known);
    }
}

/// Polls the only range from `after` to the current revision, which it stores in `after`. Returns
/// the reported subscriptions.
async fn poll(cluster: &Cluster, after: &mut Revision) -> Vec<u64> {
    let start = *after;
    let through = cluster.revision().await;
    *after = through;
    eventually("a complete poll", || async {
        let (address, target) = cluster.target(&key("a"))?;
        let request = PollRequest {
            subscriber: SUBSCRIBER,
            ranges: vec![(target, Span::everything(), start)],
            through,
            wait_ms: 1_000,
        };
        let response: Option<PollResponse> = cluster
            .call(&address, method::KV_FEED_POLL, &request)
            .await
            .unwrap();
        let changed = response.filter(|it| it.ranges == [Ok(through)])?.changed?;
        Some(changed.iter().map(|(id, _)| id.0).collect())
    })
    .await
}

async fn next_notice(stream: &mut ResponseStream) -> FeedNotice {
    let item = clock::timeout(TIMEOUT, stream.next())
        .await
        .expect("a notice");
    proto::decode(&item.unwrap().unwrap()).unwrap()
}

#[tokio::test]
async fn buffer_and_disk_return_the_same_changes() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "0").await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    let start = watcher.position;
    cluster.write("b", "unwatched").await;
    cluster.write("a", "1").await;
    let notice = next_notice(&mut watcher.notices[0]).await;
    cluster.write("a", "2").await;
    let live = watcher.read(&cluster).await.unwrap();
    assert_eq!(notice, FeedNotice::Changed(vec![(ID, live[0].revision)]));
    assert_eq!(live[1].previous.as_ref().unwrap().value, "1");

    // Closing the stream ends the subscription and drops its buffer, so the same read uses the
    // disk.
    watcher.notices.clear();
    eventually("the subscription to end", || async {
        let usage = cluster.store(1).host.ctx.subscriptions.lock().usage();
        (usage == (0, 0)).then_some(())
    })
    .await;
    watcher.position = start;
    assert_eq!(watcher.read(&cluster).await, Ok(live));
    cluster.stop_all().await;
}

/// After the history on disk is dropped, the first read is still served from the buffer. A second
/// read of the same changes needs the disk, and fails.
#[tokio::test]
async fn only_a_resumed_read_needs_the_history_on_disk() {
    let cluster = Cluster::with_first_range(1).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    let start = watcher.position;
    for value in ["1", "2", "3"] {
        cluster.write("a", value).await;
    }
    let engine = &cluster.store(1).host.ctx.engine;
    engine
        .advance_gc_revision(cluster.revision().await)
        .await
        .unwrap();
    watcher.expect(&cluster, &["1", "2", "3"]).await;
    watcher.position = start;
    assert!(matches!(
        watcher.read(&cluster).await,
        Err(Error::Compacted(_))
    ));
    cluster.stop_all().await;
}

#[tokio::test]
async fn missed_changes_are_delivered_after_split_and_merge() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("z", "before").await;
    let mut watcher = Watcher::start(&cluster, "z").await;
    cluster.write("z", "1").await;
    cluster.split_range(FIRST, 1, "m", RIGHT).await;
    // The merged range's leader then has not published the right range's changes.
    let other = cluster.others(cluster.await_leader(FIRST).await)[0];
    cluster.transfer_leader_to(RIGHT, other).await;
    cluster.write("z", "2").await;
    watcher.expect(&cluster, &["1", "2"]).await;

    cluster.write("z", "3").await;
    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    cluster.write("z", "4").await;
    watcher.expect(&cluster, &["3", "4"]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn watch_resumes_on_the_next_leader() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    for _ in 0..3 {
        let next = cluster.others(cluster.await_leader(FIRST).await)[0];
        cluster.write("a", "before").await;
        cluster.transfer_leader_to(FIRST, next).await;
        while next_notice(&mut watcher.notices[next - 1]).await != FeedNotice::Refresh {}
        cluster.write("a", "after").await;
        watcher.expect(&cluster, &["before", "after"]).await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn restarted_store_serves_earlier_changes() {
    let mut cluster = Cluster::with_first_range(1).await;
    let position = cluster.revision().await;
    cluster.write("a", "1").await;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.read("a").await;
    let mut watcher = Watcher {
        position,
        ..Watcher::start(&cluster, "a").await
    };
    cluster.write("a", "2").await;
    watcher.expect(&cluster, &["1", "2"]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn watcher_of_a_partitioned_leader_misses_nothing() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    cluster.write("a", "1").await;
    watcher.expect(&cluster, &["1"]).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let isolated = cluster.await_leader(FIRST).await;
    cluster.isolate(isolated).await;
    let request = cluster.put(target, "a", "2");
    eventually("a write on the new leader", || async {
        for store in cluster.others(isolated) {
            if cluster
                .try_write(&cluster.address(store), &request)
                .await
                .is_ok()
            {
                return Some(());
            }
        }
        None
    })
    .await;
    watcher.expect(&cluster, &["2"]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn watched_range_hibernates_and_still_delivers_events() {
    let cluster = Cluster::with_fast_hibernation(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    cluster.await_hibernated(&[1, 2, 3]).await;
    let hibernate_states = || {
        [1, 2, 3].map(|store| {
            cluster
                .store(store)
                .host
                .replica(FIRST)
                .unwrap()
                .hibernate_state()
        })
    };
    let before = hibernate_states();
    // This read makes the leader confirm that it has every change up to the current revision, at
    // which the range did not change. That must not wake the range.
    watcher.position = Revision::ZERO;
    watcher.expect(&cluster, &[]).await;
    cluster.write("a", "1").await;
    watcher.expect(&cluster, &["1"]).await;
    assert!(before.iter().all(Option::is_some));
    assert_eq!(hibernate_states(), before, "no replica woke");
    cluster.stop_all().await;
}

#[tokio::test]
async fn poll_reports_only_the_subscriptions_that_may_have_changes() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    let after = &mut watcher.position;
    let numbered = |n| (SubscriptionId(n), Span::prefix(format!("k{n}")));

    // A change from before a subscription was added must be reported too, whether it was added with
    // many others or alone.
    cluster.write("k10", "").await;
    subscribe(&cluster, (10..90).map(numbered).collect()).await;
    assert_eq!(poll(&cluster, after).await, [10]);
    cluster.write("k90", "").await;
    subscribe(&cluster, vec![numbered(90)]).await;
    assert_eq!(poll(&cluster, after).await, [90]);

    cluster.write("k20", "").await;
    cluster.write("k3", "unwatched").await;
    assert_eq!(poll(&cluster, after).await, [20]);

    // The next leader has not published this change.
    cluster.write("k30", "").await;
    let next = cluster.others(cluster.await_leader(FIRST).await)[0];
    cluster.transfer_leader_to(FIRST, next).await;
    assert_eq!(poll(&cluster, after).await, [30]);

    let (_, target) = cluster.target(&key("a")).unwrap();

    // A transaction has locked `k40` to read it and `k50` to write it. Only the latter may change.
    cluster.lock(target, &["k40"], &["k50"]).await;
    assert_eq!(poll(&cluster, after).await, [50]);
    cluster.stop_all().await;
}
