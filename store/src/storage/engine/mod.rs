//! The data engine: the data of all ranges in one ordered LSM database (fjall). No other module
//! accesses that database.
//!
//! Writes are visible immediately and committed shortly afterwards. [`Engine::write`] puts a batch
//! into an in-memory overlay and returns. The *data thread* ([`committer`]) batches the writes of
//! up to half a second, keeps the newest version of each row, and commits them as one batch without
//! fsync. A crash may safely lose that batch: each range's applied index is in the same batch as
//! the rows it describes, and the Raft log, which *is* synced, is replayed from there. A log entry
//! may be truncated only once its data is durable; see [`Engine::persist`].
//!
//! Point reads see the newest write. The overlay doubles as a row cache for recently written rows.
//! While SST reads are slow, other rows are first prefetched by the [read pool](read_pool). All
//! other reads use an [`EngineSnapshot`], which the data thread opens once earlier writes are
//! committed.
//!
//! Besides the records of keys, the engine holds these rows (see `storage::keys`):
//!
//! * *Value rows* hold large values outside their records.
//! * The *revision index* lists the changes by revision, and the *expiry index* the records with a
//!   TTL.
//! * *Outcome rows* hold the results of recent writes, for their retries.

mod batch;
mod committer;
mod cursor;
mod empty_spans;
mod error;
mod history;
mod ingest;
mod open;
mod overlay;
mod pending;
mod read_pool;
mod snapshot;
mod value_gc;
mod value_reader;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use batch::{Row, WriteBatch};
use bytes::Bytes;
use committer::{Committer, CommitterRequest, EngineShared};
pub(crate) use cursor::Cursor;
pub use error::{Error, OpenError};
use holdfast_common::env::{blocking, clock};
use holdfast_common::types::role::Role;
use holdfast_lsm::{DiskNeeds, KeyspaceId, ReclaimMode, Stats};
pub use ingest::IngestRequest;
pub use snapshot::{EngineSnapshot, RowIter};
use tokio::sync::{oneshot, watch};
pub(crate) use value_reader::ValueReader;

use crate::metrics::{Cache, Lookup, METRICS};
use crate::storage::disk_budget::DiskBudget;
use crate::storage::{keys, record_index};

/// The keyspaces of the database. Value rows have their own so that compactions do not rewrite
/// them, and the revision index so that its ascending keys are not compacted again with the others.
const DATA: KeyspaceId = 0;
const VALUES: KeyspaceId = 1;
const REVISIONS: KeyspaceId = 2;
const KEYSPACES: usize = 3;

/// Returns the keyspace of a row, or of an interval that starts at `key`.
fn keyspace_of(key: &[u8]) -> KeyspaceId {
    match key.first() {
        Some(&keys::VALUE) => VALUES,
        Some(&keys::REVISION_INDEX) => REVISIONS,
        _ => DATA,
    }
}

/// Options for opening an engine.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size of the block cache, in bytes.
    pub cache_bytes: u64,
    /// Limit for visible but uncommitted writes, in bytes. Above it, [`Engine::admit`] applies
    /// backpressure.
    pub overlay_bytes: usize,
    /// Size of the cache of recently written rows, in bytes. It serves point reads without an LSM
    /// lookup. Uncommitted rows count toward the size but are never evicted.
    pub row_cache_bytes: usize,
    /// Size at which a memtable is flushed, in bytes. At least 16 KiB.
    pub memtable_bytes: u64,
    /// Maximum time that the data thread batches writes before it commits. It adds no latency:
    /// responses are sent before the commit, and snapshots and syncs end the delay early. A longer
    /// delay writes less, because only the newest version of a row is committed and most outcome
    /// rows are deleted before they reach the database.
    pub commit_delay: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            overlay_bytes: 64 << 20,
            row_cache_bytes: 64 << 20,
            memtable_bytes: 64 << 20,
            commit_delay: Duration::from_millis(500),
        }
    }
}

/// Handle to the data of all ranges. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    shared: Arc<EngineShared>,
    overlay_bytes: usize,
    memtable_bytes: u64,
    budget: Arc<DiskBudget>,
    committer: Committer,
}

/// Backlog of the engine's commits, flushes and compactions, for flow control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnginePressure {
    /// Bytes of visible, uncommitted writes.
    pub overlay_bytes: usize,
    /// Limit for `overlay_bytes`.
    pub overlay_limit: usize,
    /// Number of L0 sorted runs awaiting compaction. Commits stall at 30. An ingested Raft snapshot
    /// is one run of many SSTs.
    pub l0_runs: usize,
    /// Bytes of SSTs that are due to move down one level.
    pub pending_bytes: u64,
    /// Unflushed data in memtable sizes while a flush runs, otherwise 0. Commits stall at 4.
    pub sealed_memtables: usize,
}

