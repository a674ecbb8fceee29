//! Frees the dead values in blob files. A large value is stored there as a *blob*, and its SST
//! entry holds only a *pointer* to it. A *round* is one pass of space reclamation. It works in
//! *steps*, each of which needs free space for only a few files. Methods of a round return false if
//! they lacked space on the disk or in level 0.
//!
//! A compaction that drops a pointer counts its blob as dead, and lsm-tree deletes a file once all
//! its blobs are. So a round first merges all pointers into the last level. Each step then compacts
//! that level once more, while the compaction filter moves the live values out of the worst files,
//! as RocksDB's BlobDB does. lsm-tree's own relocation is off, because it cannot be limited in
//! bytes.

use std::collections::HashSet;
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fjall::Result;
use lsm_tree::{BoxedIterator, InternalValue};

use super::estimate::Usage;
use super::{Round, threshold};
use crate::ReclaimMode;
use crate::disk::blob::{BlobFile, BlobPointer};
use crate::disk::levels::LAST_LEVEL;
use crate::disk::version::Version;

/// A step moves at most the size of the keyspace divided by this, or else one file.
const STEP_DIVISOR: u64 = 20;

/// Number of small files above which they are merged. Each flush of a few values leaves one.
const MAX_SMALL_FILES: usize = 256;

/// The values that a compaction of the last level must move. A compaction filter cannot see which
/// file a pointer names, so this reads the same SSTs beside it.
pub(in crate::disk) struct Relocation {
    entries: Peekable<BoxedIterator<'static>>,
    files: HashSet<u64>,
    version: Arc<Version>,
}

impl Relocation {
    fn new(version: Arc<Version>, files: HashSet<u64>) -> Self {
        let runs = version.runs.iter().filter(|run| run.level == LAST_LEVEL);
        let ssts: Vec<_> = runs.flat_map(|run| run.ssts.to_vec()).collect();
        let entries: BoxedIterator<'static> = Box::new(ssts.into_iter().flat_map(|sst| sst.iter()));
        Self {
            entries: entries.peekable(),
            files,
            version,
        }
    }

    /// Returns the newest value of `key` if it must be moved. Keys must be ascending.
    pub(in crate::disk) fn take(&mut self, key: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        let is_later = |entry: &InternalValue| *entry.key.user_key > *key;
        while let Some(entry) = self
            .entries
            .next_if(|next| !next.as_ref().is_ok_and(is_later))
        {
            let entry = entry?;
            if *entry.key.user_key == *key {
                let pointer = BlobPointer::of(&entry).filter(|it| self.files.contains(&it.file));
                return pointer
                    .map(|it| it.read(self.version.tree(), key))
                    .transpose();
            }
        }
        Ok(None)
    }
}

fn usage(file: &BlobFile) -> Usage {
    Usage {
        bytes: file.bytes,
        dead: file.dead_bytes,
    }
}

