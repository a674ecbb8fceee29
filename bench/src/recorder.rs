//! Per-thread operation counters and latency histograms.
//!
//! All clients of a thread share one recorder. With hundreds of clients, a 256 KB histogram for
//! each would take CPU cache from the cluster. The recorders are merged at the end of the run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::error::Failure;
use crate::session::OpOutcome;
use crate::workload::generator::Operation;

/// Largest trackable latency, in microseconds. Larger latencies are clamped to it.
const MAX_LATENCY_MICROS: u64 = 600_000_000;
/// Precision of latencies: three significant decimal digits.
const SIGNIFICANT_DIGITS: u8 = 3;

/// The kinds of operation that are reported separately.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum OperationKind {
    Read,
    Update,
    Scan,
    StreamMessage,
}

/// Counters and latencies recorded so far.
#[derive(Debug, Default)]
pub(crate) struct LatencyRecorder {
    /// Latencies of successful operations scheduled in the measurement window.
    pub(crate) latencies: BTreeMap<OperationKind, Histogram<u64>>,
    /// Number of those operations that did not find their key.
    pub(crate) not_found: u64,
    /// Failed operations scheduled in the measurement window.
    pub(crate) failures: BTreeMap<Failure, u64>,
    /// Operations scheduled in the window but never sent, because the target fell behind (open loop
    /// only).
    pub(crate) unsent: u64,
    /// Successful operations of the whole run, including the warm-up.
    pub(crate) total_operations: u64,
}

impl OperationKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Update => "update",
            Self::Scan => "scan",
            Self::StreamMessage => "stream message",
        }
    }
}

impl From<Operation> for OperationKind {
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::Read(_) => Self::Read,
            Operation::Update(_) => Self::Update,
            Operation::Scan { .. } => Self::Scan,
        }
    }
}

impl LatencyRecorder {
    /// Records one operation. `in_window` is true if it was scheduled within the measurement
    /// window.
    pub(crate) fn record(
        &mut self,
        op_kind: OperationKind,
        in_window: bool,
        latency: Duration,
        result: Result<OpOutcome, Failure>,
    ) {
        if result.is_ok() {
            self.total_operations += 1;
        }
        if !in_window {
            return;
        }
        match result {
            Ok(outcome) => {
                let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
                self.latencies
                    .entry(op_kind)
                    .or_insert_with(new_histogram)
                    .saturating_record(micros);
                self.not_found += u64::from(outcome == OpOutcome::NotFound);
            }
            Err(failure) => *self.failures.entry(failure).or_default() += 1,
        }
    }

    /// Merges another thread's recorder into this one.
    pub(crate) fn merge(&mut self, other: Self) {
        for (op_kind, histogram) in other.latencies {
            *self.latencies.entry(op_kind).or_insert_with(new_histogram) += histogram;
        }
        for (failure, count) in other.failures {
            *self.failures.entry(failure).or_default() += count;
        }
        self.not_found += other.not_found;
        self.unsent += other.unsent;
        self.total_operations += other.total_operations;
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

    fn recorder_with(latencies: std::ops::Range<u64>) -> LatencyRecorder {
        let mut recorder = LatencyRecorder::default();
        for micros in latencies {
            recorder.record(
                OperationKind::Read,
                true,
                Duration::from_micros(micros),
                Ok(OpOutcome::Done),
            );
        }
        recorder
    }

    #[test]
    fn merge_equals_recording_together() {
        let mut merged = recorder_with(1..300);
        merged.merge(recorder_with(300..1000));
        let merged = merged.total();
        let combined = recorder_with(1..1000).total();
        assert_eq!(merged, combined);
        assert_eq!((merged.len(), merged.value_at_quantile(0.5)), (999, 500));
    }

    #[test]
    fn only_the_measurement_window_counts() {
        let mut recorder = recorder_with(1..2);
        recorder.record(
            OperationKind::Read,
            false,
            Duration::from_secs(1),
            Ok(OpOutcome::Done),
        );
        recorder.record(
            OperationKind::Read,
            false,
            Duration::from_secs(1),
            Err(Failure::Timeout),
        );
        assert_eq!(
            (
                recorder.total().len(),
                recorder.total_operations,
                recorder.failures.len()
            ),
            (1, 2, 0)
        );
    }

    #[test]
    fn failures_are_counted_by_kind_without_latency() {
        let mut recorder = LatencyRecorder::default();
        for failure in [
            Failure::Status(503),
            Failure::Timeout,
            Failure::Status(503),
            Failure::Status(504),
        ] {
            recorder.record(
                OperationKind::Update,
                true,
                Duration::from_millis(1),
                Err(failure),
            );
        }
        recorder.record(
            OperationKind::Read,
            true,
            Duration::from_millis(1),
            Ok(OpOutcome::NotFound),
        );
        let mut other = LatencyRecorder::default();
        other.record(
            OperationKind::Update,
            true,
            Duration::ZERO,
            Err(Failure::Timeout),
        );
        recorder.merge(other);

        let counts: Vec<_> = recorder
            .failures
            .iter()
            .map(|(failure, count)| (failure.to_string(), *count))
            .collect();
        assert_eq!(
            counts,
            [
                ("status 503".to_owned(), 2),
                ("status 504".to_owned(), 1),
                ("timeout".to_owned(), 2)
            ]
        );
        assert_eq!((recorder.total().len(), recorder.not_found), (1, 1));
    }

    #[test]
    fn latencies_above_the_maximum_are_clamped() {
        let mut recorder = LatencyRecorder::default();
        recorder.record(
            OperationKind::Scan,
            true,
            Duration::from_secs(100_000),
            Ok(OpOutcome::Done),
        );
        assert!(recorder.total().max() >= MAX_LATENCY_MICROS);
    }
}
