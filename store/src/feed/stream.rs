//! Watch stream: sends changes to one watcher for as long as this replica leads the range and the
//! range contains the watched span.
//!
//! Watchers have no queue of their own. When notified, the stream reads from the shared change
//! buffer and sends what its flow-control window allows. A slow watcher uses no extra memory, but
//! its unread events may be evicted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::feed::{
    FeedBatch, FeedError, FeedRequest, KEEPALIVE_INTERVAL, MAX_FEED_LOCKS,
};
use holdfast_common::proto::kv;
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::{Closed, Reply, StreamReply, TrySendError};
use holdfast_common::types::revision::Revision;
use tokio::sync::Notify;

use super::catch_up::{CatchUpResult, fetch_from_peers};
use crate::fsm::change_feed::{ChangeFeed, FeedReadError, HistoryPage, RETENTION};
use crate::metrics::{self, WakeCause};
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;
use crate::replica::write::stopping_error;

/// Timeout for confirming leadership with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of read-blocking locks examined per keepalive.
const MAX_LOCKS_SCANNED: usize = 4_096;

/// The reason why a stream ended.
enum StreamEnd {
    /// The watcher disconnected.
    Disconnected,
    /// The watcher must resubscribe: here, on another store, or with a different request.
    Rejected(FeedError),
}

impl From<Closed> for StreamEnd {
    fn from(_: Closed) -> Self {
        Self::Disconnected
    }
}

impl From<kv::Error> for StreamEnd {
    fn from(error: kv::Error) -> Self {
        Self::Rejected(error.into())
    }
}

/// Serves a watch request by spawning its stream.
pub(crate) fn serve(replica: Arc<Replica>, request: FeedRequest, reply: Reply) {
    let ctx = replica.ctx.clone();
    let mut stream = reply.into_stream();
    ctx.feeds.spawn_stream(async move {
        let result = run_stream(&replica, &request, &mut stream).await;
        drop(replica);
        if let Err(StreamEnd::Rejected(rejection)) = result {
            // If the send window is full, the truncated stream has to signal the error.
            let rejection = proto::encode(&Err::<FeedBatch, _>(rejection));
            if stream.try_send(rejection).is_ok() {
                stream.finish();
            }
        }
    });
}

async fn run_stream(
    replica: &Replica,
    request: &FeedRequest,
    stream: &mut StreamReply,
) -> Result<(), StreamEnd> {
    replica.admit_span(request.target, &request.span)?;
    if !replica.is_leader() {
        return Err(replica.redirect().into());
    }
    let subscription = Subscription::new(replica, request);
    // Check again: a split applied just before the subscription did not invalidate it. The watcher
    // would be reported as caught up while missing the changes in the other half.
    replica.admit_span(request.target, &request.span)?;
    let mut sender = FeedSender {
        subscription,
        sent_through: request.after.unwrap_or_default(),
        progress_epoch: 0,
    };
    let result = tokio::select! {
        biased;
        () = replica.stopped() => Err(stopping_error().into()),
        () = replica.ctx.feeds.stopped() => Err(stopping_error().into()),
        result = sender.run(stream) => result,
    };
    sender.send_final_progress(stream);
    result
}

/// Verifies leadership as a linearizable read does: by lease, or else with a quorum.
async fn ensure_leader(replica: &Replica) -> Result<(), kv::Error> {
    match replica.lease() {
        LeaseState::Valid => Ok(()),
        LeaseState::Expired => confirm(replica).await,
        LeaseState::NotLeader => Err(replica.not_leader()),
    }
}

/// Confirms leadership with a quorum and waits until all previously committed entries are applied
/// (ReadIndex).
async fn confirm(replica: &Replica) -> Result<(), kv::Error> {
    let confirmed = clock::timeout(CONFIRM_TIMEOUT, replica.read_index()).await;
    confirmed.unwrap_or_else(|_| {
        // A hibernated leader may not have noticed that it lost its followers.
        replica.wake(WakeCause::StalledRequest);
        Err(kv::Error::NotReady(
            "the range's leader timed out waiting for a quorum".to_owned(),
        ))
    })
}

/// A watcher's registration with a replica's feed, removed on drop.
struct Subscription<'a> {
    replica: &'a Replica,
    request: &'a FeedRequest,
    watcher_id: u64,
    notify: Arc<Notify>,
}

impl<'a> Subscription<'a> {
    /// Registers the watcher and enables the feed on this and the other replicas.
    fn new(replica: &'a Replica, request: &'a FeedRequest) -> Self {
        let (feed, feeds) = (replica.shared.feed(), &replica.ctx.feeds);
        if feed.enable(feeds, clock::now() + RETENTION) {
            feeds.announce(replica.range);
        }
        let (watcher_id, notify) = feed.add_watcher(&request.span);
        Self {
            replica,
            request,
            watcher_id,
            notify,
        }
    }

    fn feed(&self) -> &ChangeFeed {
        self.replica.shared.feed()
    }

    /// Starts the feed's history if necessary, and returns the revision that it has reached.
    async fn start_history(&self) -> Result<Revision, kv::Error> {
        if !self.feed().has_history() {
            confirm(self.replica).await?;
        }
        let last_revision = || self.replica.shared.read().last_revision;
        let through = self
            .feed()
            .start_history(last_revision)
            .ok_or_else(stopping_error)?;
        self.feed().track_span(&self.request.span);
        Ok(through)
    }