impl Round<'_> {
    /// Runs a round on a keyspace with blob files.
    pub(super) fn reclaim_blobs(&mut self) -> Result<bool> {
        // `replaced` estimates the blobs that are dead but not counted yet, because no compaction
        // has dropped their pointers. Merging all pointers rewrites every SST (`shape.bytes()`), so
        // it must free enough to be worth that. Less is enough if space is low.
        let version = self.keyspace.version();
        let replaced = self.estimator.replaced_blob_bytes(&version)?;
        let (min_gain, min_replaced) = match self.mode {
            ReclaimMode::Routine => (version.shape.bytes(), version.bytes / 16),
            ReclaimMode::LowSpace | ReclaimMode::OutOfSpace => (version.shape.bytes() / 8, 0),
            ReclaimMode::Manual => (0, 0),
        };
        let min_gain = min_gain.max(self.min_gain());
        let is_manual = self.mode == ReclaimMode::Manual && version.bytes > 0;
        drop(version);

        // `drop_dead_files` overwrites `dead_bytes`, so the estimate is added afterwards.
        self.drop_dead_files()?;
        self.keyspace
            .dead_bytes
            .fetch_add(replaced, Ordering::Relaxed);
        let is_due =
            replaced > min_gain.max(min_replaced) || !self.worst_files(min_gain, false).is_empty();
        if !is_due && !is_manual {
            return Ok(true);
        }

        // A step moves only the blobs whose pointers are in the last level. A file that is added
        // from now on may have pointers above it, so the round visits only the present files, each
        // once.
        let is_flushed = self.flush()?;
        let mut unvisited: HashSet<_> =
            self.keyspace.version().blob_files.keys().copied().collect();
        if !self.merge_pointers()? {
            return Ok(false);
        }

        // Move the live values out of the worst files, one step at a time.
        let mut has_started = false;
        loop {
            self.drop_dead_files()?;
            let mut files = self.worst_files(min_gain, has_started);
            files.retain(|file| unvisited.contains(&file.id));
            if files.is_empty() || self.is_cancelled() {
                return Ok(is_flushed);
            }

            let _level = self.keyspace.locks.lock(LAST_LEVEL..=LAST_LEVEL);
            let version = self.keyspace.version();
            let step = self.next_step(&version, &files);
            unvisited.retain(|id| !step.contains(id));
            if step.is_empty()
                || !self.merge(LAST_LEVEL, LAST_LEVEL, Some(Relocation::new(version, step)))?
            {
                return Ok(false);
            }
            has_started = true;
        }
    }

    /// Merges all levels into the last. Level 0 stays unlocked during the longest merge.
    fn merge_pointers(&self) -> Result<bool> {
        for (from, to) in [(0, LAST_LEVEL - 1), (LAST_LEVEL - 1, LAST_LEVEL)] {
            let _levels = self.keyspace.locks.lock(from..=to);
            let shape = self.keyspace.version().shape;
            // Skip the merge if all levels above its target are empty.
            if shape.next_used(from) >= to && shape.levels[from].ssts == 0 {
                continue;
            }
            let bytes = shape.levels[from..=to]
                .iter()
                .map(|level| level.bytes)
                .sum();
            if !self.shared.control.has_space(bytes) || !self.merge_down(from, to)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes the files without live values, and publishes the dead bytes of the others.
    fn drop_dead_files(&self) -> Result<()> {
        // lsm-tree deletes such files only at the end of a compaction. Any compaction will do, so
        // run one on level 1, which is empty or small.
        if self
            .keyspace
            .version()
            .blob_files
            .values()
            .any(|file| usage(file).live() == 0)
        {
            let _level = self.keyspace.locks.lock(1..=1);
            self.merge(1, 1, None)?;
        }
        self.keyspace.clean_up()?;
        let total: Usage = self.keyspace.version().blob_files.values().map(usage).sum();
        self.keyspace
            .dead_bytes
            .store(total.dead, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the files to rewrite: those with the most dead data, then any excess of small ones.
    fn worst_files(&self, min_gain: u64, has_started: bool) -> Vec<BlobFile> {
        let version = self.keyspace.version();
        let all = version.blob_files.values();
        let min_fraction = threshold(self.mode, all.clone().map(usage).sum(), has_started);
        let (mut worst, mut small): (Vec<BlobFile>, Vec<BlobFile>) =
            all.partition(|file| usage(file).dead_fraction() >= min_fraction);
        worst.sort_by(|a, b| {
            usage(b)
                .dead_fraction()
                .total_cmp(&usage(a).dead_fraction())
        });

        small.retain(|file| file.bytes < self.keyspace.memtable_bytes / 64);
        if small.len() > MAX_SMALL_FILES {
            worst.append(&mut small);
        } else if worst.iter().map(usage).sum::<Usage>().dead <= min_gain {
            worst.clear();
        }
        worst
    }

    /// Returns the first of `files` whose live values fit in one step. Unless that is a single
    /// file, it leaves half of the free space to the writers.
    fn next_step(&self, version: &Version, files: &[BlobFile]) -> HashSet<u64> {
        // Each step rewrites all pointers, however few values it moves. So a lack of spare space
        // does not shrink a step below the size of the pointers.
        let pointers = version.shape.bytes();
        let spare = match self.mode {
            ReclaimMode::LowSpace | ReclaimMode::OutOfSpace => u64::MAX,
            _ => self.shared.spare_bytes.load(Ordering::Relaxed) / 2,
        };
        let max_bytes =
            (version.bytes / STEP_DIVISOR).min(spare.saturating_sub(pointers).max(pointers));
        let max_bytes = max_bytes.max(self.keyspace.memtable_bytes);
        let fits = |bytes| self.shared.control.has_space(pointers + bytes);
        let mut step = HashSet::new();
        let mut bytes = 0;
        for file in files {
            let more = bytes + usage(file).live();
            if (step.is_empty() && fits(more)) || (more <= max_bytes && fits(2 * more)) {
                step.insert(file.id);
                bytes = more;
            }
        }
        step
    }
}
