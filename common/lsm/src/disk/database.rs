//! The [`Database`] on fjall: commits, memtable sealing and write stalls.
//!
//! A *keyspace* is one LSM tree, like a column family in RocksDB, and all share one WAL. To *seal*
//! a memtable is to make it immutable, which starts its flush. A keyspace's *version* is its set of
//! memtables and files at one time. *Reclamation* is the background work that frees the disk space
//! of deleted data.
//!
//! fjall runs with one worker, which rotates the WAL and flushes memtables. Its size limits are
//! disabled, so only this module seals memtables, under three rules:
//!
//! * The WAL is synced before a memtable is sealed, with no commit in between. An SST therefore
//!   never holds a batch that a power failure could remove from the WAL.
//! * A keyspace has at most one sealed memtable, and commits wait here while level 0 is full. They
//!   never reach fjall's stall loops, which do not end if the worker has failed.
//! * While a flush is pending, each commit syncs the WAL itself. The worker syncs the WAL before it
//!   flushes, and Linux reports a write error only once. If the worker consumed the error for one
//!   of our batches, our own fsync would succeed and the lost batch would be acknowledged.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use fjall::config::{BlockSizePolicy, CompressionPolicy, PartitioningPolicy};
use fjall::{
    CompressionType, Error, KeyspaceCreateOptions, KvSeparationOptions, OwnedWriteBatch,
    PersistMode, Result, SeqNo,
};
use holdfast_common::env::clock::{self, Instant};
use lsm_tree::AnyIngestion;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};
use tokio::sync::oneshot;

use super::compaction::{self, CompactionControl};
use super::keyspace::Keyspace;
use super::output::{self, Output};
use super::reservation::Reservations;
use super::{SENTINEL, reached, reclaim, wal_files};
use crate::wal::{ITEM_HEADER_BYTES, MARKER_KEY};
use crate::{
    Database, DiskNeeds, Ingestion, IoDelta, KeyspaceId, KeyspaceKind, KeyspaceWrite, Options,
    ReclaimMode, Snapshot, Stats, WalFile,
};

/// Interval at which a running flush is polled; fjall has no completion callback.
const FLUSH_POLL: Duration = Duration::from_millis(5);

/// Interval at which versions that readers still use are checked again.
const CLEANUP_POLL: Duration = Duration::from_millis(500);

/// Time for which commits do not try again to flush to a full disk. A try may scan a memtable.
const SEAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time for which a commit waits for disk space, for itself or for the compaction that stalls it.
/// Files that are about to be deleted may hold that space.
pub(super) const MAX_SPACE_WAIT: Duration = Duration::from_secs(10);

/// Number of WAL files at which all keyspaces are flushed together. A keyspace that fills slowly
/// would otherwise keep old files from being deleted.
const MAX_WAL_FILES: usize = 3;

/// Unflushed data of all keyspaces at which commits stall, in multiples of the memtable size.
const MAX_MEMTABLES: f64 = 5.0;

/// Upper bound for the memtable size, in bytes. It bounds the WAL that a restart replays.
const MAX_MEMTABLE_BYTES: u64 = 512 << 20;

/// Size of an SST's data blocks before compression, in bytes. With fjall's 4 KiB, a scan of typical
/// objects looks up a block for every second value.
pub(super) const BLOCK_BYTES: u32 = 16 << 10;

/// Length from which a value in a [`KeyspaceKind::Blobs`] goes to a blob file, in bytes.
pub(super) const MIN_BLOB_BYTES: u32 = 64;

/// An open fjall database and its background threads.
pub(crate) struct FjallDatabase {
    pub(super) shared: Arc<FjallShared>,
    threads: Vec<JoinHandle<()>>,
}

