//! Group commit: a single writer thread that commits the writes of many Raft groups with one batch
//! and one fsync.
//!
//! fjall has no group commit, so callers that sync individually would queue up behind each other's
//! fsyncs. Instead, all writes to the log database (appends, truncations, votes and purges of all
//! groups, and local records) go through one queue. This thread commits them in arrival order,
//! batching those that arrived during the previous fsync. Raft requires votes and appends to be
//! persisted in order. The WAL is also replayed in order, so a crash always preserves a prefix of
//! the submitted writes.
//!
//! A *purge* removes entries from the start of a log. It writes only the index of the last one, and
//! the *purge filter* drops the entries in later compactions. A *local record* is a small value
//! that the process stores outside any group. See `docs/internals/raft-log.md`.
//!
//! Any error is fatal. After a failed write or fsync the state on disk is unknown, and a second
//! fsync would report success for pages that the kernel has already dropped. All pending writes and
//! all later calls fail.

use std::collections::HashMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::env::io_thread::{self, IoThread};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_lsm::wal::{AckFile, MARKER_KEY, SequenceMarker};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::compaction_filter::PurgeFilterUpdate;
use super::database::{LogDatabase, LogRow};
use super::error::Error;
use super::health::LogHealth;
use super::keys::GroupId;
use super::queue::{LogWrite, LogWriteQueue, TakeResult};
use crate::metrics::{DiskIoKind, RaftMetrics};

/// A batch that has been written but is not durable yet.
struct WrittenBatch {
    batch_number: u64,
    /// Number of log entries in the batch.
    entries: usize,
    bytes: usize,
    /// True if any write in the batch requires an fsync.
    needs_sync: bool,
}

/// Notifies a task each time that an eighth of a memtable has been written. On a store, that task
/// then purges logs early if the memtable is filling up.
pub(super) struct GrowthSignal {
    step_bytes: u64,
    /// Bytes written since the last notification.
    bytes: u64,
    grown: Arc<Notify>,
}

impl GrowthSignal {
    /// The notified task may sync the data engine, so that it can purge logs. That is too expensive
    /// to do after less growth than this.
    const MIN_STEP_BYTES: u64 = 2 << 20;

    pub(super) fn new(memtable_bytes: u64, grown: Arc<Notify>) -> Self {
        Self {
            step_bytes: (memtable_bytes / 8).max(Self::MIN_STEP_BYTES),
            bytes: 0,
            grown,
        }
    }

    fn record(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.bytes >= self.step_bytes {
            self.bytes = 0;
            self.grown.notify_one();
        }
    }
}

/// State owned by the committer thread.
pub(super) struct LogCommitter {
    pub(super) metrics: &'static RaftMetrics,
    pub(super) database: Arc<LogDatabase>,
    pub(super) queue: Arc<LogWriteQueue>,
    pub(super) health: Arc<LogHealth>,
    /// Stores the number of the last durable batch outside the WAL, so that the next start can tell
    /// a torn last batch from a corrupted one.
    pub(super) ack_file: AckFile,
    /// The runtime in which callbacks run.
    pub(super) runtime: Option<Handle>,
    /// Last purged index of each group that was purged since the last sync. A power failure may
    /// undo such a purge, so the purge filter learns of it only after the next sync.
    pub(super) unsynced_purges: HashMap<GroupId, u64>,
    /// Number of the last committed batch, shared with the engine.
    pub(super) commits: Arc<AtomicU64>,
    /// Number of the last durable batch.
    pub(super) last_durable: watch::Sender<u64>,
    pub(super) growth: GrowthSignal,
}

