use futures::FutureExt;
use holdfast_common::proto::feed::ChangeKind;
use holdfast_common::proto::kv::TargetRange;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::range::{Descriptor, Epoch};

use super::*;

/// Returns an entry that deletes these keys, all at its last revision.
fn entry(before: u64, after: u64, keys: &[&'static str]) -> EntryChanges {
    let change = |key: &&'static str| Change {
        key: Key::new(*key).unwrap(),
        revision: Revision(after),
        kind: ChangeKind::Deleted,
    };
    EntryChanges {
        before: Revision(before),
        after: Revision(after),
        changes: keys.iter().map(change).collect(),
    }
}

fn request(start: &'static str, end: &'static str) -> FeedRequest {
    FeedRequest {
        target: TargetRange {
            range: RangeId(1),
            bounds: 1,
        },
        span: Span::new(start, end).unwrap(),
        after: None,
        keys_only: false,
    }
}

/// Returns a feed manager with ample memory.
fn feeds() -> FeedManager {
    FeedManager::new(64 << 20)
}

fn later(now: Instant, seconds: u64) -> Instant {
    now + Duration::from_secs(seconds)
}

/// Returns an enabled feed whose history starts after revision `last`.
fn started_feed(feeds: &FeedManager, last: u64) -> ChangeFeed {
    let feed = ChangeFeed::default();
    assert!(feed.enable(feeds, clock::now() + RETENTION));
    assert_eq!(feed.start_history(|| Revision(last)), Some(Revision(last)));
    feed
}

/// Returns the revisions of the changes that a new watcher resuming after `after` receives.
fn revisions_after(
    feed: &ChangeFeed,
    request: &FeedRequest,
    after: u64,
) -> Result<Vec<u64>, FeedReadError> {
    let (watcher, _) = feed.add_watcher(&request.span);
    let page = feed.read(watcher, Revision(after), request);
    feed.remove_watcher(watcher);
    let changes = page?.0.item.changes;
    Ok(changes.iter().map(|change| change.revision.0).collect())
}

#[test]
fn missed_entry_is_a_gap_but_a_late_append_is_not() {
    let (feeds, all) = (feeds(), request("", ""));
    let feed = started_feed(&feeds, 5);
    feed.append(entry(5, 7, &["a"]));
    feed.append(entry(9, 11, &["a"]));
    assert_eq!(
        revisions_after(&feed, &all, 7),
        Err(FeedReadError::Compacted)
    );
    assert_eq!(revisions_after(&feed, &all, 9), Ok(vec![11]));

    // The watcher subscribed when the entry was visible to readers but not yet in the feed.
    let feed = started_feed(&feeds, 7);
    feed.append(entry(5, 7, &["a"]));
    feed.append(entry(7, 9, &["b"]));
    assert_eq!(revisions_after(&feed, &all, 7), Ok(vec![9]));
    assert_eq!(revisions_after(&feed, &all, 5), Ok(vec![7, 9]));
}

#[test]
fn changes_are_buffered_only_while_enabled() {
    let (feeds, now) = (feeds(), clock::now());
    let feed = ChangeFeed::default();
    feed.append(entry(1, 3, &["a"]));
    assert!(feed.maintain(now).is_none() && !feed.has_history());

    feed.enable(&feeds, later(now, 60));
    feed.append(entry(3, 5, &["a"]));
    assert_eq!(feed.maintain(later(now, 20)), Some(Duration::from_secs(40)));
    let (watcher, _) = feed.add_watcher(&Span::everything());
    assert_eq!(
        feed.maintain(later(now, 90)),
        Some(RETENTION),
        "a watcher extends the retention"
    );
    assert!(feeds.bytes() > 0);
    feed.remove_watcher(watcher);
    assert_eq!(feed.maintain(later(now, 90) + 2 * RETENTION), None);
    assert_eq!((feed.has_history(), feeds.bytes()), (false, 0));
}

/// Otherwise other feeds would have less memory until the next change.
#[test]
fn reset_releases_memory() {
    let feeds = feeds();
    let feed = started_feed(&feeds, 1);
    feed.append(entry(1, 3, &["a"]));
    assert!(feeds.bytes() > 0);
    feed.reset();
    assert_eq!((feed.has_history(), feeds.bytes()), (false, 0));
}