/// State shared with the background threads. Lock order: `rewriting`, a keyspace's level locks,
/// `writer`, `signals`, a keyspace's other locks.
pub(super) struct FjallShared {
    pub(super) keyspaces: Vec<Keyspace>,
    db: fjall::Database,
    /// Keeps an ingestion from finishing during a step of reclamation that may block flushes. Both
    /// hold this lock. An ingestion waits for a flush with `writer` locked, so if such a step
    /// blocked that flush, all commits would wait for the step.
    pub(super) rewriting: Mutex<()>,
    pub(super) writer: Mutex<WalWriter>,
    pub(super) signals: Mutex<BackgroundSignals>,
    /// Notified when `signals` or the version of a keyspace changes.
    pub(super) changed: Condvar,
    pub(super) control: Arc<CompactionControl>,
    /// The bytes that reclamation can write without making the store reject puts.
    pub(super) spare_bytes: AtomicU64,
    /// Set to make the next commit lengthen the WAL with padding. fjall starts a new WAL file only
    /// once the current one is long enough, and only then can deleted values leave the WAL.
    pads_next_commit: AtomicBool,
}

/// Held to write or sync the WAL and to seal a memtable.
#[derive(Default)]
pub(super) struct WalWriter {
    /// Batches since the last sync.
    pub(super) unsynced: usize,
    /// When a commit last found no space for a flush.
    refused_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct BackgroundSignals {
    has_failed: bool,
    /// The first failure, until a caller has received it.
    cause: Option<Error>,
    /// Counts the events after which a compaction may be due.
    pub(super) changes: u64,
    needs_cleanup: bool,
    /// Requests for a round of reclamation, one for each waiting caller.
    pub(super) rounds: VecDeque<(ReclaimMode, oneshot::Sender<bool>)>,
}

impl BackgroundSignals {
    fn check(&mut self) -> Result<()> {
        if self.has_failed {
            return Err(self.cause.take().unwrap_or(Error::Poisoned));
        }
        Ok(())
    }
}

impl FjallDatabase {
    pub(crate) fn open(
        dir: &Path,
        options: &Options,
        reservations: Arc<Reservations>,
    ) -> Result<Self> {
        let control = Arc::new(CompactionControl::new(dir, reservations));
        let compression = if options.compression {
            CompressionType::Lz4
        } else {
            CompressionType::None
        };
        let max_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let db = fjall::Database::builder(dir)
            .max_cached_files(Some((max_files / 4).clamp(64, 32_768) as usize))
            .journal_compression(compression)
            .cache_size(options.cache_bytes)
            .worker_threads(1)
            .manual_journal_persist(true)
            .max_journaling_size(u64::MAX)
            .with_compaction_filter_factories(Arc::new(|_| {
                Some(Arc::new(compaction::FilterFactory))
            }))
            .open()?;

        // Partition indexes and filters below level 0. With an unpartitioned index, a compaction
        // keeps all uncompressed input of an SST in memory. An unpartitioned filter is read as a
        // whole on every cache miss.
        let below_l0 = PartitioningPolicy::new([false, true]);
        let create = KeyspaceCreateOptions::default()
            .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
            .data_block_compression_policy(CompressionPolicy::all(compression))
            .index_block_partitioning_policy(below_l0.clone())
            .filter_block_partitioning_policy(below_l0)
            .max_memtable_size(u64::MAX)
            .compaction_strategy(compaction::disabled());

        let memtable_bytes = options.memtable_bytes.min(MAX_MEMTABLE_BYTES);
        // An age cutoff of 0 keeps the library's compactions from rewriting blob files.
        let blobs = KvSeparationOptions::default()
            .compression(compression)
            .separation_threshold(MIN_BLOB_BYTES)
            .file_target_size(memtable_bytes / 4 * 5)
            .age_cutoff(0.0);

        let mut keyspaces = Vec::new();
        for (name, kind) in &options.keyspaces {
            let blobs = matches!(kind, KeyspaceKind::Blobs).then(|| blobs.clone());
            let inner = db.keyspace(name, || create.clone().with_kv_separation(blobs))?;
            // Wait for the flushes that recovery has started. A `Version` can only get its sealed
            // memtable from the previous version, in which that was the active one. The first
            // version has no predecessor, so no memtable may be sealed when it is created.
            while inner.sealed_memtable_count() > 0 {
                check_worker(&db, &control)?;
                thread::park_timeout(FLUSH_POLL);
            }

            keyspaces.push(Keyspace::new(
                inner,
                kind.clone(),
                memtable_bytes,
                db.seqno(),
            )?);
        }

        let shared = Arc::new(FjallShared {
            keyspaces,
            db,
            rewriting: Mutex::default(),
            writer: Mutex::default(),
            signals: Mutex::default(),
            changed: Condvar::new(),
            control,
            spare_bytes: AtomicU64::new(u64::MAX),
            pads_next_commit: AtomicBool::new(false),
        });

        // If a thread cannot be spawned, dropping the database stops the others.
        let mut database = Self {
            shared,
            threads: Vec::new(),
        };
        database.spawn("lsm-monitor", FjallShared::monitor)?;
        database.spawn("lsm-reclaim", reclaim::run)?;
        let cores = thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..cores.div_ceil(4).min(2 * options.keyspaces.len()) {
            database.spawn("lsm-compaction", compaction::run)?;
        }
        Ok(database)
    }

