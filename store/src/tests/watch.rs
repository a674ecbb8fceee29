//! Watching: who comes back goes on where he was, whatever has become of the range and its leader.

use std::collections::VecDeque;

use futures::StreamExt;
use holdfast_common::proto::feed::{FeedRequest, News, Refused, Told};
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
    /// Up to which revision he was told everything.
    at: Option<Revision>,
    /// What he was told and nobody asked for yet.
    news: VecDeque<News>,
}

impl<'a> Watcher<'a> {
    /// One who is told all that is written from now on.
    async fn of(cluster: &'a Cluster, name: &'static str) -> Self {
        let mut watcher = Self::since(cluster, name, None);
        let begun = async {
            while watcher.at.is_none() {
                watcher.hear().await.unwrap();
            }
        };
        clock::timeout(PATIENCE, begun).await.expect("a beginning");
        watcher
    }

    fn since(cluster: &'a Cluster, name: &'static str, at: Option<Revision>) -> Self {
        Self {
            cluster,
            name,
            stream: None,
            at,
            news: VecDeque::new(),
        }
    }

    /// What the key comes to next.
    async fn next(&mut self) -> Result<String, Refused> {
        let next = async {
            loop {
                match self.news.pop_front() {
                    Some(News::Put { value, .. }) => {
                        return Ok(String::from_utf8(value.to_vec()).unwrap());
                    }
                    Some(other) => panic!("{other:?}"),
                    None => drop(self.hear().await?),
                }
            }
        };
        clock::timeout(PATIENCE, next).await.expect("news")
    }

    async fn expect(&mut self, values: &[&str]) {
        for value in values {
            assert_eq!(self.next().await.as_deref(), Ok(*value));
        }
    }

    /// Takes in the next item; the reason why his stream ended, if that is what came.
    ///
    /// # Errors
    /// What he has missed is forgotten.
    async fn hear(&mut self) -> Result<Option<Refused>, Refused> {
        if self.stream.is_none() {
            self.stream = self.ask().await;
        }
        let item = match &mut self.stream {
            Some(stream) => stream.next().await,
            None => None,
        };
        let told = item.and_then(Result::ok);
        match told.map(|item| proto::decode::<Result<Told, Refused>>(&item).unwrap()) {
            Some(Ok(told)) => {
                self.at = self.at.max(Some(told.through));
                let news = told.changes.into_iter().map(|change| change.news);
                self.news.extend(news);
                Ok(None)
            }
            Some(Err(Refused::Forgotten)) => Err(Refused::Forgotten),
            ended => {
                self.stream = None;
                clock::sleep(Duration::from_millis(10)).await;
                Ok(ended.and_then(Result::err))
            }
        }
    }

    /// Asks who leads the key's range; of several who believe so, the latest.
    async fn ask(&self) -> Option<ResponseStream> {
        let key = key(self.name);
        let leaders = self.cluster.running().flat_map(|(_, store)| {
            let replicas = store.host.replicas().to_vec().into_iter();
            let leaders = replicas.filter(|replica| replica.leads());
            leaders.map(move |replica| (replica, store.rpc.to_string()))
        });
        let holds = |range: &Descriptor| range.span.contains(key.as_bytes());
        let holders = leaders.filter_map(|(replica, address)| {
            let range = replica.descriptor().filter(|range| holds(range))?;
            Some((range.epoch.bounds, replica.term(), range.id, address))
        });
        let (bounds, _, range, address) = holders.max()?;
        let request = FeedRequest {
            target: Target { range, bounds },
            span: Span::new(key.as_bytes().clone(), format!("{}\0", self.name)).unwrap(),
            after: self.at,
            keys_only: false,
        };
        let client = &self.cluster.client;
        let body = proto::encode(&request);
        let asked = client.stream(&address, Lane::Bulk, method::KV_FEED, body, deadline());
        asked.await.ok()
    }

    /// Loses his connection.
    fn leave(&mut self) {
        self.stream = None;
    }
}

