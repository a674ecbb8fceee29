//! Flow controller: derives the write rate limit from L0 runs, pending compaction and memtable
//! pressure. Performs no I/O.
//!
//! The write rate that compaction can sustain is unknown, since it depends on the disk, the keys
//! and the data size. So the limit is the recent write rate, raised slightly while there are few L0
//! runs and lowered slightly while there are many. It converges where the number of runs is stable.
//! Each compaction abruptly cuts that number by half or more, so it must affect the limit only
//! gradually.
//!
//! As in TiKV's flow controller, the limit starts at the measured rate and is adjusted from there.
//!
//! An *L0 run* is a sorted run of SSTs in level 0 of the LSM tree. Flushes add runs and compactions
//! remove them. The *overlay* holds the writes that are visible in memory but not yet committed to
//! the engine.

use std::time::Duration;

use crate::metrics::StallCause;
use crate::storage::engine::EnginePressure;

/// Number of L0 runs at which rate limiting starts. It lasts until no compaction is pending and no
/// write is throttled.
const SLOWDOWN_L0_RUNS: usize = 8;
/// Number of L0 runs at which the limit equals the recent rate.
const TARGET_L0_RUNS: f64 = 13.0;
/// This many additional L0 runs halve the limit, and this many fewer double it.
const HALVING_L0_RUNS: f64 = 16.0;
/// Number of L0 runs from which the limit ramps down to zero, so that writes don't stop abruptly.
const RAMP_DOWN_L0_RUNS: usize = 22;
/// Number of L0 runs at which writes stop, and other stores pause replication to this one. Engine
/// commits stall at 30.
pub(crate) const STOP_L0_RUNS: usize = 26;

// Writes must slow down and then stop before the engine blocks a commit, which would stall all
// ranges.
const _: () = assert!(SLOWDOWN_L0_RUNS < RAMP_DOWN_L0_RUNS && RAMP_DOWN_L0_RUNS < STOP_L0_RUNS);
const _: () = assert!(STOP_L0_RUNS < holdfast_lsm::STALL_RUNS);

/// Limit as a multiple of the recent rate once no compaction is pending. With no limit, the waiting
/// writers would immediately fill more memtables than the next compaction can handle, and then wait
/// even longer for it.
const RECOVERY_FACTOR: f64 = 4.0;

/// Number of immutable memtables at which writes are rate-limited and, below, stopped. Engine
/// commits stall at four.
const SLOWDOWN_MEMTABLES: usize = 2;
const STOP_MEMTABLES: usize = 3;
/// Factor applied to the limit while memory fills faster than it is flushed.
const MEMORY_PRESSURE_FACTOR: f64 = 0.7;

/// Averaging window for the recent rate while there is no limit, in seconds.
const RATE_WINDOW_SECONDS: f64 = 2.0;
/// Averaging window under a limit, as the time to fill this many memtables. The slower L0 runs come
/// and go, the longer an adjustment takes to show.
const RATE_WINDOW_MEMTABLES: f64 = 2.0;

/// Minimum rate from which the limit is computed, in bytes per second. A light writer does not
/// cause the backlog and should not be held to a previous rate of zero.
const MIN_BASE_RATE: f64 = (1 << 20) as f64;

/// Write rate limit of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteLimit {
    /// No limit.
    None,
    /// Limit in bytes per second. Greater than 0.
    Rate(u64),
    /// Write stall: writes wait.
    Stopped,
}

/// Write statistics between two ticks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteStats {
    /// Bytes admitted.
    pub bytes: u64,
    /// Length of the interval.
    pub elapsed: Duration,
    /// True if any write was delayed.
    pub throttled: bool,
}

/// Feedback controller that recomputes the write limit on every tick.
#[derive(Debug)]
pub(crate) struct FlowController {
    /// Moving average of the admitted rate, in bytes per second.
    rate: f64,
    memtable_bytes: f64,
    is_limited: bool,
}