    fn spawn(&mut self, name: &str, work: fn(&FjallShared) -> Result<()>) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(&shared)));
            let result = result.unwrap_or(Err(Error::Poisoned));
            if let Some(error) = result.err().filter(|_| !shared.control.is_stopped()) {
                tracing::error!(%error, "background flush or compaction failed; writes will fail");
                shared.fail(Some(error));
            }
        })?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for FjallDatabase {
    fn drop(&mut self) {
        self.shared.signal(|_| self.shared.control.stop());
        for thread in self.threads.drain(..) {
            // The thread has caught and reported any panic.
            let _ = thread.join();
        }
    }
}

/// Fails if fjall's worker has failed. fjall does not keep the cause, so a full disk is inferred.
fn check_worker(db: &fjall::Database, control: &CompactionControl) -> Result<()> {
    db.persist(PersistMode::Buffer)
        .map_err(|error| match error {
            Error::Poisoned if !control.has_space(0) => {
                io::Error::from(io::ErrorKind::StorageFull).into()
            }
            error => error,
        })
}

impl FjallShared {
    pub(super) fn signal(&self, change: impl FnOnce(&mut BackgroundSignals)) {
        change(&mut self.signals.lock());
        self.changed.notify_all();
    }

    /// Fails all current and future writes and ends the background threads.
    pub(super) fn fail(&self, cause: Option<Error>) {
        self.signal(|signals| {
            if !mem::replace(&mut signals.has_failed, true) {
                signals.cause = cause;
            }
            signals.rounds.clear();
            self.control.stop();
        });

        // Nothing notices the end of a flush any more, and other databases must not wait for it.
        for keyspace in &self.keyspaces {
            keyspace.release_flush_space();
        }
    }

    /// Blocks while `condition` holds. Fails if the database has failed or is being dropped.
    fn wait_while(&self, condition: impl Fn() -> bool) -> Result<()> {
        let mut signals = self.signals.lock();
        while condition() && !self.control.is_stopped() {
            self.changed.wait(&mut signals);
        }
        signals.check()?;
        if self.control.is_stopped() {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        Ok(())
    }

    /// Calls [`Keyspace::update`] and wakes the threads that depend on the version.
    pub(super) fn update(
        &self,
        keyspace: &Keyspace,
        change: impl FnOnce() -> Result<Option<SeqNo>>,
    ) -> Result<()> {
        keyspace.update(change).inspect_err(|error| {
            // Without the new version, readers would miss later commits.
            tracing::error!(%error, "updating the set of memtables and SSTs failed; writes will \
                fail");
            self.fail(None);
        })?;
        self.signal(|signals| {
            signals.changes += 1;
            signals.needs_cleanup = true;
        });
        Ok(())
    }

    /// Ends a compaction or an ingestion, and schedules the deletion of the files that it has left
    /// unused.
    pub(super) fn end_job(&self, keyspace: &Keyspace, may_leave_orphans: bool) {
        keyspace.end_job(may_leave_orphans);
        self.signal(|signals| signals.needs_cleanup = true);
    }

    /// Returns true if a flush of all keyspaces would delete a WAL file.
    pub(super) fn has_old_wal(&self) -> bool {
        self.db.journal_count() > 1
    }

    /// Returns true if a flush of all keyspaces would start a new WAL file or delete an old one.
    pub(super) fn can_shorten_wal(&self) -> Result<bool> {
        let files = wal_files::list(&self.control.dir)?;
        let is_long = |file: &WalFile| file.bytes > wal_files::ROTATION_BYTES;
        Ok(files.len() > 1 || files.iter().any(is_long))
    }

    fn is_flushing(&self) -> bool {
        self.keyspaces.iter().any(Keyspace::is_flushing)
    }

    /// Locks the writer once no keyspace is stalled, and the running jobs can spare `wal_bytes` of
    /// disk space. The reclamation thread takes the same lock, so the wait happens without it.
    fn admit(&self, wal_bytes: u64) -> Result<MutexGuard<'_, WalWriter>> {
        let is_stalled = || {
            let unflushed = |it: &Keyspace| it.unflushed_bytes() as f64 / it.memtable_bytes as f64;
            let memtables: f64 = self.keyspaces.iter().map(unflushed).sum();
            self.keyspaces.iter().any(Keyspace::is_stalled)
                || (memtables >= MAX_MEMTABLES && self.is_flushing())
        };
        let mut last_conflict: Option<Instant> = None;
        loop {
            self.wait_while(is_stalled)?;
            let writer = self.writer.lock();
            if is_stalled() {
                continue;
            }

            // A job may leave less space than the batch needs, until the files that it has replaced
            // are deleted.
            if self.control.conflicts_with_jobs(wal_bytes) {
                last_conflict = Some(clock::now());
            } else if last_conflict.is_none_or(|at| at.elapsed() > MAX_SPACE_WAIT)
                || self.control.has_space_for_wal(wal_bytes)
            {
                return Ok(writer);
            }

            // Nothing signals that the disk has more space, or that another database's job is done.
            drop(writer);
            self.changed.wait_for(&mut self.signals.lock(), FLUSH_POLL);
        }
    }

