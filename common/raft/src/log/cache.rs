//! Per-group entry cache: the tail of a Raft log, in memory.
//!
//! Apply and replication read recently appended entries, so the tail of every log is cached.
//! Entries that have not reached the database exist *only* here. Cached entries are consecutive,
//! and their commands share memory with the encoded rows, which the database also references. All
//! rows of an append share one allocation, called a block. When a large block is partly evicted,
//! its remaining entries are copied out; otherwise an idle group would pin the whole block for one
//! small entry.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::records;
use crate::types::{Entry, Payload};

/// Memory overhead of a cached entry beyond its encoded size, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<CachedEntry>() + 64;

/// Memory budget shared by the entry caches of all groups.
#[derive(Debug)]
pub(super) struct CacheBudget {
    used: AtomicUsize,
    total: usize,
    per_group: usize,
}

impl CacheBudget {
    /// Creates a budget of `total` bytes for all groups and `per_group` bytes for each.
    pub(super) fn new(total: usize, per_group: usize) -> Self {
        Self {
            used: AtomicUsize::new(0),
            total,
            per_group,
        }
    }

    /// Returns the current limit for one group, in bytes. It is tiny once the total is exceeded.
    fn group_limit(&self) -> usize {
        if self.used.load(Ordering::Relaxed) > self.total {
            self.per_group / 64
        } else {
            self.per_group
        }
    }
}

/// The cached tail of one log.
#[derive(Debug)]
pub(super) struct EntryCache {
    entries: VecDeque<CachedEntry>,
    /// Index of the oldest entry, if there is one. This field and the next could be derived from
    /// the entries, but reading the oldest one would cost a CPU cache miss.
    first_index: u64,
    /// Upper bound for the block size of any cached entry, in bytes.
    max_block_bytes: usize,
    bytes: usize,
    budget: Arc<CacheBudget>,
}

#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    /// Size of the allocation that holds the command, in bytes.
    block_bytes: usize,
}

impl CachedEntry {
    fn index(&self) -> u64 {
        self.entry.log_id.index
    }

    fn charge(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + records::entry_bytes(&self.entry)
    }

    /// Copies the command into its own allocation.
    fn copy_out_of_block(&mut self) {
        if let Payload::Normal(command) = &mut self.entry.payload {
            command.0 = Bytes::copy_from_slice(&command.0);
        }
        self.block_bytes = records::entry_bytes(&self.entry);
    }
}

impl EntryCache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Self {
        Self {
            entries: VecDeque::new(),
            first_index: 0,
            max_block_bytes: 0,
            bytes: 0,
            budget,
        }
    }

    /// Returns the index of the oldest cached entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.entries.is_empty()).then_some(self.first_index)
    }

    /// Adds an entry whose command shares a block of `block_bytes` bytes with the rest of its
    /// append.
    pub(super) fn push(&mut self, entry: Entry, block_bytes: usize) {
        let cached = CachedEntry { entry, block_bytes };
        if self.entries.is_empty() {
            (self.first_index, self.max_block_bytes) = (cached.index(), 0);
        }
        self.max_block_bytes = self.max_block_bytes.max(block_bytes);
        let charge = cached.charge();
        self.bytes += charge;
        self.budget.used.fetch_add(charge, Ordering::Relaxed);
        self.entries.push_back(cached);
    }

    /// Returns the cached entries with indices in `range`, oldest first.
    pub(super) fn range(&self, range: Range<u64>) -> impl Iterator<Item = &Entry> {
        let first = self.first_index().unwrap_or(0);
        let offset = |index: u64| {
            usize::try_from(index.saturating_sub(first))
                .unwrap_or(usize::MAX)
                .min(self.entries.len())
        };
        let (start, end) = (offset(range.start), offset(range.end));
        let cached = self.entries.range(start..end.max(start));
        cached.map(|cached| &cached.entry)
    }

    /// Removes the entries from `index` onwards.
    pub(super) fn truncate_from(&mut self, index: u64) {
        while self
            .entries
            .back()
            .is_some_and(|last| last.index() >= index)
        {
            let removed = self.entries.pop_back();
            self.release(removed);
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge_to(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.evict_first();
        }
    }

    /// Evicts the oldest entries while the cache exceeds its limit. Entries from `stored_end`
    /// onwards are kept, because they are not in the database yet.
    pub(super) fn evict(&mut self, stored_end: u64) {
        let group_limit = self.budget.group_limit();
        while self.bytes > group_limit && self.first_index().is_some_and(|it| it < stored_end) {
            self.evict_first();
        }
        if self.bytes <= group_limit && self.max_block_bytes > group_limit {
            // A block larger than the limit must have been partly evicted. Smaller blocks are not
            // worth copying.
            let pinning = self
                .entries
                .iter_mut()
                .take_while(|cached| cached.block_bytes > group_limit);
            pinning.for_each(CachedEntry::copy_out_of_block);
        }
    }

    fn evict_first(&mut self) {
        let removed = self.entries.pop_front();
        self.first_index = self.first_index.saturating_add(1);
        self.release(removed);
    }

    fn release(&mut self, removed: Option<CachedEntry>) {
        let charge = removed.as_ref().map_or(0, CachedEntry::charge);
        self.bytes -= charge;
        self.budget.used.fetch_sub(charge, Ordering::Relaxed);
        if self.entries.is_empty() {
            // Release the capacity, so that an idle group does not keep its peak allocation.
            self.entries = VecDeque::new();
        }
    }
}

