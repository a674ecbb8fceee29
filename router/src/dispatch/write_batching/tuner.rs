//! Decides whether write batching lowers latency by running online A/B trials. Performs no I/O.
//!
//! Time is divided into measurement windows. Most use the mode that has been faster. Occasionally a
//! trial window uses the other mode and is compared with the window before it. The more often
//! trials confirm the current choice, the longer the interval between them. This resembles set
//! dueling in caches (Qureshi et al., "Adaptive Insertion Policies", ISCA 2007), with time windows
//! in place of sets.

use std::mem;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// Minimum length of a window. It spans dozens of batches, because writers need a few to
/// synchronize or desynchronize.
const MIN_WINDOW: Duration = Duration::from_millis(50);

/// Minimum number of writes in a window. With fewer, the load is not worth optimizing and the
/// sample is too small.
const MIN_WINDOW_WRITES: u32 = 100;

/// Lower bounds on the mean number of in-flight writes. Each bucket has its own estimate. Below the
/// first, batching has almost nothing to amortize.
const CONCURRENCY_BUCKETS: [u32; 6] = [8, 16, 32, 64, 128, 256];

/// Maximum number of windows between trials, so that less than 1% of the time is spent in the
/// slower mode.
const MAX_TRIAL_INTERVAL: u32 = 128;

/// Limit on the gain or loss that one trial can report, because an unrelated stall may have
/// distorted it.
const MAX_GAIN: f64 = 0.3;

/// Weight of the latest trial in the moving average.
const EWMA_WEIGHT: f64 = 0.125;

/// Minimum gain for which batching is enabled.
const MIN_GAIN: f64 = 0.02;

/// Mode in which writes are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendMode {
    /// Each write is sent on arrival.
    Immediate,
    /// Writes are sent together when the previous batch completes.
    Batched,
}

impl SendMode {
    fn for_gain(gain: f64) -> Self {
        if gain >= MIN_GAIN {
            Self::Batched
        } else {
            Self::Immediate
        }
    }

    fn opposite(self) -> Self {
        match self {
            Self::Immediate => Self::Batched,
            Self::Batched => Self::Immediate,
        }
    }
}

/// A period in which all writes use the same mode.
#[derive(Debug)]
struct MeasurementWindow {
    mode: SendMode,
    start: Instant,
    writes: u32,
    /// Sum of the writes' latencies, including the batching delay.
    total_latency: Duration,
    /// Total time that batches waited for a previous batch and timed out.
    stalled: Duration,
}

impl MeasurementWindow {
    fn new(mode: SendMode, start: Instant) -> Self {
        Self {
            mode,
            start,
            writes: 0,
            total_latency: Duration::ZERO,
            stalled: Duration::ZERO,
        }
    }

    /// Returns the window's index in [`CONCURRENCY_BUCKETS`], or `None` if the load was too low.
    fn bucket(&self, length: Duration) -> Option<usize> {
        let bucket = CONCURRENCY_BUCKETS
            .iter()
            .rposition(|writes| self.total_latency >= length * *writes);
        bucket.filter(|_| self.writes >= MIN_WINDOW_WRITES)
    }

    fn mean_latency_secs(&self) -> f64 {
        self.total_latency.as_secs_f64() / f64::from(self.writes)
    }
}

/// Trial results for one concurrency bucket.
#[derive(Clone, Copy, Debug)]
struct GainEstimate {
    /// Fraction of write latency that batching saves. Negative if it adds latency.
    gain: f64,
    /// Number of windows between trials.
    trial_interval: u32,
    /// Number of windows since the last trial.
    windows_since_trial: u32,
}

impl GainEstimate {
    const INITIAL: Self = Self {
        gain: 0.0,
        trial_interval: 1,
        windows_since_trial: 0,
    };

    fn mode(&self) -> SendMode {
        SendMode::for_gain(self.gain)
    }

    /// Counts a window and returns true if the next one should be a trial.
    fn tick_trial_due(&mut self) -> bool {
        self.windows_since_trial += 1;
        let is_due = self.windows_since_trial >= self.trial_interval;
        if is_due {
            self.windows_since_trial = 0;
        }
        is_due
    }

