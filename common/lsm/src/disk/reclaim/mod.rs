//! Space reclamation: frees the *dead data* (deleted, overwritten and garbage rows) that no
//! compaction is about to reach. See `docs/internals/storage.md`.
//!
//! A *round* [estimates](estimate) the dead part of every file, and rewrites the worst files in
//! *steps*. A step needs space only for the live data of a few SSTs, or for the blob pointers and
//! the live values of a few blob files. Each step is durable, so an interrupted round loses
//! nothing.
//!
//! A step either merges whole levels, or *rewrites* a key range: lsm-tree has no range compaction,
//! so the step copies the live rows to level 0 and drops their SSTs. The `ReclaimMode` of a round
//! sets how much work freeing space is worth. `Routine` only bounds the dead data, `LowSpace` and
//! `OutOfSpace` are for a disk that is filling up, and `Manual` removes every dead value. *Garbage*
//! rows are those that the keyspace's compaction filter drops.

mod blobs;
mod estimate;
mod exhaustive;
pub(super) mod rewrite;
mod tombstones;

use std::sync::atomic::Ordering;

use fjall::Result;
use tokio::sync::oneshot;

pub(super) use self::blobs::Relocation;
use self::estimate::{Estimator, Scope, SstUsage, Usage};
pub(super) use self::rewrite::is_padding;
use super::compaction::{self, Outcome};
use super::database::FjallShared;
use super::keyspace::{Keyspace, STALL_SSTS};
use super::level_locks::SHAPE;
use super::levels::{Compaction, LAST_LEVEL};
use crate::{KeyspaceKind, ReclaimMode};

/// Level 0 runs from which a round adds no more. On a full disk, level 0 cannot be compacted until
/// space has been freed, so this is close to the 30 at which commits stall.
const MAX_L0_RUNS: usize = 24;

/// Due compactions that run between two steps. A step copies live rows to level 0, and these
/// compactions move them down again.
const COMPACTIONS_PER_STEP: usize = 4;

/// Serves requests for a round until the database closes or fails.
pub(super) fn run(shared: &FjallShared) -> Result<()> {
    let mut estimators: Vec<_> = shared
        .keyspaces
        .iter()
        .map(|_| Estimator::default())
        .collect();
    loop {
        let mut signals = shared.signals.lock();
        shared.changed.wait_while(&mut signals, |signals| {
            signals.rounds.is_empty() && !shared.control.is_stopped()
        });
        let Some((mode, reply)) = signals.rounds.pop_front() else {
            return Ok(());
        };
        drop(signals);

        // Unless the round is routine, start by flushing all keyspaces if that frees older WAL
        // files. A manual round always flushes.
        let mut had_space = true;
        if mode == ReclaimMode::Manual
            || (mode != ReclaimMode::Routine && shared.can_shorten_wal()?)
        {
            had_space = flush(shared, &shared.keyspaces)?;
        }

        // Reclaim each keyspace. `OutOfSpace` differs from `LowSpace` by merging all tombstones
        // down to the last level, so it applies only to a keyspace in which that is worthwhile.
        for (keyspace, estimator) in shared.keyspaces.iter().zip(&mut estimators) {
            let mut round = Round {
                shared,
                keyspace,
                estimator,
                mode: match mode {
                    ReclaimMode::OutOfSpace if !tombstones::are_worth_merging(keyspace) => {
                        ReclaimMode::LowSpace
                    }
                    mode => mode,
                },
                reply: &reply,
            };
            had_space &= match keyspace.kind {
                KeyspaceKind::Blobs => round.reclaim_blobs()?,
                _ if mode == ReclaimMode::Manual => round.reclaim_all_ssts()?,
                _ if round.mode == ReclaimMode::OutOfSpace => round.reclaim_at_any_cost()?,
                _ => round.reclaim_ssts()?,
            };
            keyspace.clean_up()?;
            // The compaction threads may have skipped work while a step had the levels locked, so
            // wake them.
            shared.signal(|signals| signals.changes += 1);
        }
        let _ = reply.send(had_space);
    }
}

/// Flushes the memtables, if level 0 has room. A power failure can undo a write that is only in a
/// memtable, so a step cannot drop the row that such a write replaces until it is flushed.
fn flush(shared: &FjallShared, keyspaces: &[Keyspace]) -> Result<bool> {
    Ok(keyspaces.iter().all(has_room_in_l0) && shared.flush(keyspaces)?)
}

/// True if a round may add an SST to level 0. Copies of different key ranges share one run.
fn has_room_in_l0(keyspace: &Keyspace) -> bool {
    let version = keyspace.version();
    version.l0_runs < MAX_L0_RUNS && version.shape.levels[0].ssts < STALL_SSTS / 2
}

