//! The data thread: the only caller of the database's commit, snapshot and sync (group commit).
//!
//! It sleeps until the first write, waits for more, and commits them all as one batch. A request
//! for a snapshot or sync, or enough pending bytes, ends the wait immediately. Under steady load it
//! needs no wake-up: it finds new writes after each commit and starts the next batch.
//!
//! Until their commit, writes are readable in the *overlay*, an in-memory buffer. A commit here is
//! a write to the database, not a Raft commit.
//!
//! A commit also completes the MVCC history (`docs/internals/history.md`). An *undo row* holds the
//! record that a change replaced, and its entry in the revision index is *derived* from it here. A
//! *value row* holds a large value outside its record. Undo rows below the *GC revision* are no
//! longer needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use fjall::PersistMode;
use holdfast_common::env::clock;
use holdfast_common::env::io_thread::{IoThread, Parker};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::role::Role;
use holdfast_lsm::wal::{AckFile, MARKER_KEY, SequenceMarker};
use holdfast_lsm::{Database, KeyspaceWrite};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::batch::WriteBatch;
use super::empty_spans::EmptySpanCache;
use super::error::Error;
use super::history::HistoryState;
use super::pending::{DrainedBatches, PendingWrites, Sequence};
use super::read_pool::{ReadLatency, ReadPool};
use super::snapshot::EngineSnapshot;
use super::{Options, Reply};
use crate::metrics::{METRICS, StallCause};
use crate::storage::history::format;
use crate::storage::{keys, record};

/// Pending bytes that start a commit before the batching interval ends. Larger commits save CPU,
/// but occupy a core for longer and raise tail latency.
const COMMIT_THRESHOLD_BYTES: usize = 2 << 20;

/// Maximum bytes in one commit, unless a single batch is larger.
const MAX_COMMIT_BYTES: usize = 8 << 20;

/// Maximum number of committed rows that are retired (removed from the overlay) per lock
/// acquisition, so that readers never wait long.
const RETIRE_ROWS: usize = 64;

/// State shared between the data thread and the engine handles.
pub(super) struct EngineShared {
    pub(super) db: Arc<dyn Database>,
    pub(super) history: Arc<HistoryState>,
    pub(super) pending: RwLock<PendingWrites>,
    pub(super) empty_spans: Arc<Mutex<EmptySpanCache>>,
    pub(super) read_latency: ReadLatency,
    pub(super) read_pool: ReadPool,
    pub(super) failure: watch::Sender<Option<Error>>,
    /// See [`Engine::take_earliest_expiry`](super::Engine::take_earliest_expiry).
    pub(super) earliest_expiry_ms: AtomicU64,
    requests: Mutex<RequestQueue>,
    /// Bytes in `pending`.
    bytes: AtomicUsize,
    /// [`COMMIT_THRESHOLD_BYTES`], or less if writers would stall before they reach it.
    commit_threshold: usize,
    /// The data thread is parked until the next write.
    idle: AtomicBool,
    /// The data thread should commit without further delay.
    urgent: AtomicBool,
    parker: Parker,
    capacity_freed: Notify,
}

/// Queued requests, each with the sequence number of the newest batch when it was made.
#[derive(Default)]
struct RequestQueue {
    waiting: Vec<(Sequence, CommitterRequest)>,
    /// The last handle was dropped: commit the remaining writes and exit.
    abandoned: bool,
    /// The data thread has exited and serves no more requests.
    stopped: bool,
}

/// An operation that runs between commits, once all earlier writes are committed.
pub(super) enum CommitterRequest {
    Snapshot(Reply<EngineSnapshot>),
    Persist(Reply<()>),
    /// Replies once the data thread is paused, and keeps it paused until the second channel
    /// receives a message or is closed.
    Pause(Reply<()>, std::sync::mpsc::Receiver<()>),
    Close(Reply<()>),
}

/// Handle to the data thread.
pub(super) struct Committer(Mutex<Option<IoThread>>);

