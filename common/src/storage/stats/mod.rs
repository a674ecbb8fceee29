//! Flush, compaction and block cache statistics of an LSM keyspace.
//!
//! fjall does not count flushed or compacted bytes. SSTs are immutable and have unique IDs, so the
//! difference between two SST listings shows the work done in between: a new SST in level 0 was
//! flushed, a new SST in a lower level is compaction output, and a removed SST was compaction
//! input. SSTs that are created and deleted between two listings are missed.

mod backlog;

use std::collections::HashMap;

pub use self::backlog::CompactionBacklog;
use super::lsm::KeyspaceStats;
use crate::telemetry::disk;

/// Maps the ID of each SST to its level and its size in bytes.
type SstMap = HashMap<u64, (usize, u64)>;

/// Computes a keyspace's I/O from successive stats, by keeping its last SST listing and block cache
/// counters.
#[derive(Debug)]
pub struct SstStatsTracker {
    ssts: SstMap,
    blocks: BlockReadCounts,
}

/// Cumulative block reads over the lifetime of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct BlockReadCounts {
    cached: u64,
    loaded: u64,
    loaded_bytes: u64,
}

/// I/O performed between two observations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoDelta {
    /// Bytes of SSTs written by flushes and ingestions.
    pub flushed_bytes: u64,
    /// Bytes of SSTs read by compactions.
    pub compaction_read_bytes: u64,
    /// Bytes of SSTs written by compactions.
    pub compaction_written_bytes: u64,
    /// Number of block cache hits.
    pub blocks_cached: u64,
    /// Number of block cache misses.
    pub blocks_loaded: u64,
    /// Bytes read because of block cache misses.
    pub loaded_bytes: u64,
}

impl SstStatsTracker {
    /// Creates a tracker with `stats` as its baseline.
    pub fn new(stats: &KeyspaceStats) -> Self {
        Self {
            ssts: sst_map(stats),
            blocks: block_read_counts(stats),
        }
    }

    /// Returns the I/O performed since the last call.
    pub fn observe(&mut self, stats: &KeyspaceStats) -> IoDelta {
        let ssts = sst_map(stats);
        let blocks = block_read_counts(stats);
        let mut delta = diff(&self.ssts, &ssts);
        delta.blocks_cached = blocks.cached - self.blocks.cached;
        delta.blocks_loaded = blocks.loaded - self.blocks.loaded;
        delta.loaded_bytes = blocks.loaded_bytes - self.blocks.loaded_bytes;
        (self.ssts, self.blocks) = (ssts, blocks);
        delta
    }
}

impl IoDelta {
    /// Adds the byte counts to the process's disk I/O metrics.
    pub fn record_metrics(&self) {
        disk::record_write(disk::DiskIoKind::Flush, self.flushed_bytes);
        disk::record_read(disk::DiskIoKind::Compaction, self.compaction_read_bytes);
        disk::record_write(disk::DiskIoKind::Compaction, self.compaction_written_bytes);
        disk::record_read(disk::DiskIoKind::Foreground, self.loaded_bytes);
    }
}

fn sst_map(stats: &KeyspaceStats) -> SstMap {
    let ssts = stats.ssts.iter();
    ssts.map(|sst| (sst.id, (sst.level, sst.bytes))).collect()
}

fn block_read_counts(stats: &KeyspaceStats) -> BlockReadCounts {
    BlockReadCounts {
        cached: stats.blocks_cached,
        loaded: stats.blocks_loaded,
        loaded_bytes: stats.loaded_bytes,
    }
}

fn diff(before: &SstMap, after: &SstMap) -> IoDelta {
    let mut delta = IoDelta::default();
    for (_, (level, bytes)) in after.iter().filter(|(id, _)| !before.contains_key(id)) {
        if *level == 0 {
            delta.flushed_bytes += bytes;
        } else {
            delta.compaction_written_bytes += bytes;
        }
    }
    let removed = before.iter().filter(|(id, _)| !after.contains_key(id));
    delta.compaction_read_bytes = removed.map(|(_, (_, bytes))| bytes).sum();
    if delta.compaction_read_bytes == 0 {
        // There was no compaction input, so the new SSTs were flushed and then moved down
        // unchanged.
        delta.flushed_bytes += std::mem::take(&mut delta.compaction_written_bytes);
    }
    delta
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sst_diff_yields_flush_and_compaction_bytes() {
        let before = SstMap::from([(1, (0, 10)), (2, (0, 20)), (3, (6, 100)), (4, (6, 7))]);
        // SSTs 1 and 3 were compacted into 6, 2 was moved unchanged, and 5 was flushed.
        let after = SstMap::from([(2, (6, 20)), (5, (0, 30)), (6, (6, 105)), (4, (6, 7))]);
        let expected = IoDelta {
            flushed_bytes: 30,
            compaction_read_bytes: 110,
            compaction_written_bytes: 105,
            ..IoDelta::default()
        };
        assert_eq!(diff(&before, &after), expected);
        assert_eq!(diff(&after, &after), IoDelta::default());
    }
}