impl Cluster {
    /// Waits until every replica of a range remembers what changes.
    async fn all_remember(&self, range: RangeId) {
        eventually("all replicas to remember", || async {
            let mut replicas = self.running().map(|(_, store)| store.host.replica(range));
            let all = replicas.all(|replica| replica.is_some_and(|replica| replica.shared.feed().is_kept()));
            all.then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn what_was_missed_is_told_after_a_split_and_a_merge() {
    let cluster = Cluster::with_first_range(3).await;
    cluster.write("z", "before").await;
    let mut watcher = Watcher::of(&cluster, "z").await;
    cluster.write("z", "1").await;
    watcher.expect(&["1"]).await;
    cluster.all_remember(FIRST).await;

    watcher.leave();
    cluster.write("z", "2").await;
    cluster.part(FIRST, 1, "m", RIGHT).await;
    cluster.write("z", "3").await;
    watcher.expect(&["2", "3"]).await;

    watcher.leave();
    cluster.write("z", "4").await;
    cluster.write("a", "of somebody else").await;
    cluster.led_step(RIGHT, merge(2)).await;
    cluster.await_one_range().await;
    cluster.write("z", "5").await;
    watcher.expect(&["4", "5"]).await;
    drop(watcher);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_stream_ends_with_the_leadership_and_the_next_leader_goes_on() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::of(&cluster, "a").await;
    cluster.all_remember(FIRST).await;
    for round in 0..3 {
        let leader = cluster.await_leader(FIRST).await;
        let values = [0, 1].map(|value| format!("{round}.{value}"));
        cluster.write("a", &values[0]).await;
        cluster.lead(FIRST, cluster.others(leader)[0]).await;
        cluster.write("a", &values[1]).await;
        watcher.expect(&[&values[0], &values[1]]).await;
    }
    drop(watcher);
    cluster.stop_all().await;
}

/// What changed before it was started, only the others remember.
#[tokio::test]
async fn a_leader_that_was_started_anew_tells_what_the_others_remember() {
    let mut cluster = Cluster::with_first_range(3).await;
    let watcher = Watcher::of(&cluster, "a").await;
    cluster.all_remember(FIRST).await;
    let at = watcher.at;
    drop(watcher);
    cluster.write("a", "1").await;
    let leader = cluster.await_leader(FIRST).await;
    cluster.stop(leader).await;
    cluster.write("a", "2").await;
    cluster.start(leader).await;
    cluster.lead(FIRST, leader).await;
    cluster.write("a", "3").await;
    let mut back = Watcher::since(&cluster, "a", at);
    back.expect(&["1", "2", "3"]).await;
    cluster.write("a", "4").await;
    back.expect(&["4"]).await;
    drop(back);
    cluster.stop_all().await;
}

/// What it has yet to be sent, the leader remembers.
#[tokio::test]
async fn a_replica_that_lags_tells_what_it_alone_remembers() {
    let cluster = Cluster::with_first_range_and(3, Timers::without_elections()).await;
    let watcher = Watcher::of(&cluster, "a").await;
    cluster.all_remember(FIRST).await;
    let at = watcher.at;
    drop(watcher);
    cluster.write("a", "1").await;
    cluster.same_applied(&[1, 2, 3]).await;
    let [leader, other] = [1, 2].map(|store| cluster.store(store).host.replica(FIRST).unwrap());
    for forgetful in [&leader, &other] {
        forgetful.shared.feed().forget();
    }
    cluster.fill(3);
    eventually("the third store is sent nothing more", || async {
        leader.leaves_alone(replica(FIRST, 3)).then_some(())
    })
    .await;
    cluster.write("a", "2").await;
    let mut back = Watcher::since(&cluster, "a", at);
    back.expect(&["1", "2"]).await;
    drop((back, leader, other));
    cluster.stop_all().await;
}

/// Whoever leads next may remember less than what has changed since he last heard something.
#[tokio::test]
async fn all_readers_hear_how_far_they_are_before_their_store_stops() {
    let mut cluster = Cluster::with_first_range(1).await;
    let stream = Watcher::of(&cluster, "x").await.stream.unwrap();
    let WriteOutcome::Created(last) = cluster.write("a", "of somebody else").await else {
        panic!("it was there")
    };
    cluster.stop(1).await;
    let items = stream.filter_map(|item| std::future::ready(item.ok()));
    let items: Vec<_> = items.collect().await;
    let through = items.iter().filter_map(|item| {
        let told: Result<Told, Refused> = proto::decode(item).unwrap();
        Some(told.ok()?.through)
    });
    assert_eq!(through.max(), Some(last));
    cluster.stop_all().await;
}

#[tokio::test]
async fn who_watches_a_leader_that_is_cut_off_is_sent_away_and_misses_nothing() {
    let cluster = Cluster::with_first_range(3).await;
    let mut watcher = Watcher::of(&cluster, "a").await;
    cluster.write("a", "1").await;
    watcher.expect(&["1"]).await;
    cluster.all_remember(FIRST).await;
    let (_, target) = cluster.target(&key("a")).unwrap();
    let lost = cluster.await_leader(FIRST).await;
    cluster.cut_off(lost).await;
    let request = cluster.put(target, "a", "2");
    eventually("a write elsewhere", || async {
        for store in cluster.others(lost) {
            if cluster.try_write(&cluster.address(store), &request).await.is_ok() {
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
async fn who_comes_too_late_is_told_so() {
    let cluster = Cluster::with_first_range(1).await;
    cluster.write("a", "1").await;
    let mut late = Watcher::since(&cluster, "a", Some(Revision(1)));
    assert_eq!(late.next().await, Err(Refused::Forgotten));
    drop(late);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_watched_range_sleeps_and_tells_in_its_sleep() {
    let cluster = Cluster::drowsy(3).await;
    let mut watcher = Watcher::of(&cluster, "a").await;
    cluster.all_asleep(&[1, 2, 3]).await;
    let beds = || [1, 2, 3].map(|store| cluster.store(store).host.replica(FIRST).unwrap().bed());
    let before = beds();
    // A sign of life, for which a majority is asked: the lease has long ended.
    let sign = clock::timeout(PATIENCE, watcher.hear()).await;
    assert_eq!(sign.expect("a sign of life"), Ok(None));
    cluster.write("a", "1").await;
    watcher.expect(&["1"]).await;
    assert!(before.iter().all(Option::is_some));
    assert_eq!(beds(), before, "nobody woke");
    drop(watcher);
    cluster.stop_all().await;
}
