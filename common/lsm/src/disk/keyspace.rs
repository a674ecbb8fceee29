//! An LSM keyspace (column family): its current [`Version`], and the cleanup of older versions and
//! of orphaned files.
//!
//! A *job* is a compaction, a rewrite or an ingestion. One that is aborted leaves *orphans*: SSTs
//! and blob files that belong to no version.
//!
//! A *version* is the set of memtables and files at one point in time, like RocksDB's
//! `SuperVersion`. Its *sealed* memtable, if any, takes no more writes and is being flushed. A
//! *step* is one small job that reclaims the space of dead rows.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io, mem};

use fjall::{AbstractTree as _, AnyTree, Result, SeqNo};
use holdfast_common::env::clock::Instant;
use parking_lot::{Mutex, RwLock};

use super::level_locks::LevelLocks;
use super::levels::LAST_LEVEL;
use super::output::copy_bytes;
use super::reservation::Reservation;
use super::version::{Version, VersionAt};
use crate::file::{BLOB_DIR, SST_DIR, remove_if_exists};
use crate::{IoDelta, KeyspaceKind, Stats};

/// fjall blocks a commit, with no way to fail, while level 0 has this many runs.
pub const STALL_RUNS: usize = 30;

/// SSTs in level 0 at which writes stall, well below the 255 at which fjall's worker would compact.
pub(super) const STALL_SSTS: usize = 128;

/// Unflushed data at which commits stall, in multiples of the memtable size.
const STALL_MEMTABLES: usize = 4;

pub(super) struct Keyspace {
    pub(super) inner: fjall::Keyspace,
    pub(super) kind: KeyspaceKind,
    pub(super) memtable_bytes: u64,
    pub(super) locks: Arc<LevelLocks>,
    /// See [`Stats::dead_bytes`].
    pub(super) dead_bytes: AtomicU64,
    /// Since when level 0 has been full, and its compaction has not fitted on the disk.
    pub(super) l0_blocked_since: Mutex<Option<Instant>>,
    /// The disk space for the flush of the sealed memtable.
    flush_space: Mutex<Option<Arc<Reservation>>>,
    /// The bytes that were flushed and compacted since the last [`take_io`](Self::take_io), and the
    /// block counters at that time.
    io: Mutex<IoDelta>,
    /// Never held across I/O.
    current: RwLock<VersionAt>,
    /// Replaced versions. They stay here until their readers are gone, so that a background thread
    /// and not a reader frees their memtables and deletes their files.
    retired: Mutex<Vec<Arc<Version>>>,
    /// Serializes updates of `current.version`.
    files: Mutex<OrphanTracker>,
}

/// Tracks SSTs and blob files that belong to no version.
#[derive(Default)]
struct OrphanTracker {
    /// Compactions and ingestions whose output must be kept.
    jobs: usize,
    /// A job may have left files behind. lsm-tree deletes those only when it is opened.
    has_orphans: bool,
}

impl Keyspace {
    /// Wraps a keyspace that has no sealed memtable. All its entries are older than `seqno`.
    pub(super) fn new(
        inner: fjall::Keyspace,
        kind: KeyspaceKind,
        memtable_bytes: u64,
        seqno: SeqNo,
    ) -> Result<Self> {
        let version = Arc::new(Version::capture(
            &inner,
            memtable_bytes,
            None,
            &HashMap::new(),
        )?);
        Ok(Self {
            inner,
            kind,
            locks: Arc::default(),
            dead_bytes: AtomicU64::new(0),
            l0_blocked_since: Mutex::default(),
            flush_space: Mutex::default(),
            io: Mutex::default(),
            memtable_bytes: memtable_bytes.max(1),
            current: RwLock::new(VersionAt { version, seqno }),
            retired: Mutex::default(),
            files: Mutex::default(),
        })
    }

    pub(super) fn snapshot(&self) -> VersionAt {
        self.current.read().clone()
    }

    pub(super) fn version(&self) -> Arc<Version> {
        Arc::clone(&self.current.read().version)
    }

    /// Makes the entries below `seqno` visible to new snapshots.
    pub(super) fn publish(&self, seqno: SeqNo) {
        self.current.write().seqno = seqno;
    }

    /// Runs `change` on the tree, then gives readers the resulting version. If `change` returns a
    /// sequence number, it is published in the same step.
    pub(super) fn update(&self, change: impl FnOnce() -> Result<Option<SeqNo>>) -> Result<()> {
        let _files = self.files.lock();
        let seqno = change()?;
        let old = self.version();
        // If the tree has a new active memtable, `change` has sealed the old one.
        let sealed = if self.inner.tree.active_memtable().id() == old.active.id() {
            old.sealed.clone()
        } else {
            Some(Arc::clone(&old.active))
        };
        let version = Arc::new(Version::capture(
            &self.inner,
            self.memtable_bytes,
            sealed,
            &old.blob_files,
        )?);
        self.count_io(&old, &version);
        if version.sealed.is_none() {
            self.release_flush_space();
        }
        let mut current = self.current.write();
        current.version = version;
        current.seqno = seqno.unwrap_or(current.seqno);
        drop(current);
        self.retired.lock().push(old);
        Ok(())
    }

