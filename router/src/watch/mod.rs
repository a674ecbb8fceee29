//! Watches: streams the changes to a span of keys, across range splits, merges and moves
//! (`docs/internals/watches.md`).
//!
//! * `cursor` records how far the client has been served, and is what it resumes from. Performs no
//!   I/O.
//! * `range_subscriber` runs one task per range, which streams from the leader and follows leader
//!   changes.
//! * `subscription` tracks one range's progress and builds its requests. Performs no I/O.
//! * `backpressure` limits the data buffered for a client.
//! * `emitter` deduplicates changes and assigns event IDs. Performs no I/O.
//! * `blocking_locks` detects transactions that have kept watched keys locked for too long.
//!   Performs no I/O.

mod backpressure;
mod blocking_locks;
mod cursor;
mod emitter;
mod range_subscriber;
mod subscription;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::security::budget::{Budget, Reservation};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use tokio::sync::{Semaphore, mpsc};

use self::backpressure::{SendLimiter, SendPermit};
use self::blocking_locks::BlockingLocks;
pub(crate) use self::cursor::WatchCursor;
use self::emitter::EventEmitter;
use self::range_subscriber::{
    RangeBatch, RangeReady, RangeSubscriber, SubscriberContext, SubscriberExit, WatchStartup,
};
use self::subscription::RangeSubscription;
use crate::dispatch::retry::{AttemptFailure, FailureCode};
use crate::dispatch::sender::{RequestError, RequestSender};

/// Maximum number of ranges in a new watch.
const MAX_INITIAL_RANGES: usize = 256;

/// Maximum number of ranges in a running or resumed watch, whose ranges may have split since it
/// started.
const MAX_RESUMED_RANGES: usize = 1_024;

/// Parameters of a watch.
#[derive(Clone, Debug)]
pub(crate) struct WatchOptions {
    /// Keys to watch.
    pub span: Span,
    /// Omit values.
    pub keys_only: bool,
    /// Cursor to resume from, or `None` to receive only changes from now on.
    pub resume_from: Option<WatchCursor>,
    /// Maximum time without a message from a store before another replica is tried.
    pub stream_timeout: Duration,
    /// Memory budget for large values.
    pub budget: Budget,
    /// Limit on range streams, shared by all watches.
    pub stream_permits: Budget,
}

/// Reason why a watch fails to start, or ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// A request to a range failed.
    #[error(transparent)]
    Failed(#[from] RequestError),
    /// The watch would need too many range streams.
    #[error("the keys span too many ranges for one watch: split it into several smaller watches")]
    TooManyRanges,
    /// Other watches are using all of the router's range streams.
    #[error("the router has reached its limit on watched ranges")]
    TooManyStreams,
}

/// A running watch. Dropping it stops all its tasks and streams.
pub(crate) struct Watch {
    sender: Arc<RequestSender>,
    options: WatchOptions,
    /// Events that are ready to be sent to the client.
    pub emitter: EventEmitter,
    /// Permit of the batch that the emitter is working through.
    send_permit: Option<SendPermit>,
    batches: mpsc::Receiver<Result<RangeBatch, SubscriberExit>>,
    /// Stream permit of the first subscriber.
    _stream_permit: Reservation,
}

impl Watch {
    /// Starts a watch. Returns once every range is streaming its changes.
    ///
    /// # Errors
    /// A range is not streaming by the deadline or no longer retains the changes after the cursor,
    /// or there are too many ranges.
    pub(crate) async fn start(
        sender: RequestSender,
        options: WatchOptions,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let max_ranges = match options.resume_from {
            Some(_) => MAX_RESUMED_RANGES,
            None => MAX_INITIAL_RANGES,
        };
        let ranges = sender
            .split_by_range(&options.span, false, max_ranges + 1)
            .len();
        if ranges > max_ranges {
            return Err(Error::TooManyRanges);
        }
        if !options.stream_permits.has_capacity_for(ranges) {
            return Err(Error::TooManyStreams);
        }
        let stream_permit = options.stream_permits.reserve(1);
        let stream_permit = stream_permit.ok_or(Error::TooManyStreams)?;
        let sender = Arc::new(sender);
        loop {
            let (ready_tx, ready) = mpsc::channel(1);
            let startup = WatchStartup { ready_tx, deadline };
            let batches = spawn_subscribers(
                &sender,
                &options,
                options.resume_from.clone(),
                Some(startup),
            );
            if let Some(ready) = wait_until_ready(ready).await? {
                return Ok(Self {
                    emitter: EventEmitter::new(initial_cursor(&options, &ready)),
                    sender,
                    options,
                    send_permit: None,
                    batches,
                    _stream_permit: stream_permit,
                });
            }
        }
    }

