//! Decides which compactions are due. Performs no I/O.
//!
//! Levels have no fixed sizes. A level moves down once it is large compared with the data that it
//! overlaps there, and level 0 starts a new level when the top one is much larger. So a compaction
//! rewrites a bounded multiple of what it moves, whatever the size of a flush or of the keyspace,
//! and rows with ascending keys reach the last level at once and stay there.
//!
//! The *top level* is the first one below level 0 that has SSTs. A *narrow* compaction writes many
//! small SSTs, so that each can later move down with little free space (`reclaim::tombstones`).
//!
//! lsm-tree allows no custom strategy. Each compaction gets parameters with which one of the
//! library's strategies can choose only the intended level.

use std::ops::RangeInclusive;
use std::sync::Arc;

use lsm_tree::compaction::{CompactionStrategy, Leveled, MoveDown, PullDown};

pub(super) const LEVELS: usize = 7;
pub(super) const LAST_LEVEL: usize = LEVELS - 1;

/// SSTs in level 0 at which it is compacted.
const L0_SSTS: usize = 4;

/// SSTs in level 0 at which its compaction goes before those of the lower levels.
pub(super) const URGENT_L0_SSTS: usize = 10;

/// The size ratio of adjacent levels. It is doubled for the last one, so that all others together
/// hold at most a sixth as much.
const RATIO: u64 = 4;

/// SSTs grow so that a keyspace has about this many. lsm-tree blocks commits for a time that is
/// quadratic in their number.
const MAX_SSTS: u64 = 1_500;

/// Size up to which two levels are merged as a whole if a partial compaction does nothing, in
/// bytes.
const MAX_LEVEL_BYTES: u64 = 512 << 20;

/// Number of SSTs into which a narrow compaction cuts a level. One of them then overlaps so little
/// of the next level that their merge fits even if only 2 % of the disk is free.
const NARROW_SSTS: u64 = 256;

/// Smallest SST that a narrow compaction writes, in bytes.
const MIN_NARROW_BYTES: u64 = 32 << 10;

/// A level size, in bytes, that is never reached.
const UNLIMITED: f32 = 1e18;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LevelSize {
    pub(super) ssts: usize,
    pub(super) bytes: u64,
    pub(super) largest_sst_bytes: u64,
    /// The part of `bytes` that tombstones take, at most.
    pub(super) tombstone_bytes: u64,
    /// Bytes of the next level that lie between the first and the last key of this one.
    pub(super) overlap: u64,
}

/// The sizes of a keyspace's levels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) levels: [LevelSize; LEVELS],
    pub(super) memtable_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compaction {
    /// Merges all of one level with all of another. The levels between them must be empty.
    Level { from: usize, to: usize },
    /// Merges a few SSTs of a level with those that they overlap in the next. It does nothing if
    /// all of them reach beyond that level's keys, or overlap more than 50 SSTs.
    Partial { from: usize },
    /// Merges level 0 with what it overlaps in the top level, which must be small. Unlike `Level`,
    /// whose SSTs have a fixed size, this writes SSTs of the target size.
    Level0 { to: usize },
    /// Moves a level to the empty one below it, without rewriting it.
    Move { from: usize },
    /// Like `Partial`, but writes [`NARROW_SSTS`] small SSTs per level, each of which overlaps
    /// little of the next.
    NarrowPartial { from: usize },
    /// Merges all of level 0 into small SSTs, like those of `NarrowPartial`. They form a new level
    /// above the top one, or join that one if it is tiny. Level 0 must have two sorted runs, or the
    /// library may move it without a rewrite. The top level must not be level 1.
    NarrowLevel0,
}

impl Compaction {
    /// The levels that the compaction must lock.
    pub(super) fn levels(self) -> RangeInclusive<usize> {
        match self {
            Self::Level { from, to } => from..=to,
            Self::Partial { from } | Self::NarrowPartial { from } | Self::Move { from } => {
                from..=from + 1
            }
            Self::NarrowLevel0 => 0..=LAST_LEVEL,
            Self::Level0 { to } => 0..=to,
        }
    }
}

