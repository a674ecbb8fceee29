//! Reads from a pinned set of memtables and SSTs, like RocksDB's `SuperVersion`.
//!
//! fjall's own reads take a lock that flushes and compactions hold across several fsyncs, and one
//! of its snapshots pins every memtable and SST created after it. A [`Version`] holds direct
//! references instead. It needs no lock, and the library is free to discard all history.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;
use fjall::{AbstractTree as _, Result, SeqNo};
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{BoxedIterator, CompressionType, InternalValue, Memtable, Table, Tree};

use super::scan::{KeyScan, OwnedRange};
use crate::{Iter, KeyRange, Scan, Snapshot, SstInfo};

type SearchSsts = dyn Fn(&[u8], SeqNo) -> lsm_tree::Result<Option<InternalValue>> + Send + Sync;
type ReadRuns = dyn Fn(&OwnedRange) -> Vec<BoxedIterator<'static>> + Send + Sync;
type ReadPairs = dyn Fn(KeyRange<'_>, SeqNo) -> Iter + Send + Sync;

/// The memtables and SSTs of a keyspace at a point in time.
pub(super) struct Version {
    /// Changes whenever the set of SSTs does.
    pub(super) id: u64,
    pub(super) active: Arc<Memtable>,
    /// The memtable that is being flushed.
    pub(super) sealed: Option<Arc<Memtable>>,
    pub(super) ssts: Vec<SstInfo>,
    pub(super) sst_entries: u64,
    pub(super) l0_runs: usize,
    // Closures, because lsm-tree does not export the types that they hold.
    search_ssts: Box<SearchSsts>,
    read_pairs: Box<ReadPairs>,
    /// Returns the entries of each sorted run, including tombstones and overwritten values.
    pub(super) read_runs: Box<ReadRuns>,
    /// Keeps the directory locked: dropping the last reference to an obsolete SST deletes its file.
    _keyspace: fjall::Keyspace,
}

impl Version {
    /// Captures the current version and discards the library's older ones. `sealed` is the last
    /// memtable that was sealed; no other may be sealed during the call. `known` lists SSTs whose
    /// metadata need not be read again.
    pub(super) fn capture(
        keyspace: &fjall::Keyspace,
        sealed: Option<Arc<Memtable>>,
        known: &[SstInfo],
    ) -> Result<Self> {
        let tree = &keyspace.tree;
        let (ssts, is_flushing, latest) = loop {
            let ssts = tree.current_version();
            let is_flushing = tree.sealed_memtable_count() > 0;
            let mut history = tree.get_version_history_lock();
            history.maintenance(keyspace.path(), SeqNo::MAX)?;
            let latest = history.latest_version();
            drop(history);
            // Otherwise a flush or a compaction finished between the calls.
            if tree.current_version().id() == ssts.id() {
                break (ssts, is_flushing, latest);
            }
        };

        let known: HashMap<_, _> = known.iter().map(|sst| (sst.id, sst.raw_bytes)).collect();
        let raw_bytes = |sst: &Table| {
            let bytes = known
                .get(&sst.id())
                .copied()
                .or_else(|| read_raw_bytes(sst));
            // The size is used only for estimates, so a failed read must not fail the database.
            bytes.unwrap_or(sst.metadata.file_size)
        };

        let runs: Vec<_> = ssts
            .iter_levels()
            .flat_map(|level| level.iter().cloned())
            .collect();
        let levels = ssts.iter_levels().enumerate();
        let listed = levels.flat_map(|(level, runs)| {
            runs.iter()
                .flat_map(|run| run.iter())
                .map(move |sst| SstInfo {
                    id: sst.id(),
                    level,
                    bytes: sst.metadata.file_size,
                    raw_bytes: raw_bytes(sst),
                })
        });

        Ok(Self {
            id: ssts.id(),
            active: Arc::clone(&latest.active_memtable),
            sealed: sealed.filter(|_| is_flushing),
            ssts: listed.collect(),
            sst_entries: ssts.iter_tables().map(|sst| sst.metadata.item_count).sum(),
            l0_runs: ssts.l0().run_count(),
            search_ssts: Box::new(move |key, seqno| {
                let hash = standard_bloom::Builder::get_hash(key);
                // Runs are ordered newest first.
                let runs = ssts.iter_levels().flat_map(|level| level.iter());
                runs.filter_map(|run| run.get_for_key(key))
                    .find_map(|sst| sst.get(key, seqno, hash).transpose())
                    .transpose()
            }),
            read_runs: Box::new(move |range| {
                let overlapping = runs.iter().filter_map(|run| {
                    let (first, last) = run.range_overlap_indexes(range)?;
                    let run = Arc::clone(run);
                    let range = range.clone();
                    let entries = (first..=last).flat_map(move |sst| run[sst].range(range.clone()));
                    Some(Box::new(entries) as BoxedIterator<'static>)
                });
                overlapping.collect()
            }),
            read_pairs: Box::new(move |range, seqno| {
                let entries =
                    Tree::create_internal_range::<&[u8], _>(latest.clone(), &range, seqno, None);
                Box::new(entries.map(|entry| {
                    let entry = entry?;
                    Ok((entry.key.user_key.into(), entry.value.into()))
                }))
            }),
            _keyspace: keyspace.clone(),
        })
    }

    /// The memtables, newest first.
    pub(super) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active).chain(&self.sealed)
    }

    /// Returns the newest value of `key` with a sequence number below `seqno`.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Result<Option<Bytes>> {
        let entry = match self
            .memtables()
            .find_map(|memtable| memtable.get(key, seqno))
        {
            None => (self.search_ssts)(key, seqno)?,
            entry => entry,
        };
        let live = entry.filter(|entry| !entry.is_tombstone());
        Ok(live.map(|entry| entry.value.into()))
    }
}

/// Reads the uncompressed size of an SST's entries, which lsm-tree stores but does not expose.
fn read_raw_bytes(sst: &Table) -> Option<u64> {
    let file = File::open(&*sst.path).ok()?;
    let block = Block::from_file(&file, sst.regions.metadata, CompressionType::None).ok()?;
    let property = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    Some(u64::from_le_bytes(*property.value.first_chunk()?))
}

/// A version, and the sequence number below which its entries belong to complete batches.
#[derive(Clone)]
pub(super) struct VersionAt {
    pub(super) version: Arc<Version>,
    pub(super) seqno: SeqNo,
}

impl Snapshot for VersionAt {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.version.get(key, self.seqno)
    }

    fn range(&self, range: KeyRange<'_>) -> Iter {
        // The reference count tells the keyspace that the version's files are still in use.
        let version = Arc::clone(&self.version);
        let pairs = (version.read_pairs)(range, self.seqno);
        Box::new(pairs.inspect(move |_| {
            let _pinned = &version;
        }))
    }

    fn scan(&self, range: KeyRange<'_>, reverse: bool) -> Scan {
        Box::new(KeyScan::new(self.clone(), range, reverse))
    }
}
