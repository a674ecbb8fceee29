//! What is to be merged of a database's tables, reckoned as fjall's leveled merging does with its defaults.
//!
//! Memtables become tables of level 0. The others are filled from the last one up, so the sizes that they are kept to count from the first of them that has
//! anything.

use crate::storage::lsm::{LEVELS, Stats};

/// Tables in level 0 from which on they are merged.
const L0_TABLES: usize = 4;

/// Size that the level below it is kept to, and by how much each level is larger than the one above.
const LEVEL_BASE_BYTES: u64 = 256 << 20;
const LEVEL_RATIO: u64 = 10;

/// What is to be merged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Bytes that have to go a level down; not what they are merged with there, nor what that leads to.
    pub due_bytes: u64,
    /// Bytes that go into the next merge of level 0, at most; 0 while none is due. It takes as much room until it is done.
    pub next_bytes: u64,
}

impl Backlog {
    /// Of the tables that there are now. None on a simulated disk.
    #[must_use]
    pub fn of(stats: &Stats) -> Self {
        let mut levels = [0; LEVELS];
        for table in &stats.tables {
            levels[table.level] += table.bytes;
        }
        let l0_tables = stats.tables.iter().filter(|table| table.level == 0).count();
        Self::reckon(l0_tables, &levels)
    }

    /// By the tables in level 0, and the bytes in each level.
    fn reckon(l0_tables: usize, levels: &[u64]) -> Self {
        let Some((&l0, below)) = levels.split_first() else {
            return Self::default();
        };
        let first = below.iter().position(|bytes| *bytes > 0);
        let used = &below[first.unwrap_or(below.len())..];
        let over = |from: u64| {
            let sizes = std::iter::successors(Some(from), |size| Some(size.saturating_mul(LEVEL_RATIO)));
            used.iter()
                .zip(sizes)
                .map(|(bytes, size)| bytes.saturating_sub(size))
        };
        // When all are full, the one above is begun, and each of them may have more.
        let grows = first > Some(0) && over(LEVEL_BASE_BYTES).all(|bytes| bytes > 0);
        let (base, met) = match grows {
            true => (LEVEL_BASE_BYTES * LEVEL_RATIO, 0),
            false => (LEVEL_BASE_BYTES, used.first().copied().unwrap_or(0)),
        };
        // Nothing goes down from the last.
        let further_down: u64 = over(base).take(used.len().saturating_sub(1)).sum();
        let is_due = l0_tables >= L0_TABLES;
        Self {
            due_bytes: further_down + if is_due { l0 } else { 0 },
            next_bytes: if is_due { l0 + met } else { 0 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Due and next, all in mebibytes.
    fn reckon(l0_tables: usize, levels: [u64; 7]) -> (u64, u64) {
        let backlog = Backlog::reckon(l0_tables, &levels.map(|mib| mib << 20));
        (backlog.due_bytes >> 20, backlog.next_bytes >> 20)
    }

    #[test]
    fn level_0_is_due_with_four_tables_and_meets_the_first_level_that_has_any() {
        assert_eq!(reckon(3, [90, 0, 0, 0, 0, 200, 2_000]), (0, 0));
        assert_eq!(reckon(4, [90, 0, 0, 0, 0, 200, 2_000]), (90, 290));
        assert_eq!(reckon(4, [90, 0, 0, 0, 0, 0, 0]), (90, 90));
    }

    #[test]
    fn sizes_count_from_the_first_level_that_has_anything() {
        assert_eq!(reckon(0, [0, 0, 0, 0, 0, 300, 2_000]), (44, 0));
        assert_eq!(reckon(0, [0, 0, 0, 0, 300, 2_600, 9_000]), (84, 0));
        assert_eq!(reckon(0, [0, 0, 0, 0, 0, 256, 9_000]), (0, 0));
    }

    #[test]
    fn above_levels_that_are_all_full_another_is_begun() {
        assert_eq!(reckon(4, [90, 0, 0, 0, 0, 300, 2_600]), (90, 90));
        assert_eq!(reckon(4, [90, 0, 0, 0, 0, 0, 300]), (90, 90));
    }
}
