//! How much a store takes while its engine is behind: pure.
//!
//! How many bytes a second merges can keep up with is not known: it goes with the disk, the keys and the size of the data. So the limit is what was
//! taken lately, a little more while few runs of tables wait and a little less while many do, and comes to rest where their number does. Each merge
//! takes that number down by half or more at once, which is why it may move the limit only gently.
//!
//! As in TiKV's flow controller, the rate begins at the one that was measured, and is corrected from there.

use std::time::Duration;

use crate::metrics::Stall;
use crate::storage::engine::Pressure;

/// Runs of tables with which writes begin to be paced. That lasts until nothing is to be merged and no write waits.
const PACED_RUNS: usize = 8;
/// Runs with which the limit stays what it is.
const STEADY_RUNS: f64 = 13.0;
/// So many runs more halve the limit, so many less double it.
const HALVING_RUNS: f64 = 16.0;
/// Runs from which on the limit falls to nothing, so that writes do not stop from one moment to the next.
const BRAKING_RUNS: usize = 22;
/// Runs with which nothing is taken. Commits stop at 30, and replicas that others lead go on writing.
const STOPPED_RUNS: usize = 26;

/// The limit while nothing is to be merged, times what was taken lately. Without one, writers who have waited would at once fill more memtables than
/// the next merge can take, and then wait for that all the longer.
const RELIEVED: f64 = 4.0;

/// Memtables that wait to be written out when writes are paced, and when nothing is taken. Commits stop at four.
const PACED_MEMTABLES: usize = 2;
const STOPPED_MEMTABLES: usize = 3;
/// What is left of the limit while memory fills faster than it is emptied.
const CROWDED: f64 = 0.7;

/// How long "lately" is without a limit, seconds.
const LATELY_SECONDS: f64 = 2.0;
/// Under one it is as long as so many memtables take to fill: the slower runs come and go, the longer it takes until a correction shows.
const LATELY_MEMTABLES: f64 = 2.0;

/// The least that a limit is reckoned from, bytes a second: who writes little is not the cause, nor held to the nothing that was written before.
const LEAST_PACE: f64 = (1 << 20) as f64;

/// What a store takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// All that comes.
    None,
    /// So many bytes a second; more than 0.
    Paced(u64),
    /// Nothing.
    Stopped,
}

/// What became of writes between two looks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Taken {
    /// Bytes that were given a turn.
    pub bytes: u64,
    /// In how much time.
    pub within: Duration,
    /// Whether any had to wait, or was turned away.
    pub held_back: bool,
}

/// Sets the limit, from one look at the engine to the next.
#[derive(Debug)]
pub(crate) struct Governor {
    /// Bytes a second that were taken lately.
    pace: f64,
    memtable_bytes: f64,
    is_limited: bool,
}

impl Governor {
    /// For an engine with memtables of so many bytes.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        Self {
            pace: 0.0,
            memtable_bytes: memtable_bytes as f64,
            is_limited: false,
        }
    }

    /// The limit from now on.
    pub(crate) fn look(&mut self, pressure: &Pressure, taken: Taken) -> Limit {
        let lately = match self.is_limited {
            true => LATELY_MEMTABLES * self.memtable_bytes / self.pace.max(LEAST_PACE),
            false => LATELY_SECONDS,
        };
        self.pace = (self.pace * lately + taken.bytes as f64) / (lately + taken.within.as_secs_f64());

        let is_crowded = pressure.sealed_memtables >= PACED_MEMTABLES
            || pressure.overlay_bytes > pressure.overlay_limit / 2;
        let is_behind = pressure.l0_runs >= PACED_RUNS || (self.is_limited && pressure.backlog.due_bytes > 0);
        self.is_limited = is_crowded || is_behind || (self.is_limited && taken.held_back);
        let share = match (is_crowded, is_behind) {
            _ if !self.is_limited => return Limit::None,
            _ if stalls(pressure).next().is_some() => return Limit::Stopped,
            (true, _) => share(pressure.l0_runs).min(1.0) * CROWDED,
            (false, true) => share(pressure.l0_runs),
            (false, false) => RELIEVED,
        };
        Limit::Paced((self.pace.max(LEAST_PACE) * share) as u64)
    }
}

/// What is so close to its bound that nothing is taken.
pub(crate) fn stalls(pressure: &Pressure) -> impl Iterator<Item = Stall> {
    let causes = [
        (Stall::Overlay, pressure.overlay_bytes > pressure.overlay_limit),
        (Stall::Memtables, pressure.sealed_memtables >= STOPPED_MEMTABLES),
        (Stall::Tables, pressure.l0_runs >= STOPPED_RUNS),
    ];
    causes
        .into_iter()
        .filter_map(|(cause, is_so)| is_so.then_some(cause))
}

/// The limit with so many runs, times what was taken lately.
fn share(runs: usize) -> f64 {
    let left = STOPPED_RUNS.saturating_sub(runs) as f64 / (STOPPED_RUNS - BRAKING_RUNS) as f64;
    ((STEADY_RUNS - runs as f64) / HALVING_RUNS).exp2() * left.min(1.0)
}

#[cfg(test)]
mod tests {
    use holdfast_common::storage::stats::Backlog;

    use super::*;

    const MIB: u64 = 1 << 20;
    const MEMTABLE: u64 = 16 * MIB;
    const LOOKS_A_SECOND: u64 = 5;
    const LOOK: Duration = Duration::from_millis(1_000 / LOOKS_A_SECOND);

