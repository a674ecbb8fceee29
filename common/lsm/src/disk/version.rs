//! Reads from a pinned set of memtables and SSTs, like RocksDB's `SuperVersion`.
//!
//! fjall's own reads have two problems. They take a lock that flushes and compactions hold across
//! several fsyncs, so a read can wait for the disk although its data is in memory. And a fjall
//! snapshot pins every memtable and SST that is created after it, so a long scan uses more and more
//! memory and disk space.
//!
//! Readers therefore use a [`Version`], which holds direct references to the memtables and files of
//! one point in time. It needs no lock, and pins nothing newer. The keyspace captures a new one
//! after each change to its memtables or files.
//!
//! A version is searched from the newest data to the oldest:
//!
//! ```text
//! active memtable → sealed memtable → runs of level 0 → level 1 → … → last level
//! ```
//!
//! A *run* is a list of SSTs that do not overlap, so at most one of them can hold a key. Each entry
//! has a *sequence number*, and a reader ignores the entries at or above its own ([`VersionAt`]).

use std::collections::HashMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use fjall::{AbstractTree as _, AnyTree, Result, SeqNo};
use lsm_tree::coding::Encode as _;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{BoxedIterator, InternalValue, Memtable, Table, Tree};

use super::SENTINEL;
use super::blob::{self, BlobFile};
use super::levels::Shape;
use super::output::copy_bytes;
use super::scan::{KeyScan, OwnedRange};
use crate::{BlockBounds, Iter, KeyRange, Scan, Snapshot};

type ReadEntries = dyn Fn(KeyRange<'_>, SeqNo) -> BoxedIterator<'static> + Send + Sync;

/// SSTs of one level that do not overlap, in key order.
pub(super) struct Run {
    pub(super) level: usize,
    pub(super) ssts: Arc<[Table]>,
}

impl Run {
    /// Returns the positions of the SSTs that overlap the keys from `first` to `last`, inclusive.
    pub(super) fn overlapping(&self, first: &[u8], last: &[u8]) -> Range<usize> {
        let start = self
            .ssts
            .partition_point(|sst| **sst.metadata.key_range.max() < *first);
        let rest = &self.ssts[start..];
        start..start + rest.partition_point(|sst| **sst.metadata.key_range.min() <= *last)
    }

    /// Returns the entries in `range`, including tombstones and overwritten values.
    pub(super) fn read(&self, range: &OwnedRange) -> Option<BoxedIterator<'static>> {
        // An excluded bound is treated as included here. At worst that selects one SST too many,
        // and each SST applies the exact bounds below.
        let first = match &range.0 {
            Included(key) | Excluded(key) => &key[..],
            Unbounded => &[][..],
        };
        let last = match &range.1 {
            Included(key) | Excluded(key) => &key[..],
            Unbounded => SENTINEL,
        };
        let positions = self.overlapping(first, last);
        if positions.is_empty() {
            return None;
        }

        let ssts = Arc::clone(&self.ssts);
        let range = range.clone();
        Some(Box::new(
            positions.flat_map(move |sst| ssts[sst].range(range.clone())),
        ))
    }
}

/// Returns the newest entry of `key` below `seqno` in `runs`, which are ordered newest first.
pub(super) fn search(runs: &[Run], key: &[u8], seqno: SeqNo) -> Result<Option<InternalValue>> {
    let hash = standard_bloom::Builder::get_hash(key);
    let mut ssts = runs
        .iter()
        .flat_map(|run| &run.ssts[run.overlapping(key, key)]);
    Ok(ssts
        .find_map(|sst| sst.get(key, seqno, hash).transpose())
        .transpose()?)
}

/// The memtables and files of a keyspace at a point in time.
pub(super) struct Version {
    /// Changes whenever the set of files does.
    pub(super) id: u64,
    pub(super) active: Arc<Memtable>,
    /// The memtable that is being flushed.
    pub(super) sealed: Option<Arc<Memtable>>,
    /// Newest first.
    pub(super) runs: Vec<Run>,
    /// The sizes of the levels, from which compactions are planned.
    pub(super) shape: Shape,
    pub(super) blob_files: HashMap<u64, BlobFile>,
    /// The size of all files.
    pub(super) bytes: u64,
    pub(super) sst_entries: u64,
    pub(super) l0_runs: usize,
    /// Iterates over lsm-tree's own view of this version, which also keeps the blob files from
    /// being deleted. It is a closure because lsm-tree does not export the type of that view.
    read_entries: Box<ReadEntries>,
    /// Keeps the directory locked. Dropping the last reference to an obsolete SST deletes its file,
    /// which must not happen after another database has opened the directory.
    keyspace: fjall::Keyspace,
}

