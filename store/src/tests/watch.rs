//! Watch tests: a reconnecting watcher resumes where it left off, across splits, merges and leader
//! changes.

use std::collections::VecDeque;

use futures::StreamExt;
use holdfast_common::proto::feed::{ChangeKind, FeedBatch, FeedError, FeedRequest};
use holdfast_common::rpc::ResponseStream;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;

use super::merge::merge;
use super::split::RIGHT;
use super::*;

/// Watches one key, as a router does.
struct Watcher<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    stream: Option<ResponseStream>,
    /// The watcher has received all changes up to this revision.
    revision: Option<Revision>,
    /// Events received and not yet consumed by the test.
    events: VecDeque<ChangeKind>,
}

impl<'a> Watcher<'a> {
    /// Starts a watcher that receives every write from now on.
    async fn start(cluster: &'a Cluster, name: &'static str) -> Self {
        let mut watcher = Self::resume(cluster, name, None);
        let first_item = async {
            while watcher.revision.is_none() {
                watcher.receive().await.unwrap();
            }
        };
        clock::timeout(TIMEOUT, first_item)
            .await
            .expect("the watch to start");
        watcher
    }

    fn resume(cluster: &'a Cluster, name: &'static str, revision: Option<Revision>) -> Self {
        Self {
            cluster,
            name,
            stream: None,
            revision,
            events: VecDeque::new(),
        }
    }

    /// Returns the key's next value.
    async fn next(&mut self) -> Result<String, FeedError> {
        let next = async {
            loop {
                match self.events.pop_front() {
                    Some(ChangeKind::Put { value, .. }) => {
                        return Ok(String::from_utf8(value.to_vec()).unwrap());
                    }
                    Some(other) => panic!("{other:?}"),
                    None => drop(self.receive().await?),
                }
            }
        };
        clock::timeout(TIMEOUT, next).await.expect("an event")
    }

    async fn expect(&mut self, values: &[&str]) {
        for value in values {
            assert_eq!(self.next().await.as_deref(), Ok(*value));
        }
    }

    /// Receives the next item. If the stream ended with a rejection instead, returns that.
    ///
    /// # Errors
    /// Fails if the missed changes have been evicted.
    async fn receive(&mut self) -> Result<Option<FeedError>, FeedError> {
        if self.stream.is_none() {
            self.stream = self.subscribe().await;
        }
        let frame = match &mut self.stream {
            Some(stream) => stream.next().await,
            None => None,
        };
        let item = frame.and_then(Result::ok);
        match item.map(|frame| proto::decode::<Result<FeedBatch, FeedError>>(&frame).unwrap()) {
            Some(Ok(item)) => {
                self.revision = self.revision.max(Some(item.through));
                let events = item.changes.into_iter().map(|change| change.kind);
                self.events.extend(events);
                Ok(None)
            }
            Some(Err(FeedError::Compacted)) => Err(FeedError::Compacted),
            ended => {
                self.stream = None;
                clock::sleep(Duration::from_millis(10)).await;
                Ok(ended.and_then(Result::err))
            }
        }
    }

    /// Subscribes at the leader of the key's range, choosing the newest if several replicas claim
    /// to lead.
    async fn subscribe(&self) -> Option<ResponseStream> {
        let key = key(self.name);
        let leaders = self.cluster.running().flat_map(|(_, store)| {
            let replicas = store.host.replicas().to_vec().into_iter();
            let leaders = replicas.filter(|replica| replica.is_leader());
            leaders.map(move |replica| (replica, store.rpc.to_string()))
        });
        let contains_key = |range: &Descriptor| range.span.contains(key.as_bytes());
        let candidates = leaders.filter_map(|(replica, address)| {
            let range = replica.descriptor().filter(|range| contains_key(range))?;
            Some((range.epoch.bounds, replica.term(), range.id, address))
        });
        let (bounds, _, range, address) = candidates.max()?;
        let request = FeedRequest {
            target: TargetRange { range, bounds },
            span: Span::new(key.as_bytes().clone(), format!("{}\0", self.name)).unwrap(),
            after: self.revision,
            keys_only: false,
        };
        let client = &self.cluster.client;
        let body = proto::encode(&request);
        let stream = client.stream(&address, Lane::Bulk, method::KV_FEED, body, deadline());
        stream.await.ok()
    }

    /// Drops the connection.
    fn disconnect(&mut self) {
        self.stream = None;
    }
}

