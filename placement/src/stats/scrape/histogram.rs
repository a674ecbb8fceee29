//! Cumulative-bucket histograms: sums, deltas and quantiles. Performs no I/O.

use holdfast_api::stats::LatencySummary;

/// A histogram with cumulative buckets. The last bound is infinite.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ScrapedHistogram {
    /// Pairs of upper bound and cumulative count, sorted by bound.
    buckets: Vec<(f64, f64)>,
    sum: f64,
}

impl ScrapedHistogram {
    /// Adds `count` to the bucket with this upper bound.
    pub(crate) fn add_bucket(&mut self, bound: f64, count: f64) {
        match self
            .buckets
            .binary_search_by(|(existing, _)| existing.total_cmp(&bound))
        {
            Ok(i) => self.buckets[i].1 += count,
            Err(i) => self.buckets.insert(i, (bound, count)),
        }
    }

    /// Adds to the sum of observed values.
    pub(crate) fn add_sum(&mut self, sum: f64) {
        self.sum += sum;
    }

    /// Merges another histogram into this one.
    pub(crate) fn add(&mut self, other: &Self) {
        for (bound, count) in &other.buckets {
            self.add_bucket(*bound, *count);
        }
        self.sum += other.sum;
    }

    /// Returns the number of observations.
    pub(crate) fn count(&self) -> f64 {
        self.buckets.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns the observations since `earlier`, or all of them if the process has restarted.
    pub(crate) fn since(&self, earlier: &Self) -> Self {
        let is_same_process =
            earlier.buckets.len() == self.buckets.len() && earlier.count() <= self.count();
        if !is_same_process {
            return self.clone();
        }
        let pairs = self.buckets.iter().zip(&earlier.buckets);
        Self {
            buckets: pairs
                .map(|((bound, now), (_, before))| (*bound, (now - before).max(0.0)))
                .collect(),
            sum: (self.sum - earlier.sum).max(0.0),
        }
    }

    /// Estimates quantile `q` by linear interpolation within its bucket. Returns `None` if the
    /// histogram is empty.
    pub(crate) fn quantile(&self, q: f64) -> Option<f64> {
        let rank = q * self.count();
        if self.count() <= 0.0 {
            return None;
        }
        let mut low = 0.0;
        let mut below = 0.0;
        for (bound, count) in &self.buckets {
            if *count >= rank && *count > below {
                if bound.is_infinite() {
                    return Some(low);
                }
                return Some(
                    low + (bound - low) * ((rank - below) / (count - below)).clamp(0.0, 1.0),
                );
            }
            (low, below) = (*bound, *count);
        }
        Some(low)
    }

    /// Returns the count, mean, p50, p90 and p99, or `None` if the histogram is empty.
    pub(crate) fn summary(&self) -> Option<LatencySummary> {
        Some(LatencySummary {
            count: self.count(),
            mean: self.sum / self.count(),
            p50: self.quantile(0.5)?,
            p90: self.quantile(0.9)?,
            p99: self.quantile(0.99)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(counts: &[(f64, f64)], sum: f64) -> ScrapedHistogram {
        let mut histogram = ScrapedHistogram::default();
        counts
            .iter()
            .for_each(|(bound, count)| histogram.add_bucket(*bound, *count));
        histogram.add_sum(sum);
        histogram
    }

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let all = histogram(
            &[(f64::INFINITY, 10.0), (1.0, 0.0), (2.0, 8.0), (4.0, 10.0)],
            20.0,
        );
        assert_eq!(all.quantile(0.5), Some(1.0 + 5.0 / 8.0));
        assert_eq!(all.quantile(0.9), Some(3.0));
        assert_eq!(all.quantile(1.0), Some(4.0));
        assert_eq!(ScrapedHistogram::default().quantile(0.5), None);
        let overflow = histogram(&[(1.0, 0.0), (f64::INFINITY, 3.0)], 9.0);
        assert_eq!(
            overflow.quantile(0.5),
            Some(1.0),
            "the overflow bucket reports its lower bound"
        );
    }

    #[test]
    fn delta_handles_process_restart() {
        let before = histogram(&[(1.0, 5.0), (f64::INFINITY, 6.0)], 7.0);
        let after = histogram(&[(1.0, 8.0), (f64::INFINITY, 10.0)], 12.0);
        assert_eq!(
            after.since(&before),
            histogram(&[(1.0, 3.0), (f64::INFINITY, 4.0)], 5.0)
        );
        assert_eq!(before.since(&after), before);
        assert_eq!(after.since(&ScrapedHistogram::default()), after);
    }
}
