//! The write queue that feeds the *committer*, the one thread that writes and syncs the Raft logs
//! of all groups.
//!
//! The committer is a plain thread, so the queue is a vector behind a mutex, and it is swapped out
//! as a whole. Writes that arrive during an fsync form the next batch.

use std::mem;
use std::sync::Arc;

use holdfast_common::env::clock::Instant;
use holdfast_common::env::io_thread::Parker;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};

use super::compaction_filter::PurgeFilterUpdate;
use super::database::LogRow;
use super::error::Error;
use super::group::GroupInner;
use super::state::StoredWatermark;
use crate::metrics::RaftMetrics;
use crate::types::{TypeConfig, Vote};

/// Maximum size of a batch, in bytes, unless a single write is larger.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Queue size, in bytes, at which [`LogWriteQueue::admit`] applies backpressure.
const MAX_QUEUE_BYTES: usize = 64 * 1024 * 1024;
/// Bytes charged per write in addition to its rows.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// The rows of a write. With many ranges, most writes hold a single entry.
pub(super) type LogRows = SmallVec<[LogRow; 1]>;

/// Rows that must be committed in the same batch, and their completion.
pub(super) struct LogWrite {
    pub(super) rows: LogRows,
    /// Number of log entries among the rows.
    pub(super) entries: usize,
    /// True if the batch must be fsynced.
    pub(super) durable: bool,
    /// For a purge or a dropped group, the change to the entries that compactions may discard.
    pub(super) filter_update: Option<PurgeFilterUpdate>,
    pub(super) completion: WriteCompletion,
}

/// Action to run once a write is committed and, if requested, durable.
///
/// A group that is no longer in memory is loaded from the database when it is opened again, and
/// would then miss its queued writes. So each of those holds a reference that keeps the group in
/// memory.
pub(super) enum WriteCompletion {
    /// A write without a waiter.
    Detached { _group: Arc<GroupInner> },
    /// An append of entries.
    Append {
        group: Arc<GroupInner>,
        /// The end of the entries that are in the database once this append is committed.
        watermark: StoredWatermark,
        callback: IOFlushed<TypeConfig>,
        submitted_at: Instant,
    },
    /// A vote update.
    Vote {
        group: Arc<GroupInner>,
        vote: Vote,
        waiter: oneshot::Sender<Result<(), Error>>,
    },
    /// Any other write with a waiter.
    Waiter(oneshot::Sender<Result<(), Error>>),
}

impl LogWrite {
    /// Creates a write that requires an fsync and has no log entries.
    pub(super) fn durable(rows: impl Into<LogRows>, completion: WriteCompletion) -> Self {
        Self {
            rows: rows.into(),
            entries: 0,
            durable: true,
            filter_update: None,
            completion,
        }
    }

    /// Returns the size that counts towards the batch and queue limits, in bytes.
    pub(super) fn bytes(&self) -> usize {
        WRITE_OVERHEAD_BYTES + self.rows.iter().map(LogRow::bytes).sum::<usize>()
    }
}

impl WriteCompletion {
    /// Returns the submission time if the write is an append.
    pub(super) fn submitted_at(&self) -> Option<Instant> {
        match self {
            Self::Append { submitted_at, .. } => Some(*submitted_at),
            _ => None,
        }
    }

    /// Records the success in the group's state and notifies the waiter, which may have stopped
    /// waiting. The group is released first, so that the waiter can reload it.
    ///
    /// For an append, returns its callback instead, which the caller must complete.
    #[must_use]
    pub(super) fn succeed(
        self,
        now: Instant,
        metrics: &RaftMetrics,
    ) -> Option<IOFlushed<TypeConfig>> {
        match self {
            Self::Detached { .. } => {}
            Self::Append {
                group,
                watermark,
                callback,
                submitted_at,
            } => {
                group.state.lock().on_entries_stored(watermark);
                drop(group);
                metrics
                    .append_duration
                    .record(now.saturating_duration_since(submitted_at));
                return Some(callback);
            }
            Self::Vote {
                group,
                vote,
                waiter,
            } => {
                group.state.lock().vote = Some(vote);
                drop(group);
                drop(waiter.send(Ok(())));
            }
            Self::Waiter(waiter) => drop(waiter.send(Ok(()))),
        }
        None
    }

