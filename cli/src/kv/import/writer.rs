//! Writes rows in concurrent batches.
//!
//! Rows are assigned to queues by a hash of their key, and each queue has one batch in flight. The
//! router keeps the order of a key's writes within a batch, so rows with the same key are written
//! in input order. A batch holds whatever is queued, so rows from a slow pipe are not delayed.
//!
//! After a row fails, the writer finishes the earlier rows that are queued, and drops the later
//! ones. With one reader, the error therefore names the position up to which the input is written.

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use futures::future::join_all;
use holdfast_client::{Client, Condition, Error, Operation, OperationResult};
use holdfast_common::env::clock;
use holdfast_common::types::limits::{MAX_BATCH_OPS, MAX_VALUE_BYTES};
use indicatif::ProgressBar;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::input::Position;
use crate::exit::{CliError, CliResult, ExitKind};
use crate::kv::rows::RawRow;

/// Maximum size of the keys and values in a batch of several rows.
const BATCH_BYTES: usize = 1 << 20;

/// Maximum size of the keys and values that are queued or in flight.
const BUFFER_BYTES: usize = 4 * MAX_VALUE_BYTES;

/// Bounds on the delay before rejected rows are sent again.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Maximum TTL that a router accepts (100 years).
pub(super) const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 60 * 60;

/// Queues a row, and blocks while the writer is busy. Several threads may call it.
pub(super) type SharedSink<'a> = &'a (dyn Fn(Position, RawRow) -> anyhow::Result<()> + Sync);

/// Number of rows with each outcome.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) written: u64,
    /// Rows that may have been written.
    pub(super) unknown: u64,
    /// Rows that were skipped because the key exists, with `if_absent`.
    pub(super) existing: u64,
    /// Rows that a resumed import found in the cluster.
    pub(super) unchanged: u64,
    /// Rows that were skipped because their TTL has passed.
    pub(super) expired: u64,
    /// Rows that were skipped because their lease does not exist.
    pub(super) without_lease: u64,
    /// True if any attempt had an unknown outcome, and so may take effect after later writes.
    pub(super) may_be_reordered: bool,
}

/// A row that is queued or in flight.
struct PendingRow {
    position: Position,
    key: Bytes,
    value: Bytes,
    expires_ms: Option<u64>,
    lease: Option<u64>,
    /// True if the row is included in [`Counts::unknown`].
    is_unknown: bool,
    /// The row's share of [`BUFFER_BYTES`].
    memory: OwnedSemaphorePermit,
}

/// The outcomes of the rows so far. Performs no I/O.
#[derive(Default)]
struct Outcomes {
    counts: Counts,
    /// The earliest row that has failed.
    failure: Option<(Position, CliError)>,
}

impl Outcomes {
    fn precedes_failure(&self, row: &PendingRow) -> bool {
        self.failure
            .as_ref()
            .is_none_or(|(failed, _)| row.position < *failed)
    }

    fn fail(&mut self, row: &PendingRow, error: Error) {
        if self.precedes_failure(row) {
            self.failure = Some((row.position, error.into()));
        }
    }

    fn set_unknown(&mut self, row: &mut PendingRow, is_unknown: bool) {
        self.counts.unknown -= u64::from(row.is_unknown);
        self.counts.unknown += u64::from(is_unknown);
        row.is_unknown = is_unknown;
        self.counts.may_be_reordered |= is_unknown;
    }

    /// Removes the rows that have expired or that do not precede the failure.
    fn prune(&mut self, rows: &mut Vec<PendingRow>, now_ms: u64) {
        rows.retain(|row| self.precedes_failure(row));
        let before = rows.len();
        rows.retain(|row| seconds_left(row.expires_ms, now_ms) != Some(0));
        self.counts.expired += (before - rows.len()) as u64;
    }

    /// Records the result of one put. Returns true if the row was written or skipped.
    fn record(&mut self, row: &mut PendingRow, result: OperationResult, may_retry: bool) -> bool {
        match result {
            OperationResult::Rejected(problem) if problem.status == 412 => {
                self.counts.existing += 1
            }
            OperationResult::Rejected(problem) if problem.code == "lease_not_found" => {
                self.counts.without_lease += 1;
            }
            OperationResult::Rejected(problem) => {
                if problem.status == 504 {
                    self.set_unknown(row, true);
                }
                if !(may_retry && matches!(problem.status, 429 | 503 | 504)) {
                    self.fail(row, Error::Rejected(problem));
                }
                return false;
            }
            _ => self.counts.written += 1,
        }
        self.set_unknown(row, false);
        true
    }

