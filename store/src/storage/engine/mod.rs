//! The engine: all ranges' data in one ordered database. The only module that touches fjall's data.
//!
//! Writes are visible at once and committed a moment later. [`Engine::write`] puts a batch into an overlay in memory and
//! returns; the *data thread* ([`committer`]) gathers what has come within half a second, keeps the newest version of
//! each row, and commits that as one batch, unsynced. Losing it in a crash costs nothing: each range's applied position
//! lies in the same batch as the rows it describes, and the Raft log, which *is* synced, is replayed from there. The
//! log may forget an entry only once the data behind it is durable: see [`Engine::persist`].
//!
//! Point reads see the newest write; those of rows written lately are answered from the overlay, which keeps them for a
//! while, and those that only tables have are [fetched](read_pool) first while tables are slow to answer. Everything else
//! reads through a [`View`], which the data thread opens once the earlier writes are committed.

mod batch;
mod committer;
mod data_thread;
mod error;
mod ingest;
mod open;
mod overlay;
mod pending;
mod read_pool;
mod snapshot;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use batch::{Batch, Row};
use bytes::Bytes;
use committer::{Committer, Request, Shared};
pub use error::{Error, OpenError};
use holdfast_common::env::clock;
use holdfast_common::storage::lsm::{KeyspaceId, Stats};
use holdfast_common::storage::stats::Backlog;
pub use ingest::Replacement;
pub use snapshot::{Rows, View};
use tokio::sync::{oneshot, watch};

use crate::metrics::{self, Cache};

/// The only keyspace of the database.
const DATA: KeyspaceId = 0;

/// How an engine is opened.
#[derive(Clone, Debug)]
pub struct Options {
    /// Memory for blocks of tables, bytes.
    pub cache_bytes: u64,
    /// Bytes of writes that may be visible and not committed before [`Engine::admit`] makes writers wait.
    pub overlay_bytes: usize,
    /// Memory for rows written lately, which answer point reads without a search, bytes; those not yet committed count, and stay
    /// whatever they take.
    pub row_cache_bytes: usize,
    /// Size at which a memtable is written out, bytes; at least 1 MiB.
    pub memtable_bytes: u64,
    /// How long the data thread lets writes gather before it commits. Nobody waits for it: answers go out before, and
    /// views and syncs cut it short. The longer, the less is written: the newest version of a row is enough, and what a
    /// range remembers of an entry's outcomes is mostly forgotten again before it got here.
    pub gather: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            overlay_bytes: 64 << 20,
            row_cache_bytes: 64 << 20,
            memtable_bytes: 64 << 20,
            gather: Duration::from_millis(500),
        }
    }
}

/// All ranges' data. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    overlay_bytes: usize,
    memtable_bytes: u64,
    committer: Committer,
}

/// Disk and memory that the engine takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes on disk, journal included.
    pub disk_bytes: u64,
    /// Bytes of the journal.
    pub journal_bytes: u64,
    /// Tables on disk.
    pub tables: usize,
}

/// How far behind the engine's background work is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Bytes of visible, uncommitted writes.
    pub overlay_bytes: usize,
    /// Their bound.
    pub overlay_limit: usize,
    /// Runs of tables that wait to be merged; commits stop at 30. A snapshot that was installed is one run of many tables.
    pub l0_runs: usize,
    /// What is to be merged.
    pub backlog: Backlog,
    /// Unflushed data in memtable sizes while a flush runs, otherwise 0. Commits stall at 4.
    pub sealed_memtables: usize,
}

impl Drop for Inner {
    /// Nobody can write or ask any more: the data thread commits what is left and ends.
    fn drop(&mut self) {
        self.committer.abandon(&self.shared);
    }
}

impl Engine {
    /// Opens or creates the database in `dir`. What a crash left unfinished at the end of its journal is dropped; the log
    /// makes up for it. Reads the journal: blocks for as long as that takes.
    pub fn open(dir: &Path, options: Options) -> Result<Engine, OpenError> {
        let opened = open::open(dir, &options)?;
        let shared = Arc::new(Shared::new(opened.db, &options));
        let committer = Committer::start(shared.clone(), &options, opened.commits, opened.acknowledged);
        let committer = committer.map_err(OpenError::Thread)?;
        Ok(Engine(Arc::new(Inner {
            shared,
            overlay_bytes: options.overlay_bytes,
            memtable_bytes: options.memtable_bytes,
            committer,
        })))
    }

