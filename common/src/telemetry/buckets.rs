//! Histograms that count as they record. The exporter's own keep every value and its time until somebody folds them: new memory with each
//! call, and every few seconds a moment in which a thread does nothing else.

use std::sync::atomic::Ordering;

use metrics::atomics::AtomicU64;
use metrics::{GaugeFn, HistogramFn};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::write_metric_line;

/// Upper bounds of the buckets of every `_seconds` histogram: 0.1 ms to 10 s in 16 steps.
const SECONDS_BUCKETS: [f64; 16] = [
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 3.2,
    10.0,
];

/// Upper bounds of the buckets of every histogram that counts things.
const COUNT_BUCKETS: [f64; 12] = [
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 1024.0, 4096.0, 16384.0,
];

/// Upper bounds of the buckets of every histogram that measures bytes.
const BYTES_BUCKETS: [f64; 12] = [
    256.0,
    1024.0,
    4096.0,
    16384.0,
    65536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
    67_108_864.0,
    268_435_456.0,
    1_073_741_824.0,
];

/// Upper bounds of the buckets of what takes seconds to minutes: operators and snapshots.
const LONG_BUCKETS: [f64; 12] = [
    0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3_600.0,
];

/// What takes that long.
const LONG: [&str; 2] = [
    "holdfast_placement_operator_duration_seconds",
    "holdfast_raft_snapshot_duration_seconds",
];

/// Upper bounds of the buckets of the histogram of this name, ascending. A value that is equal to one is within it.
pub(super) fn bounds(name: &str) -> &'static [f64] {
    if LONG.contains(&name) {
        &LONG_BUCKETS
    } else if name.ends_with("_seconds") {
        &SECONDS_BUCKETS
    } else if name.ends_with("_bytes") {
        &BYTES_BUCKETS
    } else {
        &COUNT_BUCKETS
    }
}

/// What one series of a histogram has counted.
pub(super) struct Buckets {
    bounds: &'static [f64],
    /// Values by the first bound that they are within; behind them those that are above all.
    counts: Box<[AtomicU64]>,
    /// Sum of the values: the bits of an `f64`. A whole number of nanoseconds would overflow within months where thousands wait at a time.
    sum: AtomicU64,
}

impl Buckets {
    /// Empty ones for a series of the histogram of this name.
    pub(super) fn new(name: &str) -> Self {
        let bounds = bounds(name);
        Self {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    /// Writes the series' lines in Prometheus' text format. A value that is recorded meanwhile may be in the count and not yet in the sum, or
    /// the other way round.
    pub(super) fn write(&self, text: &mut String, name: &str, labels: &LabelSet) {
        let bounds = self.bounds.iter().map(f64::to_string).chain(["+Inf".into()]);
        let mut count = 0;
        for (bound, bucket) in bounds.zip(self.counts.iter()) {
            count += bucket.load(Ordering::Relaxed);
            let le = Some(("le", bound));
            write_metric_line(text, name, Some("bucket"), labels, le, count, None);
        }
        let sum = f64::from_bits(self.sum.load(Ordering::Relaxed));
        write_metric_line::<&str, f64>(text, name, Some("sum"), labels, None, sum, None);
        write_metric_line::<&str, u64>(text, name, Some("count"), labels, None, count, None);
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.increment(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_ascend_and_go_by_the_unit() {
        let last = |name| {
            let bounds = bounds(name);
            assert!(bounds.is_sorted(), "{name}");
            bounds.last().copied()
        };
        assert_eq!(last("holdfast_raft_apply_seconds"), Some(10.0));
        assert_eq!(last("holdfast_raft_snapshot_duration_seconds"), Some(3_600.0));
        assert_eq!(last("holdfast_raft_proposal_entries"), Some(16_384.0));
        assert_eq!(last("holdfast_range_size_bytes"), Some(1_073_741_824.0));
    }
}