impl Drop for EntryCache {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Command;

    fn entry(index: u64, bytes: usize) -> Entry {
        Entry {
            log_id: records::log_id(1, index),
            payload: Payload::Normal(Command(Bytes::from(vec![7; bytes]))),
        }
    }

    fn indices(cache: &EntryCache, range: Range<u64>) -> Vec<u64> {
        cache.range(range).map(|entry| entry.log_id.index).collect()
    }

    fn filled_cache(total: usize, per_group: usize) -> (Arc<CacheBudget>, EntryCache) {
        let budget = Arc::new(CacheBudget::new(total, per_group));
        let mut cache = EntryCache::new(Arc::clone(&budget));
        (5..15).for_each(|index| cache.push(entry(index, 1000), 1000));
        (budget, cache)
    }

    #[test]
    fn range_returns_cached_subset() {
        let (_, cache) = filled_cache(1 << 20, 1 << 20);
        assert_eq!(indices(&cache, 0..7), [5, 6]);
        assert_eq!(indices(&cache, 13..99), [13, 14]);
        assert_eq!(indices(&cache, 20..30), [0; 0]);
        assert_eq!(indices(&cache, 0..0), [0; 0]);
    }

    #[test]
    fn truncates_and_purges_at_an_index() {
        let (budget, mut cache) = filled_cache(1 << 20, 1 << 20);
        cache.truncate_from(12);
        cache.purge_to(7);
        assert_eq!(indices(&cache, 0..99), [8, 9, 10, 11]);
        cache.truncate_from(0);
        assert_eq!(cache.first_index(), None);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn empty_cache_restarts_at_any_index() {
        let (_, mut cache) = filled_cache(1 << 20, 1 << 20);
        cache.purge_to(39);
        (40..43).for_each(|index| cache.push(entry(index, 10), 10));
        assert_eq!(indices(&cache, 41..42), [41]);
        cache.truncate_from(30);
        cache.push(entry(30, 10), 10);
        assert_eq!(cache.first_index(), Some(30));
    }

    #[test]
    fn partly_evicted_large_block_is_released() {
        let (_, mut cache) = filled_cache(1 << 20, 4000);
        (15..25).for_each(|index| cache.push(entry(index, 1000), 10_000));
        cache.push(entry(25, 10), 10);
        cache.evict(26);
        assert_eq!(cache.first_index(), Some(22));
        assert!(cache.entries.iter().all(|cached| cached.block_bytes < 2000));
    }

    #[test]
    fn evicts_oldest_entries_down_to_limit() {
        let (_, mut cache) = filled_cache(1 << 20, 4000);
        cache.evict(15);
        assert_eq!(indices(&cache, 0..99), [12, 13, 14]);
    }

    #[test]
    fn never_evicts_unstored_entries() {
        let (_, mut cache) = filled_cache(1 << 20, 0);
        cache.evict(9);
        assert_eq!(cache.first_index(), Some(9));
    }

    #[test]
    fn shrinks_when_total_budget_is_exceeded() {
        let (budget, mut cache) = filled_cache(20_000, 64_000);
        cache.evict(15);
        assert_eq!(
            cache.first_index(),
            Some(5),
            "the total budget is not exceeded yet"
        );
        let mut other = EntryCache::new(Arc::clone(&budget));
        (0..20).for_each(|index| other.push(entry(index, 1000), 1000));
        cache.evict(15);
        assert_eq!(cache.first_index(), None);
        drop(other);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    }
}