impl EngineShared {
    pub(super) fn new(
        db: Arc<dyn Database>,
        history: Arc<HistoryState>,
        options: &Options,
    ) -> Self {
        Self {
            read_latency: ReadLatency::default(),
            read_pool: ReadPool::default(),
            db,
            history,
            empty_spans: Arc::default(),
            pending: RwLock::new(PendingWrites::new(options.row_cache_bytes)),
            failure: watch::Sender::new(None),
            earliest_expiry_ms: AtomicU64::new(0),
            requests: Mutex::default(),
            bytes: AtomicUsize::new(0),
            commit_threshold: COMMIT_THRESHOLD_BYTES.min(options.overlay_bytes / 4),
            idle: AtomicBool::new(false),
            urgent: AtomicBool::new(false),
            parker: Parker::default(),
            capacity_freed: Notify::new(),
        }
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns true if only the commit delay limits further batching.
    fn can_keep_batching(&self) -> bool {
        !self.urgent.load(Ordering::SeqCst) && self.pending_bytes() <= self.commit_threshold
    }

    /// Returns the error for requests that the data thread no longer serves.
    pub(super) fn stop_error(&self) -> Error {
        self.failure.borrow().clone().unwrap_or(Error::Closed)
    }

    pub(super) async fn wait_for_capacity(&self, limit: usize) {
        if self.pending_bytes() > limit {
            METRICS.write_stalls[StallCause::Overlay].increment(1);
        }
        while self.pending_bytes() > limit {
            let notified = self.capacity_freed.notified();
            // Check again after registering: the bytes may have been committed, or the thread may
            // have exited, in between.
            if self.pending_bytes() <= limit || self.requests.lock().stopped {
                return;
            }
            notified.await;
        }
    }
}

impl Committer {
    /// Starts the data thread on a database that holds `commits` batches, all durable.
    pub(super) fn start(
        shared: Arc<EngineShared>,
        options: &Options,
        commits: u64,
        acknowledged: AckFile,
    ) -> io::Result<Self> {
        let worker = CommitWorker {
            shared,
            commit_delay: options.commit_delay,
            commits,
            durable: commits,
            acknowledged,
        };
        let thread = IoThread::spawn("holdfast-data", None, worker.run())?;
        Ok(Self(Mutex::new(Some(thread))))
    }

    pub(super) fn write(&self, shared: &EngineShared, batch: WriteBatch) {
        // Count the bytes before queuing: the data thread may commit and subtract them
        // immediately.
        let added = batch.bytes();
        let bytes = shared.bytes.fetch_add(added, Ordering::Relaxed) + added;
        shared.pending.write().write(batch);
        let over_threshold =
            bytes > shared.commit_threshold && !shared.urgent.swap(true, Ordering::SeqCst);
        let idle = shared.idle.load(Ordering::SeqCst) && shared.idle.swap(false, Ordering::SeqCst);
        if over_threshold || idle {
            shared.parker.unpark();
        }
    }

    pub(super) fn request(&self, shared: &EngineShared, request: CommitterRequest) {
        let after = shared.pending.read().last();
        let mut requests = shared.requests.lock();
        if requests.stopped {
            return; // Dropping the request fails its receiver.
        }
        requests.waiting.push((after, request));
        drop(requests);
        shared.urgent.store(true, Ordering::SeqCst);
        shared.parker.unpark();
    }

    /// Joins the data thread after it has replied to [`CommitterRequest::Close`].
    pub(super) fn join(&self) {
        if let Some(thread) = self.0.lock().take() {
            thread.join();
        }
    }

    /// Notifies the data thread that the last handle was dropped.
    pub(super) fn abandon(&self, shared: &EngineShared) {
        shared.requests.lock().abandoned = true;
        shared.parker.unpark();
    }
}

/// State owned by the data thread.
struct CommitWorker {
    shared: Arc<EngineShared>,
    commit_delay: Duration,
    /// Number of batches committed over the life of the directory.
    commits: u64,
    /// Number of those batches known to be durable.
    durable: u64,
    /// The file that records the durable count, so that the next start can detect a WAL that has
    /// lost synced batches.
    acknowledged: AckFile,
}

impl CommitWorker {
    async fn run(mut self) {
        let result = self.serve().await;
        self.finish(result);
    }

