//! Flush, compaction and block cache statistics of an LSM keyspace.
//!
//! fjall does not count flushed or compacted bytes. SSTs are immutable and have unique IDs, so the
//! difference between two SST listings shows the work done in between: a new SST in level 0 was
//! flushed, a new SST in a lower level is compaction output, and a removed SST was compaction
//! input. SSTs that are created and deleted between two listings are missed.
//!
//! [`CompactionBacklog`] estimates the pending compaction bytes, modeled on fjall's leveled
//! compaction with default settings. Flushes write SSTs to level 0. The other levels fill from the
//! last one upwards, so their target sizes are counted from the first non-empty level.

use std::collections::HashMap;

use crate::{KeyspaceStats, LEVELS};

/// Number of SSTs in level 0 that triggers a compaction.
const L0_COMPACTION_TRIGGER: usize = 4;

/// Target size of the first non-empty level below level 0, and the size ratio between adjacent
/// levels.
const LEVEL_BASE_BYTES: u64 = 256 << 20;

const LEVEL_RATIO: u64 = 10;

/// Maps the ID of each SST to its level and its size in bytes.
type SstMap = HashMap<u64, (usize, u64)>;

/// Computes a keyspace's I/O from successive stats, by keeping its last SST listing and block cache
/// counters.
#[derive(Debug)]
pub struct SstStatsTracker {
    last: KeyspaceStats,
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
            last: stats.clone(),
        }
    }

    /// Returns the I/O performed since the last call.
    pub fn observe(&mut self, stats: &KeyspaceStats) -> IoDelta {
        let last = std::mem::replace(&mut self.last, stats.clone());
        IoDelta {
            blocks_cached: stats.blocks_cached - last.blocks_cached,
            blocks_loaded: stats.blocks_loaded - last.blocks_loaded,
            loaded_bytes: stats.loaded_bytes - last.loaded_bytes,
            ..diff(&sst_map(&last), &sst_map(stats))
        }
    }
}

fn sst_map(stats: &KeyspaceStats) -> SstMap {
    let ssts = stats.ssts.iter();
    ssts.map(|sst| (sst.id, (sst.level, sst.bytes))).collect()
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

/// Estimated compaction backlog of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionBacklog {
    /// Bytes that must move down one level. Excludes the data that they overlap there and any
    /// follow-up compactions.
    pub pending_bytes: u64,
    /// Upper bound for the input of the next level 0 compaction, in bytes, or 0 if none is due. The
    /// compaction needs as much free space while it runs.
    pub next_compaction_bytes: u64,
}

impl CompactionBacklog {
    /// Estimates the backlog from the current SSTs. It is zero on a simulated disk.
    #[must_use]
    pub fn of(stats: &KeyspaceStats) -> Self {
        let mut levels = [0; LEVELS];
        for sst in &stats.ssts {
            levels[sst.level] += sst.bytes;
        }
        let l0_ssts = stats.ssts.iter().filter(|sst| sst.level == 0).count();
        Self::estimate(l0_ssts, &levels)
    }

    /// Estimates the backlog from the number of SSTs in level 0 and the size of each level in
    /// bytes.
    fn estimate(l0_ssts: usize, levels: &[u64; LEVELS]) -> Self {
        let l0 = levels[0];
        let lower_levels = &levels[1..];

        let first_used = lower_levels.iter().position(|bytes| *bytes > 0);
        let used = &lower_levels[first_used.unwrap_or(lower_levels.len())..];
        let excess_bytes = |base_target: u64| {
            let targets = std::iter::successors(Some(base_target), |target| {
                Some(target.saturating_mul(LEVEL_RATIO))
            });
            used.iter()
                .zip(targets)
                .map(|(bytes, target)| bytes.saturating_sub(target))
        };

        // When all used levels exceed their targets, the level above them comes into use, and their
        // targets grow accordingly.
        let adds_level =
            first_used > Some(0) && excess_bytes(LEVEL_BASE_BYTES).all(|bytes| bytes > 0);
        let (base, base_level_bytes) = match adds_level {
            true => (LEVEL_BASE_BYTES * LEVEL_RATIO, 0),
            false => (LEVEL_BASE_BYTES, used.first().copied().unwrap_or(0)),
        };

        // The last level has no level to compact into.
        let lower_level_excess: u64 = excess_bytes(base).take(used.len().saturating_sub(1)).sum();
        let is_due = l0_ssts >= L0_COMPACTION_TRIGGER;
        Self {
            pending_bytes: lower_level_excess + if is_due { l0 } else { 0 },
            next_compaction_bytes: if is_due { l0 + base_level_bytes } else { 0 },
        }
    }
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

    /// Returns the pending bytes and the size of the next compaction. All sizes are in MiB.
    fn estimate(l0_ssts: usize, levels: [u64; 7]) -> (u64, u64) {
        let backlog = CompactionBacklog::estimate(l0_ssts, &levels.map(|mib| mib << 20));
        (
            backlog.pending_bytes >> 20,
            backlog.next_compaction_bytes >> 20,
        )
    }

    #[test]
    fn four_l0_ssts_compact_into_first_nonempty_level() {
        assert_eq!(estimate(3, [90, 0, 0, 0, 0, 200, 2_000]), (0, 0));
        assert_eq!(estimate(4, [90, 0, 0, 0, 0, 200, 2_000]), (90, 290));
        assert_eq!(estimate(4, [90, 0, 0, 0, 0, 0, 0]), (90, 90));
    }

    #[test]
    fn targets_count_from_first_nonempty_level() {
        assert_eq!(estimate(0, [0, 0, 0, 0, 0, 300, 2_000]), (44, 0));
        assert_eq!(estimate(0, [0, 0, 0, 0, 300, 2_600, 9_000]), (84, 0));
        assert_eq!(estimate(0, [0, 0, 0, 0, 0, 256, 9_000]), (0, 0));
    }

    #[test]
    fn new_level_is_added_when_all_are_full() {
        assert_eq!(estimate(4, [90, 0, 0, 0, 0, 300, 2_600]), (90, 90));
        assert_eq!(estimate(4, [90, 0, 0, 0, 0, 0, 300]), (90, 90));
    }
}