impl LogCommitter {
    /// Starts the committer on its own thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(mut self) -> io::Result<IoThread> {
        // Some callbacks run on this thread, so it must enter the runtime.
        IoThread::spawn("raft-log", self.runtime.clone(), async move {
            // The waiters of queued writes would hang forever if a panic did not fail the log.
            if AssertUnwindSafe(self.run()).catch_unwind().await.is_err() {
                let error = Error::Failed("the committer panicked".to_owned());
                self.fail_all(error, Vec::new());
            }
        })
    }

    /// Commits batches until the queue is closed and empty, or an error occurs.
    async fn run(&mut self) {
        let mut writes = Vec::new();
        let mut rows = Vec::new();
        loop {
            match self.queue.take(&mut writes) {
                TakeResult::Writes => {}
                TakeResult::Empty => {
                    self.queue.wait_for_writes().await;
                    continue;
                }
                TakeResult::Closed => break,
            }

            self.mark_batch_start(&writes);
            let result = match self.commit(&mut writes, &mut rows) {
                Ok(batch) => {
                    // Only the simulation waits here.
                    io_thread::disk_latency(batch.needs_sync).await;
                    self.persist(&batch)
                }
                Err(error) => Err(error),
            };
            self.health.stall_monitor.end();

            // Waiters are notified only now, because Raft counts a completed append toward the
            // quorum.
            if let Err(error) = result {
                return self.fail_all(error, writes);
            }
            self.complete_writes(&mut writes);
        }

        if let Err(error) = self.database.sync() {
            self.fail_all(error, writes);
        }
    }

    /// Reports the start of a batch, and the submission time of its oldest append, to the stall
    /// monitor.
    fn mark_batch_start(&self, writes: &[LogWrite]) {
        let now = clock::now();
        let submitted_at = writes
            .iter()
            .find_map(|write| write.completion.submitted_at());
        self.health
            .stall_monitor
            .begin(submitted_at.unwrap_or(now), now);
    }

    /// Writes `writes` to the database as one batch.
    fn commit(
        &mut self,
        writes: &mut [LogWrite],
        rows: &mut Vec<LogRow>,
    ) -> Result<WrittenBatch, Error> {
        let entries = writes.iter().map(|write| write.entries).sum();
        let needs_sync = writes.iter().any(|write| write.durable);

        for write in &mut *writes {
            rows.extend(write.rows.drain(..));
            match write.filter_update.take() {
                Some(PurgeFilterUpdate::Purged(group, last)) => {
                    self.unsynced_purges.insert(group, last);
                }
                Some(PurgeFilterUpdate::Cancel(group)) => {
                    self.unsynced_purges.remove(&group);
                    self.database.purge_filter.remove(group);
                }
                None => {}
            }
        }

        // The sequence marker numbers the batch, which lets the next start detect a missing one. It
        // is a row of the batch, so the WAL's checksum covers it.
        let batch_number = self.commits.load(Ordering::Relaxed) + 1;
        rows.push(self.marker_row(batch_number));
        dedup_keeping_last(rows);
        let bytes = rows.iter().map(LogRow::bytes).sum();
        self.database.commit(rows.drain(..))?;
        failpoint::reached(CrashPoint::LogWritten);

        self.metrics.record_write(DiskIoKind::Wal, bytes as u64);
        self.growth.record(bytes as u64);
        self.commits.store(batch_number, Ordering::Relaxed);
        Ok(WrittenBatch {
            batch_number,
            entries,
            bytes,
            needs_sync,
        })
    }

    /// Fsyncs the batch if any write requires it. Otherwise only flushes the WAL buffer to the OS.
    fn persist(&mut self, batch: &WrittenBatch) -> Result<(), Error> {
        if !batch.needs_sync {
            return self.database.flush_wal();
        }

        let started = clock::now();
        self.database.sync()?;
        failpoint::reached(CrashPoint::LogSynced);
        let elapsed = clock::now().saturating_duration_since(started);
        self.metrics.commit_entries.record(batch.entries as f64);
        self.metrics.commit_bytes.record(batch.bytes as f64);
        self.metrics.fsync_duration.record(elapsed);

        // Publish the batch number only after the fsync. Otherwise a crash could lose a published
        // batch: the next start would report corruption, and peers a disk rollback.
        self.last_durable.send_replace(batch.batch_number);
        self.ack_file
            .record(batch.batch_number)
            .map_err(|error| Error::Failed(error.to_string()))?;

        // The WAL is sequential, so this fsync has also made all earlier purges durable.
        for (group, last) in self.unsynced_purges.drain() {
            self.database.mark_purged(group, last);
        }
        Ok(())
    }

    /// Returns the sequence marker row for the batch with this number.
    fn marker_row(&self, batch_number: u64) -> LogRow {
        let marker = SequenceMarker {
            batch_number,
            masked_durable: self.ack_file.mask(*self.last_durable.borrow()),
            min_seqno: self.database.lsm.seqno(),
        };
        LogRow::raft(MARKER_KEY, Some(marker.encode().to_vec()))
    }

    /// Completes the writes successfully and notifies their waiters.
    fn complete_writes(&self, writes: &mut Vec<LogWrite>) {
        let now = clock::now();
        let succeed = |write: LogWrite| write.completion.succeed(now, self.metrics);
        let appends = Vec::from_iter(writes.drain(..).filter_map(succeed));

        // Waking a task from this thread can take a system call, so one task wakes those of all the
        // groups. A later batch may overtake it, which is safe: the completion of an append covers
        // the earlier ones, and openraft ignores those.
        let runtime = self.runtime.as_ref().filter(|_| appends.len() > 1);
        let notify = move || appends.into_iter().for_each(|it| it.io_completed(Ok(())));
        match runtime {
            Some(runtime) => drop(runtime.spawn(async move { notify() })),
            None => notify(),
        }
    }

    fn fail_all(&self, error: Error, writes: Vec<LogWrite>) {
        self.health.fail(error.clone());
        writes
            .into_iter()
            .for_each(|write| write.completion.fail(error.clone()));
        self.queue.abort(&error);
    }
}

/// Keeps only the last row for each key. fjall gives all rows of a batch the same sequence number,
/// so it could not order duplicates.
fn dedup_keeping_last(rows: &mut Vec<LogRow>) {
    rows.reverse();
    rows.sort_by(|a, b| (a.keyspace, &a.key).cmp(&(b.keyspace, &b.key)));
    rows.dedup_by(|later, first| (later.keyspace, &later.key) == (first.keyspace, &first.key));
}
