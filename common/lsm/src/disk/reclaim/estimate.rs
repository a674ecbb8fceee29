//! Estimates the dead data in a keyspace's files: rows that are deleted, overwritten or garbage. It
//! samples the keys of each SST, and looks them up in the newer data. It needs no counters, so it
//! also holds after a restart. A wrong estimate can only waste work or leave space in use.
//!
//! *Garbage* rows are those that the keyspace's compaction filter drops. A *version* is the
//! keyspace's memtables and files at a point in time. It lists its *runs*, which are sets of SSTs
//! that do not overlap, from newest to oldest. Dead data is freed by a *merge* of whole levels, or
//! by a *rewrite* of the SSTs in a key range.

use std::collections::HashMap;
use std::fs::File;
use std::iter::Sum;

use fjall::{Result, SeqNo};
use lsm_tree::table::BlockHandle;
use lsm_tree::{InternalValue, KeyRange, Table};

use super::is_padding;
use crate::disk::blob::BlobPointer;
use crate::disk::compaction::CompactionControl;
use crate::disk::index;
use crate::disk::keyspace::Keyspace;
use crate::disk::levels::LAST_LEVEL;
use crate::disk::output::copy_bytes;
use crate::disk::version::{Run, Version, search};

/// Most keys, and bytes of keys, that are kept for an SST.
const SAMPLES: usize = 64;
const SAMPLE_BYTES: usize = 32 << 10;

/// Entries that are looked up to find the blobs that an SST or a memtable replaces.
const BLOB_SAMPLES: usize = 256;

/// The size of some files and their dead part, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) bytes: u64,
    pub(super) dead: u64,
}

impl Usage {
    pub(super) fn live(self) -> u64 {
        self.bytes - self.dead
    }

    pub(super) fn dead_fraction(self) -> f64 {
        self.dead as f64 / self.bytes.max(1) as f64
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(usages: I) -> Self {
        usages.fold(Self::default(), |sum, usage| Self {
            bytes: sum.bytes + usage.bytes,
            dead: sum.dead + usage.dead,
        })
    }
}

pub(super) struct SstUsage {
    pub(super) id: u64,
    pub(super) level: usize,
    pub(super) keys: KeyRange,
    pub(super) usage: Usage,
    /// Bytes of the tombstones above the last level that hide no older row. They are not part of
    /// `usage.dead`, because only a rewrite drops them, and a merge does not.
    pub(super) unneeded_bytes: u64,
}

/// A sampled row: the last one of a block, whose key is in the block index. A row is the last with
/// a probability that is proportional to its size.
struct Sample {
    key: Box<[u8]>,
    block: BlockHandle,
    is_tombstone: bool,
    is_padding: bool,
    is_dead: bool,
    /// True for a tombstone that hides no older row.
    is_unneeded: bool,
}

struct SstSamples {
    samples: Vec<Sample>,
    /// The version in whose newer SSTs the samples were last looked up.
    checked: Option<u64>,
}

/// What an estimate looks up, apart from the samples of new SSTs.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// All samples, also in the memtables.
    Memtables,
    /// All samples, in the SSTs.
    Ssts,
    /// The samples of the SSTs that overlap these keys.
    Keys(&'a KeyRange),
}

/// What has been read from the SSTs of a keyspace, by their IDs.
#[derive(Default)]
pub(super) struct Estimator {
    samples: HashMap<u64, SstSamples>,
    /// The bytes of the older blobs that each SST's entries replace.
    replaced_bytes: HashMap<u64, u64>,
}

impl Estimator {
    /// Estimates the rows of each SST that are garbage, are replaced by newer ones, or are
    /// tombstones in the last level. For known SSTs it mostly reads Bloom filters, and only after a
    /// change.
    pub(super) fn ssts(
        &mut self,
        keyspace: &Keyspace,
        control: &CompactionControl,
        scope: Scope<'_>,
    ) -> Result<Vec<SstUsage>> {
        let version = keyspace.version();
        let mut known = std::mem::take(&mut self.samples);
        let mut ssts = Vec::new();
        for (position, run) in version.runs.iter().enumerate() {
            let (newer, rest) = version.runs.split_at(position);
            for sst in run.ssts.iter() {
                // Writes nothing. It only aborts the estimate if the database is closing or the
                // disk is full.
                control.check_open()?;

                // Sample a new SST. Look up the samples of a known one again only if the files have
                // changed since the last time.
                let mut state = match known.remove(&sst.id()) {
                    Some(state) => state,
                    None => SstSamples {
                        samples: read_samples(sst)?,
                        checked: None,
                    },
                };
                let is_in_scope = match scope {
                    Scope::Keys(keys) => keys.overlaps_with_key_range(&sst.metadata.key_range),
                    Scope::Memtables | Scope::Ssts => true,
                };
                let is_new = state.checked.is_none();
                let is_stale = is_new || (is_in_scope && state.checked != Some(version.id));
                if is_stale {
                    state.checked = Some(version.id);
                }

                // Classify each sample, and weigh it by the size of its block.
                let mut sampled = Usage::default();
                let mut unneeded = 0;
                for sample in &mut state.samples {
                    let key = &sample.key;
                    // The block index has only the key, so read the entry to learn its kind. `rest`
                    // starts with this SST's own run.
                    if is_new && sst.tombstone_count() > 0 {
                        let own = search(rest, key, SeqNo::MAX)?;
                        sample.is_tombstone = own.as_ref().is_some_and(InternalValue::is_tombstone);
                        sample.is_padding = own.as_ref().is_some_and(is_padding);
                    }

                    // Compactions do not apply the garbage filter to tombstones.
                    let is_dropped = if sample.is_tombstone {
                        run.level == LAST_LEVEL
                    } else {
                        keyspace.kind.is_garbage(key)
                    };
                    sample.is_dead = sample.is_dead
                        || is_dropped
                        || (is_stale && search(newer, key, SeqNo::MAX)?.is_some());

                    // Padding is the tombstone with which a rewrite ends its SST. It hides no row,
                    // but does not count as unneeded, because another rewrite would only add it
                    // again.
                    let is_known = sample.is_dead || sample.is_unneeded || sample.is_padding;
                    if is_stale && sample.is_tombstone && !is_known {
                        sample.is_unneeded = search(&rest[1..], key, SeqNo::MAX)?.is_none();
                    }

                    let is_replaced = matches!(scope, Scope::Memtables)
                        && version
                            .memtables()
                            .any(|it| it.get(key, SeqNo::MAX).is_some());
                    let bytes = u64::from(sample.block.size());
                    sampled.bytes += bytes;
                    if sample.is_dead || is_replaced {
                        sampled.dead += bytes;
                    } else if sample.is_unneeded {
                        unneeded += bytes;
                    }
                }
                self.samples.insert(sst.id(), state);

                // Extrapolate from the samples to the whole file.
                let bytes = copy_bytes(sst);
                let scale =
                    |part: u64| (bytes as f64 * (part as f64 / sampled.bytes.max(1) as f64)) as u64;
                let dead = scale(sampled.dead);
                ssts.push(SstUsage {
                    id: sst.id(),
                    level: run.level,
                    keys: sst.metadata.key_range.clone(),
                    usage: Usage { bytes, dead },
                    unneeded_bytes: scale(unneeded).min(bytes - dead),
                });
            }
        }
        Ok(ssts)
    }

