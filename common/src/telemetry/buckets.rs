//! Histograms that increment a bucket counter on each observation. The exporter's own histograms
//! store every value with a timestamp until they are aggregated, which uses new memory on every
//! call and occupies a thread every few seconds.

use std::sync::atomic::Ordering;

use metrics::atomics::AtomicU64;
use metrics::{GaugeFn, HistogramFn};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::write_metric_line;

/// Bucket upper bounds for `_seconds` histograms: 0.1 ms to 10 s in 16 steps.
const SECONDS_BUCKETS: [f64; 16] = [
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512,
    1.0, 3.2, 10.0,
];

/// Bucket upper bounds for histograms of counts. Zero has its own bucket, because quantiles are
/// interpolated: the p99 of a series of zeros would otherwise be 0.99.
const COUNT_BUCKETS: [f64; 13] = [
    0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 1024.0, 4096.0, 16384.0,
];

/// Bucket upper bounds for `_bytes` histograms.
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

/// Bucket upper bounds for operations that take seconds to minutes: operators and snapshots.
const LONG_BUCKETS: [f64; 12] = [
    0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3_600.0,
];

/// The metrics that use `LONG_BUCKETS`.
const LONG_RUNNING_METRICS: [&str; 2] = [
    "holdfast_placement_operator_duration_seconds",
    "holdfast_raft_snapshot_duration_seconds",
];

/// Returns the inclusive bucket upper bounds of the named histogram, in ascending order.
pub(super) fn bounds(name: &str) -> &'static [f64] {
    if LONG_RUNNING_METRICS.contains(&name) {
        &LONG_BUCKETS
    } else if name.ends_with("_seconds") {
        &SECONDS_BUCKETS
    } else if name.ends_with("_bytes") {
        &BYTES_BUCKETS
    } else {
        &COUNT_BUCKETS
    }
}

/// The counters of one histogram series.
pub(super) struct BucketHistogram {
    bounds: &'static [f64],
    /// Non-cumulative count per bucket. The last entry counts values above the highest bound.
    counts: Box<[AtomicU64]>,
    /// Sum of the values, as the bits of an `f64`. Integer nanoseconds would overflow within months
    /// with thousands of concurrent waiters.
    sum: AtomicU64,
}

impl BucketHistogram {
    /// Creates an empty series for the named histogram.
    pub(super) fn new(name: &str) -> Self {
        let bounds = bounds(name);
        Self {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    /// Writes the series in the Prometheus text format. A value recorded concurrently may appear in
    /// the count but not in the sum, or vice versa.
    pub(super) fn write(&self, text: &mut String, name: &str, labels: &LabelSet) {
        let bounds = self
            .bounds
            .iter()
            .map(f64::to_string)
            .chain(["+Inf".into()]);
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

impl HistogramFn for BucketHistogram {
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
    fn bounds_are_sorted_and_chosen_by_unit() {
        let last = |name| {
            let bounds = bounds(name);
            assert!(bounds.is_sorted(), "{name}");
            bounds.last().copied()
        };
        assert_eq!(last("holdfast_raft_apply_seconds"), Some(10.0));
        assert_eq!(
            last("holdfast_raft_snapshot_duration_seconds"),
            Some(3_600.0)
        );
        assert_eq!(last("holdfast_raft_proposal_entries"), Some(16_384.0));
        assert_eq!(last("holdfast_range_size_bytes"), Some(1_073_741_824.0));
    }
}