    /// Records the failure of a whole batch.
    fn fail_batch(&mut self, batch: &mut [PendingRow], error: Error) {
        if matches!(error, Error::OutcomeUnknown(_)) {
            batch.iter_mut().for_each(|row| self.set_unknown(row, true));
        }
        if let Some(first) = batch.first() {
            self.fail(first, error);
        }
    }
}

/// Sends the rows of one import.
pub(super) struct Writer {
    client: Client,
    if_absent: bool,
    /// Skip the rows that the cluster already has. The keys must then be distinct.
    resume: bool,
    /// Time without progress after which rejected rows are no longer retried.
    timeout: Duration,
    progress: ProgressBar,
    outcomes: RefCell<Outcomes>,
    failed: CancellationToken,
}

impl Writer {
    pub(super) fn new(
        client: Client,
        if_absent: bool,
        resume: bool,
        timeout: Duration,
        progress: ProgressBar,
    ) -> Self {
        Self {
            client,
            if_absent,
            resume,
            timeout,
            progress,
            outcomes: RefCell::default(),
            failed: CancellationToken::new(),
        }
    }

    /// Runs `read` on another thread and writes its rows, in up to `concurrency` batches at a time.
    /// Returns the error of the earliest row that failed, or else the result of `read`.
    pub(super) async fn run<T: Send + 'static>(
        self,
        concurrency: u16,
        read: impl FnOnce(SharedSink<'_>) -> CliResult<T> + Send + 'static,
    ) -> (Counts, CliResult<T>) {
        let (senders, queues): (Vec<_>, Vec<_>) = (0..concurrency)
            .map(|_| mpsc::channel::<PendingRow>(MAX_BATCH_OPS))
            .unzip();

        // Use a thread instead of a blocking task. After a failure, the runtime's shutdown would
        // wait for a task that is blocked on a pipe.
        let reader = std::thread::spawn(move || {
            let hasher = RandomState::new();
            let buffer = Arc::new(Semaphore::new(BUFFER_BYTES));
            read(&|position, row| {
                let sender = &senders[hasher.hash_one(&row.key) as usize % senders.len()];
                let bytes = u32::try_from(row.key.len() + row.value.len())?;
                Ok(sender.blocking_send(PendingRow {
                    position,
                    key: row.key.into(),
                    value: row.value.into(),
                    expires_ms: row.expires_ms,
                    lease: row.lease,
                    is_unknown: false,
                    memory: block_on(buffer.clone().acquire_many_owned(bytes))?,
                })?)
            })
        });

        join_all(queues.into_iter().map(|queue| self.drain(queue))).await;
        self.progress.finish_and_clear();

        // After a failure the reader is not joined, because it may be blocked on its input.
        let Outcomes { counts, failure } = self.outcomes.into_inner();
        let result = match failure {
            Some((position, error)) => {
                Err(CliError::new(error.kind(), format!("{position}: {error}")))
            }
            None => reader
                .join()
                .unwrap_or_else(|_| Err(CliError::new(ExitKind::Other, "the reader panicked"))),
        };
        (counts, result)
    }

    /// Writes the rows of one queue until the input ends or a row fails.
    async fn drain(&self, mut queue: mpsc::Receiver<PendingRow>) {
        loop {
            let mut rows = Vec::new();
            let receive = queue.recv_many(&mut rows, MAX_BATCH_OPS);

            // After a failure in any queue, accept no more rows. Still take those that are queued,
            // because they may precede the failed row.
            if self.failed.run_until_cancelled(receive).await.is_none() {
                queue.close();
                queue.recv_many(&mut rows, MAX_BATCH_OPS).await;
            }
            if rows.is_empty() {
                return;
            }
            if self.resume {
                self.skip_written(&mut rows).await;
            }
            self.write(rows).await;
            if self.outcomes.borrow().failure.is_some() {
                self.failed.cancel();
            }
        }
    }

