//! The Raft log on disk: votes, bounds and entries of every group of a process, and the process's own small records.
//!
//! # How a write goes
//! A group's operation changes its state in memory (`state`), where readers see it at once, and queues the rows that make
//! it last (`queue`). One thread (`committer`) turns whatever has queued up, of all groups, into one batch and one fsync,
//! and then tells everyone in order. Nothing else writes.
//!
//! # What can be relied on
//! - An append's callback, [`save_vote`](openraft::storage::RaftLogStorage::save_vote) and the calls here that say so
//!   report success only after an fsync.
//! - What survives a crash is a prefix of what was asked for: bounds and entries agree, no log has a hole, a vote never
//!   survives without the entries that were appended before it.
//! - What was acknowledged is there when the log opens, or it does not open ([`OpenError::Damaged`]).
//! - After a failed write, fsync or read every call fails and [`LogEngine::failure`] says so. The process must exit.
//!
//! The layout is in `keys` and `records`, and described in `docs/internals/raft-log.md`.

mod cache;
mod committer;
mod compaction_filter;
mod completions;
mod database;
mod disk_stall;
mod disk_usage;
mod error;
mod format;
mod group;
mod health;
mod keys;
mod metrics;
mod queue;
mod reader;
pub mod records;
mod recovery;
mod state;
mod term_index;
mod worker;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};

use self::cache::Budget;
use self::compaction_filter::SweepOrder;
use self::database::{Database, Row};
pub use self::disk_stall::Progress;
use self::disk_usage::Footprint;
pub use self::error::Error;
use self::group::Group;
pub use self::group::GroupLog;
use self::health::Health;
pub use self::keys::GroupId;
use self::keys::GroupRow;
use self::metrics::Metrics;
use self::queue::{Done, Queue, Write};
use self::state::State;
use self::worker::Worker;
use crate::raft::types::{Entry, LogId, Vote};
use crate::storage::stats::TableWatch;
pub use crate::storage::wal::OpenError;
use crate::types::ids::{RangeId, ReplicaId};

/// Longest key of a local record, in bytes.
pub const MAX_LOCAL_KEY_BYTES: usize = 256;

/// Entries that one step of [`LogEngine::drop_group`] deletes, purged ones that are still in tables among them.
const DROP_CHUNK: usize = 1024;

/// How much memory the log may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Fjall's cache of table blocks, bytes.
    pub block_cache_bytes: u64,
    /// Size at which a memtable is flushed, in bytes. Commits stall at four times as much.
    pub memtable_bytes: u64,
    /// Newest entries kept in memory for each group, bytes.
    pub group_cache_bytes: usize,
    /// The same for all groups together, bytes; beyond it a group that is written to keeps next to nothing.
    pub total_cache_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            block_cache_bytes: 16 * MIB as u64,
            memtable_bytes: 32 * MIB as u64,
            group_cache_bytes: 2 * MIB,
            total_cache_bytes: 64 * MIB,
        }
    }
}

/// Where a group's log begins and ends, and its vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    /// The last entry that was purged.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` when there is none.
    pub last: Option<LogId>,
    /// The vote.
    pub vote: Option<Vote>,
}

/// A change to the local records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalWrite {
    /// Sets a record: key (at most [`MAX_LOCAL_KEY_BYTES`]) and value.
    Put(Bytes, Bytes),
    /// Removes a record.
    Delete(Bytes),
}

/// The Raft log of a process. Cheap to clone; closed when the last clone and the last [`GroupLog`] are gone, or by
/// [`LogEngine::close`].
#[derive(Clone)]
pub struct LogEngine {
    committing: Arc<Committing>,
    shared: Arc<Shared>,
}

/// The committer thread. Every handle that callers have holds on to it, and with the last of them it comes to an end, so
/// that the directory is free when that handle is gone. What the thread itself works with holds on to `Shared` alone.
struct Committing {
    queue: Arc<Queue>,
    worker: Mutex<Option<Worker>>,
}

/// What the engine and its groups share.
struct Shared {
    database: Arc<Database>,
    queue: Arc<Queue>,
    health: Arc<Health>,
    budget: Arc<Budget>,
    groups: Mutex<HashMap<GroupId, Known>>,
    commits: Arc<AtomicU64>,
    footprint: Arc<Footprint>,
    tables: Mutex<[TableWatch; 2]>,
    /// One for each read that may be under way on a thread of its own.
    readers: Arc<Semaphore>,
}

/// A group of which something is in memory.
enum Known {
    /// As it was found when the log was opened; nobody has asked for it yet.
    Stored(Box<State>),
    /// Somebody uses it, or did.
    Used(Weak<Group>),
}

/// Makes every series of the log exist, at zero.
pub(super) fn init_metrics() {
    drop(Metrics::new());
}

