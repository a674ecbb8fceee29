//! Recent load of a range, as exponentially weighted moving averages (EWMA). Performs no I/O.

use std::time::Duration;

use holdfast_common::types::load::Load;

use crate::replica::load::LoadTotals;

/// EWMA time constant: an observation loses about two thirds of its weight in this time.
const TIME_CONSTANT: Duration = Duration::from_secs(10);

/// Rates below this value are reported as zero, so that an idle range's report stops changing.
const MIN_RATE: f64 = 0.05;

/// Minimum observation time before the rates are considered meaningful.
const WARMUP: Duration = Duration::from_secs(5);

/// Read and write rates of one range.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadRates {
    reads: EwmaRate,
    read_bytes: EwmaRate,
    writes: EwmaRate,
    written_bytes: EwmaRate,
    apply_micros: EwmaRate,
    observed: Duration,
}

impl LoadRates {
    /// Starts measuring from `totals`. Earlier counts are ignored.
    pub(super) fn new(totals: LoadTotals) -> Self {
        Self {
            reads: EwmaRate::new(totals.reads),
            read_bytes: EwmaRate::new(totals.read_bytes),
            writes: EwmaRate::new(totals.writes),
            written_bytes: EwmaRate::new(totals.written_bytes),
            apply_micros: EwmaRate::new(totals.apply_micros),
            observed: Duration::ZERO,
        }
    }

    /// Records the counter values `totals`, read `elapsed` after the previous observation.
    pub(super) fn observe(&mut self, totals: LoadTotals, elapsed: Duration) {
        self.observed += elapsed;
        self.reads.observe(totals.reads, elapsed);
        self.read_bytes.observe(totals.read_bytes, elapsed);
        self.writes.observe(totals.writes, elapsed);
        self.written_bytes.observe(totals.written_bytes, elapsed);
        self.apply_micros.observe(totals.apply_micros, elapsed);
    }

    /// Returns the load per second.
    pub(super) fn load(&self) -> Load {
        Load {
            reads: self.reads.per_second(),
            writes: self.writes.per_second(),
            read_bytes: self.read_bytes.per_second(),
            written_bytes: self.written_bytes.per_second(),
        }
    }

    /// Returns the share of the time spent applying writes, 0 to 100.
    pub(super) fn apply_percent(&self) -> u8 {
        (self.apply_micros.per_second() / 1e4).min(100.0) as u8
    }

    /// Returns true once the warm-up period is over.
    pub(super) fn is_measured(&self) -> bool {
        self.observed >= WARMUP
    }
}

/// EWMA rate of a monotonic counter.
#[derive(Clone, Copy, Debug, Default)]
struct EwmaRate {
    last_total: u64,
    /// Weighted sum of the observed rates.
    sum: f64,
    /// Sum of the weights. It starts below one, which corrects for the lack of history.
    weight: f64,
}

impl EwmaRate {
    fn new(total: u64) -> Self {
        Self {
            last_total: total,
            ..Self::default()
        }
    }

    /// Records the counter value `total`, read `elapsed` after the previous observation.
    fn observe(&mut self, total: u64, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        if seconds <= 0.0 {
            return;
        }
        let current = total.saturating_sub(self.last_total) as f64 / seconds;
        self.last_total = total;
        let weight = 1.0 - (-seconds / TIME_CONSTANT.as_secs_f64()).exp();
        self.sum += weight * (current - self.sum);
        self.weight += weight * (1.0 - self.weight);
    }

    /// Returns events per second, rounded to one decimal place.
    fn per_second(&self) -> f64 {
        let rate = if self.weight > 0.0 {
            self.sum / self.weight
        } else {
            0.0
        };
        if rate < MIN_RATE {
            0.0
        } else {
            (rate * 10.0).round() / 10.0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn steady_load_is_exact_from_first_observation() {
        let mut rate = EwmaRate::default();
        for second in 1..=100 {
            rate.observe(second * 250, SECOND);
            assert_eq!(rate.per_second(), 250.0);
        }
    }

    #[test]
    fn idle_rate_decays_to_zero() {
        let mut rate = EwmaRate::default();
        rate.observe(1_000, SECOND);
        assert!(rate.per_second() > 50.0);
        for _ in 0..150 {
            rate.observe(1_000, SECOND);
        }
        assert_eq!(rate.per_second(), 0.0);
    }

    #[test]
    fn zero_elapsed_time_is_ignored() {
        let mut rate = EwmaRate::default();
        rate.observe(1_000, Duration::ZERO);
        assert_eq!(rate.per_second(), 0.0);
    }

    #[test]
    fn earlier_counts_are_ignored_and_warmup_is_required() {
        let at = |reads| LoadTotals {
            reads,
            ..LoadTotals::default()
        };
        let mut rates = LoadRates::new(at(1_000_000));
        rates.observe(at(1_000_300), SECOND);
        assert_eq!(rates.load().reads, 300.0);
        assert!(!rates.is_measured());
        rates.observe(at(1_001_500), 4 * SECOND);
        assert!(rates.is_measured());
    }
}
