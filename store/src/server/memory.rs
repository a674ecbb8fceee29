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

/// Upper bound for a memtable, in bytes. It bounds the WAL that a restart replays, and the space
/// that a step of reclamation needs.
const MAX_MEMTABLE_BYTES: u64 = 64 * MIB;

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
        // The data engine may hold five memtables, and the log two.
        let divided = total.min(DEFAULT_BYTES).max(total / 4);
        let part = |sixty_fourths: u64| divided / 64 * sixty_fourths;
        let memtable_bytes = part(4).min(MAX_MEMTABLE_BYTES);
        let size = |sixty_fourths: u64| usize::try_from(part(sixty_fourths)).unwrap_or(usize::MAX);
        let engine = engine::Options {
            cache_bytes: part(40) - 7 * memtable_bytes + (total - divided),
            row_cache_bytes: size(4),
            overlay_bytes: size(4),
            memtable_bytes,
            ..engine::Options::default()
        };
        let log = log::LogOptions {
            block_cache_bytes: part(1),
            memtable_bytes,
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
        for total in [MIN_BYTES, 384 * MIB, DEFAULT_BYTES, 64 * DEFAULT_BYTES] {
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
