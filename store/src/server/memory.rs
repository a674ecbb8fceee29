//! The store's memory budget and its division among components.
//!
//! One setting, [`Config::memory_bytes`](crate::Config::memory_bytes), covers everything that grows
//! with load: caches, memtables and pending writes. The fixed footprint and the per-replica
//! overhead come on top.

use holdfast_common::env::resources;
use holdfast_raft::log;

use crate::storage::engine;

const MIB: u64 = 1 << 20;

/// Memory budget, in bytes, if the memory of the machine is unknown. Most of what a budget has
/// beyond it goes to the block cache.
const DEFAULT_BYTES: u64 = 1024 * MIB;
/// Minimum memory budget, in bytes. With less, the store mostly waits for the disk.
pub(crate) const MIN_BYTES: u64 = 128 * MIB;

/// Upper bound for a memtable of the data engine, in bytes. Larger ones save compactions, but
/// lengthen the WAL that a restart replays, and need more free disk space while the space of
/// deleted rows is reclaimed.
const MAX_DATA_MEMTABLE_BYTES: u64 = 256 * MIB;
/// Upper bound for a memtable of the Raft log, in bytes. Most of its entries are never flushed.
const MAX_LOG_MEMTABLE_BYTES: u64 = 64 * MIB;

/// Number of full memtables that the data engine and the Raft log may hold.
const DATA_MEMTABLES: u64 = 5;
const LOG_MEMTABLES: u64 = 2;

/// Smallest budget that allows transparent huge pages for the heap. They cost about 100 MiB, which
/// a small container cannot afford.
const HUGE_PAGES_MIN_BYTES: u64 = DEFAULT_BYTES;

/// The division of a store's memory budget.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// Cache and memtable sizes of the data engine.
    pub engine: engine::Options,
    /// Cache and memtable sizes of the Raft log engine.
    pub log: log::LogOptions,
    /// Limit for writes between arrival and response, across all ranges.
    pub pending_write_bytes: usize,
    /// Limit for the buffers of all watch subscriptions.
    pub feed_bytes: usize,
}

impl MemoryBudget {
    /// Divides `total` bytes. The sum is reached only in the worst case: every memtable is full,
    /// and as many await flushing as are allowed before a write stall.
    pub(crate) fn new(total: u64) -> Self {
        // The components get fixed fractions of `divided`, which grows more slowly than `total`
        // above the default budget. The rest goes to the block cache, less what the memtables take.
        let divided = total.min(DEFAULT_BYTES).max(total / 4);
        let part = |sixty_fourths: u64| divided / 64 * sixty_fourths;
        let data_memtable = (total / 16).min(MAX_DATA_MEMTABLE_BYTES);
        let log_memtable = (total / 16).min(MAX_LOG_MEMTABLE_BYTES);
        let memtables = DATA_MEMTABLES * data_memtable + LOG_MEMTABLES * log_memtable;
        let size = |sixty_fourths: u64| usize::try_from(part(sixty_fourths)).unwrap_or(usize::MAX);
        let engine = engine::Options {
            cache_bytes: part(40) + (total - divided) - memtables,
            row_cache_bytes: size(4),
            overlay_bytes: size(4),
            memtable_bytes: data_memtable,
            ..engine::Options::default()
        };
        let log = log::LogOptions {
            block_cache_bytes: part(1),
            memtable_bytes: log_memtable,
            total_cache_bytes: size(4),
            ..log::LogOptions::default()
        };
        Self {
            engine,
            log,
            pending_write_bytes: size(8),
            feed_bytes: size(2),
        }
    }
}

/// Limits the data engine's memtables to `max_bytes`. Its block cache gets the memory instead.
pub(crate) fn limit_memtables(engine: &mut engine::Options, max_bytes: u64) {
    let excess = engine.memtable_bytes.saturating_sub(max_bytes);
    engine.memtable_bytes -= excess;
    engine.cache_bytes += DATA_MEMTABLES * excess;
}

/// Disables transparent huge pages for the process if a budget of `total` bytes cannot afford them.
/// mimalloc requests them by default.
pub(crate) fn configure_huge_pages(total: u64) {
    if total < HUGE_PAGES_MIN_BYTES {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
            tracing::warn!(%error, "failed to disable transparent huge pages; allow this store 100 \
                MiB more memory");
        }
    }
}

/// Returns the budget of a store that has none configured.
/// That is the lower of half of the cgroup limit, which must also cover the page cache and
/// memory outside the budget, and a quarter of the machine, which other processes share.
pub(crate) fn default_budget() -> u64 {
    clamp_budget(resources::cgroup_memory(), resources::machine_memory())
}

fn clamp_budget(cgroup_limit: Option<u64>, machine: Option<u64>) -> u64 {
    let cgroup_limit = cgroup_limit.map_or(u64::MAX, |bytes: u64| bytes / 2);
    let machine = machine.map_or(DEFAULT_BYTES, |bytes| bytes / 4);
    cgroup_limit.min(machine).max(MIN_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_never_exceed_the_budget() {
        for total in [128, 384, 1_024, 2_048, 4_096, 65_536].map(|mib| mib * MIB) {
            let MemoryBudget {
                engine,
                log,
                pending_write_bytes,
                feed_bytes,
            } = MemoryBudget::new(total);
            let memtables = 5 * engine.memtable_bytes + 2 * log.memtable_bytes;
            let caches = engine.cache_bytes + log.block_cache_bytes;
            let rows = engine.row_cache_bytes + engine.overlay_bytes;
            let rest = rows + log.total_cache_bytes + pending_write_bytes + feed_bytes;
            let sum = memtables + caches + rest as u64;
            assert!(sum <= total && sum > total / 10 * 9, "{sum} of {total}");
        }
    }

    #[test]
    fn data_memtable_grows_with_the_budget_unless_the_disk_limits_it() {
        let engine = |mib| MemoryBudget::new(mib * MIB).engine;
        let memtables = [512, 1_024, 4_096, 65_536].map(|mib| engine(mib).memtable_bytes / MIB);
        assert_eq!(memtables, [32, 64, 256, 256]);

        let mut limited = engine(4_096);
        limit_memtables(&mut limited, 64 * MIB);
        assert_eq!(limited.memtable_bytes, 64 * MIB);
        assert_eq!(limited.cache_bytes, engine(4_096).cache_bytes + 960 * MIB);
    }

    #[test]
    fn default_budget_respects_cgroup_and_machine_limits() {
        assert_eq!(clamp_budget(None, None), DEFAULT_BYTES);
        assert_eq!(
            clamp_budget(Some(u64::MAX), Some(64 * DEFAULT_BYTES)),
            16 * DEFAULT_BYTES
        );
        assert_eq!(
            clamp_budget(Some(512 * MIB), Some(64 * DEFAULT_BYTES)),
            256 * MIB
        );
        assert_eq!(clamp_budget(None, Some(2048 * MIB)), 512 * MIB);
        assert_eq!(clamp_budget(Some(1), None), MIN_BYTES);
    }
}