    /// Seals the active memtable, and keeps `space` until it is flushed. Must be called as the
    /// `change` of an [`update`](Self::update).
    pub(super) fn seal(&self, space: Arc<Reservation>) -> Result<()> {
        *self.flush_space.lock() = Some(space);
        self.inner.rotate_memtable().map(drop)
    }

    pub(super) fn release_flush_space(&self) {
        *self.flush_space.lock() = None;
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.current.read().version.sealed.is_some()
    }

    pub(super) fn is_memtable_full(&self) -> bool {
        self.current.read().version.active.size() > self.memtable_bytes
    }

    /// True if level 0 is full, counting the run that a running flush will add.
    pub(super) fn is_l0_full(&self) -> bool {
        let version = &self.current.read().version;
        version.shape.levels[0].ssts >= STALL_SSTS
            || version.l0_runs + usize::from(version.sealed.is_some()) >= STALL_RUNS
    }

    pub(super) fn is_stalled(&self) -> bool {
        let limit = match self.kind {
            KeyspaceKind::Log(_) => STALL_MEMTABLES / 2,
            _ => STALL_MEMTABLES,
        };
        self.is_l0_full() || self.full_memtables(&self.version()) >= limit
    }

    fn full_memtables(&self, version: &Version) -> usize {
        if version.sealed.is_none() {
            return 0;
        }
        let bytes = version.unflushed_bytes();
        usize::try_from(bytes / self.memtable_bytes).map_or(usize::MAX, |count| count.max(1))
    }

