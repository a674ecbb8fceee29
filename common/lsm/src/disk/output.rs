//! Counts what a job writes, to decide when it checks the free space, and how much it needs.
//!
//! lsm-tree keeps the index of an SST in memory, and writes it at once when the SST ends. With long
//! keys, that is a large part of the SST, and the job cannot be aborted meanwhile.

use lsm_tree::Table;
use lsm_tree::table::BlockHandle;

use super::database::{BLOCK_BYTES, MIN_BLOB_BYTES};

/// Bytes that a job writes between two checks of the free space.
pub(super) const CHECK_BYTES: usize = 1 << 20;

/// Size of the SSTs of an ingestion, and of the merge of two whole levels, in bytes.
const FIXED_SST_BYTES: u64 = 64 << 20;

/// Returns the bytes that a row of `row_bytes` adds to the index, which has one key of each block.
pub(super) fn index_bytes(key_bytes: usize, row_bytes: usize) -> u64 {
    let block_bytes = BLOCK_BYTES as usize;
    (key_bytes * row_bytes.min(block_bytes) / block_bytes) as u64
}

/// Estimates the bytes that a row takes on disk in addition to its key and value. With long keys
/// that is much: the index repeats some keys, and a blob file repeats the key of each value in it.
pub fn repeated_key_bytes(key_bytes: usize, value_bytes: usize, has_blobs: bool) -> u64 {
    if has_blobs && value_bytes >= MIN_BLOB_BYTES as usize {
        index_bytes(key_bytes, key_bytes) + key_bytes as u64
    } else {
        index_bytes(key_bytes, key_bytes + value_bytes)
    }
}

/// Returns the size of a copy of `sst` with a partitioned index, in bytes. What lsm-tree calls the
/// file size covers only the data blocks.
pub(super) fn copy_bytes(sst: &Table) -> u64 {
    let size = |region: BlockHandle| u64::from(region.size());
    let regions = &sst.regions;
    // If the index is not partitioned yet, the copy's top level may repeat all of it.
    let index_bytes = size(regions.tli) + size(regions.index.unwrap_or(regions.tli));
    let filter_bytes = regions.filter.map_or(0, size) + regions.filter_tli.map_or(0, size);
    sst.metadata.file_size + index_bytes + filter_bytes
}

/// The output of one job. All sizes are in bytes before compression.
#[derive(Default)]
pub(super) struct Output {
    /// The target size of the keyspace's SSTs.
    sst_bytes: u64,
    row_bytes: u64,
    index_bytes: u64,
    unchecked_bytes: usize,
}

impl Output {
    pub(super) fn new(sst_bytes: u64) -> Self {
        Self {
            sst_bytes,
            ..Self::default()
        }
    }

    /// Counts a row. If a check of the free space is due, returns the size of the index that the
    /// job may have yet to write.
    pub(super) fn add(&mut self, key_bytes: usize, row_bytes: usize) -> Option<u64> {
        self.row_bytes += row_bytes as u64;
        self.index_bytes += index_bytes(key_bytes, row_bytes);
        self.unchecked_bytes += row_bytes;
        if self.unchecked_bytes < CHECK_BYTES {
            return None;
        }
        self.unchecked_bytes = 0;

        // It is not known where the current SST began, so assume that it is about to end. The top
        // level of a partitioned index may repeat every key again.
        let ssts = self.row_bytes as f64 / self.sst_bytes.max(FIXED_SST_BYTES) as f64;
        Some((2.0 * self.index_bytes as f64 / ssts.max(1.0)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unwritten_index_grows_with_the_keys_up_to_that_of_one_sst() {
        let unwritten_mib = |key_bytes, mib: usize| {
            let mut output = Output::new(2 << 20);
            let checks = (0..mib * 256).filter_map(|_| output.add(key_bytes, 4096));
            checks.last().map(|bytes| bytes >> 20)
        };
        assert_eq!(unwritten_mib(100, 1024), Some(0));
        assert_eq!(unwritten_mib(4096, 8), Some(4));
        assert_eq!(unwritten_mib(4096, 1024), Some(32));
    }
}