    fn with_runs(l0_runs: usize) -> Pressure {
        Pressure {
            l0_runs,
            overlay_limit: 1_000,
            backlog: Backlog {
                due_bytes: if l0_runs >= 4 { MEMTABLE } else { 0 },
                ..Backlog::default()
            },
            ..Pressure::default()
        }
    }

    /// So many bytes a second since the last look, and nobody asked for more.
    fn at(pace: u64) -> Taken {
        Taken {
            bytes: pace / LOOKS_A_SECOND,
            within: LOOK,
            held_back: false,
        }
    }

    /// As [`at`], of more that was asked for.
    fn held_to(pace: u64) -> Taken {
        Taken {
            held_back: true,
            ..at(pace)
        }
    }

    /// One that has seen so many bytes a second for a while.
    fn used_to(pace: u64) -> Governor {
        let mut governor = Governor::new(MEMTABLE);
        for _ in 0..100 {
            let limit = governor.look(&with_runs(7), at(pace));
            assert_eq!(limit, Limit::None);
        }
        governor
    }

    /// What is taken in each second of half an hour, of more than any engine does, by one that merges so many bytes a second: all runs that wait at
    /// a time, with 256 MiB below them.
    fn half_an_hour(merged: u64) -> Vec<u64> {
        let asked = 60 * MIB;
        let mut governor = Governor::new(MEMTABLE);
        let (mut pace, mut written, mut runs, mut merge) = (0, 0, 0, None);
        let mut look = || {
            let seen = if pace < asked { held_to(pace) } else { at(pace) };
            pace = match governor.look(&with_runs(runs), seen) {
                Limit::None => asked,
                Limit::Paced(limit) => limit.min(asked),
                Limit::Stopped => 0,
            };
            let taken = pace / LOOKS_A_SECOND;
            written += taken;
            runs += (written / MEMTABLE) as usize;
            written %= MEMTABLE;
            if runs >= 4 {
                let (of, left) = merge.get_or_insert((runs, runs as u64 * MEMTABLE + 256 * MIB));
                *left = left.saturating_sub(merged / LOOKS_A_SECOND);
                if *left == 0 {
                    runs -= *of;
                    merge = None;
                }
            }
            taken
        };
        let seconds = (0..1_800).map(|_| (0..LOOKS_A_SECOND).map(|_| look()).sum());
        seconds.collect()
    }

    #[test]
    fn the_limit_comes_to_rest_where_merges_keep_up() {
        for merged in [10 * MIB, 30 * MIB, 100 * MIB] {
            let mut seconds = half_an_hour(merged).split_off(1_200);
            seconds.sort_unstable();
            let (least, middle) = (seconds[0], seconds[seconds.len() / 2]);
            assert!(least > middle / 10 * 6, "{least} beside {middle} of {merged}");
            // Eight runs at a time would be a third.
            assert!(middle > merged / 10 * 3, "{middle} of {merged}");
        }
    }

    #[test]
    fn each_run_takes_some_of_the_limit_and_none_takes_much() {
        let limit = |runs| match used_to(10 * MIB).look(&with_runs(runs), at(10 * MIB)) {
            Limit::Paced(limit) => limit,
            Limit::Stopped => 0,
            Limit::None => u64::MAX,
        };
        assert!(limit(PACED_RUNS) > 10 * MIB && limit(PACED_RUNS) < 13 * MIB);
        for runs in PACED_RUNS..STOPPED_RUNS {
            let (before, after) = (limit(runs), limit(runs + 1));
            assert!(
                after < before && before - after < 3 * MIB,
                "{runs}: {before}, {after}"
            );
        }
        assert_eq!(limit(STOPPED_RUNS), 0);
    }

    #[test]
    fn a_limit_lasts_until_nothing_is_to_be_merged_and_nobody_waits() {
        let mut governor = used_to(10 * MIB);
        assert_ne!(governor.look(&with_runs(PACED_RUNS), at(10 * MIB)), Limit::None);
        let further_down = Pressure {
            l0_runs: 0,
            ..with_runs(PACED_RUNS)
        };
        assert_ne!(governor.look(&further_down, at(10 * MIB)), Limit::None);
        let relieved = governor.look(&with_runs(3), held_to(10 * MIB));
        assert!(
            matches!(relieved, Limit::Paced(limit) if limit > 30 * MIB),
            "{relieved:?}"
        );
        assert_eq!(governor.look(&with_runs(3), at(10 * MIB)), Limit::None);
    }

    #[test]
    fn a_store_that_took_nothing_is_not_held_to_that() {
        let limit = used_to(0).look(&with_runs(12), at(0));
        assert!(matches!(limit, Limit::Paced(limit) if limit > MIB), "{limit:?}");
    }

    #[test]
    fn memory_that_fills_slows_writes_before_it_stops_them() {
        let limit = |sealed_memtables, overlay_bytes| {
            let pressure = Pressure {
                sealed_memtables,
                overlay_bytes,
                ..with_runs(0)
            };
            used_to(10 * MIB).look(&pressure, at(10 * MIB))
        };
        assert_eq!(limit(1, 500), Limit::None);
        for slowed in [limit(2, 0), limit(0, 501)] {
            assert!(
                matches!(slowed, Limit::Paced(limit) if limit < 8 * MIB),
                "{slowed:?}"
            );
        }
        assert_eq!([limit(3, 0), limit(0, 1_001)], [Limit::Stopped; 2]);
    }
}