    fn finish(&self, result: Result<(), Error>) {
        if let Err(error) = result {
            super::record_failure(&self.shared.failure, error);
        }
        let mut requests = self.shared.requests.lock();
        requests.stopped = true;
        requests.waiting.clear();
        drop(requests);
        self.shared.capacity_freed.notify_waiters();
    }

    async fn serve(&mut self) -> Result<(), Error> {
        while self.wait_for_work().await {
            if self.commit_round()? {
                break;
            }
        }
        Ok(())
    }

    /// Commits pending writes and completes the requests that waited for them. Returns true if the
    /// thread must exit.
    fn commit_round(&mut self) -> Result<bool, Error> {
        let mut drained = self.shared.pending.write().drain(MAX_COMMIT_BYTES);
        self.commit(&mut drained)?;
        self.complete_requests(drained.upto)
    }

    /// Waits for the first write or request, then for more writes to batch. Returns false if no
    /// more work can arrive.
    async fn wait_for_work(&self) -> bool {
        let shared = &*self.shared;
        while !self.has_work() {
            if shared.requests.lock().abandoned {
                return false;
            }
            shared.idle.store(true, Ordering::SeqCst);
            // Check again: a write made before the flag was set did not wake this thread. Dropping
            // the last handle always does.
            if !self.has_work() {
                shared.parker.park().await;
            }
            shared.idle.store(false, Ordering::SeqCst);
        }
        let deadline = clock::now() + self.commit_delay;
        while shared.can_keep_batching() {
            let remaining = deadline.saturating_duration_since(clock::now());
            if remaining.is_zero() {
                break;
            }
            shared.parker.park_timeout(remaining).await;
        }
        // The flag is set only after its request or batch is queued, so this round covers that
        // work.
        shared.urgent.store(false, Ordering::SeqCst);
        true
    }

    fn has_work(&self) -> bool {
        let written = !self.shared.pending.read().is_drained();
        written || !self.shared.requests.lock().waiting.is_empty()
    }

    /// Writes the drained batches to the database as one, and then releases their memory.
    fn commit(&mut self, drained: &mut DrainedBatches) -> Result<(), Error> {
        let pending_bytes = drained.bytes;
        let upto = drained.upto;
        if pending_bytes == 0 {
            return Ok(());
        }

        // Keep only the last write to each key, and start the batch with its sequence marker.
        let shared = &*self.shared;
        let mut coalesced = drained.coalesce();
        let change = |key: Bytes, value| KeyspaceWrite {
            keyspace: super::keyspace_of(&key),
            key,
            value,
        };
        let mut batch = Vec::with_capacity(coalesced.len() + 1);
        let marker = Bytes::copy_from_slice(&self.next_marker().encode());
        batch.push(change(Bytes::from_static(MARKER_KEY), Some(marker)));

        // Convert each row to its form on disk.
        let mut bytes = 0;
        let mut puts = vec![MARKER_KEY.into()];
        let mut derived = Vec::new();
        let gc_revision = shared.history.gc_revision();
        for row in coalesced.rows() {
            // Scans skip the spans that `empty_spans` knows to hold only tombstones. `puts`
            // collects the keys that they must no longer skip. That cache never covers history or
            // value rows, so they are left out.
            match (row.key.first(), &mut row.value) {
                // The GC revision can pass a large delete while it is still being applied. Its
                // remaining undo rows are then garbage already.
                (Some(&keys::UNDO), Some(_)) if format::is_garbage(&row.key, gc_revision) => {
                    continue;
                }
                (Some(&keys::UNDO), _) => {
                    shared.history.prepare_undo_row(row, &mut derived);
                    // A new key has no previous record, so only the index entry is stored.
                    if format::is_creation(&row.key) {
                        continue;
                    }
                }
                (Some(&keys::VALUE), _) | (_, None) => {}
                (tag, Some(value)) => {
                    if tag == Some(&keys::RECORD) {
                        // In the overlay, a record includes its large value. On disk, only the
                        // value row has it.
                        record::strip_separate_value(value);
                    }
                    puts.push(row.key[..].into());
                }
            }
            bytes += row.key.len() + row.value.as_ref().map_or(0, Bytes::len);

            batch.push(change(Bytes::copy_from_slice(&row.key), row.value.take()));
        }
        bytes += derived.iter().map(|row| row.key.len()).sum::<usize>();
        batch.append(&mut derived);

        // The batch is written to the OS but not synced. After a power failure, the Raft log
        // restores it.
        shared.empty_spans.lock().record_commit(puts);
        shared.db.commit(batch)?;
        shared.db.persist(PersistMode::Buffer)?;
        failpoint::reached(CrashPoint::DataWritten);
        self.commits += 1;

        holdfast_raft::metrics::record_wal_write(Role::Store, bytes as u64);

        // Remove the rows that the overlay does not keep as a cache. Run at least once even if
        // there are none: this also advances the overlay's committed sequence number.
        let mut evictable = coalesced.evictable().peekable();
        loop {
            let rows = evictable.by_ref().take(RETIRE_ROWS);
            shared.pending.write().retire(rows, upto);
            if evictable.peek().is_none() {
                break;
            }
        }
        while shared.pending.write().evict_excess() {}
        shared.bytes.fetch_sub(pending_bytes, Ordering::Relaxed);
        shared.capacity_freed.notify_waiters();
        Ok(())
    }