    fn sync(&self, writer: &mut WalWriter, mode: PersistMode) -> Result<()> {
        if writer.unsynced > 0 {
            self.db.persist(mode)?;
            if mode != PersistMode::Buffer {
                writer.unsynced = 0;
            }
        }
        Ok(())
    }

    /// Seals the active memtable, which starts its flush. Returns false, and does nothing, if the
    /// previous flush is still running or the SST may not fit on the disk: a failed flush is fatal.
    /// Otherwise an empty memtable counts as sealed.
    fn seal(&self, writer: &mut WalWriter, keyspace: &Keyspace) -> Result<bool> {
        let active = Arc::clone(&keyspace.version().active);
        let frees_wal = self.has_old_wal();
        if keyspace.is_flushing()
            || active.is_empty()
            || self.control.reserve_flush(0, frees_wal).is_none()
        {
            return Ok(!keyspace.is_flushing() && active.is_empty());
        }

        // A log keyspace has a filter that identifies obsolete rows. lsm-tree does not filter a
        // flush, so remove those rows from the memtable. They then need no disk space either.
        let mut garbage = Vec::new();
        if let KeyspaceKind::Log(is_garbage) = &keyspace.kind {
            let values = active.items.iter().filter(|row| !row.key().is_tombstone());
            garbage.extend(values.filter(|row| is_garbage(&row.key().user_key)));
        }
        let garbage_bytes: usize = garbage.iter().map(|row| row.value().len()).sum();
        let mut bytes = active.size() - garbage_bytes as u64;

        // Long keys make the output larger than the memtable, by up to 2.25 times. Scan it only if
        // other writers could use up the free space during the flush.
        let has_blobs = matches!(keyspace.kind, KeyspaceKind::Blobs);
        if !self.control.has_space(8 * bytes) {
            for row in &active.items {
                let key_bytes = row.key().user_key.len();
                bytes += output::repeated_key_bytes(key_bytes, row.value().len(), has_blobs);
            }
        }
        let Some(space) = self.control.reserve_flush(bytes, frees_wal) else {
            return Ok(false);
        };
        for row in garbage {
            row.remove();
        }

        // Sync first, so that the SST holds no batch that a power failure can remove from the WAL.
        self.sync(writer, PersistMode::SyncData)?;
        self.update(keyspace, || keyspace.seal(space).map(|()| None))?;
        reached("sealed");
        Ok(true)
    }

