//! Histogram buckets.

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};

use crate::types::stats::LATENCY_BOUNDS;

/// Bucket upper bounds for histograms of counts. Zero has its own bucket, because quantiles are
/// interpolated: the p99 of a series of zeros would otherwise be 0.99.
const COUNT_BUCKETS: [f64; 13] = [
    0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 1024.0, 4096.0, 16384.0,
];

/// Returns the bucket upper bounds for `_bytes` histograms: the powers of four from 256 B to 1 GiB.
fn bytes_buckets() -> Vec<f64> {
    (4..=15).map(|power| f64::from(4_u32.pow(power))).collect()
}

/// Bucket upper bounds for operations that take seconds to minutes: operators and snapshots.
const LONG_BUCKETS: [f64; 12] = [
    0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3_600.0,
];

/// The metrics that use `LONG_BUCKETS`.
const LONG_RUNNING_METRICS: [&str; 2] = [
    "holdfast_placement_operator_duration_seconds",
    "holdfast_raft_snapshot_duration_seconds",
];

/// Returns a recorder builder that selects each histogram's buckets by its name.
pub(super) fn recorder_builder() -> Result<PrometheusBuilder, BuildError> {
    let mut builder = PrometheusBuilder::new()
        .set_buckets(&COUNT_BUCKETS)?
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &LATENCY_BOUNDS)?
        .set_buckets_for_metric(Matcher::Suffix("_bytes".into()), &bytes_buckets())?;
    // A full name takes precedence over a suffix.
    for name in LONG_RUNNING_METRICS {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), &LONG_BUCKETS)?;
    }
    Ok(builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_sorted_and_chosen_by_unit() {
        let last = |name: &'static str| {
            let recorder = recorder_builder().expect("valid buckets").build_recorder();
            metrics::with_local_recorder(&recorder, || metrics::histogram!(name).record(1.0));
            let text = recorder.handle().render();
            let bounds: Vec<f64> = text
                .split('"')
                .filter_map(|label| label.parse::<f64>().ok())
                .filter(|bound| bound.is_finite())
                .collect();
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