impl LogEngine {
    /// Checks the journal in `dir`, opens the log or creates it, and starts the committer. Callbacks fire with the
    /// runtime entered that this is called in, if there is one. Blocks for as long as it takes to read the journal.
    pub fn open(dir: &Path, options: Options) -> Result<Self, OpenError> {
        let recovery::Opened { shared, committer } = recovery::open(dir, options)?;
        let worker = Worker::start(committer).map_err(|error| OpenError::io(dir, error))?;
        let committing = Committing {
            queue: Arc::clone(&shared.queue),
            worker: Mutex::new(Some(worker)),
        };
        Ok(Self {
            committing: Arc::new(committing),
            shared: Arc::new(shared),
        })
    }

    /// The log of a replica. When nothing is stored for it, it begins behind `origin`; else `origin` is ignored. If it
    /// can't be loaded, its every operation says why.
    pub fn group(&self, range: RangeId, replica: ReplicaId, origin: Option<LogId>) -> GroupLog {
        let group = self.shared.group(GroupId { range, replica }, origin);
        GroupLog {
            group,
            _committing: Arc::clone(&self.committing),
        }
    }

    /// A replica's bounds and vote.
    pub fn log_bounds(&self, range: RangeId, replica: ReplicaId) -> Result<LogBounds, Error> {
        self.shared.health.check()?;
        let id = GroupId { range, replica };
        let groups = self.shared.groups.lock();
        match groups.get(&id) {
            Some(Known::Stored(state)) => return Ok(state.bounds()),
            Some(Known::Used(group)) => {
                if let Some(group) = group.upgrade() {
                    drop(groups);
                    let state = group.state.lock();
                    group.check(&state)?;
                    return Ok(state.bounds());
                }
            }
            None => {}
        }
        // Not kept: whoever makes the group known decides where it begins.
        let stored = self.shared.load(id)?;
        Ok(stored.map_or(
            LogBounds {
                purged: None,
                last: None,
                vote: None,
            },
            |state| state.bounds(),
        ))
    }

    /// Shows every stored entry of a replica's log, in order, to whoever looks for damage. To be called while nothing is written
    /// to it; blocks for as long as it takes to read the log.
    ///
    /// # Errors
    /// One can't be read, or is missing, and those behind it are not shown; or the log is half destroyed.
    pub fn read_entries(
        &self,
        range: RangeId,
        replica: ReplicaId,
        look: impl FnMut(&Entry),
    ) -> Result<(), Error> {
        self.shared.health.check()?;
        self.shared.read_entries(GroupId { range, replica }, look)
    }

    /// Destroys a replica's log, vote and bounds, durably when this returns. Its [`GroupLog`]s fail from now on. If it is
    /// interrupted, call it again: until it has returned, [`LogEngine::groups`] lists the replica.
    pub async fn drop_group(&self, range: RangeId, replica: ReplicaId) -> Result<(), Error> {
        let id = GroupId { range, replica };
        let group = self.shared.group(id, None);
        group.state.lock().is_dropped = true;
        let row = |row, value| Row::raft(&keys::group_row(id, row), value);
        let intent = row(GroupRow::Dropping, Some(records::DROPPING.to_vec()));
        self.shared
            .write(vec![intent], true, Some(SweepOrder::Cancel(id)))
            .await?;
        let mut next = 0;
        loop {
            let indices = self.shared.database.indices(id, next, u64::MAX);
            let chunk = indices.take(DROP_CHUNK).collect::<Result<Vec<_>, _>>()?;
            let Some(last) = chunk.last() else { break };
            next = last.saturating_add(1);
            let rows = chunk.iter().map(|&index| Row::no_entry(id, index)).collect();
            self.shared.write(rows, false, None).await?;
        }
        self.shared
            .write(GroupRow::ALL.map(|tag| row(tag, None)).to_vec(), true, None)
            .await?;
        self.shared.groups.lock().remove(&id);
        Ok(())
    }

    /// Every replica for which anything is stored, also if it is only half dropped, in order.
    pub fn groups(&self) -> Result<Vec<(RangeId, ReplicaId)>, Error> {
        self.shared.health.check()?;
        let groups = recovery::groups(&self.shared.database)?;
        Ok(groups.into_iter().map(|id| (id.range, id.replica)).collect())
    }

