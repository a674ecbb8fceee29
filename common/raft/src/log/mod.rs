//! Raft log storage: the entries, votes and bounds of all Raft groups in a process, plus *local
//! records*: small values that the process stores for itself, outside any group.
//!
//! A log's *bounds* are its last purged entry and its last entry. A *purge* removes entries from
//! the start of a log, and a *truncation* removes conflicting entries from its end.
//!
//! # Write path
//! An operation updates the group's in-memory state (`state`), where readers see it immediately,
//! and enqueues the rows that persist it (`queue`). A single writer thread (`committer`) performs
//! group commit: it writes the queued rows of all groups as one batch with one fsync, then
//! completes the writes. Nothing else writes to the database.
//!
//! # Guarantees
//! - Append callbacks, [`save_vote`](openraft::storage::RaftLogStorage::save_vote) and the methods
//!   documented as durable report success only after an fsync.
//! - A crash preserves a prefix of the submitted writes. Bounds and entries are consistent, no log
//!   has a gap, and a vote never survives without the entries appended before it.
//! - Opening the log either recovers all acknowledged writes or fails with [`OpenError::Corrupt`].
//! - After a failed write, fsync or read, every call fails and [`LogEngine::failure`] reports the
//!   error. The process must exit.
//!
//! The on-disk layout is defined in `keys` and `records`. The design is described in
//! `docs/internals/raft-log.md`.

mod activity;
mod cache;
mod committer;
mod compaction_filter;
mod database;
mod error;
mod format;
mod group;
mod health;
mod keys;
mod queue;
mod reader;
pub mod records;
mod recovery;
mod state;
mod term_index;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
pub use holdfast_lsm::wal::OpenError;
use holdfast_lsm::{DiskNeeds, ReclaimMode};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, Semaphore, oneshot, watch};

pub use self::activity::LogActivity;
use self::cache::CacheBudget;
use self::compaction_filter::PurgeFilterUpdate;
use self::database::{LogDatabase, LogRow};
pub use self::error::Error;
use self::group::GroupInner;
pub use self::group::GroupLog;
pub use self::health::DiskStallMonitor;
use self::health::LogHealth;
pub use self::keys::GroupId;
use holdfast_common::env::io_thread::IoThread;
use holdfast_common::env::{blocking, data_dir};
use holdfast_common::proto;
use holdfast_common::types::role::Role;

use self::keys::GroupRow;
use self::queue::{LogWrite, LogWriteQueue, WriteCompletion};
use self::state::GroupLogState;
use crate::types::{Entry, LogId, Vote};
use holdfast_common::types::ids::{RangeId, ReplicaId};

/// Maximum key length of a local record, in bytes.
pub const MAX_LOCAL_KEY_BYTES: usize = 256;

/// Maximum number of entries that [`LogEngine::drop_group`] deletes per batch, including purged
/// entries that are still in SSTs.
const DROP_BATCH_ENTRIES: usize = 1024;

/// The owner and memory limits of the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOptions {
    /// The log's owner, which labels its metrics.
    pub role: Role,
    /// Size of fjall's block cache, in bytes.
    pub block_cache_bytes: u64,
    /// Size at which a memtable is flushed, in bytes. Commits stall at twice as much.
    pub memtable_bytes: u64,
    /// Size limit of each group's entry cache, in bytes.
    pub group_cache_bytes: usize,
    /// Size limit of all entry caches combined, in bytes. Above it, a group that is written to
    /// keeps almost nothing cached.
    pub total_cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            role: Role::Store,
            block_cache_bytes: 16 * MIB as u64,
            memtable_bytes: 32 * MIB as u64,
            group_cache_bytes: 2 * MIB,
            total_cache_bytes: 64 * MIB,
        }
    }
}