impl Cluster {
    /// Waits until every replica of a range retains changes.
    async fn await_feeds_enabled(&self, range: RangeId) {
        eventually("all replicas to retain changes", || async {
            let mut replicas = self.running().map(|(_, store)| store.host.replica(range));
            let all = replicas
                .all(|replica| replica.is_some_and(|replica| replica.shared.feed().is_enabled()));
            all.then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn missed_changes_are_delivered_after_split_and_merge() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("z", "before").await;
    let mut watcher = Watcher::start(&cluster, "z").await;
    cluster.write("z", "1").await;
    watcher.expect(&["1"]).await;
    cluster.await_feeds_enabled(FIRST).await;

    watcher.disconnect();
    cluster.write("z", "2").await;
    cluster.split_range(FIRST, 1, "m", RIGHT).await;
    cluster.write("z", "3").await;
    watcher.expect(&["2", "3"]).await;

    watcher.disconnect();
    cluster.write("z", "4").await;
    cluster.write("a", "unwatched").await;
    cluster.step_on_leader(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    cluster.write("z", "5").await;
    watcher.expect(&["4", "5"]).await;
    drop(watcher);
    cluster.stop_all().await;
}

#[tokio::test]
async fn watch_resumes_on_the_next_leader() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    cluster.await_feeds_enabled(FIRST).await;
    for round in 0..3 {
        let leader = cluster.await_leader(FIRST).await;
        let values = [0, 1].map(|value| format!("{round}.{value}"));
        cluster.write("a", &values[0]).await;
        cluster
            .transfer_leader_to(FIRST, cluster.others(leader)[0])
            .await;
        cluster.write("a", &values[1]).await;
        watcher.expect(&[&values[0], &values[1]]).await;
    }
    drop(watcher);
    cluster.stop_all().await;
}

/// Only the other replicas retain the changes from before the restart.
#[tokio::test]
async fn restarted_leader_catches_up_from_followers() {
    let mut cluster = Cluster::with_first_range(3).await;
    let watcher = Watcher::start(&cluster, "a").await;
    cluster.await_feeds_enabled(FIRST).await;
    let revision = watcher.revision;
    drop(watcher);
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    cluster.stop(leader).await;
    cluster.write("a", "2").await;
    cluster.start(leader).await;
    cluster.transfer_leader_to(FIRST, leader).await;
    cluster.write("a", "3").await;
    let mut resumed = Watcher::resume(&cluster, "a", revision);
    resumed.expect(&["1", "2", "3"]).await;
    cluster.write("a", "4").await;
    resumed.expect(&["4"]).await;
    drop(resumed);
    cluster.stop_all().await;
}

/// The leader retains the changes that the lagging replica has not received yet.
#[tokio::test]
async fn lagging_replica_serves_changes_that_only_it_retains() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let watcher = Watcher::start(&cluster, "a").await;
    cluster.await_feeds_enabled(FIRST).await;
    let revision = watcher.revision;
    drop(watcher);
    cluster.write("a", "1").await;
    cluster.await_same_applied(&[1, 2, 3]).await;
    let [leader, other] = [1, 2].map(|store| cluster.store(store).host.replica(FIRST).unwrap());
    for member in [&leader, &other] {
        member.shared.feed().reset();
    }
    cluster.fill_disk(3);
    eventually("replication to store 3 to pause", || async {
        leader
            .is_replication_paused(replica(FIRST, 3))
            .then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    let mut resumed = Watcher::resume(&cluster, "a", revision);
    resumed.expect(&["1", "2"]).await;
    drop((resumed, leader, other));
    cluster.stop_all().await;
}

/// The next leader's history may not reach back to the last revision that the watcher received.
#[tokio::test]
async fn watchers_get_progress_before_the_store_stops() {
    let mut cluster = Cluster::with_first_range(1).await;
    let stream = Watcher::start(&cluster, "x").await.stream.unwrap();
    let WriteOutcome::Created(last) = cluster.write("a", "unwatched").await else {
        panic!("the key already existed")
    };
    cluster.stop(1).await;
    let items = stream.filter_map(|item| std::future::ready(item.ok()));
    let items: Vec<_> = items.collect().await;
    let through = items.iter().filter_map(|item| {
        let item: Result<FeedBatch, FeedError> = proto::decode(item).unwrap();
        Some(item.ok()?.through)
    });
    assert_eq!(through.max(), Some(last));
    cluster.stop_all().await;
}

#[tokio::test]
async fn watcher_of_a_partitioned_leader_misses_nothing() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::start(&cluster, "a").await;
    cluster.write("a", "1").await;
    watcher.expect(&["1"]).await;
    cluster.await_feeds_enabled(FIRST).await;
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
    watcher.expect(&["2"]).await;
    drop(watcher);
    cluster.stop_all().await;
}

#[tokio::test]
async fn resuming_from_an_evicted_revision_is_rejected() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let mut late = Watcher::resume(&cluster, "a", Some(Revision(1)));
    assert_eq!(late.next().await, Err(FeedError::Compacted));
    drop(late);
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
    // The lease has long expired, so the keepalive needs a quorum confirmation.
    let keepalive = clock::timeout(TIMEOUT, watcher.receive()).await;
    assert_eq!(keepalive.expect("a keepalive"), Ok(None));
    cluster.write("a", "1").await;
    watcher.expect(&["1"]).await;
    assert!(before.iter().all(Option::is_some));
    assert_eq!(hibernate_states(), before, "no replica woke");
    drop(watcher);
    cluster.stop_all().await;
}