    /// Seals the memtables of `keyspaces`. Returns false if one does not fit on the disk.
    fn seal_all(&self, writer: &mut WalWriter, keyspaces: &[Keyspace]) -> Result<bool> {
        self.wait_while(|| keyspaces.iter().any(Keyspace::is_flushing))?;
        let mut is_sealed = true;
        for keyspace in keyspaces {
            is_sealed &= self.seal(writer, keyspace)?;
        }
        self.limit_wal(writer)?;
        Ok(is_sealed)
    }

    /// Seals all memtables if the WAL has too many files. Only a flush starts a new file, so it is
    /// enough to check this after sealing.
    fn limit_wal(&self, writer: &mut WalWriter) -> Result<()> {
        if self.db.journal_count() >= MAX_WAL_FILES {
            for keyspace in &self.keyspaces {
                self.seal(writer, keyspace)?;
            }
        }
        Ok(())
    }

    /// Flushes `keyspaces` and waits for that. Returns false if a memtable does not fit on the
    /// disk.
    pub(super) fn flush(&self, keyspaces: &[Keyspace]) -> Result<bool> {
        // Most of the wait for an earlier flush happens here, where it does not block commits.
        self.await_flushes(self.writer.lock())?;
        // The output of an aborted compaction may take the space that the flush needs.
        for keyspace in &self.keyspaces {
            keyspace.clean_up()?;
        }
        let mut writer = self.writer.lock();
        let is_sealed = self.seal_all(&mut writer, keyspaces)?;
        self.await_flushes(writer)?;
        Ok(is_sealed)
    }

    /// Releases the writer, and waits for the flushes that have started, but not for later ones.
    fn await_flushes(&self, writer: MutexGuard<'_, WalWriter>) -> Result<()> {
        let active = |keyspace: &Keyspace| keyspace.version().active.id();
        let active: Vec<_> = self.keyspaces.iter().map(active).collect();
        drop(writer);
        for (keyspace, active) in self.keyspaces.iter().zip(active) {
            self.wait_while(|| keyspace.is_flushing() && keyspace.version().active.id() == active)?;
        }
        Ok(())
    }

    /// The monitor thread: publishes finished flushes and frees what readers have released.
    fn monitor(&self) -> Result<()> {
        while !self.control.is_stopped() {
            let mut is_clean = true;
            for keyspace in &self.keyspaces {
                if keyspace.is_flushing() {
                    if keyspace.inner.sealed_memtable_count() == 0 {
                        reached("flushed");
                        self.update(keyspace, || Ok(None))?;
                    } else {
                        check_worker(&self.db, &self.control)?;
                    }
                }
                is_clean &= keyspace.clean_up()?;
            }

            let mut signals = self.signals.lock();
            let is_idle = |signals: &mut BackgroundSignals| {
                !signals.needs_cleanup && !self.control.is_stopped()
            };
            if self.is_flushing() {
                self.changed
                    .wait_while_for(&mut signals, is_idle, FLUSH_POLL);
            } else if is_clean {
                self.changed.wait_while(&mut signals, is_idle);
            } else {
                self.changed
                    .wait_while_for(&mut signals, is_idle, CLEANUP_POLL);
            }
            signals.needs_cleanup = false;
        }
        Ok(())
    }
}

impl Database for FjallDatabase {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Bytes>> {
        self.shared.keyspaces[keyspace]
            .version()
            .get(key, SeqNo::MAX)
    }

    fn snapshot(&self, keyspace: KeyspaceId) -> Arc<dyn Snapshot> {
        Arc::new(self.shared.keyspaces[keyspace].snapshot())
    }