impl Version {
    /// Captures the keyspace's current version. Also discards the older versions that lsm-tree, the
    /// library below fjall, keeps for its own snapshots.
    ///
    /// `sealed` is the memtable that was sealed last. The caller must not let another be sealed
    /// during the call. `known` has the blob files whose size need not be read from disk again.
    pub(super) fn capture(
        keyspace: &fjall::Keyspace,
        memtable_bytes: u64,
        sealed: Option<Arc<Memtable>>,
        known: &HashMap<u64, BlobFile>,
    ) -> Result<Self> {
        let tree = &keyspace.tree;

        // lsm-tree has no call that returns its files and memtables together. If a flush or a
        // compaction finishes between the calls, their results do not match, so try again.
        let (files, is_flushing, latest) = loop {
            let files = tree.current_version();
            let is_flushing = tree.sealed_memtable_count() > 0;
            let mut history = tree.get_version_history_lock();
            history.maintenance(keyspace.path(), SeqNo::MAX)?;
            let latest = history.latest_version();
            drop(history);
            if tree.current_version().id() == files.id() {
                break (files, is_flushing, latest);
            }
        };

        // List the runs from the top level down, which is newest first.
        let mut runs = Vec::new();
        for (level, level_runs) in files.iter_levels().enumerate() {
            let lists = level_runs.iter().map(|run| run.iter().cloned().collect());
            runs.extend(lists.map(|ssts| Run { level, ssts }));
        }
        let shape = measure(&runs, memtable_bytes);
        let sst_bytes: u64 = files.iter_tables().map(copy_bytes).sum();

        // Find the size of each blob file, and how much of it no SST refers to anymore.
        let dead_blobs = parse_dead_blobs(&files.gc_stats().encode_into_vec());
        let mut blob_files = HashMap::new();
        for file in files.blob_files.iter() {
            let id = file.id();
            let bytes = match known.get(&id) {
                Some(known) => known.bytes,
                None => file.path().metadata()?.len(),
            };
            let dead_bytes = match dead_blobs.get(&id) {
                // All blobs are dead, so the file's metadata is too.
                Some((count, _)) if *count == file.len() => bytes,
                Some((count, stored)) => bytes.min(stored + count * blob::HEADER_BYTES as u64),
                None => 0,
            };
            blob_files.insert(
                id,
                BlobFile {
                    id,
                    bytes,
                    dead_bytes,
                },
            );
        }

        Ok(Self {
            id: files.id(),
            active: Arc::clone(&latest.active_memtable),
            sealed: sealed.filter(|_| is_flushing),
            bytes: sst_bytes + blob_files.values().map(|file| file.bytes).sum::<u64>(),
            runs,
            shape,
            blob_files,
            sst_entries: files.iter_tables().map(|sst| sst.metadata.item_count).sum(),
            l0_runs: files.l0().run_count(),
            read_entries: Box::new(move |range, seqno| {
                Box::new(Tree::create_internal_range::<&[u8], _>(
                    latest.clone(),
                    &range,
                    seqno,
                    None,
                ))
            }),
            keyspace: keyspace.clone(),
        })
    }

    pub(super) fn tree(&self) -> &AnyTree {
        &self.keyspace.tree
    }

    pub(super) fn ssts(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| run.ssts.iter())
    }

    /// The memtables, newest first.
    pub(super) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active).chain(&self.sealed)
    }

    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.memtables().map(|memtable| memtable.size()).sum()
    }

    /// Returns the newest value of `key` with a sequence number below `seqno`.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Result<Option<Bytes>> {
        match self
            .memtables()
            .find_map(|memtable| memtable.get(key, seqno))
        {
            None => self.value(search(&self.runs, key, seqno)?),
            entry => self.value(entry),
        }
    }

    /// Returns the value of an entry of this version, unless it is a tombstone.
    pub(super) fn value(&self, entry: Option<InternalValue>) -> Result<Option<Bytes>> {
        let live = entry.filter(|entry| !entry.is_tombstone());
        Ok(live
            .map(|entry| blob::resolve(self.tree(), entry))
            .transpose()?)
    }
}

