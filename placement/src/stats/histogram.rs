//! Sums, differences and quantiles of latency histograms.

use holdfast_api::stats::LatencySummary;
use holdfast_common::types::stats::{LATENCY_BOUNDS, Latencies};

/// Adds the observations of `other` to `total`.
pub(super) fn add(total: &mut Latencies, other: &Latencies) {
    for (total, count) in total.buckets.iter_mut().zip(other.buckets) {
        *total = total.saturating_add(count);
    }
    total.sum_nanos = total.sum_nanos.saturating_add(other.sum_nanos);
}

/// Removes the observations that an `earlier` state of the same histogram already had.
pub(super) fn subtract(later: &mut Latencies, earlier: &Latencies) {
    for (later, count) in later.buckets.iter_mut().zip(earlier.buckets) {
        *later = later.saturating_sub(count);
    }
    later.sum_nanos = later.sum_nanos.wrapping_sub(earlier.sum_nanos);
}

/// Returns the number of observations.
pub(super) fn count(latencies: &Latencies) -> f64 {
    latencies.buckets.iter().map(|count| *count as f64).sum()
}

/// Returns the count, mean, p50, p90 and p99, or `None` if the histogram is empty.
pub(super) fn summary(latencies: &Latencies) -> Option<LatencySummary> {
    let count = count(latencies);
    (count > 0.0).then(|| LatencySummary {
        count,
        mean: latencies.sum_nanos as f64 / 1e9 / count,
        p50: quantile(latencies, 0.5),
        p90: quantile(latencies, 0.9),
        p99: quantile(latencies, 0.99),
    })
}

/// Estimates quantile `q` by linear interpolation within its bucket, as Prometheus does. The last
/// bucket has no upper bound, so its lower bound stands for it.
fn quantile(latencies: &Latencies, q: f64) -> f64 {
    let mut rank = q * count(latencies);
    let mut low = 0.0;
    for (high, count) in LATENCY_BOUNDS.into_iter().zip(latencies.buckets) {
        let count = count as f64;
        if count > 0.0 && rank <= count {
            return low + (high - low) * rank / count;
        }
        rank -= count;
        low = high;
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut latencies = Latencies::default();
        assert_eq!(summary(&latencies), None);

        // Eight are between 1 and 2 ms, and two are above 10 s.
        latencies.buckets[4] = 8;
        latencies.buckets[16] = 2;
        assert!((quantile(&latencies, 0.5) - 0.001_625).abs() < 1e-9);
        assert_eq!(quantile(&latencies, 0.9), 10.0);
    }
}
