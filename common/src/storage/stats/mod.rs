//! What a database's tables tell of its background work. Fjall counts neither the bytes that it writes out nor those that
//! it merges; but every table has an id of its own and never changes, so two looks at the tables show what was done between
//! them: one that is new in the first level was flushed, one that is new below it came of a merge, and one that is gone went
//! into a merge. What came and went between two looks is missed.

mod backlog;

use std::collections::HashMap;

pub use self::backlog::Backlog;
use super::lsm::Stats;
use crate::telemetry::disk;

/// A table by its id: its level, and its size in bytes.
type Tables = HashMap<u64, (usize, u64)>;

/// Remembers the tables of a keyspace, and the counts of its cache.
#[derive(Debug)]
pub struct TableWatch {
    tables: Tables,
    blocks: Blocks,
}

/// Blocks of tables that were asked for over the life of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Blocks {
    cached: u64,
    loaded: u64,
    loaded_bytes: u64,
}

/// What was done between two looks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Bytes that memtables, and ingested rows, were written out as.
    pub flushed: u64,
    /// Bytes of tables that were merged.
    pub merge_read: u64,
    /// Bytes of tables that came of merging.
    pub merge_written: u64,
    /// Blocks that the cache had.
    pub blocks_cached: u64,
    /// Blocks that it did not have.
    pub blocks_loaded: u64,
    /// Bytes of those.
    pub loaded_bytes: u64,
}

impl TableWatch {
    /// Begins with what there is.
    pub fn new(stats: &Stats) -> Self {
        Self {
            tables: look(stats),
            blocks: blocks(stats),
        }
    }

    /// What was done since the last call.
    pub fn observe(&mut self, stats: &Stats) -> Work {
        let tables = look(stats);
        let blocks = blocks(stats);
        let mut work = between(&self.tables, &tables);
        work.blocks_cached = blocks.cached - self.blocks.cached;
        work.blocks_loaded = blocks.loaded - self.blocks.loaded;
        work.loaded_bytes = blocks.loaded_bytes - self.blocks.loaded_bytes;
        (self.tables, self.blocks) = (tables, blocks);
        work
    }
}

impl Work {
    /// Adds its bytes to the process's counters.
    pub fn count(&self) {
        disk::written(disk::Kind::Flush, self.flushed);
        disk::read(disk::Kind::Compaction, self.merge_read);
        disk::written(disk::Kind::Compaction, self.merge_written);
        disk::read(disk::Kind::Foreground, self.loaded_bytes);
    }
}

fn look(stats: &Stats) -> Tables {
    let tables = stats.tables.iter();
    tables
        .map(|table| (table.id, (table.level, table.bytes)))
        .collect()
}

fn blocks(stats: &Stats) -> Blocks {
    Blocks {
        cached: stats.blocks_cached,
        loaded: stats.blocks_loaded,
        loaded_bytes: stats.loaded_bytes,
    }
}

fn between(before: &Tables, after: &Tables) -> Work {
    let mut work = Work::default();
    for (_, (level, bytes)) in after.iter().filter(|(id, _)| !before.contains_key(id)) {
        if *level == 0 {
            work.flushed += bytes;
        } else {
            work.merge_written += bytes;
        }
    }
    let gone = before.iter().filter(|(id, _)| !after.contains_key(id));
    work.merge_read = gone.map(|(_, (_, bytes))| bytes).sum();
    if work.merge_read == 0 {
        // Nothing went into them: they were flushed, and have been moved down as they are since.
        work.flushed += std::mem::take(&mut work.merge_written);
    }
    work
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_and_gone_tables_show_what_was_done() {
        let before = Tables::from([(1, (0, 10)), (2, (0, 20)), (3, (6, 100)), (4, (6, 7))]);
        // 1 and 3 became 6; 2 moved as it is; 5 was flushed.
        let after = Tables::from([(2, (6, 20)), (5, (0, 30)), (6, (6, 105)), (4, (6, 7))]);
        let expected = Work {
            flushed: 30,
            merge_read: 110,
            merge_written: 105,
            ..Work::default()
        };
        assert_eq!(between(&before, &after), expected);
        assert_eq!(between(&after, &after), Work::default());
    }
}
