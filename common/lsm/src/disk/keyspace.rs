//! An LSM keyspace (column family): its current [`Version`], and the cleanup of older versions and
//! of orphaned SSTs.

use std::collections::HashSet;
use std::sync::Arc;
use std::{fs, io, mem};

use fjall::{AbstractTree as _, AnyTree, Result, SeqNo};
use parking_lot::{Mutex, RwLock};

use super::version::{Version, VersionAt};
use crate::KeyspaceStats;
use crate::file::remove_if_exists;

/// fjall blocks a commit, with no way to fail, while level 0 has this many runs.
const STALL_RUNS: usize = 30;

/// SSTs in level 0 at which writes stall, well below the 255 at which fjall's worker would compact.
const STALL_SSTS: usize = 128;

/// Unflushed data at which commits stall, in multiples of the memtable size.
const STALL_MEMTABLES: usize = 4;

pub(super) struct Keyspace {
    pub(super) inner: fjall::Keyspace,
    pub(super) is_mostly_garbage: bool,
    memtable_bytes: u64,
    /// Never held across I/O.
    current: RwLock<VersionAt>,
    /// Replaced versions. They stay here until their readers are gone, so that a background thread
    /// and not a reader frees their memtables and deletes their files.
    retired: Mutex<Vec<Arc<Version>>>,
    /// Serializes updates of `current.version`.
    files: Mutex<OrphanTracker>,
}

/// Tracks SST files that belong to no version.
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
        is_mostly_garbage: bool,
        memtable_bytes: u64,
        seqno: SeqNo,
    ) -> Result<Self> {
        let version = Arc::new(Version::capture(&inner, None, &[])?);
        Ok(Self {
            inner,
            is_mostly_garbage,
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
        let sealed = if self.inner.tree.active_memtable().id() == old.active.id() {
            old.sealed.clone()
        } else {
            Some(Arc::clone(&old.active))
        };
        let version = Arc::new(Version::capture(&self.inner, sealed, &old.ssts)?);
        let mut current = self.current.write();
        current.version = version;
        current.seqno = seqno.unwrap_or(current.seqno);
        drop(current);
        self.retired.lock().push(old);
        Ok(())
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
        // SSTs are listed by level.
        let l0_ssts = version.ssts.partition_point(|sst| sst.level == 0);
        l0_ssts >= STALL_SSTS
            || version.l0_runs + usize::from(version.sealed.is_some()) >= STALL_RUNS
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_l0_full() || self.full_memtables(&self.version()) >= STALL_MEMTABLES
    }

    fn full_memtables(&self, version: &Version) -> usize {
        if version.sealed.is_none() {
            return 0;
        }
        let bytes: u64 = version.memtables().map(|memtable| memtable.size()).sum();
        usize::try_from(bytes / self.memtable_bytes).map_or(usize::MAX, |count| count.max(1))
    }

    pub(super) fn stats(&self) -> KeyspaceStats {
        let version = self.version();
        let metrics = self.inner.metrics();
        let in_memory: usize = version.memtables().map(|memtable| memtable.len()).sum();
        KeyspaceStats {
            ssts: version.ssts.clone(),
            l0_runs: version.l0_runs,
            full_memtables: self.full_memtables(&version),
            entries: version.sst_entries + in_memory as u64,
            blocks_cached: metrics.block_load_cached_count() as u64,
            blocks_loaded: metrics.block_load_io_count() as u64,
            loaded_bytes: metrics.block_io(),
        }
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

    /// Drops unreferenced versions and deletes orphaned SSTs. Returns false if some must wait.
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
        // A failed flush leaves its memtable sealed, so its output is safe here too.
        if files.jobs > 0 || self.is_flushing() {
            return Ok(!files.has_orphans);
        }
        if !mem::take(&mut files.has_orphans) {
            return Ok(true);
        }

        // Readers of retired versions still use their SSTs.
        let mut versions = self.retired.lock().clone();
        versions.push(self.version());
        let ssts = versions.iter().flat_map(|version| &version.ssts);
        let mut live: HashSet<u64> = ssts.map(|sst| sst.id).collect();
        let listed =
            fs::read_dir(self.inner.path().join("tables"))?.collect::<io::Result<Vec<_>>>()?;

        // A very large ingestion can make fjall's worker compact, which is not tracked as a job. If
        // that compaction wrote one of the listed files, it is either still running or in the
        // tree's version.
        if matches!(&self.inner.tree, AnyTree::Standard(tree) if tree.is_compacting()) {
            files.has_orphans = true;
            return Ok(false);
        }
        live.extend(
            self.inner
                .tree
                .current_version()
                .iter_tables()
                .map(|sst| sst.id()),
        );

        // SST IDs are not reused, so new jobs cannot create any of the listed files.
        drop(files);
        for file in listed {
            let id = file.file_name().to_str().and_then(|name| name.parse().ok());
            if id.is_some_and(|id| !live.contains(&id)) {
                remove_if_exists(&file.path())?;
            }
        }
        Ok(true)
    }
}