    /// Returns the transactions that hold read-blocking locks in the watched span and already did
    /// at `through`. If one was abandoned, its remaining changes are never delivered unless its
    /// locks are resolved.
    fn blocking_locks(&self, through: Revision) -> Vec<LockInfo> {
        let state = self.replica.shared.read();
        let is_locked = state.has_locks && state.last_revision <= through;
        let locks = is_locked.then(|| state.locks.clone());
        drop(state);
        let mut oldest = BTreeMap::new();
        let blocking = locks
            .iter()
            .flat_map(|locks| locks.blocking_reads(&self.request.span));
        for (key, lock) in blocking.take(MAX_LOCKS_SCANNED) {
            oldest.entry(lock.txn).or_insert((key, lock));
            if oldest.len() > MAX_FEED_LOCKS {
                oldest.pop_last();
            }
        }
        let holders = oldest.into_values().map(|(key, lock)| *lock.holder(key));
        holders.collect()
    }

    /// Waits for a notification. Returns false if `deadline` passes first.
    async fn wait(&self, stream: &StreamReply, deadline: Instant) -> Result<bool, Closed> {
        tokio::select! {
            biased;
            () = stream.closed() => Err(Closed),
            () = clock::sleep_until(deadline) => Ok(false),
            () = self.notify.notified() => Ok(true),
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.feed().remove_watcher(self.watcher_id);
    }
}

/// The send state of one watch stream.
struct FeedSender<'a> {
    subscription: Subscription<'a>,
    /// All changes up to this revision have been sent.
    sent_through: Revision,
    /// The feed's progress epoch at the last send.
    progress_epoch: u64,
}

impl FeedSender<'_> {
    /// Sends changes as they arrive, and periodic keepalives that confirm this replica's
    /// leadership.
    async fn run(&mut self, stream: &mut StreamReply) -> Result<(), StreamEnd> {
        let through = self.subscription.start_history().await?;
        self.sent_through = self.subscription.request.after.unwrap_or(through);
        loop {
            ensure_leader(self.subscription.replica).await?;
            self.send_changes(stream, true).await?;
            let due = clock::now() + KEEPALIVE_INTERVAL;
            while self.subscription.wait(stream, due).await? {
                self.send_changes(stream, false).await?;
            }
        }
    }

    /// Sends a last progress notification if the watched span has not changed recently. The replica
    /// that serves the watcher next may have a shorter history.
    fn send_final_progress(&self, stream: &mut StreamReply) {
        let through = self
            .subscription
            .feed()
            .watcher_revision(self.subscription.watcher_id, self.sent_through);
        if through > self.sent_through {
            let item = FeedBatch {
                changes: Vec::new(),
                through,
                locks: Vec::new(),
            };
            // Best effort: the watcher may have disconnected, or its window may be full.
            let _ = stream.try_send(proto::encode(&Ok::<_, FeedError>(item)));
        }
    }

    /// Sends all unsent changes. With `force`, sends an item even if there are none.
    async fn send_changes(
        &mut self,
        stream: &mut StreamReply,
        mut force: bool,
    ) -> Result<(), StreamEnd> {
        let (replica, request) = (self.subscription.replica, self.subscription.request);
        loop {
            stream.ready().await?;
            let page = self.subscription.feed().read(
                self.subscription.watcher_id,
                self.sent_through,
                request,
            );
            // Check after the read: if keys have moved to another range, their changes may have
            // moved too.
            replica.admit_span(request.target, &request.span)?;
            if !replica.is_leader() {
                return Err(replica.not_leader().into());
            }
            let (HistoryPage { mut item, is_last }, progress_epoch) = match page {
                Ok(page) => page,
                Err(FeedReadError::Compacted) => {
                    // Send the page even if it is empty, so that the watcher advances past it.
                    force = true;
                    (self.catch_up().await?, self.progress_epoch)
                }
                Err(FeedReadError::Invalidated) => return Err(bounds_changed().into()),
            };
            let (changes, through) = (item.changes.len(), item.through);
            if force && is_last {
                item.locks = self.subscription.blocking_locks(through);
            }
            if changes > 0 || progress_epoch != self.progress_epoch || force {
                match stream.try_send(proto::encode(&Ok::<_, FeedError>(item))) {
                    Ok(()) => metrics::record_feed_events(changes),
                    // Other streams on this connection used up the window.
                    Err(TrySendError::Full(_)) => continue,
                    Err(TrySendError::Closed(closed)) => return Err(closed.into()),
                }
                (self.sent_through, self.progress_epoch, force) = (through, progress_epoch, false);
            }
            if changes == 0 && is_last {
                return Ok(());
            }
        }
    }

    /// Fetches the watcher's next changes from another replica, since they are not buffered here.
    async fn catch_up(&self) -> Result<HistoryPage, StreamEnd> {
        let subscription = &self.subscription;
        let after = subscription
            .feed()
            .watcher_revision(subscription.watcher_id, self.sent_through);
        match fetch_from_peers(subscription.replica, subscription.request, after).await {
            CatchUpResult::Changes(item) => Ok(HistoryPage {
                item,
                is_last: false,
            }),
            CatchUpResult::RetryLater => Err(catch_up_pending().into()),
            CatchUpResult::Compacted => {
                metrics::record_watch_compacted();
                Err(StreamEnd::Rejected(FeedError::Compacted))
            }
        }
    }
}

fn bounds_changed() -> kv::Error {
    kv::Error::NotReady("the range has just split or merged".to_owned())
}

fn catch_up_pending() -> kv::Error {
    kv::Error::NotReady(
        "waiting for the range's other replicas to supply the missed changes".to_owned(),
    )
}
