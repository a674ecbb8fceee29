//! Range subscribers: one task per range of a watch, which streams that range's changes across
//! leader changes and splits.
//!
//! A subscriber opens a stream to the range's leader and forwards its batches. If the stream ends
//! or times out, the subscriber resumes from its last position at the current leader. It is routed
//! like any other operation ([`RequestSender`]), but has no deadline once the watch has started.
//! After a split, it spawns another subscriber for the keys that its range no longer holds.
//!
//! A subscriber buffers almost nothing for a slow client. When changes arrive, it drops the stream
//! and reopens it once it has a [send permit](super::backpressure), and the range retains the
//! changes in the meantime. While there are no changes it keeps reading, because under heavy writes
//! to other keys the range soon evicts the history after the last revision received.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::feed::{FeedBatch, FeedError};
use holdfast_common::rpc::ResponseStream;
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Error;
use super::backpressure::{SendLimiter, SendPermit};
use super::blocking_locks::BlockingLocks;
use super::subscription::RangeSubscription;
use crate::dispatch::retry::AttemptFailure;
use crate::dispatch::sender::{Operation, RequestSender, RetryState, transport_failure};
use crate::routing::directory::{Destination, remaining_span};
use crate::txn;

/// Maximum wait for a stream permit. After a merge, the old subscribers release theirs shortly.
const STREAM_PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout used in place of no deadline.
const NO_DEADLINE: Duration = Duration::from_secs(3600);

/// A batch of changes in a span, with the permit to send it to the client.
pub(super) type RangeBatch = (Span, FeedBatch, SendPermit);

/// Notification that a range is streaming the changes in a span after a revision.
pub(super) type RangeReady = (Span, Revision);

/// Reason why a subscriber stops.
#[derive(Debug)]
pub(super) enum SubscriberExit {
    /// Ranges have merged, so there are more subscribers than ranges.
    Merged,
    /// The watch cannot continue.
    Failed(Error),
}

/// Startup handle of a watch. All ranges are streaming once every subscriber has dropped its clone.
#[derive(Clone, Debug)]
pub(super) struct WatchStartup {
    /// Channel on which a subscriber reports that its range is streaming.
    pub ready_tx: mpsc::Sender<Result<RangeReady, SubscriberExit>>,
    /// Deadline for that report.
    pub deadline: Instant,
}

/// State shared by the subscribers of one watch.
pub(super) struct SubscriberContext {
    /// Routes the stream requests.
    pub sender: Arc<RequestSender>,
    /// The whole span of the watch.
    pub watched: Span,
    /// Maximum time without a message from a store.
    pub stream_timeout: Duration,
    /// Channel for all received batches. The subscribers stop when it is closed.
    pub batch_tx: mpsc::Sender<Result<RangeBatch, SubscriberExit>>,
    /// Decides which subscriber may send next.
    pub limiter: SendLimiter,
    /// Limit on additional subscribers of this watch.
    pub subscriber_permits: Arc<Semaphore>,
    /// Limit on range streams, shared by all watches.
    pub stream_permits: Budget,
}

/// Task that streams the changes of one range for a watch.
pub(super) struct RangeSubscriber {
    /// State shared with the watch's other subscribers.
    pub shared: Arc<SubscriberContext>,
    /// This subscriber's span and its progress.
    pub subscription: RangeSubscription,
    /// Transactions that hold locks in the span.
    pub blocking_locks: BlockingLocks,
    /// Set until the range is streaming.
    pub startup: Option<WatchStartup>,
    /// Per-watch and router-wide permits. `None` for the first subscriber, whose permit the watch
    /// holds.
    pub _permits: Option<(OwnedSemaphorePermit, Reservation)>,
}