impl Drop for Inner {
    /// Tells the data thread to commit the remaining writes and exit, since no handle is left.
    fn drop(&mut self) {
        self.committer.abandon(&self.shared);
    }
}

impl Engine {
    /// Opens or creates the database in `dir`. An incomplete WAL tail left by a crash is dropped;
    /// Raft log replay restores those writes. Blocks while it reads the WAL.
    pub fn open(dir: &Path, options: Options) -> Result<Engine, OpenError> {
        let (shared, committer) = open::open(dir, &options)?;
        let engine = Engine(Arc::new(Inner {
            shared,
            overlay_bytes: options.overlay_bytes,
            memtable_bytes: options.memtable_bytes,
            budget: Arc::default(),
            committer,
        }));
        ingest::resume(&engine).map_err(OpenError::Recovery)?;
        Ok(engine)
    }

    /// Returns the newest value of `key`. For [range metadata and
    /// history](crate::storage::keys::bypasses_overlay) it returns only the last committed value,
    /// so read those rows through an [`EngineSnapshot`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let shared = &self.0.shared;
        // The overlay must be read before the database; see the `pending` module.
        if let Some(pending) = shared.pending.read().get(key) {
            METRICS.cache_requests[Cache::Rows][Lookup::Hit].increment(1);
            return Ok(pending);
        }
        METRICS.cache_requests[Cache::Rows][Lookup::Miss].increment(1);
        let started = clock::now();
        let stored = shared
            .db
            .get(keyspace_of(key), key)
            .map_err(|error| self.report_failure(error.into()))?;
        if !shared.read_latency.is_slow() {
            // While reads are slow, only the read pool measures latency: reads here then hit the
            // cache that it has filled.
            shared.read_latency.record(started.elapsed());
        }
        Ok(stored)
    }

    /// Records an error after which the database can no longer be trusted, and returns it. See
    /// [`Engine::failure`].
    pub fn report_failure(&self, error: Error) -> Error {
        record_failure(&self.0.shared.failure, error)
    }

    /// Makes a batch visible and queues it for commit. Snapshots see the batch atomically;
    /// [`Engine::get`] sees it row by row.
    ///
    /// Never blocks; use [`Engine::admit`] to bound the pending writes. The batch is charged to the
    /// disk budget, whether or not that has room. After a failure (see [`Engine::failure`]) writes
    /// stay in memory.
    pub fn write(&self, batch: WriteBatch) {
        if !batch.is_empty() {
            // Each row is written to the WAL and to an SST.
            self.0.budget.charge(2 * batch.bytes() as u64);
            let expiry_ms = record_index::earliest_added(&batch);
            self.0.committer.write(&self.0.shared, batch);
            self.announce_expiry(expiry_ms);
        }
    }

    /// Returns a lower bound for the times added to the expiry index since the last call, or
    /// `u64::MAX` if there are none. The first call returns 0. Later snapshots have those rows.
    pub(crate) fn take_earliest_expiry(&self) -> u64 {
        let earliest = &self.0.shared.earliest_expiry_ms;
        earliest.swap(u64::MAX, Ordering::AcqRel)
    }

    fn announce_expiry(&self, expiry_ms: Option<u64>) {
        if let Some(expiry_ms) = expiry_ms {
            let earliest = &self.0.shared.earliest_expiry_ms;
            earliest.fetch_min(expiry_ms, Ordering::AcqRel);
        }
    }

    /// Backpressure: waits until the uncommitted writes are within [`Options::overlay_bytes`].
    /// Returns immediately if they already are.
    pub async fn admit(&self) {
        self.0.shared.wait_for_capacity(self.0.overlay_bytes).await;
    }

    /// Returns a snapshot that includes every write made before the call.
    pub async fn snapshot(&self) -> Result<EngineSnapshot, Error> {
        self.request(CommitterRequest::Snapshot).await
    }

    /// Runs `read` on a new [snapshot](Self::snapshot), on a blocking thread. Use it for scans,
    /// which would otherwise stall all ranges that share the calling thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&EngineSnapshot) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let snapshot = self.snapshot().await?;
        let result = blocking::run(move || read(&snapshot)).await;
        result.unwrap_or(Err(Error::Closed))
    }

    /// Syncs every write made before the call to disk. The log entries of those writes may then be
    /// truncated.
    pub async fn persist(&self) -> Result<(), Error> {
        self.request(CommitterRequest::Persist).await
    }

    /// Replaces the rows of some intervals atomically and durably by ingesting SSTs. See
    /// [`IngestRequest`].
    pub async fn ingest(&self, request: IngestRequest) -> Result<(), Error> {
        ingest::run(self, request).await
    }

    /// Subscribes to the first failure of the data thread or of a read. After a failure the process
    /// must exit.
    pub fn failure(&self) -> watch::Receiver<Option<Error>> {
        self.0.shared.failure.subscribe()
    }

    /// The state of the memtables and SSTs. Never waits for the disk.
    pub(crate) fn stats(&self) -> Stats {
        self.0.shared.db.stats()
    }

    /// Frees the disk space of deleted and overwritten rows in small steps. Returns false if a step
    /// had no space, or if the engine has failed. Dropping the future ends it after the current
    /// step.
    pub(crate) async fn reclaim_space(&self, mode: ReclaimMode) -> bool {
        // Except in a routine run, first commit the pending writes, so that their deletes count.
        // Opening a snapshot does that.
        let is_committed = mode == ReclaimMode::Routine || self.snapshot().await.is_ok();
        is_committed && self.0.shared.db.reclaim(mode).await == Ok(true)
    }

    /// Removes the deleted and overwritten rows from all files, including the WAL. Returns false if
    /// some may remain. See [`holdfast_lsm::erase`].
    pub(crate) async fn erase_dead_rows(&self) -> bool {
        // `erase` needs a way to commit a batch, whatever its contents. An empty batch would be
        // skipped, so delete a key that no row has.
        let commit = || async {
            let mut batch = WriteBatch::with_capacity(1);
            batch.delete([keys::INGESTION]);
            self.write(batch);
            self.persist().await.is_ok()
        };
        self.persist().await.is_ok() && holdfast_lsm::erase(&self.0.shared.db, commit).await
    }

    /// Returns the store's disk budget: the count of free space to which every write is charged.
    pub(crate) fn disk_budget(&self) -> &Arc<DiskBudget> {
        &self.0.budget
    }

    /// Returns the free disk space that the engine needs to keep reclaiming space, including that
    /// for the uncommitted writes. Blocks.
    pub(crate) fn disk_needs(&self) -> Result<DiskNeeds, Error> {
        let mut needs = self.0.shared.db.disk_needs()?;
        needs.working_bytes += 2 * self.0.shared.pending_bytes() as u64;
        Ok(needs)
    }

    /// Sets the bytes that reclamation can write without making the store reject puts.
    pub(crate) fn set_spare_bytes(&self, bytes: u64) {
        self.0.shared.db.set_spare_bytes(bytes);
    }

    /// Adds the SST and block cache activity since the last call to the metrics.
    pub(crate) fn record_metrics(&self) {
        let activity = self.0.shared.db.take_io();
        holdfast_raft::metrics::record_sst_activity(Role::Store, &activity);
        METRICS.reclaim_steps.increment(activity.reclaim_steps);
        METRICS.cache_requests[Cache::Blocks][Lookup::Hit].increment(activity.blocks_cached);
        METRICS.cache_requests[Cache::Blocks][Lookup::Miss].increment(activity.blocks_loaded);
    }

    /// Returns the size at which a memtable is flushed, in bytes.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.0.memtable_bytes
    }

    /// Returns the backlog of background work. Never waits for the disk.
    pub fn pressure(&self) -> EnginePressure {
        let stats = self.stats();
        EnginePressure {
            overlay_bytes: self.0.shared.pending_bytes(),
            overlay_limit: self.0.overlay_bytes,
            l0_runs: stats.l0_runs,
            pending_bytes: stats.pending_bytes,
            sealed_memtables: stats.full_memtables,
        }
    }

    /// Commits and syncs pending writes, then stops the data thread. Other handles return
    /// [`Error::Closed`] afterwards. The directory is unlocked once all handles are dropped.
    pub async fn close(self) {
        // Any error has already been reported through `failure`.
        let _ = self.request(CommitterRequest::Close).await;
        self.0.committer.join();
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> CommitterRequest,
    ) -> Result<T, Error> {
        let (reply, response) = oneshot::channel();
        self.0.committer.request(&self.0.shared, request(reply));
        response
            .await
            .unwrap_or_else(|_| Err(self.0.shared.stop_error()))
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

/// Records `error` unless an earlier failure is recorded, and returns it.
fn record_failure(failure: &watch::Sender<Option<Error>>, error: Error) -> Error {
    failure.send_if_modified(|first| {
        let is_first = first.is_none();
        first.get_or_insert_with(|| error.clone());
        is_first
    });
    error
}

/// Channel for the result of a request to the data thread.
type Reply<T> = oneshot::Sender<Result<T, Error>>;

#[cfg(test)]
mod tests;