/// Returns the fraction of a file that must be dead for the file to be rewritten. `keyspace` is the
/// usage of the whole keyspace.
///
/// A routine round rewrites more files once a sixth of the keyspace is dead. If it `has_started`,
/// it continues down to a tenth, so that rounds are infrequent. `OutOfSpace` rewrites only the
/// cheap files, because it can merge the tombstones instead.
fn threshold(mode: ReclaimMode, keyspace: Usage, has_started: bool) -> f64 {
    let tolerated = if has_started { 0.1 } else { 1.0 / 6.0 };
    match mode {
        ReclaimMode::Routine if keyspace.dead_fraction() < tolerated => 0.5,
        ReclaimMode::Routine => 0.125,
        ReclaimMode::LowSpace => 0.03,
        ReclaimMode::OutOfSpace => 0.25,
        ReclaimMode::Manual => f64::MIN_POSITIVE,
    }
}

/// The part of a round that concerns one keyspace. Its methods return false if they lacked space on
/// the disk or in level 0.
struct Round<'a> {
    shared: &'a FjallShared,
    keyspace: &'a Keyspace,
    estimator: &'a mut Estimator,
    mode: ReclaimMode,
    reply: &'a oneshot::Sender<bool>,
}

impl Round<'_> {
    fn is_cancelled(&self) -> bool {
        self.reply.is_closed() || self.shared.control.is_stopped()
    }

    /// The fewest bytes that are worth a flush and a step.
    fn min_gain(&self) -> u64 {
        match self.mode {
            ReclaimMode::Routine => self.keyspace.memtable_bytes / 8,
            ReclaimMode::LowSpace | ReclaimMode::OutOfSpace => self.keyspace.memtable_bytes / 64,
            ReclaimMode::Manual => 0,
        }
    }

    fn flush(&self) -> Result<bool> {
        flush(self.shared, std::slice::from_ref(self.keyspace))
    }

    /// Estimates the dead data of each SST, and publishes the total.
    fn survey(&mut self, scope: Scope<'_>) -> Result<(Vec<SstUsage>, Usage)> {
        let ssts = self
            .estimator
            .ssts(self.keyspace, &self.shared.control, scope)?;
        let total: Usage = ssts.iter().map(|sst| sst.usage).sum();
        self.keyspace
            .dead_bytes
            .store(total.dead, Ordering::Relaxed);
        Ok((ssts, total))
    }

    /// Returns the usage of an SST as a rewrite sees it.
    ///
    /// If keys are long and values short, a tombstone is as large as the row that it deletes, so
    /// nothing is gained until it is dropped too. Compactions do that eventually, but a store that
    /// is low on space cannot wait for them.
    fn rewritable(&self, sst: &SstUsage) -> Usage {
        let mut usage = sst.usage;
        if matches!(self.mode, ReclaimMode::LowSpace | ReclaimMode::OutOfSpace) {
            usage.dead += sst.unneeded_bytes;
        }
        usage
    }

    /// Runs a step for each SST whose dead fraction reaches the threshold, worst first.
    fn reclaim_ssts(&mut self) -> Result<bool> {
        // A step can drop a row only once the write that replaced it is flushed. So count the
        // writes in the memtables only if this round may flush them. It may not for a log, whose
        // early flush would write entries that are about to become garbage.
        let flushes = !matches!(self.keyspace.kind, KeyspaceKind::Log(_));
        let scope = if flushes {
            Scope::Memtables
        } else {
            Scope::Ssts
        };

        // Choose the SSTs, and stop if they would free too little.
        let (mut candidates, total) = self.survey(scope)?;
        let min_fraction = threshold(self.mode, total, false);
        let fraction = |sst: &SstUsage| self.rewritable(sst).dead_fraction();
        candidates.retain(|sst| fraction(sst) >= min_fraction);
        candidates.sort_by(|a, b| fraction(b).total_cmp(&fraction(a)));
        let mut had_space = true;
        let gain: u64 = candidates.iter().map(|sst| self.rewritable(sst).dead).sum();
        if gain <= self.min_gain() {
            return Ok(true);
        }

        // Flush if the writes in the memtables account for more than an eighth of the gain.
        if flushes && total.dead > self.survey(Scope::Ssts)?.1.dead + gain / 8 {
            had_space = self.flush()?;
        }

        for candidate in candidates {
            if self.is_cancelled() {
                break;
            }
            had_space &= self.reclaim_sst(&candidate, min_fraction)?;
            for _ in 0..COMPACTIONS_PER_STEP {
                compaction::compact_due(self.shared, self.keyspace)?;
            }
        }
        self.survey(scope)?;
        Ok(had_space)
    }

    /// True if one step can read all of `usage` and copy its live part.
    fn is_small(&self, usage: Usage) -> bool {
        let small_bytes = self.keyspace.version().shape.small_bytes();
        usage.live() <= small_bytes && usage.bytes <= 4 * small_bytes && self.fits(usage)
    }

    /// True if the disk has room for a copy of the live part of `usage`, plus a quarter.
    fn fits(&self, usage: Usage) -> bool {
        usage.live() == 0 || self.shared.control.has_space(usage.live() / 4 * 5)
    }

    /// Runs the step that frees the dead rows of an SST, if it still exists and that is worthwhile.
    fn reclaim_sst(&mut self, target: &SstUsage, min_fraction: f64) -> Result<bool> {
        // Earlier steps may have removed the SST, or freed enough already. Check that before
        // locking.
        let (ssts, total) = self.survey(Scope::Keys(&target.keys))?;
        let min_fraction = min_fraction.max(threshold(self.mode, total, true));
        let is_due = |round: &Self, sst: &SstUsage| {
            sst.id == target.id && round.rewritable(sst).dead_fraction() >= min_fraction
        };
        if !ssts.iter().any(|sst| is_due(self, sst)) {
            return Ok(true);
        }

        // A compaction may change the SSTs until the levels are locked, so check again afterwards.
        let _rewriting = self.shared.rewriting.lock();
        let _levels = self.keyspace.locks.lock(0..=LAST_LEVEL);
        self.keyspace.clean_up()?;
        let (ssts, _) = self.survey(Scope::Keys(&target.keys))?;
        let Some(target) = ssts.iter().find(|sst| is_due(self, sst)) else {
            return Ok(true);
        };

        // If the levels down to the target's are small and have enough dead data, merge them.
        // Unlike a rewrite, that also removes tombstones, and does not move rows up to level 0.
        let above = ssts.iter().filter(|sst| sst.level <= target.level);
        let above: Usage = above.map(|sst| sst.usage).sum();
        if above.dead_fraction() >= min_fraction
            && self.is_small(above)
            && self.merge_down(0, target.level.max(1))?
        {
            return Ok(true);
        }

        // A rewrite includes every SST within the bounds. An SST that spans too many others is left
        // to the compactions, which keep the upper levels small.
        let inside = ssts
            .iter()
            .filter(|sst| target.keys.contains_range(&sst.keys));
        let inside: Usage = inside.map(|sst| self.rewritable(sst)).sum();
        let max_bytes = target.usage.bytes / 4 * 5 + self.keyspace.version().shape.sst_bytes();
        if inside.dead_fraction() < min_fraction || inside.bytes > max_bytes {
            return Ok(true);
        }
        Ok(self.can_copy_to_l0(inside) && rewrite::run(self.shared, self.keyspace, &target.keys)?)
    }

    /// True if a rewrite may copy the live part of `usage` to level 0.
    ///
    /// Level 0 is compacted as a whole. If copies made it larger than the free space, it could
    /// never be compacted, and writes would stall permanently. So it must still fit afterwards,
    /// unless the step frees more than it adds.
    fn can_copy_to_l0(&self, usage: Usage) -> bool {
        let l0_bytes = self.keyspace.version().shape.levels[0].bytes;
        let keeps_l0_small = usage.dead >= usage.live()
            || self.shared.control.has_space(l0_bytes + 2 * usage.live());
        usage.live() == 0 || (has_room_in_l0(self.keyspace) && self.fits(usage) && keeps_l0_small)
    }

    /// Merges the levels from `from` to `last`, which the caller has locked, into `last`.
    fn merge_down(&self, mut from: usize, last: usize) -> Result<bool> {
        while from < last {
            let shape = self.keyspace.version().shape;
            let to = shape.next_used(from).min(last);
            let is_needed =
                shape.levels[from].ssts > 0 || (to == last && shape.levels[to].ssts > 0);
            if is_needed && !self.merge(from, to, None)? {
                return Ok(false);
            }
            from = to;
        }
        Ok(true)
    }

    fn merge(&self, from: usize, to: usize, relocation: Option<Relocation>) -> Result<bool> {
        let guard = self.keyspace.locks.lock(SHAPE);
        let job = Compaction::Level { from, to };
        let outcome = compaction::compact(self.shared, self.keyspace, job, guard, relocation)?;
        if outcome == Outcome::Changed {
            self.keyspace.count_reclaim_step();
        }
        Ok(outcome != Outcome::NoSpace)
    }
}