    pub(super) fn fail(self, error: Error) {
        match self {
            Self::Detached { .. } => {}
            Self::Append { callback, .. } => callback.io_completed(Err(error.into())),
            Self::Vote { waiter, .. } | Self::Waiter(waiter) => drop(waiter.send(Err(error))),
        }
    }
}

/// Result of [`LogWriteQueue::take`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TakeResult {
    /// A batch of writes was taken.
    Writes,
    /// The queue is empty and open.
    Empty,
    /// The queue is empty and closed.
    Closed,
}

#[derive(Default)]
struct LogQueueState {
    writes: Vec<LogWrite>,
    bytes: usize,
    /// The error for new writes, once the queue is closed.
    closed: Option<Error>,
}

/// A FIFO queue of writes, bounded by size.
#[derive(Default)]
pub(super) struct LogWriteQueue {
    pending: Mutex<LogQueueState>,
    not_empty: Parker,
    drained: Notify,
}

impl LogWriteQueue {
    /// Blocks the committer until it may have work.
    pub(super) async fn wait_for_writes(&self) {
        self.not_empty.park().await;
    }

    /// Waits until the queue has capacity (backpressure). Fails if the queue is closed.
    pub(super) async fn admit(&self) -> Result<(), Error> {
        loop {
            let drained = self.drained.notified();
            {
                let pending = self.pending.lock();
                if let Some(error) = &pending.closed {
                    return Err(error.clone());
                }
                if pending.bytes < MAX_QUEUE_BYTES {
                    return Ok(());
                }
            }
            drained.await;
        }
    }

    /// Enqueues a write. If the queue is closed, fails the write and notifies its waiter.
    pub(super) fn push(&self, write: LogWrite) -> Result<(), Error> {
        let mut pending = self.pending.lock();
        if let Some(error) = pending.closed.clone() {
            drop(pending);
            write.completion.fail(error.clone());
            return Err(error);
        }

        pending.bytes += write.bytes();
        let was_empty = pending.writes.is_empty();
        pending.writes.push(write);
        drop(pending);
        if was_empty {
            self.not_empty.unpark();
        }
        Ok(())
    }

    /// Moves one batch of the oldest writes into `writes`, which must be empty.
    pub(super) fn take(&self, writes: &mut Vec<LogWrite>) -> TakeResult {
        let mut pending = self.pending.lock();
        if pending.writes.is_empty() {
            return match pending.closed {
                Some(_) => TakeResult::Closed,
                None => TakeResult::Empty,
            };
        }

        if pending.bytes <= MAX_BATCH_BYTES {
            mem::swap(&mut pending.writes, writes);
            pending.bytes = 0;
        } else {
            let (count, bytes) = first_batch(&pending.writes);
            writes.extend(pending.writes.drain(..count));
            pending.bytes -= bytes;
        }

        drop(pending);
        self.drained.notify_waiters();
        TakeResult::Writes
    }

    /// Rejects all later writes with `error`. Queued writes can still be taken.
    pub(super) fn close(&self, error: Error) {
        self.pending.lock().closed.get_or_insert(error);
        self.not_empty.unpark();
        self.drained.notify_waiters();
    }

    /// Rejects all later writes with `error` and fails the queued ones.
    pub(super) fn abort(&self, error: &Error) {
        let aborted = {
            let mut pending = self.pending.lock();
            pending.closed = Some(error.clone());
            pending.bytes = 0;
            mem::take(&mut pending.writes)
        };
        self.drained.notify_waiters();
        aborted
            .into_iter()
            .for_each(|write| write.completion.fail(error.clone()));
    }
}