impl FlowController {
    /// Creates a controller for an engine with the given memtable size.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        Self {
            rate: 0.0,
            memtable_bytes: memtable_bytes as f64,
            is_limited: false,
        }
    }

    /// Updates the recent rate and returns the new limit.
    pub(crate) fn update(&mut self, pressure: &EnginePressure, stats: WriteStats) -> WriteLimit {
        let window = if self.is_limited {
            RATE_WINDOW_MEMTABLES * self.memtable_bytes / self.rate.max(MIN_BASE_RATE)
        } else {
            RATE_WINDOW_SECONDS
        };
        self.rate =
            (self.rate * window + stats.bytes as f64) / (window + stats.elapsed.as_secs_f64());

        let has_memory_pressure = pressure.sealed_memtables >= SLOWDOWN_MEMTABLES
            || pressure.overlay_bytes > pressure.overlay_limit / 2;
        let has_compaction_debt =
            pressure.l0_runs >= SLOWDOWN_L0_RUNS || (self.is_limited && pressure.pending_bytes > 0);
        self.is_limited =
            has_memory_pressure || has_compaction_debt || (self.is_limited && stats.throttled);
        let factor = match (has_memory_pressure, has_compaction_debt) {
            _ if !self.is_limited => return WriteLimit::None,
            _ if stall_causes(pressure).next().is_some() => return WriteLimit::Stopped,
            (true, _) => rate_factor(pressure.l0_runs).min(1.0) * MEMORY_PRESSURE_FACTOR,
            (false, true) => rate_factor(pressure.l0_runs),
            (false, false) => RECOVERY_FACTOR,
        };
        WriteLimit::Rate((self.rate.max(MIN_BASE_RATE) * factor) as u64)
    }
}

/// Returns the resources that are so close to their bound that writes must stop.
pub(crate) fn stall_causes(pressure: &EnginePressure) -> impl Iterator<Item = StallCause> {
    let causes = [
        (
            StallCause::Overlay,
            pressure.overlay_bytes > pressure.overlay_limit,
        ),
        (
            StallCause::Memtables,
            pressure.sealed_memtables >= STOP_MEMTABLES,
        ),
        (StallCause::Ssts, pressure.l0_runs >= STOP_L0_RUNS),
    ];
    causes
        .into_iter()
        .filter_map(|(cause, applies)| applies.then_some(cause))
}