/// Returns the sizes from which compactions are planned.
fn measure(runs: &[Run], memtable_bytes: u64) -> Shape {
    let mut shape = Shape {
        memtable_bytes,
        ..Shape::default()
    };
    for run in runs {
        let size = &mut shape.levels[run.level];
        size.ssts += run.ssts.len();
        size.bytes += file_bytes(&run.ssts);
        size.tombstone_bytes += tombstone_bytes(&run.ssts);
        for sst in run.ssts.iter() {
            size.largest_sst_bytes = size.largest_sst_bytes.max(sst.metadata.file_size);
        }

        // The overlap is the part of the next level that a compaction of this run would rewrite.
        if let Some(next) = runs.iter().find(|next| next.level == run.level + 1) {
            let [first, last] = [0, run.ssts.len() - 1].map(|at| &run.ssts[at].metadata.key_range);
            size.overlap = file_bytes(&next.ssts[next.overlapping(first.min(), last.max())]);
        }
    }
    shape
}

fn file_bytes(ssts: &[Table]) -> u64 {
    ssts.iter().map(|sst| sst.metadata.file_size).sum()
}

/// An SST records only the number of its tombstones, so this assumes the average entry size.
fn tombstone_bytes(ssts: &[Table]) -> u64 {
    let in_sst = |sst: &Table| {
        let entries = sst.metadata.item_count.max(1);
        sst.metadata.file_size.div_ceil(entries) * sst.tombstone_count()
    };
    ssts.iter().map(in_sst).sum()
}

/// Returns the number and the stored bytes of each file's dead blobs. lsm-tree exposes them only in
/// their encoded form.
fn parse_dead_blobs(mut encoded: &[u8]) -> HashMap<u64, (u64, u64)> {
    // The encoding is the number of files, followed by four numbers for each: its ID, and the
    // count, the uncompressed size and the stored size of its dead blobs.
    let files = (0..encoded.get_u32_le()).map(|_| {
        let id = encoded.get_u64_le();
        let count = encoded.get_u32_le();
        let _uncompressed_bytes = encoded.get_u64_le();
        (id, (count.into(), encoded.get_u64_le()))
    });
    files.collect()
}

/// Ends a range before [`SENTINEL`], the largest key. Each batch writes an internal row under that
/// key, which readers must not see.
fn visible((start, end): KeyRange<'_>) -> KeyRange<'_> {
    match end {
        Included(key) | Excluded(key) if key < SENTINEL => (start, end),
        _ => (start, Excluded(SENTINEL)),
    }
}

/// A snapshot: a version, and the sequence number below which its entries are visible.
///
/// The active memtable keeps receiving writes. Without the sequence number, a reader would see
/// later batches, or a part of one.
#[derive(Clone)]
pub(super) struct VersionAt {
    pub(super) version: Arc<Version>,
    pub(super) seqno: SeqNo,
}

impl VersionAt {
    fn pairs(&self, range: KeyRange<'_>, with_values: bool) -> Iter {
        // The reference count tells the keyspace that the version's files are still in use.
        let version = Arc::clone(&self.version);
        let entries = (version.read_entries)(visible(range), self.seqno);
        Box::new(entries.map(move |entry| {
            let entry = entry?;
            let key = entry.key.user_key.clone().into();
            let value = version.value(with_values.then_some(entry))?;
            Ok((key, value.unwrap_or_default()))
        }))
    }
}

impl Snapshot for VersionAt {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.version.get(key, self.seqno)
    }

    fn range(&self, range: KeyRange<'_>) -> Iter {
        self.pairs(range, true)
    }

    fn keys(&self, range: KeyRange<'_>) -> Iter {
        self.pairs(range, false)
    }

    fn block_bounds(&self, start: &[u8], end: &[u8], stride: usize) -> Result<BlockBounds> {
        super::index::block_bounds(&self.version, start, end, stride)
    }

    fn scan(&self, range: KeyRange<'_>, reverse: bool) -> Scan {
        Box::new(KeyScan::new(self.clone(), visible(range), reverse))
    }
}
