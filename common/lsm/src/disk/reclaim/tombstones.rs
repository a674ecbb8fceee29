//! The last resort of a database that is out of space: moves all tombstones to the last level,
//! where they and their rows are dropped.
//!
//! Suppose that deletes in random order have removed 1 % of the rows, and used up the free space.
//! No SST has enough dead data to be rewritten. If keys are long, a rewrite would not help either,
//! because the tombstones take as much space as their rows did.
//!
//! An ordinary compaction does not fit, because the few SSTs with the tombstones each overlap a
//! large part of the last level. So a *pass* cuts them into many narrow SSTs on their way down,
//! each of which overlaps little. Each pass frees space for more deletes, and the next one frees
//! more.
//!
//! A pass is part of a *round*, one run of space reclamation (`docs/internals/storage.md`). The
//! methods of `Round` return false if they lacked space.

use fjall::Result;

use super::Round;
use crate::KeyspaceKind;
use crate::disk::compaction::{self, Outcome};
use crate::disk::keyspace::Keyspace;
use crate::disk::level_locks::SHAPE;
use crate::disk::levels::{Compaction, LAST_LEVEL};

/// A pass runs only if the tombstones take at least the size of the keyspace divided by this.
const MIN_TOMBSTONE_DIVISOR: u64 = 512;

/// Returns an upper bound on the bytes of the tombstones above the last level.
fn tombstone_bytes(keyspace: &Keyspace) -> u64 {
    let levels = keyspace.version().shape.levels;
    levels[..LAST_LEVEL]
        .iter()
        .map(|it| it.tombstone_bytes)
        .sum()
}

/// Returns true if a pass would free enough space. Only a keyspace of plain rows needs one. A Raft
/// log has few tombstones, and in a keyspace with blob files, every round merges them.
pub(super) fn are_worth_merging(keyspace: &Keyspace) -> bool {
    let bytes = keyspace
        .version()
        .shape
        .bytes()
        .max(keyspace.memtable_bytes);
    matches!(keyspace.kind, KeyspaceKind::Rows(_))
        && tombstone_bytes(keyspace) > bytes / MIN_TOMBSTONE_DIVISOR
}

impl Round<'_> {
    /// First rewrites the SSTs that have enough dead data, which suffices after deletes of adjacent
    /// keys. If that frees fewer bytes than the remaining tombstones take, runs a pass.
    pub(super) fn reclaim_at_any_cost(&mut self) -> Result<bool> {
        let before = self.keyspace.version().shape.bytes();
        let had_space = self.reclaim_ssts()?;
        let freed = before.saturating_sub(self.keyspace.version().shape.bytes());
        if freed >= tombstone_bytes(self.keyspace) || !are_worth_merging(self.keyspace) {
            return Ok(had_space);
        }
        Ok(self.merge_tombstones()? && had_space)
    }

    /// Runs a pass.
    fn merge_tombstones(&self) -> Result<bool> {
        // First cut level 0 into narrow SSTs. They form a new level above the highest one in use,
        // so this is skipped if level 1 has SSTs. It also needs two sorted runs in level 0, because
        // lsm-tree would move a single run without rewriting it. In that case, give up until a
        // later round has flushed another run.
        self.flush()?;
        let levels = self.keyspace.locks.lock(0..=LAST_LEVEL);
        let version = self.keyspace.version();
        if version.shape.next_used(0) > 1 {
            if version.l0_runs < 2 {
                return Ok(true);
            }
            self.compact_if_fits(Compaction::NarrowLevel0)?;
        }
        drop((version, levels));

        // Then move the tombstones down, one level at a time. Lock that level and all below it,
        // because an ordinary compaction would merge the narrow SSTs again. Level 0 is not locked,
        // and can still be compacted into a new level. If a level does not fit, those below it may
        // free the space for the next pass.
        let top = self.keyspace.version().shape.next_used(0);
        let mut had_space = true;
        for from in top..LAST_LEVEL {
            let _levels = self.keyspace.locks.lock(from..=LAST_LEVEL);
            had_space &= self.drain_level(from)? != Outcome::NoSpace;
        }
        Ok(had_space)
    }

    /// Moves a level that has tombstones into the next one, a few SSTs at a time.
    fn drain_level(&self, from: usize) -> Result<Outcome> {
        loop {
            let shape = self.keyspace.version().shape;
            if shape.levels[from].tombstone_bytes == 0 || self.is_cancelled() {
                return Ok(Outcome::Unchanged);
            }

            // The output must stay narrow until it reaches the last level.
            let compaction = match shape.levels[from + 1].ssts {
                0 => Compaction::Move { from },
                _ if from + 1 == LAST_LEVEL => Compaction::Partial { from },
                _ => Compaction::NarrowPartial { from },
            };
            match self.compact_if_fits(compaction)? {
                Outcome::Changed => {}
                outcome => return Ok(outcome),
            }
        }
    }

    /// Runs a compaction whose levels the caller has locked.
    fn compact_if_fits(&self, compaction: Compaction) -> Result<Outcome> {
        // Delete the files that earlier compactions have replaced, so that their space counts.
        self.keyspace.clean_up()?;
        let bytes = self.keyspace.version().shape.input_bytes(compaction);
        if !self.shared.control.has_space(bytes) {
            return Ok(Outcome::NoSpace);
        }

        // `SHAPE` keeps other jobs from changing which levels have SSTs.
        let guard = self.keyspace.locks.lock(SHAPE);
        compaction::compact(self.shared, self.keyspace, compaction, guard, None)
    }
}
