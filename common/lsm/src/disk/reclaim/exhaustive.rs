//! The round of space reclamation that `holdfast store compact` runs on a keyspace without blobs.
//! It leaves no dead value in any SST.
//!
//! A value is *dead* if it was deleted or overwritten, or if it is *garbage*, which the keyspace's
//! compaction filter drops. A *round* is one pass that frees dead values in a keyspace. An
//! automatic round works from samples, and would miss one deleted secret among a million live rows.
//! This one merges the upper levels, which drops their dead rows. It then reads each SST of the
//! last level, and *rewrites* those that have any: it copies their live rows to level 0 and drops
//! them.
//!
//! The methods that do this return false if the round was cancelled, or lacked space on the disk or
//! in level 0.

use std::ops::Bound::Included;
use std::sync::atomic::Ordering;

use fjall::Result;
use lsm_tree::Table;
use lsm_tree::merge::Merger;

use super::estimate::{Scope, Usage};
use super::{COMPACTIONS_PER_STEP, Round, rewrite};
use crate::disk::compaction;
use crate::disk::levels::LAST_LEVEL;
use crate::disk::output::copy_bytes;
use crate::disk::version::Version;

impl Round<'_> {
    pub(super) fn reclaim_all_ssts(&mut self) -> Result<bool> {
        let (_, total) = self.survey(Scope::Ssts)?;
        if total.bytes == 0 {
            return Ok(true);
        }
        // A small keyspace can simply be merged into the last level as a whole.
        if self.is_small(total) {
            let _levels = self.keyspace.locks.lock(0..=LAST_LEVEL);
            if self.merge_down(0, LAST_LEVEL)? {
                self.keyspace.dead_bytes.store(0, Ordering::Relaxed);
                return Ok(true);
            }
        }

        // Start like an automatic round. Its samples find most of the dead data, and its steps need
        // the least free space, which leaves more for the merges.
        self.reclaim_ssts()?;
        // Remove the rest. The final survey publishes the new estimate of dead bytes.
        let is_complete = self.merge_upper_levels()? && self.rewrite_last_level()?;
        self.survey(Scope::Ssts)?;
        Ok(is_complete)
    }

    /// Merges all levels but the last into one, and applies the garbage filter to it. Each merge
    /// locks only its own levels, so that level 0 can be compacted meanwhile.
    fn merge_upper_levels(&self) -> Result<bool> {
        let mut from = 0;
        while from < LAST_LEVEL - 1 {
            let next_used = || self.keyspace.version().shape.next_used(from);
            let to = next_used().min(LAST_LEVEL - 1);
            let _levels = self.keyspace.locks.lock(from..=to);
            // A compaction may have filled a level in between before the lock was taken.
            if next_used() < to {
                continue;
            }

            // A large merge must not take the space that writes and reclamation need.
            let shape = self.keyspace.version().shape;
            let bytes = shape.levels[from].bytes + shape.levels[to].bytes;
            let spare_bytes = self.shared.spare_bytes.load(Ordering::Relaxed);
            let has_space = bytes <= spare_bytes.max(shape.small_bytes())
                && self.shared.control.has_space(bytes);
            if self.is_cancelled() || !has_space || !self.merge_down(from, to)? {
                return Ok(false);
            }
            from = to;
        }
        Ok(true)
    }

    /// Rewrites the SSTs of the last level that have a dead value. It proceeds by key, because
    /// compactions may replace the SSTs meanwhile.
    fn rewrite_last_level(&mut self) -> Result<bool> {
        // The last key of the SSTs that have been handled.
        let mut done = Vec::new();
        loop {
            let version = self.keyspace.version();
            let Some(sst) = next_in_last_level(&version, &done) else {
                return Ok(true);
            };
            let (id, bounds) = (sst.id(), sst.metadata.key_range.clone());
            let usage = Usage {
                bytes: copy_bytes(sst),
                dead: 0,
            };
            let is_clean = !self.has_dead_value(&version, sst)?;
            drop(version);

            if !is_clean {
                // The SST was read without locks. If a compaction has replaced it since, examine
                // its successor instead.
                let rewriting = self.shared.rewriting.lock();
                let levels = self.keyspace.locks.lock(0..=LAST_LEVEL);
                self.keyspace.clean_up()?;
                let version = self.keyspace.version();
                if next_in_last_level(&version, &done).map(Table::id) != Some(id) {
                    continue;
                }
                drop(version);
                if !self.can_copy_to_l0(usage)
                    || !rewrite::run(self.shared, self.keyspace, &bounds)?
                {
                    return Ok(false);
                }
                drop((levels, rewriting));

                // Move the copied rows down again, so that level 0 has room for the next SST.
                for _ in 0..COMPACTIONS_PER_STEP {
                    compaction::compact_due(self.shared, self.keyspace)?;
                }
            }
            if self.is_cancelled() {
                return Ok(false);
            }
            done = bounds.max().to_vec();
        }
    }

    /// Returns true if an SST of the last level has a value that is garbage or that another entry
    /// replaces.
    fn has_dead_value(&self, version: &Version, sst: &Table) -> Result<bool> {
        let keys = &sst.metadata.key_range;
        let range = (Included(keys.min().clone()), Included(keys.max().clone()));
        let newer = version.runs.iter().filter(|run| run.level < LAST_LEVEL);
        let mut newer = Merger::new(newer.filter_map(|run| run.read(&range)).collect());
        let mut next_newer = newer.next().transpose()?;

        let mut last_key = None;
        for entry in sst.scan()? {
            // This writes nothing. The call only aborts the scan if the database is closing.
            self.shared.control.check_open()?;
            let entry = entry?;
            let key = &entry.key.user_key;
            while next_newer.as_ref().is_some_and(|it| it.key.user_key < *key) {
                next_newer = newer.next().transpose()?;
            }

            // An SST that was moved here from level 0 can have several entries for one key.
            let is_replaced = last_key.replace(key.clone()).as_ref() == Some(key)
                || next_newer
                    .as_ref()
                    .is_some_and(|it| it.key.user_key == *key);
            if !entry.is_tombstone() && (is_replaced || self.keyspace.kind.is_garbage(key)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the first SST of the last level that has keys after `done`.
fn next_in_last_level<'a>(version: &'a Version, done: &[u8]) -> Option<&'a Table> {
    let runs = version.runs.iter().filter(|run| run.level == LAST_LEVEL);
    let mut ssts = runs.flat_map(|run| run.ssts.iter());
    ssts.find(|sst| **sst.metadata.key_range.max() > *done)
}