/// Returns the limit for this number of L0 runs, as a multiple of the recent rate.
fn rate_factor(runs: usize) -> f64 {
    let headroom =
        STOP_L0_RUNS.saturating_sub(runs) as f64 / (STOP_L0_RUNS - RAMP_DOWN_L0_RUNS) as f64;
    ((TARGET_L0_RUNS - runs as f64) / HALVING_L0_RUNS).exp2() * headroom.min(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const MEMTABLE: u64 = 16 * MIB;
    const TICKS_PER_SECOND: u64 = 5;
    const TICK: Duration = Duration::from_millis(1_000 / TICKS_PER_SECOND);

    fn with_l0_runs(l0_runs: usize) -> EnginePressure {
        EnginePressure {
            l0_runs,
            overlay_limit: 1_000,
            pending_bytes: if l0_runs >= 4 { MEMTABLE } else { 0 },
            ..EnginePressure::default()
        }
    }

    /// Statistics for one tick at `rate` bytes per second, with no throttling.
    fn at_rate(rate: u64) -> WriteStats {
        WriteStats {
            bytes: rate / TICKS_PER_SECOND,
            elapsed: TICK,
            throttled: false,
        }
    }

    /// Like [`at_rate`], but demand exceeded the rate.
    fn throttled_at(rate: u64) -> WriteStats {
        WriteStats {
            throttled: true,
            ..at_rate(rate)
        }
    }

    /// Returns a controller that has seen `rate` bytes per second for a while.
    fn warmed_up(rate: u64) -> FlowController {
        let mut controller = FlowController::new(MEMTABLE);
        for _ in 0..100 {
            let limit = controller.update(&with_l0_runs(7), at_rate(rate));
            assert_eq!(limit, WriteLimit::None);
        }
        controller
    }

    /// Returns the bytes admitted in each second of half an hour of excess demand. The simulated
    /// engine compacts `compaction_rate` bytes per second, taking all L0 runs at a time plus 256
    /// MiB from the level below.
    fn simulate_half_hour(compaction_rate: u64) -> Vec<u64> {
        let demand = 60 * MIB;
        let mut controller = FlowController::new(MEMTABLE);
        let mut rate = 0;
        let mut written = 0;
        let mut runs = 0;
        let mut compaction = None;
        let mut tick = || {
            let stats = if rate < demand {
                throttled_at(rate)
            } else {
                at_rate(rate)
            };
            rate = match controller.update(&with_l0_runs(runs), stats) {
                WriteLimit::None => demand,
                WriteLimit::Rate(limit) => limit.min(demand),
                WriteLimit::Stopped => 0,
            };
            let admitted = rate / TICKS_PER_SECOND;
            written += admitted;
            runs += (written / MEMTABLE) as usize;
            written %= MEMTABLE;
            if runs >= 4 {
                let (input_runs, remaining) =
                    compaction.get_or_insert((runs, runs as u64 * MEMTABLE + 256 * MIB));
                *remaining = remaining.saturating_sub(compaction_rate / TICKS_PER_SECOND);
                if *remaining == 0 {
                    runs -= *input_runs;
                    compaction = None;
                }
            }
            admitted
        };
        let seconds = (0..1_800).map(|_| (0..TICKS_PER_SECOND).map(|_| tick()).sum());
        seconds.collect()
    }

    #[test]
    fn limit_converges_to_compaction_throughput() {
        for compaction_rate in [10 * MIB, 30 * MIB, 100 * MIB] {
            let mut seconds = simulate_half_hour(compaction_rate).split_off(1_200);
            seconds.sort_unstable();
            let min = seconds[0];
            let median = seconds[seconds.len() / 2];
            assert!(
                min > median / 10 * 6,
                "min {min}, median {median}, compaction rate {compaction_rate}"
            );
            // Compacting eight runs at a time would give one third.
            assert!(
                median > compaction_rate / 10 * 3,
                "median {median}, compaction rate {compaction_rate}"
            );
        }
    }

    #[test]
    fn each_l0_run_lowers_limit_gradually() {
        let limit = |runs| match warmed_up(10 * MIB).update(&with_l0_runs(runs), at_rate(10 * MIB))
        {
            WriteLimit::Rate(limit) => limit,
            WriteLimit::Stopped => 0,
            WriteLimit::None => u64::MAX,
        };
        assert!(limit(SLOWDOWN_L0_RUNS) > 10 * MIB && limit(SLOWDOWN_L0_RUNS) < 13 * MIB);
        for runs in SLOWDOWN_L0_RUNS..STOP_L0_RUNS {
            let (before, after) = (limit(runs), limit(runs + 1));
            assert!(
                after < before && before - after < 3 * MIB,
                "{runs}: {before}, {after}"
            );
        }
        assert_eq!(limit(STOP_L0_RUNS), 0);
    }

    #[test]
    fn limit_lasts_until_no_debt_and_no_throttling() {
        let mut controller = warmed_up(10 * MIB);
        assert_ne!(
            controller.update(&with_l0_runs(SLOWDOWN_L0_RUNS), at_rate(10 * MIB)),
            WriteLimit::None
        );
        let lower_level_debt = EnginePressure {
            l0_runs: 0,
            ..with_l0_runs(SLOWDOWN_L0_RUNS)
        };
        assert_ne!(
            controller.update(&lower_level_debt, at_rate(10 * MIB)),
            WriteLimit::None
        );
        let recovering = controller.update(&with_l0_runs(3), throttled_at(10 * MIB));
        assert!(
            matches!(recovering, WriteLimit::Rate(limit) if limit > 30 * MIB),
            "{recovering:?}"
        );
        assert_eq!(
            controller.update(&with_l0_runs(3), at_rate(10 * MIB)),
            WriteLimit::None
        );
    }

    #[test]
    fn idle_store_gets_minimum_rate() {
        let limit = warmed_up(0).update(&with_l0_runs(12), at_rate(0));
        assert!(
            matches!(limit, WriteLimit::Rate(limit) if limit > MIB),
            "{limit:?}"
        );
    }

    #[test]
    fn memory_pressure_slows_then_stops_writes() {
        let limit = |sealed_memtables, overlay_bytes| {
            let pressure = EnginePressure {
                sealed_memtables,
                overlay_bytes,
                ..with_l0_runs(0)
            };
            warmed_up(10 * MIB).update(&pressure, at_rate(10 * MIB))
        };
        assert_eq!(limit(1, 500), WriteLimit::None);
        for slowed in [limit(2, 0), limit(0, 501)] {
            assert!(
                matches!(slowed, WriteLimit::Rate(limit) if limit < 8 * MIB),
                "{slowed:?}"
            );
        }
        assert_eq!([limit(3, 0), limit(0, 1_001)], [WriteLimit::Stopped; 2]);
    }
}