/// Returns the number of writes in the next batch (at least one) and their size in bytes.
fn first_batch(writes: &[LogWrite]) -> (usize, usize) {
    let mut bytes = 0;
    for (count, write) in writes.iter().enumerate() {
        let write_bytes = write.bytes();
        if count > 0 && bytes + write_bytes > MAX_BATCH_BYTES {
            return (count, bytes);
        }
        bytes += write_bytes;
    }
    (writes.len(), bytes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt;

    use super::*;
    use crate::log::database::LogKeyspace;

    const MIB: usize = 1024 * 1024;

    /// Returns a write of `bytes` bytes and the receiver of its result.
    fn write_of_size(bytes: usize) -> (LogWrite, oneshot::Receiver<Result<(), Error>>) {
        let row = LogRow {
            keyspace: LogKeyspace::Log,
            key: Bytes::from(vec![0; bytes]),
            value: None,
        };
        let (waiter, receiver) = oneshot::channel();
        let completion = WriteCompletion::Waiter(waiter);
        (
            LogWrite {
                rows: [row].into(),
                entries: 1,
                durable: true,
                filter_update: None,
                completion,
            },
            receiver,
        )
    }

    fn queue_with(sizes: &[usize]) -> (LogWriteQueue, Vec<oneshot::Receiver<Result<(), Error>>>) {
        let queue = LogWriteQueue::default();
        let result_rx = sizes.iter().map(|&bytes| {
            let (write, result_rx) = write_of_size(bytes);
            queue.push(write).expect("queue is open");
            result_rx
        });
        let result_rx = result_rx.collect();
        (queue, result_rx)
    }

    /// Takes the next batch and returns the sizes of its writes.
    fn take_batch(queue: &LogWriteQueue) -> Vec<usize> {
        let mut writes = Vec::new();
        queue.take(&mut writes);
        writes
            .iter()
            .map(|write| write.bytes() - WRITE_OVERHEAD_BYTES)
            .collect()
    }

    #[test]
    fn small_writes_share_one_batch_in_order() {
        let (queue, _receivers) = queue_with(&[1, 2, 3]);
        assert_eq!(take_batch(&queue), [1, 2, 3]);
        assert_eq!(queue.take(&mut Vec::new()), TakeResult::Empty);
    }

    #[test]
    fn batch_is_bounded_and_oversized_write_goes_alone() {
        let (queue, _receivers) = queue_with(&[MIB, MIB, 3 * MIB, 9 * MIB, 1]);
        assert_eq!(take_batch(&queue), [MIB, MIB]);
        assert_eq!(take_batch(&queue), [3 * MIB]);
        assert_eq!(take_batch(&queue), [9 * MIB]);
        assert_eq!(take_batch(&queue), [1]);
    }

    #[tokio::test]
    async fn full_queue_blocks_admission_until_drained() {
        let (queue, _receivers) = queue_with(&[MAX_QUEUE_BYTES]);
        let mut admission = Box::pin(queue.admit());
        assert_eq!((&mut admission).now_or_never(), None);
        take_batch(&queue);
        assert_eq!(admission.await, Ok(()));
    }

    #[tokio::test]
    async fn closed_queue_still_yields_queued_writes() {
        let (queue, _receivers) = queue_with(&[1]);
        queue.close(Error::Closed);
        let (late, receiver) = write_of_size(2);
        assert_eq!(queue.push(late), Err(Error::Closed));
        assert_eq!(
            receiver.await.expect("receive the result"),
            Err(Error::Closed)
        );
        assert_eq!(queue.admit().await, Err(Error::Closed));
        assert_eq!(take_batch(&queue), [1]);
        assert_eq!(queue.take(&mut Vec::new()), TakeResult::Closed);
    }

    #[tokio::test]
    async fn aborted_queue_fails_queued_writes() {
        let (queue, result_rx) = queue_with(&[1, 2]);
        let error = Error::Failed("disk".to_owned());
        queue.abort(&error);
        for result_rx in result_rx {
            assert_eq!(
                result_rx.await.expect("receive the result"),
                Err(error.clone())
            );
        }
        assert_eq!(queue.take(&mut Vec::new()), TakeResult::Closed);
    }
}