    fn record_trial(&mut self, gain: f64) {
        if SendMode::for_gain(gain) == self.mode() {
            self.double_interval();
        } else {
            self.trial_interval = self.trial_interval.div_ceil(4);
        }
        self.gain += EWMA_WEIGHT * (gain - self.gain);
    }

    fn double_interval(&mut self) {
        self.trial_interval = (self.trial_interval * 2).min(MAX_TRIAL_INTERVAL);
    }
}

/// Chooses the send mode from measured write latencies.
#[derive(Debug)]
pub(super) struct BatchingTuner {
    window: MeasurementWindow,
    /// During a trial, the window that it is compared with.
    baseline: Option<MeasurementWindow>,
    estimates: [GainEstimate; CONCURRENCY_BUCKETS.len()],
    /// Index of the most recently used estimate.
    bucket: usize,
}

impl BatchingTuner {
    /// Creates a tuner with no measurements and batching off.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window: MeasurementWindow::new(SendMode::Immediate, now),
            baseline: None,
            estimates: [GainEstimate::INITIAL; CONCURRENCY_BUCKETS.len()],
            bucket: 0,
        }
    }

    /// Returns the current send mode.
    pub(super) fn mode(&self) -> SendMode {
        self.window.mode
    }

    /// Records that a batch was released after waiting `waited` for a previous batch that did not
    /// complete.
    pub(super) fn record_stall(&mut self, waited: Duration) {
        self.window.stalled += waited;
    }

    /// Records the completion of a write that started at `arrived`.
    pub(super) fn record_write(&mut self, arrived: Instant, now: Instant) {
        self.window.writes = self.window.writes.saturating_add(1);
        self.window.total_latency += now.saturating_duration_since(arrived);
        let length = now.saturating_duration_since(self.window.start);
        if length >= MIN_WINDOW {
            let finished = mem::replace(
                &mut self.window,
                MeasurementWindow::new(SendMode::Immediate, now),
            );
            self.window.mode = self.next_mode(finished, length);
        }
    }

    fn next_mode(&mut self, window: MeasurementWindow, length: Duration) -> SendMode {
        let estimate = &mut self.estimates[self.bucket];
        match (self.baseline.take(), window.bucket(length)) {
            // A slow or distant store is delaying writes to all others. No comparison is needed,
            // and that store's own latency would mask the difference.
            _ if window.stalled > length / 2 => estimate.record_trial(-MAX_GAIN),
            (Some(baseline), Some(_)) => estimate.record_trial(batching_gain(&window, &baseline)),
            // The load fell below the threshold during the trial, or because of it.
            (Some(_), None) => estimate.double_interval(),
            (None, None) => return SendMode::Immediate,
            (None, Some(bucket)) => {
                self.bucket = bucket;
                if self.estimates[bucket].tick_trial_due() {
                    return self.baseline.insert(window).mode.opposite();
                }
            }
        }
        self.estimates[self.bucket].mode()
    }
}

