//! Reads the block indexes of SSTs, which are less than 1 % of their size.
//!
//! An index has the last key of each data block, so it divides a key range into parts of similar
//! size without reading any data. A large index has two levels: the entries of the *top-level
//! index* (`tli`) then point to *partitions* of the index, which point to the data blocks.

use std::fs::File;
use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;
use fjall::Result;
use lsm_tree::Table;
use lsm_tree::table::{Block, BlockHandle, IndexBlock};

use super::database::BLOCK_BYTES;
use super::scan::read_memtable;
use super::version::Version;
use crate::BlockBounds;

/// Maximum memory of the keys in a [`BlockBounds`].
const MAX_BOUNDS_BYTES: usize = 8 << 20;

/// Returns the entries of an index block: the last key and the position of each block below it.
pub(super) fn read_index(
    sst: &Table,
    file: &File,
    handle: BlockHandle,
) -> Result<Vec<(Box<[u8]>, BlockHandle)>> {
    let block = Block::from_file(file, handle, sst.metadata.index_block_compression)?;
    let index = IndexBlock::new(block);
    // Index blocks have no prefix compression.
    let entries = index.iter().map(|item| {
        let key = &index.as_slice()[item.end_key.0..item.end_key.1];
        (key.into(), BlockHandle::new(item.offset, item.size))
    });
    Ok(entries.collect())
}

/// Returns keys that divide the range from `start` to `end` after about every `min_stride` blocks.
/// See [`Snapshot::block_bounds`](crate::Snapshot::block_bounds).
pub(super) fn block_bounds(
    version: &Version,
    start: &[u8],
    end: &[u8],
    min_stride: usize,
) -> Result<BlockBounds> {
    let mut keys = Vec::new();
    let (mut stride, mut offered, mut bytes) = (min_stride, 0, 0);

    // `offer` takes a key that ends `blocks` blocks, and keeps one key per `stride` blocks. If the
    // keys take too much memory, it drops every other one and doubles the stride.
    let mut offer = |key: &[u8], blocks: usize| {
        if key <= start || key >= end {
            return;
        }
        offered += blocks;
        if offered >= stride {
            offered -= stride;
            keys.push(Bytes::copy_from_slice(key));
            bytes += size_of::<Bytes>() + key.len();
        }
        if bytes > MAX_BOUNDS_BYTES {
            keys = keys.drain(..).step_by(2).collect();
            (stride, bytes) = (2 * stride, bytes / 2);
        }
    };

    // Use only the top-level index of an SST if it is the only level, or if each of its entries
    // covers no more blocks than the requested stride.
    for run in &version.runs {
        for sst in &run.ssts[run.overlapping(start, end)] {
            let file = File::open(&*sst.path)?;
            let top = read_index(sst, &file, sst.regions.tli)?;
            let entry_blocks = (sst.metadata.data_block_count as usize).div_ceil(top.len().max(1));
            for (last, handle) in top {
                if sst.regions.index.is_none() || entry_blocks <= min_stride {
                    offer(&last, entry_blocks);
                } else if *last >= *start {
                    // The entry is a partition of a two-level index.
                    let blocks = read_index(sst, &file, handle)?;
                    blocks.iter().for_each(|block| offer(&block.0, 1));
                }
                if *last >= *end {
                    break;
                }
            }
        }
    }

    // A memtable has no blocks, so offer a key after each block's worth of bytes.
    let range = (Included(start.into()), Excluded(end.into()));
    for memtable in version.memtables() {
        let mut block_bytes = 0;
        for entry in read_memtable(memtable, &range) {
            let entry = entry?;
            block_bytes += entry.key.user_key.len() + entry.value.len();
            if block_bytes >= BLOCK_BYTES as usize {
                offer(&entry.key.user_key, 1);
                block_bytes = 0;
            }
        }
    }

    keys.sort();
    keys.dedup();
    Ok(BlockBounds { keys, stride })
}