    /// Removes the rows that an earlier import has written. A row that cannot be read is written
    /// again, and so is one with a TTL, whose expiry time a put does not reproduce exactly.
    async fn skip_written(&self, rows: &mut Vec<PendingRow>) {
        let gets = Vec::from_iter(rows.iter().map(|row| Operation::get(row.key.clone())));
        let results = self.client.batch_without_idempotency_key(&gets).await;
        let mut results = results.into_iter().flat_map(|(results, _)| results);
        let before = rows.len();
        rows.retain(|row| match results.next() {
            Some(OperationResult::Read(Some(live))) => {
                live.value != row.value
                    || live.lease != row.lease
                    || live.expires_ms.or(row.expires_ms).is_some()
            }
            _ => true,
        });
        let skipped = (before - rows.len()) as u64;
        self.outcomes.borrow_mut().counts.unchanged += skipped;
        self.progress.inc(skipped);
    }

    /// Sends batches until every row has been written or skipped, or follows a failure.
    async fn write(&self, mut rows: Vec<PendingRow>) {
        let mut max_rows = MAX_BATCH_OPS;
        let mut last_progress = clock::now();
        loop {
            let now_ms = clock::wall_ms();
            let before = rows.len();
            self.outcomes.borrow_mut().prune(&mut rows, now_ms);
            self.progress.inc((before - rows.len()) as u64);
            if rows.is_empty() {
                return;
            }

            // Send as many of the first rows as fit in a batch. A row holds one permit per byte.
            let length =
                batch_length(rows.iter().map(|row| row.memory.num_permits())).min(max_rows);
            let puts: Vec<_> = rows[..length]
                .iter()
                .map(|row| self.put(row, now_ms))
                .collect();
            let results = match self.client.batch_without_idempotency_key(&puts).await {
                Ok((results, was_repeated)) => {
                    self.outcomes.borrow_mut().counts.may_be_reordered |= was_repeated;
                    results
                }
                // One invalid row fails the whole batch. Smaller batches isolate it.
                Err(Error::Rejected(problem))
                    if length > 1 && matches!(problem.status, 400 | 413) =>
                {
                    max_rows = length / 2;
                    continue;
                }
                Err(error) => {
                    return self
                        .outcomes
                        .borrow_mut()
                        .fail_batch(&mut rows[..length], error);
                }
            };

            // Keep the rows that were rejected or not sent. A rejection becomes a failure once no
            // row has made progress for `timeout`. Until then, the backoff grows with that time.
            let stalled = clock::now() - last_progress;
            let is_written =
                |result: &OperationResult| matches!(result, OperationResult::Written(_));
            let may_retry = stalled < self.timeout || results.iter().any(is_written);
            let mut results = results.into_iter();
            let before = rows.len();
            rows.retain_mut(|row| {
                results
                    .next()
                    .is_none_or(|result| !self.outcomes.borrow_mut().record(row, result, may_retry))
            });

            self.progress.inc((before - rows.len()) as u64);
            if rows.len() < before {
                last_progress = clock::now();
            } else if may_retry {
                clock::sleep(stalled.clamp(MIN_BACKOFF, MAX_BACKOFF)).await;
            }
        }
    }

    fn put(&self, row: &PendingRow, now_ms: u64) -> Operation {
        let mut put = Operation::put(row.key.clone(), row.value.clone());
        if let Some(seconds) = seconds_left(row.expires_ms, now_ms) {
            put = put.ttl(seconds);
        }
        if let Some(lease) = row.lease {
            put = put.lease(lease);
        }
        if self.if_absent {
            put = put.only_if(Condition::Absent);
        }
        put
    }
}

/// Returns how many rows of these sizes fit in a batch, which is at least one.
pub(super) fn batch_length(sizes: impl Iterator<Item = usize>) -> usize {
    let mut total = 0;
    let fitting = sizes.take_while(|size| {
        total += size;
        total <= BATCH_BYTES
    });
    fitting.count().max(1)
}

/// Returns the remaining TTL in seconds, rounded up: 0 if it has ended, `None` if there is none.
pub(super) fn seconds_left(expires_ms: Option<u64>, now_ms: u64) -> Option<u64> {
    let left_ms = expires_ms?.saturating_sub(now_ms);
    Some(left_ms.div_ceil(1_000).min(MAX_TTL_SECONDS))
}
