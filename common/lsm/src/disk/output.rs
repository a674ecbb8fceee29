//! Counts what a job writes, to decide when it checks the free space, and how much it needs.
//!
//! lsm-tree keeps the index of an SST in memory, and writes it at once when the SST ends. With long
//! keys, that is a large part of the SST, and the job cannot be aborted meanwhile.

use lsm_tree::Table;
use lsm_tree::table::BlockHandle;

use super::database::{BLOCK_BYTES, MIN_BLOB_BYTES};
use super::reservation::ThreadWrites;

/// Bytes that a job writes between two checks of the free space.
pub(super) const CHECK_BYTES: usize = 1 << 20;

/// Size at which lsm-tree ends the SSTs of an ingestion, in bytes.
pub(super) const INGESTED_SST_BYTES: u64 = 64 << 20;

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

/// The output of a job that runs on the calling thread.
pub(super) struct Output {
    /// The size at which the job ends an SST, in bytes of data blocks as they are stored.
    sst_bytes: u64,
    /// Without this, the rows count as uncompressed.
    writes: Option<ThreadWrites>,
    row_bytes: u64,
    checked_row_bytes: u64,
    /// The bytes that the job had written when the current SST began.
    sst_start: u64,
    /// The size of the current SST's index, and of the largest index so far.
    index_bytes: u64,
    max_index_bytes: u64,
}

impl Output {
    /// Starts to count for a job that ends each SST at `sst_bytes`.
    pub(super) fn start(sst_bytes: u64) -> Self {
        Self {
            sst_bytes,
            writes: ThreadWrites::start(),
            row_bytes: 0,
            checked_row_bytes: 0,
            sst_start: 0,
            index_bytes: 0,
            max_index_bytes: 0,
        }
    }

    /// Counts a row. Returns true if a check of the free space is due.
    pub(super) fn add(&mut self, key_bytes: usize, row_bytes: usize) -> bool {
        self.row_bytes += row_bytes as u64;
        self.index_bytes += index_bytes(key_bytes, row_bytes);
        self.max_index_bytes = self.max_index_bytes.max(self.index_bytes);
        if self.row_bytes - self.checked_row_bytes < CHECK_BYTES as u64 {
            return false;
        }
        self.checked_row_bytes = self.row_bytes;

        // Rows may compress well while the index does not, so only the written bytes tell how many
        // rows an SST holds.
        let written = self
            .writes
            .as_ref()
            .map_or(self.row_bytes, ThreadWrites::bytes);
        if written.saturating_sub(self.sst_start) >= self.sst_bytes {
            (self.sst_start, self.index_bytes) = (written, 0);
        }
        true
    }

    /// Returns the size of the index that the job may have yet to write, in bytes.
    pub(super) fn unwritten_bytes(&self) -> u64 {
        // It is not known exactly where an SST ends, so assume that the largest is about to. The
        // top level of a partitioned index may repeat every key again.
        2 * self.max_index_bytes
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_unwritten_index_grows_with_the_keys_up_to_that_of_one_sst() {
        let unwritten_mib = |key_bytes, row_mib: usize, compression: usize| {
            let mut output = Output::start(64 << 20);
            let stored = vec![0; CHECK_BYTES / compression];
            for _ in 0..row_mib * 256 {
                if output.add(key_bytes, 4096) {
                    fs::write("/dev/null", &stored).expect("write");
                }
            }
            output.unwritten_bytes() >> 20
        };
        assert_eq!(unwritten_mib(100, 1024, 1), 0);
        assert_eq!(unwritten_mib(4096, 8, 1), 4);
        assert_eq!(unwritten_mib(4096, 1024, 1), 32);
        assert_eq!(unwritten_mib(4096, 1024, 4), 128);
    }
}