    fn commit(&self, changes: Vec<KeyspaceWrite>) -> Result<()> {
        let shared = &*self.shared;
        let mut batch = OwnedWriteBatch::with_capacity(
            shared.db.clone(),
            changes.len() + shared.keyspaces.len(),
        );
        if shared.pads_next_commit.swap(false, Ordering::Relaxed) {
            // The padding must reach the WAL but no SST. All rows of a batch have one sequence
            // number, so in the memtable the empty value replaces the padding.
            for value in [wal_files::padding(), Bytes::new()] {
                batch.insert(
                    &shared.keyspaces[0].inner,
                    Bytes::from_static(SENTINEL),
                    value,
                );
            }
        }
        for (id, keyspace) in shared.keyspaces.iter().enumerate() {
            // fjall starts the WAL replay after the newest row in a keyspace's SSTs. If a
            // compaction dropped that row, a restart would bring back older ones. So each keyspace
            // that the batch writes gets the `SENTINEL`, a hidden row that is never dropped. The
            // row at `MARKER_KEY` is never dropped either, so a batch with that row needs no
            // sentinel.
            let mut writes = changes
                .iter()
                .filter(|write| write.keyspace == id)
                .peekable();
            if writes.peek().is_some() && writes.all(|write| write.key != MARKER_KEY) {
                batch.insert(&keyspace.inner, Bytes::from_static(SENTINEL), Bytes::new());
            }
        }
        let mut wal_bytes = changes.len() * ITEM_HEADER_BYTES;
        for write in changes {
            wal_bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
            let keyspace = &shared.keyspaces[write.keyspace].inner;
            match write.value {
                Some(value) => batch.insert(keyspace, write.key, value),
                None => batch.remove(keyspace, write.key),
            }
        }

        // During a flush, sync with the commit. Otherwise fjall's worker could sync this batch and
        // consume its write error.
        let mut writer = shared.admit(wal_bytes as u64)?;
        let durability = shared.is_flushing().then_some(PersistMode::SyncData);
        batch.durability(durability).commit()?;
        writer.unsynced = durability.map_or(writer.unsynced + 1, |_| 0);

        // Snapshots see the batch only now, when all of its rows are in the memtables.
        for keyspace in &shared.keyspaces {
            keyspace.publish(shared.db.seqno());
        }

        // The writer lock is still held, so no commit comes between the WAL sync and the sealing.
        let is_due = |keyspace: &Keyspace| keyspace.is_memtable_full() && !keyspace.is_flushing();
        if shared.keyspaces.iter().any(is_due)
            && writer
                .refused_at
                .is_none_or(|at| at.elapsed() > SEAL_RETRY_DELAY)
        {
            writer.refused_at = None;
            for keyspace in shared.keyspaces.iter().filter(|it| is_due(it)) {
                if !shared.seal(&mut writer, keyspace)? {
                    writer.refused_at = Some(clock::now());
                }
            }
            shared.limit_wal(&mut writer)?;
        }
        Ok(())
    }

    fn persist(&self, mode: PersistMode) -> Result<()> {
        let mut writer = self.shared.writer.lock();
        self.shared.signals.lock().check()?;
        self.shared.sync(&mut writer, mode)
    }

    fn seqno(&self) -> u64 {
        self.shared.db.seqno()
    }

    fn ingest(&self, keyspace: KeyspaceId) -> Result<Box<dyn Ingestion + '_>> {
        let keyspace = &self.shared.keyspaces[keyspace];
        keyspace.begin_job();
        let job = IngestionJob {
            shared: &self.shared,
            keyspace,
            is_in_doubt: false,
        };
        let ssts = keyspace.inner.tree.ingestion()?;
        Ok(Box::new(FjallIngestion {
            ssts,
            job,
            rewriting: None,
            output: Output::start(output::INGESTED_SST_BYTES),
        }))
    }

    fn flush(&self) -> Result<bool> {
        self.shared.flush(&self.shared.keyspaces)
    }

    fn await_flushes(&self) -> Result<()> {
        self.shared.await_flushes(self.shared.writer.lock())
    }

    fn reclaim(&self, mode: ReclaimMode) -> oneshot::Receiver<bool> {
        let (reply, done) = oneshot::channel();
        self.shared.signal(|signals| {
            signals.rounds.retain(|(_, reply)| !reply.is_closed());
            signals
                .rounds
                .extend((!signals.has_failed).then_some((mode, reply)));
        });
        done
    }

    fn set_spare_bytes(&self, bytes: u64) {
        self.shared.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    fn disk_needs(&self) -> Result<DiskNeeds> {
        let keyspaces = self.shared.keyspaces.iter();
        let memtable_bytes = keyspaces.clone().map(|it| it.memtable_bytes).max();

        // Estimate how much the WAL can still grow. Only a flush starts a new file, and it can come
        // a whole memtable after the file has reached its limit. Older files count as room, because
        // a flush deletes them.
        let max_wal_bytes = wal_files::ROTATION_BYTES + memtable_bytes.unwrap_or(0);
        let wal_bytes = self.wal_files()?.iter().map(|file| file.bytes).sum();
        let working_bytes: u64 = keyspaces.map(Keyspace::working_bytes).sum();
        Ok(DiskNeeds {
            working_bytes: working_bytes.max(self.shared.control.own_reserved_bytes()),
            wal_bytes: max_wal_bytes.saturating_sub(wal_bytes),
        })
    }

    fn wal_files(&self) -> Result<Vec<WalFile>> {
        Ok(wal_files::list(&self.shared.control.dir)?)
    }

    fn pad_next_commit(&self) -> bool {
        let keyspaces = self.shared.keyspaces.iter();
        let working_bytes: u64 = keyspaces.map(Keyspace::working_bytes).sum();
        let needed = working_bytes + wal_files::PADDING_BYTES as u64;
        let has_space = self.shared.control.has_space(needed);
        self.shared
            .pads_next_commit
            .store(has_space, Ordering::Relaxed);
        has_space
    }

    fn release_old_files(&self) -> Result<bool> {
        let mut is_released = true;
        for keyspace in &self.shared.keyspaces {
            is_released &= keyspace.clean_up()?;
        }
        Ok(is_released)
    }

    fn stats(&self) -> Stats {
        let mut stats = Stats::default();
        for keyspace in &self.shared.keyspaces {
            keyspace.add_stats(&mut stats);
        }
        stats
    }

    fn take_io(&self) -> IoDelta {
        let mut io = IoDelta::default();
        for keyspace in &self.shared.keyspaces {
            keyspace.take_io(&mut io);
        }
        io
    }

    fn block_writes(&self, wait: &mut dyn FnMut()) {
        let _writer = self.shared.writer.lock();
        wait();
    }
}