/// Returns the gain from batching, given two loaded windows, one in each mode.
fn batching_gain(one: &MeasurementWindow, other: &MeasurementWindow) -> f64 {
    let (batched, immediate) = match one.mode {
        SendMode::Batched => (one.mean_latency_secs(), other.mean_latency_secs()),
        SendMode::Immediate => (other.mean_latency_secs(), one.mean_latency_secs()),
    };
    ((immediate - batched) / immediate.max(batched)).clamp(-MAX_GAIN, MAX_GAIN)
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    /// Closed-loop load: each writer sends its next write when the previous one completes.
    struct ClosedLoopLoad {
        tuner: BatchingTuner,
        now: Instant,
        writers: u32,
    }

    impl ClosedLoopLoad {
        fn with_writers(writers: u32) -> Self {
            let now = clock::now();
            Self {
                tuner: BatchingTuner::new(now),
                now,
                writers,
            }
        }

        /// Runs one window with the given latency per mode, in microseconds. Returns the mode used.
        fn run_window(&mut self, immediate_us: u64, batched_us: u64) -> SendMode {
            let (mode, start) = (self.tuner.mode(), self.tuner.window.start);
            let latency = Duration::from_micros(if mode == SendMode::Immediate {
                immediate_us
            } else {
                batched_us
            });
            while self.tuner.window.start == start {
                self.now += latency / self.writers;
                self.tuner.record_write(self.now - latency, self.now);
            }
            mode
        }

        /// Runs `windows` windows and returns how many used batching.
        fn count_batched(&mut self, windows: u32, immediate_us: u64, batched_us: u64) -> usize {
            (0..windows)
                .filter(|_| self.run_window(immediate_us, batched_us) == SendMode::Batched)
                .count()
        }
    }

    #[test]
    fn beneficial_batching_stays_on_with_rare_trials() {
        let mut load = ClosedLoopLoad::with_writers(50);
        assert!(load.count_batched(20, 2_000, 1_600) >= 15);
        load.count_batched(MAX_TRIAL_INTERVAL, 2_000, 1_600);
        assert!((991..1_000).contains(&load.count_batched(1_000, 2_000, 1_600)));
    }

    #[test]
    fn useless_batching_is_rarely_tried() {
        for batched_us in [4_000, 2_000] {
            let mut load = ClosedLoopLoad::with_writers(50);
            load.count_batched(MAX_TRIAL_INTERVAL, 2_000, batched_us);
            assert!((1..10).contains(&load.count_batched(1_000, 2_000, batched_us)));
        }
    }

    #[test]
    fn light_load_is_never_batched() {
        assert_eq!(
            ClosedLoopLoad::with_writers(4).count_batched(100, 400, 200),
            0
        );
        assert_eq!(
            ClosedLoopLoad::with_writers(50).count_batched(100, 40_000, 20_000),
            0
        );

        let mut load = ClosedLoopLoad::with_writers(50);
        load.count_batched(100, 2_000, 1_600);
        load.writers = 1;
        load.run_window(400, 200);
        assert_eq!(load.count_batched(100, 400, 200), 0);
    }

    #[test]
    fn mode_switches_when_other_mode_becomes_faster() {
        let mut load = ClosedLoopLoad::with_writers(50);
        load.count_batched(2_000, 2_000, 1_400);
        load.count_batched(2 * MAX_TRIAL_INTERVAL, 2_000, 2_800);
        assert!(load.count_batched(2_000, 2_000, 2_800) < 20);
        load.count_batched(2 * MAX_TRIAL_INTERVAL, 2_000, 1_400);
        assert!(load.count_batched(100, 2_000, 1_400) > 95);
    }

    #[test]
    fn single_outlier_trial_does_not_switch_mode() {
        let mut load = ClosedLoopLoad::with_writers(50);
        load.count_batched(1_000, 2_000, 1_700);
        while load.tuner.baseline.is_none() {
            load.run_window(2_000, 20_000);
        }
        assert_eq!(load.run_window(2_000, 1_700), SendMode::Immediate);
        assert_eq!(load.tuner.mode(), SendMode::Batched);
    }

    #[test]
    fn stalled_batches_disable_batching_without_trial() {
        let mut load = ClosedLoopLoad::with_writers(50);
        load.count_batched(2_000, 2_000, 1_000);
        let batched_windows = (0..MAX_TRIAL_INTERVAL).take_while(|_| {
            load.tuner.record_stall(MIN_WINDOW);
            load.run_window(2_000, 1_000) == SendMode::Batched
        });
        assert!((1..=6).contains(&batched_windows.count()));
    }

    #[test]
    fn inconclusive_trial_is_rarely_repeated() {
        let mut load = ClosedLoopLoad::with_writers(12);
        load.count_batched(MAX_TRIAL_INTERVAL, 5_000, 10_000);
        assert!(load.count_batched(1_000, 5_000, 10_000) < 10);
    }

    #[test]
    fn estimates_are_separate_per_concurrency_bucket() {
        let mut load = ClosedLoopLoad::with_writers(200);
        load.count_batched(2_000, 2_000, 4_000);
        load.writers = 50;
        assert!(load.count_batched(20, 2_000, 1_600) >= 15);
        load.writers = 200;
        assert!(load.count_batched(20, 2_000, 4_000) <= 3);
    }
}