    /// Returns the *sequence marker* of the next batch: a row with the number of the batch and that
    /// of the last durable one. Recovery uses the markers to find batches that the WAL has lost.
    fn next_marker(&self) -> SequenceMarker {
        SequenceMarker {
            batch_number: self.commits + 1,
            masked_durable: self.acknowledged.mask(self.durable),
            min_seqno: self.shared.db.seqno(),
        }
    }

    /// Completes the requests that need only the batches up to `upto`. Returns true if the thread
    /// must exit.
    fn complete_requests(&mut self, upto: Sequence) -> Result<bool, Error> {
        let ready = {
            let waiting = &mut self.shared.requests.lock().waiting;
            let (ready, later) = mem::take(waiting)
                .into_iter()
                .partition(|(after, _)| *after <= upto);
            *waiting = later;
            if !waiting.is_empty() {
                self.shared.urgent.store(true, Ordering::SeqCst);
            }
            ready
        };
        self.perform(ready)
    }

    /// Executes requests, sharing one sync and one snapshot among them. Dropped receivers are
    /// ignored.
    fn perform(&mut self, ready: Vec<(Sequence, CommitterRequest)>) -> Result<bool, Error> {
        let db = &self.shared.db;
        let needs_sync = ready.iter().any(|(_, request)| {
            matches!(
                request,
                CommitterRequest::Persist(_) | CommitterRequest::Close(_)
            )
        });
        // Skip redundant syncs: a starting store requests one per range without having written
        // anything.
        if needs_sync && self.durable < self.commits {
            db.persist(PersistMode::SyncData)?;
            failpoint::reached(CrashPoint::DataSynced);
            self.durable = self.commits;

            // Only after the sync: the next start treats a missing recorded batch as corruption.
            self.acknowledged
                .record(self.durable)
                .map_err(|error| Error::File {
                    context: "failed to record the durable commit count".to_owned(),
                    error: error.into(),
                })?;
        }

        let mut snapshot = None;
        let mut closing = Vec::new();
        for (_, request) in ready {
            match request {
                CommitterRequest::Persist(reply) => drop(reply.send(Ok(()))),
                CommitterRequest::Snapshot(reply) => {
                    let snapshot =
                        snapshot.get_or_insert_with(|| EngineSnapshot::new(&self.shared));
                    drop(reply.send(Ok(snapshot.clone())));
                }
                CommitterRequest::Pause(reply, resume) => {
                    // The data may change during a pause, so later requests need a new snapshot.
                    snapshot = None;
                    if reply.send(Ok(())).is_ok() {
                        let _ = resume.recv();
                    }
                }
                CommitterRequest::Close(reply) => closing.push(reply),
            }
        }

        let close = !closing.is_empty();
        for reply in closing {
            drop(reply.send(Ok(())));
        }
        Ok(close)
    }
}
