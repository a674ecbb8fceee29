use futures::FutureExt;
use holdfast_common::proto::feed::News;
use holdfast_common::proto::kv::Target;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Epoch};

use super::*;

/// An entry that deletes these keys, all at its last revision.
fn entry(before: u64, after: u64, keys: &[&'static str]) -> Changed {
    let change = |key: &&'static str| Change {
        key: Key::new(*key).unwrap(),
        revision: Revision(after),
        news: News::Deleted,
    };
    Changed {
        before: Revision(before),
        after: Revision(after),
        changes: keys.iter().map(change).collect(),
    }
}

fn request(start: &'static str, end: &'static str) -> FeedRequest {
    FeedRequest {
        target: Target {
            range: RangeId(1),
            bounds: 1,
        },
        span: Span::new(start, end).unwrap(),
        after: None,
        keys_only: false,
    }
}

/// Feeds that have room.
fn feeds() -> Feeds {
    Feeds::new(64 << 20)
}

fn later(now: Instant, seconds: u64) -> Instant {
    now + Duration::from_secs(seconds)
}

/// A feed that is kept, and has begun behind a revision.
fn begun(feeds: &Feeds, last: u64) -> Feed {
    let feed = Feed::default();
    assert!(feed.keep(feeds, clock::now() + WANTED));
    assert_eq!(feed.begin(|| Revision(last)), Some(Revision(last)));
    feed
}

/// What somebody is told who comes now, and was told everything up to a revision: the revisions of the changes.
fn told(feed: &Feed, request: &FeedRequest, after: u64) -> Result<Vec<u64>, NoMore> {
    let (reader, _) = feed.enter(&request.span);
    let found = feed.read(reader, Revision(after), request);
    feed.leave(reader);
    let changes = found?.0.told.changes;
    Ok(changes.iter().map(|change| change.revision.0).collect())
}

#[test]
fn an_entry_that_nobody_noticed_is_a_gap_and_one_that_is_noticed_late_is_none() {
    let (feeds, all) = (feeds(), request("", ""));
    let feed = begun(&feeds, 5);
    feed.append(entry(5, 7, &["a"]));
    feed.append(entry(9, 11, &["a"]));
    assert_eq!(told(&feed, &all, 7), Err(NoMore::Forgotten));
    assert_eq!(told(&feed, &all, 9), Ok(vec![11]));

    // Its reader came when readers saw the entry, and it was not in the feed.
    let feed = begun(&feeds, 7);
    feed.append(entry(5, 7, &["a"]));
    feed.append(entry(7, 9, &["b"]));
    assert_eq!(told(&feed, &all, 7), Ok(vec![9]));
    assert_eq!(told(&feed, &all, 5), Ok(vec![7, 9]));
}

#[test]
fn nothing_is_remembered_before_somebody_wants_it_nor_long_after() {
    let (feeds, now) = (feeds(), clock::now());
    let feed = Feed::default();
    feed.append(entry(1, 3, &["a"]));
    assert!(feed.tend(now).is_none() && !feed.has_begun());

    feed.keep(&feeds, later(now, 60));
    feed.append(entry(3, 5, &["a"]));
    assert_eq!(feed.tend(later(now, 20)), Some(Duration::from_secs(40)));
    let (reader, _) = feed.enter(&Span::everything());
    assert_eq!(feed.tend(later(now, 90)), Some(WANTED), "somebody reads");
    assert!(feeds.bytes() > 0);
    feed.leave(reader);
    assert_eq!(feed.tend(later(now, 90) + 2 * WANTED), None);
    assert_eq!((feed.has_begun(), feeds.bytes()), (false, 0));
}

/// Others would have less room until the next change.
#[test]
fn what_is_forgotten_takes_no_memory() {
    let feeds = feeds();
    let feed = begun(&feeds, 1);
    feed.append(entry(1, 3, &["a"]));
    assert!(feeds.bytes() > 0);
    feed.forget();
    assert_eq!((feed.has_begun(), feeds.bytes()), (false, 0));
}