    /// Returns the size of the memtables, in bytes.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.current.read().version.unflushed_bytes()
    }

    pub(super) fn add_stats(&self, stats: &mut Stats) {
        let version = self.version();
        let shape = &version.shape;
        let in_memory: usize = version.memtables().map(|memtable| memtable.len()).sum();
        stats.files += version.ssts().count() + version.blob_files.len();
        stats.bytes += version.bytes;
        stats.dead_bytes += self.dead_bytes.load(Ordering::Relaxed).min(version.bytes);
        stats.pending_bytes += shape.pending_bytes();
        stats.l0_runs = stats.l0_runs.max(version.l0_runs);
        stats.full_memtables = stats.full_memtables.max(self.full_memtables(&version));
        let memtable_percent = 100 * version.active.size() / self.memtable_bytes;
        stats.memtable_percent = stats.memtable_percent.max(memtable_percent);
        stats.entries += version.sst_entries + in_memory as u64;
    }

    /// See [`DiskNeeds::working_bytes`](crate::DiskNeeds::working_bytes).
    pub(super) fn working_bytes(&self) -> u64 {
        let version = self.version();
        let dead_bytes = self.dead_bytes.load(Ordering::Relaxed);
        let live_bytes = version.bytes.saturating_sub(dead_bytes);
        let down_to = |level| -> u64 {
            let runs = version.runs.iter().filter(|run| run.level <= level);
            runs.flat_map(|run| run.ssts.iter()).map(copy_bytes).sum()
        };

        let job_bytes = if matches!(self.kind, KeyspaceKind::Blobs) {
            // A step rewrites all pointers and at least one blob file.
            down_to(LAST_LEVEL) + live_bytes.min(3 * self.memtable_bytes)
        } else {
            // A step copies one SST and a few small ones. That SST can be far larger than the
            // target size, if it has a large index, or if lsm-tree has chosen its size.
            let sst_bytes = version.shape.sst_bytes();
            let largest = version.ssts().map(copy_bytes).max().unwrap_or(0);
            let step_bytes = sst_bytes + sst_bytes.max(largest / 4 * 5);

            // A step does not run beside a compaction of level 0, which also rewrites level 1.
            live_bytes.min(step_bytes.max(down_to(1)))
        };
        version.unflushed_bytes() + job_bytes
    }

    /// fjall does not count written bytes, so they are derived from the files that have changed.
    fn count_io(&self, old: &Version, new: &Version) {
        let only_in = |one: &Version, other: &Version| -> u64 {
            let ids: HashSet<_> = other.ssts().map(|sst| sst.id()).collect();
            let ssts = one.ssts().filter(|sst| !ids.contains(&sst.id()));
            ssts.map(|sst| sst.metadata.file_size).sum()
        };
        let blobs = new
            .blob_files
            .values()
            .filter(|it| !old.blob_files.contains_key(&it.id));
        let written = only_in(new, old) + blobs.map(|file| file.bytes).sum::<u64>();
        let read = only_in(old, new);

        let mut io = self.io.lock();
        io.compaction_read_bytes += read;
        // A change that removed no SST counts as a flush.
        match read {
            0 => io.flushed_bytes += written,
            _ => io.compaction_written_bytes += written,
        }
    }

    pub(super) fn count_reclaim_step(&self) {
        self.io.lock().reclaim_steps += 1;
    }

    /// Adds the I/O since the last call to `sum`.
    pub(super) fn take_io(&self, sum: &mut IoDelta) {
        let io = &mut *self.io.lock();
        let metrics = self.inner.metrics();
        let since = |last: &mut u64, now: u64| now - mem::replace(last, now);
        sum.flushed_bytes += mem::take(&mut io.flushed_bytes);
        sum.compaction_read_bytes += mem::take(&mut io.compaction_read_bytes);
        sum.compaction_written_bytes += mem::take(&mut io.compaction_written_bytes);
        sum.reclaim_steps += mem::take(&mut io.reclaim_steps);
        sum.blocks_cached += since(
            &mut io.blocks_cached,
            metrics.block_load_cached_count() as u64,
        );
        sum.blocks_loaded += since(&mut io.blocks_loaded, metrics.block_load_io_count() as u64);
        sum.loaded_bytes += since(&mut io.loaded_bytes, metrics.block_io());
    }

    /// Protects the files of a compaction or an ingestion from [`clean_up`](Self::clean_up).
    pub(super) fn begin_job(&self) {
        self.files.lock().jobs += 1;
    }

    /// Ends a job whose output is either in the current version or unused. Must not be called after
    /// a failed manifest update: the manifest on disk may name the output.
    pub(super) fn end_job(&self, may_leave_orphans: bool) {
        let mut files = self.files.lock();
        files.jobs -= 1;
        files.has_orphans |= may_leave_orphans;
    }

    /// Drops unreferenced versions and deletes orphaned files. Returns false if some must wait.
    pub(super) fn clean_up(&self) -> Result<bool> {
        let mut retired = self.retired.lock();
        let unused = retired.extract_if(.., |version| Arc::strong_count(version) == 1);
        let unused: Vec<_> = unused.collect();
        let is_done = retired.is_empty();
        drop(retired);
        drop(unused);
        Ok(self.remove_orphans()? && is_done)
    }

    fn remove_orphans(&self) -> io::Result<bool> {
        let mut files = self.files.lock();
        // The output of a running job or flush is in no version yet, and would look orphaned. A
        // failed flush leaves its memtable sealed, so this protects its output too.
        if files.jobs > 0 || self.is_flushing() {
            return Ok(!files.has_orphans);
        }
        if !mem::take(&mut files.has_orphans) {
            return Ok(true);
        }

        let list = |dir| fs::read_dir(self.inner.path().join(dir))?.collect::<io::Result<Vec<_>>>();
        let ssts = list(SST_DIR)?;
        let (tree, blobs) = match &self.inner.tree {
            AnyTree::Standard(tree) => (tree, Vec::new()),
            AnyTree::Blob(tree) => (&tree.index, list(BLOB_DIR)?),
        };

        // A very large ingestion can make fjall's worker compact, which is not tracked as a job. If
        // that compaction wrote one of the listed files, it is either still running or in the
        // tree's version.
        if tree.is_compacting() {
            files.has_orphans = true;
            return Ok(false);
        }
        let mut live_ssts: HashSet<_> = tree
            .current_version()
            .iter_tables()
            .map(|sst| sst.id())
            .collect();
        let mut live_blobs = HashSet::new();

        // Readers of retired versions still use their files.
        let retired = self.retired.lock().clone();
        for version in retired.into_iter().chain([self.version()]) {
            live_ssts.extend(version.ssts().map(|sst| sst.id()));
            live_blobs.extend(version.blob_files.keys().copied());
        }

        // IDs are not reused, so new jobs cannot create any of the listed files.
        drop(files);
        for (listed, live) in [(ssts, live_ssts), (blobs, live_blobs)] {
            for file in listed {
                let id = file.file_name().to_str().and_then(|name| name.parse().ok());
                if id.is_some_and(|id: u64| !live.contains(&id)) {
                    // lsm-tree may keep an aborted blob file open, which would keep its space.
                    let _ = fs::File::options()
                        .write(true)
                        .truncate(true)
                        .open(file.path());
                    remove_if_exists(&file.path())?;
                }
            }
        }
        Ok(true)
    }
}