struct FjallIngestion<'a> {
    // Dropped before `job`, which allows its files to be deleted.
    ssts: AnyIngestion<'a>,
    job: IngestionJob<'a>,
    rewriting: Option<MutexGuard<'a, ()>>,
    output: Output,
}

struct IngestionJob<'a> {
    shared: &'a FjallShared,
    keyspace: &'a Keyspace,
    /// The manifest on disk may name the new SSTs although the current version does not.
    is_in_doubt: bool,
}

impl Drop for IngestionJob<'_> {
    fn drop(&mut self) {
        if !self.is_in_doubt {
            // Even a finished ingestion leaves a file behind if it was empty.
            self.shared.end_job(self.keyspace, true);
        }
    }
}

impl Ingestion for FjallIngestion<'_> {
    fn write(&mut self, key: &[u8], value: Option<Bytes>) -> Result<()> {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        let control = &self.job.shared.control;
        control.admit(&mut self.output, key, bytes)?;

        // The key is copied: the SST's index keeps it, and a slice would keep its whole buffer.
        match value {
            Some(value) => self.ssts.write(key, value)?,
            None => self.ssts.write_tombstone(key)?,
        }
        Ok(())
    }

    fn prepare(&mut self) {
        let shared = self.job.shared;
        self.rewriting
            .get_or_insert_with(|| shared.rewriting.lock());
    }

    fn finish(mut self: Box<Self>) -> Result<()> {
        self.prepare();
        let Self {
            ssts,
            mut job,
            rewriting: _rewriting,
            output,
        } = *self;
        let shared = job.shared;
        let mut writer = shared.admit(0)?;
        // Flush the keyspace first. lsm-tree would otherwise flush the memtable itself, without
        // syncing or rotating the WAL.
        if !shared.seal_all(&mut writer, std::slice::from_ref(job.keyspace))? {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        shared.wait_while(|| job.keyspace.is_flushing())?;
        // The ingested SSTs are durable at once. Sync the WAL, so that a power failure cannot keep
        // them but lose an earlier write to another keyspace.
        shared.sync(&mut writer, PersistMode::SyncData)?;

        // A full disk is fatal from here on, and the flush may have taken the room for the index.
        let Some(_space) = shared.control.reserve_index(&output) else {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        };

        reached("ingesting");
        job.is_in_doubt = true;
        shared.update(job.keyspace, || {
            ssts.finish()?;
            Ok(Some(shared.db.seqno()))
        })?;
        job.is_in_doubt = false;
        reached("ingested");
        Ok(())
    }
}