#[test]
fn who_watches_what_hardly_changes_comes_along_however_little_is_remembered() {
    let feeds = Feeds::new(0);
    let feed = begun(&feeds, 1);
    let (cold, hot) = (request("x", ""), request("a", "b"));
    let readers = [&cold, &hot].map(|request| feed.enter(&request.span).0);
    for (reader, request) in readers.into_iter().zip([&cold, &hot]) {
        let (found, _) = feed.read(reader, Revision(1), request).unwrap();
        assert!(found.is_all && found.told.changes.is_empty());
    }
    for revision in 1..100 {
        feed.append(entry(revision, revision + 1, &["a"]));
    }
    let (found, _) = feed.read(readers[0], Revision(1), &cold).unwrap();
    assert_eq!((found.told.changes.len(), found.told.through), (0, Revision(100)));
    assert_eq!(feed.read(readers[1], Revision(1), &hot), Err(NoMore::Forgotten));
}

#[test]
fn where_there_is_room_for_little_all_readers_soon_hear_how_far_the_range_has_come() {
    let feeds = Feeds::new(64 << 10);
    let feed = begun(&feeds, 1);
    let (_, news) = feed.enter(&Span::new("x", "").unwrap());
    for revision in 1..500 {
        feed.append(entry(revision, revision + 1, &["a"]));
    }
    assert!(news.notified().now_or_never().is_some());
}

#[test]
fn nobody_gets_past_a_split_in_the_range_that_was_split() {
    let (feeds, last) = (feeds(), request("x", ""));
    let feed = begun(&feeds, 1);
    let (reader, news) = feed.enter(&last.span);
    feed.read(reader, Revision(1), &last).unwrap();
    feed.append(entry(1, 3, &["a"]));
    drop(feed.cut(b"m"));
    feed.append(entry(3, 9, &["a"]));
    let read = feed.read(reader, Revision(1), &last);
    assert_eq!(read, Err(NoMore::Dismissed), "nothing is forgotten");
    assert_eq!(feed.reached(reader, Revision(1)), Revision(3));
    assert!(news.notified().now_or_never().is_some(), "he is to ask elsewhere");
}

fn source(start: &'static str, last: u64) -> RangeState {
    let descriptor = Descriptor {
        id: RangeId(2),
        span: Span::new(start, "").unwrap(),
        epoch: Epoch::default(),
        replicas: Vec::new(),
    };
    RangeState {
        last_revision: Revision(last),
        ..RangeState::empty(descriptor, ReplicaId(21), StoreId(1))
    }
}

#[test]
fn changes_go_where_their_keys_go() {
    let (feeds, all) = (feeds(), request("", ""));
    let left = begun(&feeds, 1);
    left.append(entry(1, 3, &["a", "z"]));
    let right = Feed::default();
    right.resume(left.cut(b"m").unwrap(), Revision(3));
    left.append(entry(3, 9, &["b"]));
    right.append(entry(3, 5, &["y"]));
    assert_eq!(told(&left, &all, 1), Ok(vec![3, 9]));
    assert_eq!(told(&right, &all, 1), Ok(vec![3, 5]));

    left.join(Revision(9), &source("m", 5), right.take());
    assert!(!right.has_begun());
    left.append(entry(9, 11, &["z"]));
    assert_eq!(told(&left, &all, 1), Ok(vec![3, 3, 5, 9, 11]));
    assert_eq!(told(&left, &request("m", ""), 3), Ok(vec![5, 11]));
}

#[test]
fn a_range_that_takes_over_a_watched_one_is_watched_and_the_other_way_round() {
    let feeds = feeds();
    let (watched, unwatched) = (begun(&feeds, 5), Feed::default());
    unwatched.join(Revision(9), &source("m", 5), watched.take());
    unwatched.append(entry(9, 11, &["a", "z"]));
    assert_eq!(told(&unwatched, &request("m", ""), 5), Ok(vec![11]));
    assert_eq!(told(&unwatched, &request("a", "m"), 8), Err(NoMore::Forgotten));

    let watched = begun(&feeds, 5);
    watched.join(Revision(5), &source("m", 9), None);
    assert_eq!(told(&watched, &request("a", "m"), 5), Ok(vec![]));
    assert_eq!(told(&watched, &request("m", ""), 8), Err(NoMore::Forgotten));
}