/// The bounds of a group's log, and its vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogBounds {
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` if the log is empty.
    pub last: Option<LogId>,
    /// The last saved vote.
    pub vote: Option<Vote>,
}

/// A change to the local records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalWrite {
    /// Sets a record to a value. The key may have at most [`MAX_LOCAL_KEY_BYTES`].
    Put(Bytes, Bytes),
    /// Removes a record.
    Delete(Bytes),
}

/// The Raft log storage of a process. Cheap to clone. It is closed by [`LogEngine::close`], or when
/// the last clone and the last [`GroupLog`] are dropped.
#[derive(Clone)]
pub struct LogEngine {
    committer_handle: Arc<CommitterHandle>,
    shared: Arc<LogShared>,
}

/// Owns the committer thread. Every public handle holds a reference, and dropping the last one
/// joins the thread, so the directory is unlocked by the time that drop returns. Objects used by
/// the thread itself reference only `LogShared`.
struct CommitterHandle {
    queue: Arc<LogWriteQueue>,
    worker: Mutex<Option<IoThread>>,
}

/// State shared by the engine and its groups.
struct LogShared {
    role: Role,
    database: Arc<LogDatabase>,
    queue: Arc<LogWriteQueue>,
    health: Arc<LogHealth>,
    cache_budget: Arc<CacheBudget>,
    groups: Mutex<HashMap<GroupId, CachedGroup>>,
    commits: Arc<AtomicU64>,
    last_durable: watch::Sender<u64>,
    /// See [`LogEngine::wait_for_growth`].
    grown: Arc<Notify>,
    /// Locked while its size is measured, so that a stalled disk blocks only one thread.
    dir: Arc<tokio::sync::Mutex<PathBuf>>,
    /// Limits the number of concurrent reads on blocking threads.
    read_permits: Arc<Semaphore>,
}

/// An entry in the map of in-memory groups.
enum CachedGroup {
    /// Loaded when the log was opened and not yet requested.
    Preloaded(Box<GroupLogState>),
    /// Handed out to a caller, which may have dropped it since.
    InUse(Weak<GroupInner>),
}

impl LogEngine {
    /// Verifies the WAL in `dir`, opens or creates the log, and starts the committer. Callbacks run
    /// in the context of the calling Tokio runtime, if there is one. Blocks while the WAL is read.
    pub fn open(dir: &Path, options: LogOptions) -> Result<Self, OpenError> {
        let (shared, committer) = recovery::open(dir, options)?;
        let worker = committer
            .start()
            .map_err(|error| OpenError::io(dir, error))?;
        let committer_handle = CommitterHandle {
            queue: Arc::clone(&shared.queue),
            worker: Mutex::new(Some(worker)),
        };
        Ok(Self {
            committer_handle: Arc::new(committer_handle),
            shared: Arc::new(shared),
        })
    }

    /// Returns a replica's log. If nothing is stored for the replica, the log starts after
    /// `origin`; otherwise `origin` is ignored. If the log cannot be loaded, every operation on it
    /// returns the load error.
    pub fn group(&self, range: RangeId, replica: ReplicaId, origin: Option<LogId>) -> GroupLog {
        let group = self.shared.group(GroupId { range, replica }, origin);
        GroupLog {
            group,
            _committer_handle: Arc::clone(&self.committer_handle),
        }
    }

    /// Returns a replica's log bounds and vote.
    pub fn log_bounds(&self, range: RangeId, replica: ReplicaId) -> Result<LogBounds, Error> {
        self.shared.health.check()?;
        let id = GroupId { range, replica };
        let groups = self.shared.groups.lock();
        match groups.get(&id) {
            Some(CachedGroup::Preloaded(state)) => return Ok(state.bounds()),
            Some(CachedGroup::InUse(group)) => {
                if let Some(group) = group.upgrade() {
                    drop(groups);
                    let state = group.state.lock();
                    group.check(&state)?;
                    return Ok(state.bounds());
                }
            }
            None => {}
        }

        // Do not cache the result: the caller that first opens the group determines its origin.
        let stored = self.shared.load(id)?;
        Ok(stored.map(|state| state.bounds()).unwrap_or_default())
    }

    /// Calls `visit` on every stored entry of a replica's log, in order, for corruption checks. The
    /// log must not be written concurrently. Blocks while the log is read.
    ///
    /// # Errors
    /// Fails at the first unreadable or missing entry, or if the log is partially dropped.
    pub fn read_entries(
        &self,
        range: RangeId,
        replica: ReplicaId,
        visit: impl FnMut(&Entry),
    ) -> Result<(), Error> {
        self.shared.health.check()?;
        self.shared.read_entries(GroupId { range, replica }, visit)
    }

    /// Durably deletes a replica's entries, vote and bounds. Its [`GroupLog`]s fail from then on.
    /// If the call is interrupted, repeat it: [`LogEngine::groups`] lists the replica until a call
    /// completes.
    pub async fn drop_group(&self, range: RangeId, replica: ReplicaId) -> Result<(), Error> {
        let id = GroupId { range, replica };
        let group = self.shared.group(id, None);
        group.state.lock().is_dropped = true;

        // The deletion takes many batches. Mark the group first, so that a log that a crash leaves
        // partly deleted is never loaded.
        let row = |row, value| LogRow::raft(&keys::group_row(id, row), value);
        let intent = row(GroupRow::Dropping, Some(records::DROPPING.to_vec()));
        self.shared
            .write(vec![intent], true, Some(PurgeFilterUpdate::Cancel(id)))
            .await?;

        // A running flush omits purged entries, so the scan below would not find and delete them.
        // If a crash interrupted that flush, the WAL would bring them back. So wait for it.
        let lsm = Arc::clone(&self.shared.database.lsm);
        blocking::run(move || lsm.await_flushes())
            .await
            .map_err(|_| Error::Closed)??;

        // These batches need no fsync of their own: the final one covers them.
        let mut next = 0;
        loop {
            let indices = self.shared.database.indices(id, next, u64::MAX);
            // The scan reads the entries' payloads and may skip any number of tombstones.
            let read = move || {
                indices
                    .take(DROP_BATCH_ENTRIES)
                    .collect::<Result<Vec<_>, _>>()
            };
            let chunk = blocking::run(read).await.map_err(|_| Error::Closed)??;
            let Some(last) = chunk.last() else { break };
            next = last.saturating_add(1);

            let rows = chunk
                .iter()
                .map(|&index| LogRow::delete_entry(id, index))
                .collect();
            self.shared.write(rows, false, None).await?;
        }

        // Delete the mark last, in one batch with the vote and the bounds.
        self.shared
            .write(GroupRow::ALL.map(|tag| row(tag, None)).to_vec(), true, None)
            .await?;
        self.shared.groups.lock().remove(&id);
        Ok(())
    }

    /// Lists, in order, all replicas that have stored state, including partially dropped ones.
    pub fn groups(&self) -> Result<Vec<(RangeId, ReplicaId)>, Error> {
        self.shared.health.check()?;
        let groups = recovery::list_groups(&self.shared.database)?;
        Ok(groups
            .into_iter()
            .map(|id| (id.range, id.replica))
            .collect())
    }

    /// Returns the value of a local record.
    pub fn local_get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.shared.health.check()?;
        self.shared.database.get(&keys::local(key))
    }

    /// Returns a local record that is in the [`proto::ROW`] format. An undecodable one counts as
    /// absent.
    pub fn local_decode<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Error> {
        Ok(self
            .local_get(key)?
            .and_then(|value| proto::ROW.decode(&value).ok()))
    }

    /// Sets a local record to an encoded value without waiting. The record becomes durable with
    /// the next sync. The write is dropped if the write queue is full or the log has failed.
    pub fn local_put_unsynced(&self, key: &[u8], message: &impl Serialize) {
        let row = LogRow::raft(&keys::local(key), Some(proto::ROW.encode(message).into()));
        // The first poll enqueues the write.
        let _ = self.shared.write(vec![row], false, None).now_or_never();
    }

    /// Returns the local records whose keys start with `prefix`, in key order. Never waits for a
    /// commit.
    pub fn local_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.shared.health.check()?;
        let rows = self.shared.database.scan(&keys::local(prefix));
        rows.map(|row| {
            let (key, value) = row?;
            let user_key =
                keys::parse_local(&key).map_or_else(Bytes::new, |user_key| key.slice_ref(user_key));
            Ok((user_key, value))
        })
        .collect()
    }

    /// Atomically and durably updates local records. The last write to a key wins.
    pub async fn local_commit(&self, writes: Vec<LocalWrite>) -> Result<(), Error> {
        let row = |write| {
            let (key, value) = match write {
                LocalWrite::Put(key, value) => (key, Some(value.into())),
                LocalWrite::Delete(key) => (key, None),
            };
            match key.len() {
                0..=MAX_LOCAL_KEY_BYTES => Ok(LogRow::raft(&keys::local(&key), value)),
                bytes => Err(Error::LocalKeyTooLong(bytes)),
            }
        };

        let rows = writes.into_iter().map(row).collect::<Result<Vec<_>, _>>()?;
        if rows.is_empty() {
            return self.shared.health.check();
        }
        self.shared.write(rows, true, None).await
    }

    /// Waits until all previously submitted writes are durable. Commits and syncs a batch even if
    /// nothing is pending, so it also serves as a disk probe.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub async fn sync(&self) -> Result<(), Error> {
        self.shared.write(Vec::new(), true, None).await
    }

    /// Frees the disk space of purged entries. Returns false if the disk has too little space for
    /// that, or if the log has failed.
    pub async fn reclaim_space(&self, mode: ReclaimMode) -> bool {
        // Entries are dropped only once their purge is durable.
        let is_synced = mode == ReclaimMode::Routine || self.sync().await.is_ok();
        is_synced && self.shared.database.lsm.reclaim(mode).await == Ok(true)
    }

    /// Removes the purged entries from all files, including the WAL. Returns false if some may
    /// remain. See [`holdfast_lsm::erase`].
    pub async fn erase_purged(&self) -> bool {
        let commit = || async { self.sync().await.is_ok() };
        commit().await && holdfast_lsm::erase(&self.shared.database.lsm, commit).await
    }

    /// Returns the free disk space that the log needs to keep reclaiming space. Blocks.
    pub fn disk_needs(&self) -> Result<DiskNeeds, Error> {
        Ok(self.shared.database.lsm.disk_needs()?)
    }

    /// Estimates the size of the entries that are flushed and not purged, in bytes.
    pub fn retained_bytes(&self) -> u64 {
        let stats = self.shared.database.lsm.stats();
        stats.bytes - stats.dead_bytes
    }

    /// Returns how full the memtable is, in percent. Entries that are purged before it is full are
    /// never flushed.
    pub fn memtable_percent(&self) -> u64 {
        self.shared.database.lsm.stats().memtable_percent
    }

    /// Waits until another eighth of a memtable, and at least 2 MiB, has been written. Only one
    /// task may call it.
    pub async fn wait_for_growth(&self) {
        self.shared.grown.notified().await;
    }

    /// Returns a channel that receives the first write, fsync or read error. The process must then
    /// exit.
    pub fn failure(&self) -> watch::Receiver<Option<Error>> {
        self.shared.health.subscribe()
    }

    /// Returns a handle for detecting disk stalls.
    pub fn stall_monitor(&self) -> DiskStallMonitor {
        self.shared.health.stall_monitor.clone()
    }

    /// For tests: blocks writes, as a hanging fsync does, until the returned guard is dropped or
    /// `max_duration` has elapsed.
    #[doc(hidden)]
    pub fn stall_disk(&self, max_duration: Duration) -> impl Sized + use<> {
        let (started_tx, started_rx) = std::sync::mpsc::channel::<()>();
        let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
        let database = Arc::clone(&self.shared.database.lsm);
        std::thread::spawn(move || {
            database.block_writes(&mut || {
                started_tx.send(()).ok();
                release_rx.recv_timeout(max_duration).ok();
            });
        });
        started_rx.recv().ok();
        release_tx
    }

    /// Returns the number of batches committed over the lifetime of the directory.
    pub fn commits(&self) -> u64 {
        self.shared.commits.load(Ordering::Relaxed)
    }

    /// Returns a channel that holds the number of the last synced batch.
    pub fn synced_batch(&self) -> watch::Receiver<u64> {
        self.shared.last_durable.subscribe()
    }

    /// Updates the metrics for disk usage and for SST I/O since the last call. Never waits for the
    /// disk. Call it every few seconds from within a Tokio runtime.
    pub fn update_metrics(&self) {
        // fjall also tracks the size, but reports it only under the lock that every fsync holds.
        if let Ok(dir) = Arc::clone(&self.shared.dir).try_lock_owned() {
            let metrics = crate::metrics::of(self.shared.role);
            blocking::spawn(move || {
                // Errors are ignored: the next commit reports a failing disk.
                if let Ok(bytes) = data_dir::size(&dir) {
                    metrics.log_bytes.set(bytes as f64);
                }
            });
        }

        crate::metrics::record_sst_activity(self.shared.role, &self.shared.database.lsm.take_io());
    }

    /// Commits the queued writes, then stops the committer. Later writes fail with
    /// [`Error::Closed`]. The directory can be reopened once all [`GroupLog`]s have been dropped
    /// too.
    pub async fn close(self) {
        self.shared.queue.close(Error::Closed);
        let worker = self.committer_handle.worker.lock().take();
        if let Some(worker) = worker {
            worker.join_async().await;
        }

        // Blocking reads keep running after they are cancelled, and hold references to their
        // groups.
        drop(
            self.shared
                .read_permits
                .acquire_many(reader::MAX_BLOCKING_READS)
                .await,
        );
    }
}

impl LogShared {
    /// Returns the single in-memory instance of a group, loading it if necessary.
    fn group(self: &Arc<Self>, id: GroupId, origin: Option<LogId>) -> Arc<GroupInner> {
        let mut groups = self.groups.lock();
        let loaded = match groups.remove(&id) {
            Some(CachedGroup::Preloaded(state)) => Ok(Some(*state)),
            Some(CachedGroup::InUse(weak)) => {
                if let Some(group) = weak.upgrade() {
                    groups.insert(id, CachedGroup::InUse(weak));
                    return group;
                }
                self.load(id)
            }
            None => self.load(id),
        };

        let new_state = || GroupLogState::new(id, origin, Arc::clone(&self.cache_budget));
        let (state, load_error) = match loaded {
            Ok(stored) => (stored.unwrap_or_else(new_state), None),
            Err(error) => (new_state(), Some(error)),
        };
        let group = Arc::new(GroupInner {
            id,
            shared: Arc::clone(self),
            state: Mutex::new(state),
            fortification: Arc::default(),
            activity: LogActivity::default(),
            load_error,
        });
        groups.insert(id, CachedGroup::InUse(Arc::downgrade(&group)));
        group
    }

    /// Enqueues rows and waits until they are committed and, if `durable` is set, fsynced.
    async fn write(
        &self,
        rows: Vec<LogRow>,
        durable: bool,
        filter_update: Option<PurgeFilterUpdate>,
    ) -> Result<(), Error> {
        self.queue.admit().await?;
        self.health.check()?;
        let (waiter, receiver) = oneshot::channel();
        self.queue.push(LogWrite {
            durable,
            filter_update,
            ..LogWrite::durable(rows, WriteCompletion::Waiter(waiter))
        })?;
        receiver.await.map_err(|_| Error::Closed)?
    }

    /// Removes a group from the map after its last handle has been dropped.
    fn evict_group(&self, id: GroupId) {
        let mut groups = self.groups.lock();
        if matches!(groups.get(&id), Some(CachedGroup::InUse(group)) if group.strong_count() == 0) {
            groups.remove(&id);
        }
    }
}

impl Drop for CommitterHandle {
    fn drop(&mut self) {
        self.queue.close(Error::Closed);
        if let Some(worker) = self.worker.get_mut().take() {
            worker.join();
        }
    }
}
