//! Adaptive write batching: holds writes and sends them together, as long as that lowers their
//! latency.
//!
//! Writes to different ranges complete at different times, so their clients send the next ones a
//! few at a time, and each small group costs the stores its own messages, wake-ups and fsync. With
//! batching, writes that arrive while others are in flight wait until those complete, like TCP
//! segments under Nagle's algorithm (RFC 896), and then share these costs. If the stores are
//! CPU-bound, this saves more than the wait. If they are bound by network or disk latency, it does
//! not. The [`BatchingTuner`] measures which case applies. See
//! `docs/adr/0023-adaptive-write-batching.md`.

mod tuner;

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::tuner::{BatchingTuner, SendMode};
use crate::metrics::RouterMetrics;

/// Write batcher of one worker.
pub(crate) struct WriteBatcher {
    /// Maximum time that a batch waits for the previous one.
    max_delay: Duration,
    metrics: Arc<RouterMetrics>,
    state: Mutex<BatcherState>,
}

struct BatcherState {
    tuner: BatchingTuner,
    /// The latest batch, while any of its writes is unfinished.
    latest: Weak<PendingBatch>,
    /// Closes when all writes of the latest batch have finished.
    latest_done: Option<oneshot::Receiver<Infallible>>,
}

/// A batch, jointly owned by its writes. It is done when the last of them is dropped, regardless of
/// their outcomes.
struct PendingBatch {
    released: CancellationToken,
    _done_tx: oneshot::Sender<Infallible>,
}

/// Guard for a write that may be sent. Drop it when the write completes or is abandoned.
pub(crate) struct InFlightWrite<'a> {
    batcher: &'a WriteBatcher,
    arrived: Instant,
    _batch: Option<Arc<PendingBatch>>,
}

impl WriteBatcher {
    /// Creates a batcher that delays writes by at most `max_delay`. Zero disables batching.
    pub(crate) fn new(max_delay: Duration, metrics: Arc<RouterMetrics>) -> Arc<Self> {
        let state = Mutex::new(BatcherState {
            tuner: BatchingTuner::new(clock::now()),
            latest: Weak::new(),
            latest_done: None,
        });
        Arc::new(Self {
            max_delay,
            metrics,
            state,
        })
    }

    /// Creates an independent batcher with the same settings.
    pub(crate) fn for_another_worker(&self) -> Arc<Self> {
        Self::new(self.max_delay, self.metrics.clone())
    }

    /// Waits until a write may be sent. Returns immediately if `deadline` is too close to allow for
    /// the delay.
    pub(crate) async fn admit(self: &Arc<Self>, deadline: Instant) -> InFlightWrite<'_> {
        let arrived = clock::now();
        let may_wait = !self.max_delay.is_zero()
            && self.max_delay < deadline.saturating_duration_since(arrived) / 4;
        let batch = if may_wait { self.join_batch() } else { None };
        if let Some(batch) = &batch {
            self.metrics.batched_writes.increment(1);
            batch.released.cancelled().await;
        }
        InFlightWrite {
            batcher: self,
            arrived,
            _batch: batch,
        }
    }

    /// Joins or opens the next batch. Returns `None` if batching is currently off.
    fn join_batch(self: &Arc<Self>) -> Option<Arc<PendingBatch>> {
        let mut state = self.state.lock();
        if state.tuner.mode() == SendMode::Immediate {
            return None;
        }
        if let Some(open_batch) = state
            .latest
            .upgrade()
            .filter(|batch| !batch.released.is_cancelled())
        {
            return Some(open_batch);
        }
        let (_done_tx, done_rx) = oneshot::channel();
        let batch = Arc::new(PendingBatch {
            released: CancellationToken::new(),
            _done_tx,
        });
        state.latest = Arc::downgrade(&batch);
        let previous = state.latest_done.replace(done_rx);
        drop(state);
        // Spawn even without a previous batch: by the time the task runs, writes that arrived
        // together with this one have joined.
        tokio::spawn(
            self.clone()
                .release_after(batch.released.clone().drop_guard(), previous),
        );
        Some(batch)
    }

    /// Holds a batch until the `previous` one is done or the maximum delay has passed. The batch is
    /// released when this future completes or is dropped.
    async fn release_after(
        self: Arc<Self>,
        _release_guard: DropGuard,
        previous: Option<oneshot::Receiver<Infallible>>,
    ) {
        if let Some(previous) = previous
            && clock::timeout(self.max_delay, previous).await.is_err()
        {
            self.state.lock().tuner.record_stall(self.max_delay);
        }
    }
}

impl Drop for InFlightWrite<'_> {
    fn drop(&mut self) {
        let now = clock::now();
        self.batcher
            .state
            .lock()
            .tuner
            .record_write(self.arrived, now);
    }
}

#[cfg(test)]
mod tests;