    /// Waits for the next batch, which may contain no new changes. Call it only when the emitter is
    /// drained. Cancel-safe.
    ///
    /// # Errors
    /// The watch cannot continue.
    pub(crate) async fn recv(&mut self) -> Result<(), Error> {
        // The previous batch has been sent completely.
        self.send_permit = None;
        match self.batches.recv().await {
            Some(Ok((span, delivered, send_permit))) => {
                self.emitter.push_batch(span, delivered);
                self.send_permit = Some(send_permit);
            }
            Some(Err(SubscriberExit::Merged)) => {
                let delivered = self.emitter.cursor().clone();
                self.batches =
                    spawn_subscribers(&self.sender, &self.options, Some(delivered), None);
            }
            Some(Err(SubscriberExit::Failed(error))) => return Err(error),
            None => {
                let (code, failure) = (FailureCode::Unavailable, AttemptFailure::ShuttingDown);
                return Err(RequestError::new(code, failure).into());
            }
        }
        Ok(())
    }
}

/// Subscribes to all watched keys from `cursor`. Starts one subscriber, which spawns the others.
/// They stop when the returned receiver is dropped.
fn spawn_subscribers(
    sender: &Arc<RequestSender>,
    options: &WatchOptions,
    cursor: Option<WatchCursor>,
    startup: Option<WatchStartup>,
) -> mpsc::Receiver<Result<RangeBatch, SubscriberExit>> {
    let (batch_tx, batches) = mpsc::channel(1);
    let shared = SubscriberContext {
        sender: sender.clone(),
        watched: options.span.clone(),
        stream_timeout: options.stream_timeout,
        batch_tx,
        limiter: SendLimiter::new(options.budget.clone()),
        subscriber_permits: Arc::new(Semaphore::new(MAX_RESUMED_RANGES - 1)),
        stream_permits: options.stream_permits.clone(),
    };
    let first = RangeSubscriber {
        shared: Arc::new(shared),
        subscription: RangeSubscription::new(options.span.clone(), cursor, options.keys_only),
        blocking_locks: BlockingLocks::default(),
        startup,
        _permits: None,
    };
    first.spawn();
    batches
}

/// Waits until every range is streaming. Returns `None` if ranges merged in the meantime.
async fn wait_until_ready(
    mut ready: mpsc::Receiver<Result<RangeReady, SubscriberExit>>,
) -> Result<Option<Vec<RangeReady>>, Error> {
    let mut ranges = Vec::new();
    while let Some(ready) = ready.recv().await {
        match ready {
            Ok(range) => ranges.push(range),
            Err(SubscriberExit::Merged) => return Ok(None),
            Err(SubscriberExit::Failed(error)) => return Err(error),
        }
    }
    Ok(Some(ranges))
}

/// Returns the cursor at the start of the watch: the client's own, or else each range's current
/// revision. Changes made before the client learns that the watch has started are not reported.
fn initial_cursor(options: &WatchOptions, ready: &[RangeReady]) -> WatchCursor {
    options.resume_from.clone().unwrap_or_else(|| {
        let mut cursor = WatchCursor::new(options.span.clone(), Revision::ZERO);
        for (span, through) in ready {
            cursor.advance(span, *through);
        }
        cursor
    })
}