#[test]
fn watcher_of_cold_keys_advances_despite_eviction() {
    let feeds = FeedManager::new(0);
    let feed = started_feed(&feeds, 1);
    let (cold, hot) = (request("x", ""), request("a", "b"));
    let watchers = [&cold, &hot].map(|request| feed.add_watcher(&request.span).0);
    for (watcher, request) in watchers.into_iter().zip([&cold, &hot]) {
        let (page, _) = feed.read(watcher, Revision(1), request).unwrap();
        assert!(page.is_last && page.item.changes.is_empty());
    }
    for revision in 1..100 {
        feed.append(entry(revision, revision + 1, &["a"]));
    }
    let (page, _) = feed.read(watchers[0], Revision(1), &cold).unwrap();
    assert_eq!(
        (page.item.changes.len(), page.item.through),
        (0, Revision(100))
    );
    assert_eq!(
        feed.read(watchers[1], Revision(1), &hot),
        Err(FeedReadError::Compacted)
    );
}

#[test]
fn small_buffer_sends_progress_notifications_sooner() {
    let feeds = FeedManager::new(64 << 10);
    let feed = started_feed(&feeds, 1);
    let (_, notify) = feed.add_watcher(&Span::new("x", "").unwrap());
    for revision in 1..500 {
        feed.append(entry(revision, revision + 1, &["a"]));
    }
    assert!(notify.notified().now_or_never().is_some());
}

#[test]
fn split_invalidates_watchers() {
    let (feeds, tail) = (feeds(), request("x", ""));
    let feed = started_feed(&feeds, 1);
    let (watcher, notify) = feed.add_watcher(&tail.span);
    feed.read(watcher, Revision(1), &tail).unwrap();
    feed.append(entry(1, 3, &["a"]));
    drop(feed.split_off(b"m"));
    feed.append(entry(3, 9, &["a"]));
    let read = feed.read(watcher, Revision(1), &tail);
    assert_eq!(
        read,
        Err(FeedReadError::Invalidated),
        "invalidated, not compacted"
    );
    assert_eq!(feed.watcher_revision(watcher, Revision(1)), Revision(3));
    assert!(
        notify.notified().now_or_never().is_some(),
        "the watcher is woken to resubscribe"
    );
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
fn changes_follow_their_keys_through_split_and_merge() {
    let (feeds, all) = (feeds(), request("", ""));
    let left = started_feed(&feeds, 1);
    left.append(entry(1, 3, &["a", "z"]));
    let right = ChangeFeed::default();
    right.resume(left.split_off(b"m").unwrap(), Revision(3));
    left.append(entry(3, 9, &["b"]));
    right.append(entry(3, 5, &["y"]));
    assert_eq!(revisions_after(&left, &all, 1), Ok(vec![3, 9]));
    assert_eq!(revisions_after(&right, &all, 1), Ok(vec![3, 5]));

    left.merge(Revision(9), &source("m", 5), right.take());
    assert!(!right.has_history());
    left.append(entry(9, 11, &["z"]));
    assert_eq!(revisions_after(&left, &all, 1), Ok(vec![3, 3, 5, 9, 11]));
    assert_eq!(
        revisions_after(&left, &request("m", ""), 3),
        Ok(vec![5, 11])
    );
}

#[test]
fn merged_range_is_watched_if_either_part_was() {
    let feeds = feeds();
    let (watched, unwatched) = (started_feed(&feeds, 5), ChangeFeed::default());
    unwatched.merge(Revision(9), &source("m", 5), watched.take());
    unwatched.append(entry(9, 11, &["a", "z"]));
    assert_eq!(
        revisions_after(&unwatched, &request("m", ""), 5),
        Ok(vec![11])
    );
    assert_eq!(
        revisions_after(&unwatched, &request("a", "m"), 8),
        Err(FeedReadError::Compacted)
    );

    let watched = started_feed(&feeds, 5);
    watched.merge(Revision(5), &source("m", 9), None);
    assert_eq!(revisions_after(&watched, &request("a", "m"), 5), Ok(vec![]));
    assert_eq!(
        revisions_after(&watched, &request("m", ""), 8),
        Err(FeedReadError::Compacted)
    );
}
