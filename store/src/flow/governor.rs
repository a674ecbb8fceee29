//! How much a store takes while its engine is behind: pure.
//!
//! How many bytes a second merges can keep up with is not known: it goes with the disk, the keys and the size of the data. So the limit is what was
//! taken lately, a little more while few runs of tables wait and a little less while many do, and comes to rest where their number does. Each merge
//! takes that number down by half or more at once, which is why it may move the limit only gently.
//!
//! As in TiKV's flow controller, the rate begins at the one that was measured, and is corrected from there.

use std::time::Duration;

use crate::engine::Pressure;
use crate::metrics::Stall;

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
#[path = "governor_test.rs"]
mod tests;
