//! The operation counters and latency histograms of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::error::Failure;

/// Largest trackable latency, in microseconds. Larger latencies are clamped to it.
const MAX_LATENCY_MICROS: u64 = 600_000_000;
/// Precision of latencies: three significant decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The outcome of a successful operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Read,
    NotFound,
    Scanned,
    Updated,
}

/// The results so far. [`RunReport`](crate::RunReport) describes the counters.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// Latencies by kind of operation.
    pub(crate) latencies: BTreeMap<&'static str, Histogram<u64>>,
    pub(crate) not_found: u64,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) failed_checks: u64,
    pub(crate) unsent: u64,
    pub(crate) total_operations: u64,
}

impl Recorder {
    /// Records an operation of the measurement window.
    pub(crate) fn record(&mut self, outcome: Outcome, latency: Duration) {
        let kind = match outcome {
            Outcome::Read | Outcome::NotFound => "read",
            Outcome::Scanned => "scan",
            Outcome::Updated => "update",
        };
        let histogram = self.latencies.entry(kind).or_insert_with(new_histogram);
        histogram.saturating_record(latency.as_micros() as u64);
        self.not_found += u64::from(outcome == Outcome::NotFound);
    }

    /// Counts an error. Any error other than a failed request is a failed check.
    pub(crate) fn record_error(&mut self, error: &anyhow::Error) {
        *self.errors.entry(error.to_string()).or_default() += 1;
        self.failed_checks += u64::from(!error.is::<Failure>());
    }

    /// Returns the combined latency histogram of all operations.
    pub(crate) fn total(&self) -> Histogram<u64> {
        let histograms = self.latencies.values();
        histograms.fold(new_histogram(), |total, histogram| total + histogram)
    }
}

fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, SIGNIFICANT_DIGITS)
        .expect("constant histogram bounds are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_above_the_maximum_are_clamped() {
        let mut recorder = Recorder::default();
        recorder.record(Outcome::Scanned, Duration::from_secs(100_000));
        assert!(recorder.total().max() >= MAX_LATENCY_MICROS);
    }
}