    /// The newest value under `key`; the last one committed if it is a range's [note](crate::storage::keys::is_note), which is to be read
    /// through a [`View`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let shared = &self.0.shared;
        // The order matters: see `pending`.
        if let Some(pending) = shared.pending.read().get(key) {
            metrics::cache(Cache::Rows, 1, 0);
            return Ok(pending);
        }
        metrics::cache(Cache::Rows, 0, 1);
        let begun = clock::now();
        let stored = shared
            .db
            .get(DATA, key)
            .map_err(|error| self.distrust(error.into()))?;
        if !shared.pace.is_slow() {
            // Else those that fetch see how long it takes: what is read here lies in the cache then.
            shared.pace.note(begun.elapsed());
        }
        Ok(stored)
    }

    /// Notes an error that says that the database can't be relied upon any more: see [`Engine::failure`].
    pub fn distrust(&self, error: Error) -> Error {
        note(&self.0.shared.failure, error)
    }

    /// Makes a batch visible, all of it to views and each of its rows to [`Engine::get`], and has it committed.
    ///
    /// Never blocks; bound what is pending with [`Engine::admit`]. After a failure (see [`Engine::failure`]) writes stay
    /// in memory.
    pub fn write(&self, batch: Batch) {
        if !batch.is_empty() {
            self.0.committer.write(&self.0.shared, batch);
        }
    }

    /// Waits until the writes that are visible and not committed are within their bound; returns at once when they are.
    pub async fn admit(&self) {
        self.0.shared.room(self.0.overlay_bytes).await;
    }

    /// A view of everything written before the call.
    pub async fn view(&self) -> Result<View, Error> {
        self.request(Request::View).await
    }

    /// Syncs everything written before the call to disk. What is durable then may be dropped from the log.
    pub async fn persist(&self) -> Result<(), Error> {
        self.request(Request::Persist).await
    }

    /// Replaces the rows of some intervals, atomically and durably; see [`Replacement`].
    pub async fn replace(&self, replacement: Replacement) -> Result<(), Error> {
        ingest::run(self, replacement).await
    }

    /// Resolves to the first failure of the data thread or of a read, if there is one: the process must exit.
    pub fn failure(&self) -> watch::Receiver<Option<Error>> {
        self.0.shared.failure.subscribe()
    }

    /// What the engine takes. Blocks while its journal is written or synced.
    pub fn usage(&self) -> Usage {
        let tables = self.stats().tables;
        let journal_bytes = self.0.shared.db.journal_bytes().unwrap_or(0);
        Usage {
            disk_bytes: journal_bytes + tables.iter().map(|table| table.bytes).sum::<u64>(),
            journal_bytes,
            tables: tables.len(),
        }
    }

    /// The state of the memtables and SSTs. Never waits for the disk.
    pub(crate) fn stats(&self) -> Stats {
        self.0.shared.db.stats(DATA)
    }

    /// Records removed since the engine was opened.
    pub(crate) fn removed(&self) -> u64 {
        self.0.shared.removed.load(Ordering::Relaxed)
    }

    /// Frees the disk space of all rows that were deleted or overwritten before the call, by
    /// rewriting every SST. Returns false if there is no space for a copy of the live rows, or if
    /// the engine has failed.
    pub(crate) async fn reclaim_space(&self) -> bool {
        self.persist().await.is_ok() && self.0.shared.db.compact_fully().await.unwrap_or(false)
    }

    /// Counts what the tables and their cache did since the last call.
    pub(crate) fn observe(&self) {
        let work = self.0.shared.tables.lock().observe(&self.stats());
        work.count();
        metrics::cache(Cache::Blocks, work.blocks_cached, work.blocks_loaded);
    }

    /// Size at which a memtable is written out, bytes.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.0.memtable_bytes
    }

    /// How far behind it is. Never waits for the disk.
    pub fn pressure(&self) -> Pressure {
        let stats = self.stats();
        Pressure {
            overlay_bytes: self.0.shared.pending_bytes(),
            overlay_limit: self.0.overlay_bytes,
            l0_runs: stats.l0_runs,
            backlog: Backlog::of(&stats),
            sealed_memtables: stats.full_memtables,
        }
    }

    /// Commits and syncs what is pending and ends the data thread. Other handles answer [`Error::Closed`] from then on;
    /// the directory is free for another process once all of them are dropped.
    pub async fn close(self) {
        // A failure was reported through `failure`, and closing has nobody else to tell.
        let _ = self.request(Request::Close).await;
        self.0.committer.join();
    }

    async fn request<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.0.committer.request(&self.0.shared, request(reply));
        answer.await.unwrap_or_else(|_| Err(self.0.shared.failed()))
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

/// The first failure stands.
fn note(failure: &watch::Sender<Option<Error>>, error: Error) -> Error {
    failure.send_if_modified(|first| {
        let is_first = first.is_none();
        first.get_or_insert_with(|| error.clone());
        is_first
    });
    error
}

/// Where a request's outcome goes.
type Reply<T> = oneshot::Sender<Result<T, Error>>;

#[cfg(test)]
mod tests;