    /// A local record.
    pub fn local_get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.shared.health.check()?;
        self.shared.database.get(&keys::local(key))
    }

    /// The local records whose keys begin with `prefix`, in order of key. Never waits for a commit.
    pub fn local_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.shared.health.check()?;
        let rows = self.shared.database.scan(&keys::local(prefix));
        rows.map(|row| {
            let (key, value) = row?;
            let own = keys::local_of(&key).map_or_else(Bytes::new, |own| key.slice_ref(own));
            Ok((own, value))
        })
        .collect()
    }

    /// Changes local records: all or none, durable when this returns. A later write to the same key wins.
    pub async fn local_commit(&self, writes: Vec<LocalWrite>) -> Result<(), Error> {
        let row = |write| {
            let (key, value) = match write {
                LocalWrite::Put(key, value) => (key, Some(value)),
                LocalWrite::Delete(key) => (key, None),
            };
            match key.len() {
                0..=MAX_LOCAL_KEY_BYTES => {
                    let key = Bytes::from(keys::local(&key));
                    Ok(Row {
                        space: database::Space::Raft,
                        key,
                        value,
                    })
                }
                bytes => Err(Error::LocalKeyTooLong(bytes)),
            }
        };
        let rows = writes.into_iter().map(row).collect::<Result<Vec<_>, _>>()?;
        if rows.is_empty() {
            return self.shared.health.check();
        }
        self.shared.write(rows, true, None).await
    }

    /// Returns once all that was asked for before is durable. A batch is synced even if there is nothing to write: so this tells whether
    /// the disk takes any.
    ///
    /// # Errors
    /// The log has failed, or is closed.
    pub async fn sync(&self) -> Result<(), Error> {
        self.shared.write(Vec::new(), true, None).await
    }

    /// Frees the disk space of purged entries by flushing and compacting the whole log. Returns
    /// false if the disk has too little space for that, or if the log has failed.
    pub async fn reclaim_space(&self) -> bool {
        // Compactions drop entries only once their purge is durable.
        self.sync().await.is_ok() && self.shared.database.lsm.compact_fully().await.unwrap_or(false)
    }

    /// Becomes the first error when a write, an fsync or a read fails. The process must exit then.
    pub fn failure(&self) -> watch::Receiver<Option<Error>> {
        self.shared.health.subscribe()
    }

    /// Whether it gets on.
    pub fn progress(&self) -> Progress {
        self.shared.health.progress.clone()
    }

    /// For tests: has the disk hang from now on, as in a sync, until what is returned is dropped, and for `longest` at most.
    #[doc(hidden)]
    pub fn hang(&self, longest: Duration) -> impl Sized + use<> {
        let (begun, has_begun) = std::sync::mpsc::channel::<()>();
        let (end, has_ended) = std::sync::mpsc::channel::<()>();
        let database = Arc::clone(&self.shared.database.lsm);
        std::thread::spawn(move || {
            database.block_writes(&mut || {
                begun.send(()).ok();
                has_ended.recv_timeout(longest).ok();
            });
        });
        has_begun.recv().ok();
        end
    }

    /// Batches committed over the life of the directory.
    pub fn commits(&self) -> u64 {
        self.shared.commits.load(Ordering::Relaxed)
    }

    /// Measures what the log takes on disk, and what its tables had read and written since the last call. Never waits for the
    /// disk; to be called every few seconds, within a runtime.
    pub fn observe(&self) {
        self.shared.footprint.measure();
        let mut watches = self.shared.tables.lock();
        for (watch, stats) in watches.iter_mut().zip(self.shared.database.stats()) {
            watch.observe(&stats).count();
        }
    }

    /// Commits what is queued, then stops the committer. Later calls that write fail with [`Error::Closed`]. The
    /// directory can be opened again once every [`GroupLog`] is gone too.
    pub async fn close(self) {
        self.shared.queue.close(Error::Closed);
        let worker = self.committing.worker.lock().take();
        if let Some(worker) = worker {
            worker.ended().await;
        }
        // Reads go on when nobody waits for them any more, and hold their groups.
        drop(self.shared.readers.acquire_many(reader::READERS).await);
    }
}

impl Shared {
    /// The one copy of a group in memory, loaded if need be.
    fn group(self: &Arc<Self>, id: GroupId, origin: Option<LogId>) -> Arc<Group> {
        let mut groups = self.groups.lock();
        let loaded = match groups.remove(&id) {
            Some(Known::Stored(state)) => Ok(Some(*state)),
            Some(Known::Used(used)) => {
                if let Some(group) = used.upgrade() {
                    groups.insert(id, Known::Used(used));
                    return group;
                }
                self.load(id)
            }
            None => self.load(id),
        };
        let unborn = || State::unborn(id, origin, Arc::clone(&self.budget));
        let (state, unusable) = match loaded {
            Ok(stored) => (stored.unwrap_or_else(unborn), None),
            Err(error) => (unborn(), Some(error)),
        };
        let group = Arc::new(Group {
            id,
            shared: Arc::clone(self),
            state: Mutex::new(state),
            pledge: Arc::default(),
            disk_reads: Default::default(),
            unusable,
        });
        groups.insert(id, Known::Used(Arc::downgrade(&group)));
        group
    }

    /// Queues rows and waits until they are in the database, or durable.
    async fn write(&self, rows: Vec<Row>, durable: bool, sweep: Option<SweepOrder>) -> Result<(), Error> {
        self.queue.admit().await?;
        self.health.check()?;
        let (waiter, done) = oneshot::channel();
        self.queue.push(Write {
            rows: rows.into(),
            entries: 0,
            durable,
            sweep,
            done: Done::Waiter(waiter),
        })?;
        done.await.map_err(|_| Error::Closed)?
    }

    /// Called when the last handle of a group is gone.
    fn forget(&self, id: GroupId) {
        let mut groups = self.groups.lock();
        if matches!(groups.get(&id), Some(Known::Used(group)) if group.strong_count() == 0) {
            groups.remove(&id);
        }
    }
}

impl Drop for Committing {
    fn drop(&mut self) {
        self.queue.close(Error::Closed);
        if let Some(worker) = self.worker.get_mut().take() {
            worker.join();
        }
    }
}