impl Shape {
    pub(super) fn bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.bytes).sum()
    }

    /// The target size of an SST, in bytes.
    pub(super) fn sst_bytes(&self) -> u64 {
        self.memtable_bytes.max(self.bytes() / MAX_SSTS)
    }

    /// The size up to which levels are merged as a whole, in bytes.
    pub(super) fn small_bytes(&self) -> u64 {
        4 * self.sst_bytes()
    }

    /// The first level below `level` that has SSTs, or else the last.
    pub(super) fn next_used(&self, level: usize) -> usize {
        let next = (level + 1..LEVELS).find(|next| self.levels[*next].ssts > 0);
        next.unwrap_or(LAST_LEVEL)
    }

    /// The bytes that a level may hold: a fraction of what it overlaps in the next level, but at
    /// least a sixteenth of a memtable.
    fn limit(&self, level: usize) -> u64 {
        let ratio = if level + 1 == LAST_LEVEL {
            2 * RATIO
        } else {
            RATIO
        };
        (self.levels[level].overlap / ratio).max(self.memtable_bytes / 16 + 1)
    }

    /// The bytes of a level above its limit. It excludes up to `small_bytes`, which a partial
    /// compaction may be unable to move.
    fn excess(&self, level: usize) -> u64 {
        let kept = self.limit(level) + self.small_bytes();
        self.levels[level].bytes.saturating_sub(kept)
    }

    /// The bytes that are due to move down.
    pub(super) fn pending_bytes(&self) -> u64 {
        let l0 = self.levels[0];
        let excess = (1..LAST_LEVEL).map(|level| self.excess(level));
        excess.sum::<u64>() + if l0.ssts >= L0_SSTS { l0.bytes } else { 0 }
    }

    /// Returns the compactions to try, in order, until one changes something.
    pub(super) fn due(&self) -> Vec<Compaction> {
        let bytes = |level: usize| self.levels[level].bytes;
        // Find the levels that are over their limits, and put the one with the highest ratio first.
        let mut full: Vec<_> = (1..LAST_LEVEL)
            .filter(|it| bytes(*it) > self.limit(*it))
            .collect();
        full.sort_by_key(|level| 1024 * self.limit(*level) / bytes(*level));

        let mut due = Vec::new();
        for from in full {
            let to = from + 1;
            if self.levels[to].ssts == 0 {
                due.push(Compaction::Move { from });
                continue;
            }

            // Prefer a partial compaction if the two levels are large, or if much of the lower one
            // need not be rewritten. It may do nothing, so add a merge of the whole levels if they
            // are small, or if the upper one is far over its limit and the merge is affordable.
            let both = bytes(from) + bytes(to);
            if both > self.small_bytes() || self.levels[from].overlap <= bytes(to) / 2 {
                due.push(Compaction::Partial { from });
            }
            if both <= 2 * self.small_bytes() || (self.excess(from) > 0 && both <= MAX_LEVEL_BYTES)
            {
                due.push(Compaction::Level { from, to });
            }
        }

        // Level 0 joins the top level if that is cheap. Otherwise it lets the lower levels go
        // first, which slows down the writers when those fall behind.
        let l0 = self.levels[0];
        if l0.ssts >= L0_SSTS {
            let top = self.next_used(0);
            let cheap_bytes =
                (RATIO * l0.bytes).clamp(self.memtable_bytes / 16, self.small_bytes());
            let is_cheap = bytes(top) <= cheap_bytes;
            if is_cheap {
                due.insert(0, Compaction::Level0 { to: top });
            } else if top == 1 {
                due.push(Compaction::Level { from: 0, to: top });
            }

            // If there is an empty level above the top one, level 0 can become a new top level
            // there. That is also the fallback if level 0 keeps growing although a join is cheap.
            if top > 1 && (!is_cheap || l0.ssts > L0_SSTS) {
                let is_first = !is_cheap && l0.ssts >= URGENT_L0_SSTS;
                let position = if is_first { 0 } else { due.len() };
                due.insert(
                    position,
                    Compaction::Level {
                        from: 0,
                        to: top - 1,
                    },
                );
            }
        }
        due
    }

    /// Estimates the bytes of the next level that the largest SST of `level` overlaps.
    fn widest_overlap(&self, level: usize) -> u64 {
        let (own, next) = (self.levels[level], self.levels[level + 1]);
        let share = own.largest_sst_bytes as f64 / own.bytes.max(1) as f64;
        let bytes = (own.overlap as f64 * share) as u64 + 2 * next.largest_sst_bytes;
        bytes.min(own.overlap)
    }

    /// Estimates the bytes of a compaction's input.
    pub(super) fn input_bytes(&self, compaction: Compaction) -> u64 {
        let levels = &self.levels[compaction.levels()];
        match compaction {
            Compaction::Move { .. } => 0,
            Compaction::Partial { .. } | Compaction::NarrowPartial { .. } => {
                (levels[0].bytes + levels[0].overlap) / levels[0].ssts.max(1) as u64
            }
            Compaction::NarrowLevel0 => levels[0].bytes,
            _ => levels.iter().map(|level| level.bytes).sum(),
        }
    }

    /// Returns the library's strategy for a compaction.
    pub(super) fn strategy(&self, compaction: Compaction) -> Arc<dyn CompactionStrategy> {
        let from = match compaction {
            Compaction::Level { from, to } => return Arc::new(PullDown(from as u8, to as u8)),
            Compaction::Move { from } => return Arc::new(MoveDown(from as u8, from as u8 + 1)),
            Compaction::Level0 { .. } => 0,
            Compaction::NarrowLevel0 => return self.narrow_level0_strategy(),
            Compaction::Partial { from } | Compaction::NarrowPartial { from } => from,
        };

        // `Leveled` picks the level that is furthest above its target, so `from` must be the only
        // level above its own. The target of level 0 is a number of SSTs, `l0_threshold`. The top
        // level's target is the SST size times that threshold, and the other targets follow from
        // ratios.
        let top = self.next_used(0);
        let mut l0_threshold = if from == 0 { L0_SSTS as u8 } else { u8::MAX };
        let mut sst_bytes = match compaction {
            Compaction::NarrowPartial { .. } => {
                self.narrow_sst_bytes(self.levels[from].bytes + self.levels[from + 1].bytes)
            }
            _ => self.sst_bytes(),
        };
        if from > 0 {
            // `Leveled` skips an input of more than 50 times the target SST size, and
            // `Compaction::Level` can leave much larger SSTs. So raise that size until the widest
            // overlap fits with a margin.
            sst_bytes = sst_bytes.max(self.widest_overlap(from) / 40);
        }
        // Put the threshold just above the SSTs of level 0, and the top level's target just below
        // its size.
        if from == top {
            l0_threshold = u8::try_from(self.levels[0].ssts + 1).unwrap_or(u8::MAX);
            sst_bytes = sst_bytes.min((self.levels[from].bytes - 1) / u64::from(l0_threshold));
        }

        // Among the levels below the top one, `from` gets a target of 2 bytes and the others an
        // unlimited one. Each ratio is a level's target divided by that of the previous level.
        let mut target = sst_bytes.max(1) as f32 * f32::from(l0_threshold);
        let ratios = (top + 1..LEVELS).map(|level| {
            let next = if level == from { 2.0 } else { UNLIMITED };
            next / std::mem::replace(&mut target, next)
        });
        let leveled = Leveled::default().with_level_ratio_policy(ratios.collect());
        Arc::new(
            leveled
                .with_l0_threshold(l0_threshold)
                .with_table_target_size(sst_bytes.max(1)),
        )
    }

    /// Returns the size of the SSTs into which a narrow compaction cuts a level of `bytes`.
    fn narrow_sst_bytes(&self, bytes: u64) -> u64 {
        (bytes / NARROW_SSTS)
            .max(MIN_NARROW_BYTES)
            .min(self.sst_bytes())
    }

    /// Returns the strategy for [`Compaction::NarrowLevel0`].
    ///
    /// `Leveled` starts a new level if every existing one exceeds its target, and then compares
    /// each with the target of the next. It compacts level 0 only if that is the furthest above its
    /// target. So each level gets a target below its own size, and above that of the previous one.
    fn narrow_level0_strategy(&self) -> Arc<dyn CompactionStrategy> {
        let sst_bytes = self.narrow_sst_bytes(self.levels[0].bytes);
        let top = self.next_used(0);
        let joins_top = self.levels[top].bytes < 2 * sst_bytes;
        let mut target = sst_bytes as f32;
        let ratios = (top..LAST_LEVEL).map(|level| {
            let [own, next] = [level, level + 1].map(|it| self.levels[it].bytes as f32);
            let next = match next > 0.0 {
                _ if joins_top => UNLIMITED,
                true => (own * 1.01 + 1.0).min(next * 0.99),
                false => own * 1.01 + 1.0,
            };
            next / std::mem::replace(&mut target, next)
        });
        let leveled = Leveled::default().with_level_ratio_policy(ratios.collect());
        Arc::new(
            leveled
                .with_l0_threshold(1)
                .with_table_target_size(sst_bytes),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::Compaction::{Level, Level0, Move, Partial};
    use super::*;

    /// Levels with these sizes in MiB, each of which overlaps all of the next.
    fn shape(l0_ssts: usize, mib: [u64; LEVELS]) -> Shape {
        let mut levels: [_; LEVELS] = std::array::from_fn(|level| LevelSize {
            ssts: mib[level].div_ceil(64) as usize,
            bytes: mib[level] << 20,
            overlap: mib.get(level + 1).map_or(0, |mib| mib << 20),
            ..LevelSize::default()
        });
        levels[0].ssts = l0_ssts;
        Shape {
            levels,
            memtable_bytes: 64 << 20,
        }
    }

    #[test]
    fn small_flushes_do_not_rewrite_a_large_level() {
        assert_eq!(shape(3, [6, 0, 0, 0, 0, 0, 20]).due(), []);
        assert_eq!(shape(4, [6, 0, 0, 0, 0, 0, 20]).due(), [Level0 { to: 6 }]);
        assert_eq!(
            shape(4, [6, 0, 0, 0, 0, 0, 200]).due(),
            [Level { from: 0, to: 5 }]
        );
    }

    #[test]
    fn limits_follow_the_last_level() {
        assert_eq!(shape(0, [0, 0, 0, 0, 250, 1_000, 8_000]).due(), []);
        assert_eq!(
            shape(0, [0, 0, 0, 0, 250, 1_000, 4_000]).due(),
            [Partial { from: 5 }]
        );
    }

    #[test]
    fn level_0_waits_for_lower_levels_until_it_is_urgent() {
        let sizes = [200, 0, 0, 0, 0, 2_000, 4_000];
        assert_eq!(shape(4, sizes).due()[0], Partial { from: 5 });
        assert_eq!(
            shape(URGENT_L0_SSTS, sizes).due()[0],
            Level { from: 0, to: 4 }
        );
    }

    #[test]
    fn ascending_keys_move_down_at_once() {
        let mut shape = shape(0, [0, 0, 0, 0, 0, 10, 4_000]);
        assert_eq!(shape.due(), []);
        shape.levels[5].overlap = 10 << 20;
        assert_eq!(shape.due(), [Partial { from: 5 }]);
    }

    #[test]
    fn a_level_moves_into_an_empty_one_without_a_merge() {
        assert_eq!(
            shape(0, [0, 0, 0, 0, 10, 0, 4_000]).due(),
            [Move { from: 4 }]
        );
    }
}