impl RangeSubscriber {
    /// Spawns the subscriber on the current runtime.
    pub(super) fn spawn(mut self) {
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let exit = tokio::select! {
                biased;
                () = shared.batch_tx.closed() => return,
                exit = self.run() => exit,
            };
            // The receiver may have been dropped.
            let _ = match &self.startup {
                Some(startup) => startup.ready_tx.send(Err(exit)).await.is_ok(),
                None => shared.batch_tx.send(Err(exit)).await.is_ok(),
            };
        });
    }

    /// Streams changes, with retries, and returns the reason for stopping.
    async fn run(&mut self) -> SubscriberExit {
        let (mut retry_state, mut permit) = (self.initial_retry_state(), None);
        loop {
            let destination = self
                .shared
                .sender
                .select_destination(&self.subscription, &retry_state);
            let outcome = match &destination {
                Ok(destination) => {
                    if let Err(outcome) = self.fit_to_range(&destination.route.span).await {
                        return outcome;
                    }
                    self.forward_stream(destination, permit.take(), &mut retry_state)
                        .await
                }
                Err(error) => Err((*error).into()),
            };
            let failure = match outcome {
                Ok(next) => {
                    permit = next;
                    continue;
                }
                Err(failure) => {
                    // Release the permit to other subscribers while this one reconnects.
                    permit = None;
                    failure
                }
            };
            let (sender, deadline, last_destination) =
                (&self.shared.sender, self.deadline(), destination.ok());
            let next = sender.on_failure(
                &self.subscription,
                last_destination.as_ref(),
                failure,
                &mut retry_state,
                deadline,
            );
            match next {
                Ok((backoff, action)) => {
                    sender
                        .prepare_retry(&mut self.subscription, backoff, action, deadline)
                        .await
                }
                Err(error) => return SubscriberExit::Failed(error.into()),
            }
        }
    }

    /// Narrows the subscription to the watched keys in `range` and spawns a subscriber for the
    /// rest. Fails if the range holds watched keys outside the subscription, or if no subscriber
    /// can be spawned.
    async fn fit_to_range(&mut self, range: &Span) -> Result<(), SubscriberExit> {
        let Some(in_range) = self.shared.watched.intersection(range) else {
            return Ok(());
        };
        if !self.subscription.span().covers(&in_range) {
            return Err(SubscriberExit::Merged);
        }
        if let Some(remaining) = remaining_span(self.subscription.span(), &in_range, false) {
            let permits = self
                .shared
                .acquire_permits()
                .await
                .map_err(SubscriberExit::Failed)?;
            let other = Self {
                shared: self.shared.clone(),
                subscription: self.subscription.split(in_range, remaining),
                blocking_locks: BlockingLocks::default(),
                startup: self.startup.clone(),
                _permits: Some(permits),
            };
            other.spawn();
        }
        Ok(())
    }

    /// Opens a stream and forwards its batches. Returns `Ok` if a new stream must be opened, either
    /// after a catch-up batch for a lagging part or because a slow client is ready again.
    async fn forward_stream(
        &mut self,
        destination: &Destination,
        mut permit: Option<SendPermit>,
        retry_state: &mut RetryState,
    ) -> Result<Option<SendPermit>, AttemptFailure> {
        let (shared, deadline) = (self.shared.clone(), self.deadline());
        let opened =
            shared
                .sender
                .open_stream(&mut self.subscription, destination, retry_state, deadline);
        let (mut items, mut item_deadline) = opened.await?;
        // True if the previous batch did not get a permit in time.
        let mut is_behind = false;
        loop {
            let (batch, bytes) = self
                .next_item(&mut items, destination, item_deadline)
                .await?;
            for holder in self.blocking_locks.update(&batch.locks, clock::now()) {
                txn::resolve_lock_now(&shared.sender, holder);
            }
            self.report_ready(batch.through).await;
            *retry_state = self.initial_retry_state();
            if self.subscription.is_new() {
                // A new watch skips earlier changes, and the range's position was just reported.
                self.subscription.on_batch(batch);
                item_deadline = clock::now() + shared.stream_timeout;
                continue;
            }
            let has_changes = !batch.changes.is_empty();
            let reused = permit
                .take()
                .and_then(|permit| shared.limiter.grow(permit, bytes));
            let permit = match reused {
                Some(permit) => Some(permit),
                None if is_behind && !has_changes => shared.limiter.try_acquire(),
                None => shared.limiter.acquire_with_timeout(bytes).await,
            };
            is_behind = permit.is_none();
            if is_behind && has_changes {
                drop((items, batch));
                return Ok(shared.limiter.acquire(bytes).await);
            }
            let (span, batch, should_continue) = self.subscription.on_batch(batch);
            // A batch without a permit has no changes, and a later batch will report the range's
            // progress too.
            if let Some(permit) = permit {
                // The receiver may have been dropped.
                let _ = shared.batch_tx.send(Ok((span, batch, permit))).await;
            }
            if !should_continue {
                return Ok(None);
            }
            item_deadline = clock::now() + shared.stream_timeout;
        }
    }

    /// Receives and validates the next batch. Returns it with its encoded size in bytes.
    async fn next_item(
        &self,
        items: &mut ResponseStream,
        destination: &Destination,
        item_deadline: Instant,
    ) -> Result<(FeedBatch, usize), AttemptFailure> {
        let item = match clock::timeout_at(item_deadline, items.next()).await {
            Ok(Some(Ok(item))) => item,
            Ok(Some(Err(error))) => return Err(transport_failure(destination, &error)),
            // A store always sends a reason before it ends a stream.
            Ok(None) => return Err(AttemptFailure::ConnectionLost),
            Err(_) => return Err(AttemptFailure::ResponseTimeout),
        };
        match proto::decode::<Result<FeedBatch, FeedError>>(&item) {
            Ok(Ok(batch)) if self.subscription.is_valid_response(&batch) => Ok((batch, item.len())),
            Ok(Err(FeedError::Range(error))) => {
                Err(self.shared.sender.on_rejection(destination, &error))
            }
            Ok(Err(FeedError::Compacted)) => Err(AttemptFailure::Compacted),
            Ok(Ok(_)) | Err(_) => {
                tracing::error!(store = %destination.store, "invalid change feed batch from store");
                Err(AttemptFailure::InvalidResponse)
            }
        }
    }

    /// Reports, once, that the range is streaming the changes after `through`.
    async fn report_ready(&mut self, through: Revision) {
        if let Some(startup) = self.startup.take() {
            let span = self.subscription.span().clone();
            // The receiver is dropped if another range has failed.
            let _ = startup.ready_tx.send(Ok((span, through))).await;
        }
    }

    fn deadline(&self) -> Instant {
        let startup = self.startup.as_ref();
        startup.map_or_else(|| clock::now() + NO_DEADLINE, |startup| startup.deadline)
    }

    /// Returns an empty retry state, used at the start and after each received batch.
    fn initial_retry_state(&self) -> RetryState {
        match self.startup {
            Some(_) => RetryState::default(),
            None => RetryState::background(),
        }
    }
}

impl SubscriberContext {
    /// Acquires the permits for one more subscriber.
    async fn acquire_permits(&self) -> Result<(OwnedSemaphorePermit, Reservation), Error> {
        let subscriber_permits = self.subscriber_permits.clone().try_acquire_owned();
        let subscriber_permit = subscriber_permits.map_err(|_| Error::TooManyRanges)?;
        match clock::timeout(
            STREAM_PERMIT_TIMEOUT,
            self.stream_permits.reserve_when_available(1),
        )
        .await
        {
            Ok(stream_permit) => Ok((subscriber_permit, stream_permit)),
            _ => Err(Error::TooManyStreams),
        }
    }
}