    /// Estimates the bytes of the blobs that are dead but not yet counted as such, because no
    /// compaction has merged their pointers with the entries that replace them.
    pub(super) fn replaced_blob_bytes(&mut self, version: &Version) -> Result<u64> {
        let known = std::mem::take(&mut self.replaced_bytes);
        for (position, run) in version.runs.iter().enumerate() {
            let older = &version.runs[position + 1..];
            for sst in run.ssts.iter().filter(|_| !older.is_empty()) {
                let bytes = match known.get(&sst.id()) {
                    Some(bytes) => *bytes,
                    None => replaced_by(sst.scan()?, sst.metadata.item_count as usize, older)?,
                };
                self.replaced_bytes.insert(sst.id(), bytes);
            }
        }

        let mut bytes = self.replaced_bytes.values().sum();
        for memtable in version.memtables().filter(|_| !version.runs.is_empty()) {
            bytes += replaced_by(memtable.iter().map(Ok), memtable.len(), &version.runs)?;
        }
        Ok(bytes)
    }
}

/// Estimates the bytes of the blobs in the `older` runs that `count` newer `entries` replace.
fn replaced_by(
    entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    count: usize,
    older: &[Run],
) -> Result<u64> {
    // An odd stride does not fall in step with alternating puts and deletes.
    let stride = (count / BLOB_SAMPLES) | 1;
    let mut bytes = 0;
    for (position, entry) in entries.enumerate() {
        let entry = entry?;
        if position % stride == 0
            && let Some(replaced) = search(older, &entry.key.user_key, SeqNo::MAX)?
        {
            bytes += BlobPointer::of(&replaced).map_or(0, |pointer| pointer.stored_bytes);
        }
    }
    Ok(bytes * stride as u64)
}

/// Reads evenly spaced samples from the block index, which is less than 1 % of the SST.
fn read_samples(sst: &Table) -> Result<Vec<Sample>> {
    let file = File::open(&*sst.path)?;
    let read_index = |handle: BlockHandle| -> Result<Vec<Sample>> {
        let entries = index::read_index(sst, &file, handle)?.into_iter();
        let samples = entries.map(|(key, block)| Sample {
            key,
            block,
            is_tombstone: false,
            is_padding: false,
            is_dead: false,
            is_unneeded: false,
        });
        Ok(samples.collect())
    };
    let thin_out = |samples: Vec<Sample>, stride: usize| samples.into_iter().step_by(stride.max(1));

    // `tli` is the top-level index.
    let mut samples = read_index(sst.regions.tli)?;
    if sst.regions.index.is_some() {
        // Those were the partitions of a two-level index.
        let stride = samples.len().div_ceil(SAMPLES);
        for partition in thin_out(std::mem::take(&mut samples), stride) {
            samples.extend(read_index(partition.block)?);
        }
    }
    let key_bytes: usize = samples.iter().map(|sample| sample.key.len()).sum();
    let stride = samples
        .len()
        .div_ceil(SAMPLES)
        .max(key_bytes.div_ceil(SAMPLE_BYTES));
    let mut samples: Vec<_> = thin_out(samples, stride).collect();
    samples.shrink_to_fit();
    Ok(samples)
}
