//! Locks that let background jobs, such as compactions, work on different levels of one LSM tree (a
//! fjall keyspace) in parallel.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use super::levels::LEVELS;

/// An extra lock, after those of the levels, that protects the *shape* of the tree: which levels
/// have SSTs.
///
/// A compaction is planned for one shape, and lsm-tree must see the same shape when it chooses the
/// input. So a job holds this lock from its plan until that choice, and again while it installs its
/// output. Its holder must not wait for a level.
pub(super) const SHAPE: RangeInclusive<usize> = LEVELS..=LEVELS;

#[derive(Default)]
pub(super) struct LevelLocks {
    states: Mutex<[LockState; LEVELS + 1]>,
    released: Condvar,
}

#[derive(Default)]
struct LockState {
    is_held: bool,
    waiters: usize,
}

pub(super) struct LevelGuard {
    locks: Arc<LevelLocks>,
    levels: RangeInclusive<usize>,
}

impl LevelLocks {
    /// Locks `levels`, unless one is locked or waited for.
    pub(super) fn try_lock(self: &Arc<Self>, levels: RangeInclusive<usize>) -> Option<LevelGuard> {
        let states = &mut self.states.lock()[levels.clone()];
        let is_free = states.iter().all(|it| !it.is_held && it.waiters == 0);
        is_free.then(|| self.acquire(states, levels))
    }

    /// Blocks until all `levels` are free, and locks them.
    pub(super) fn lock(self: &Arc<Self>, levels: RangeInclusive<usize>) -> LevelGuard {
        let mut states = self.states.lock();
        levels.clone().for_each(|level| states[level].waiters += 1);
        while levels.clone().any(|level| states[level].is_held) {
            self.released.wait(&mut states);
        }
        levels.clone().for_each(|level| states[level].waiters -= 1);
        self.acquire(&mut states[levels.clone()], levels)
    }

    fn acquire(
        self: &Arc<Self>,
        states: &mut [LockState],
        levels: RangeInclusive<usize>,
    ) -> LevelGuard {
        states.iter_mut().for_each(|state| state.is_held = true);
        let locks = Arc::clone(self);
        LevelGuard { locks, levels }
    }
}

impl Drop for LevelGuard {
    fn drop(&mut self) {
        for state in &mut self.locks.states.lock()[self.levels.clone()] {
            state.is_held = false;
        }
        self.locks.released.notify_all();
    }
}
