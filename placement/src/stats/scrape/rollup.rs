//! Downsampled statistics for time ranges that the recent samples do not cover. Performs no I/O.
//!
//! Each resolution adds up counters and histogram buckets, because quantiles cannot be averaged.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_api::stats::StatsSample;

use super::sample::{Scrape, summarize};

/// Sample length in seconds and maximum number of samples, finest first: six hours and one day.
const RESOLUTIONS: [(f64, usize); 2] = [(60.0, 360), (300.0, 288)];

/// The write stages that the console charts. Keeping all of them would triple the memory usage.
const RETAINED_STAGES: [&str; 2] = ["fsync", "write"];

/// Samples at each of the [`RESOLUTIONS`].
#[derive(Debug, Default)]
pub(crate) struct Rollups([Rollup; RESOLUTIONS.len()]);

#[derive(Debug, Default)]
struct Rollup {
    /// Length of the unfinished sample.
    seconds: f64,
    /// Increases during the unfinished sample.
    increases: Scrape,
    /// End time in Unix milliseconds and JSON text of each sample, oldest first.
    samples: VecDeque<(u64, Bytes)>,
    /// End time of the newest evicted sample.
    evicted_ms: Option<u64>,
}

impl Rollups {
    /// Adds an interval of `seconds` that ended at `at_ms`.
    pub(crate) fn add(&mut self, increases: &Scrape, seconds: f64, at_ms: u64) {
        for (rollup, (length, capacity)) in self.0.iter_mut().zip(RESOLUTIONS) {
            for (target, increase) in increases {
                let total = rollup.increases.entry(target.clone()).or_default();
                total.add(increase);
            }
            rollup.seconds += seconds;
            // Rounding keeps timer jitter from extending a sample by a whole scrape interval.
            if rollup.seconds.round() >= length {
                rollup.finish_sample(at_ms, capacity);
            }
        }
    }

    /// Returns the samples that ended from `from_ms` to `to_ms`, inclusive, as JSON objects. Uses
    /// the finest resolution that still covers `from_ms`, or else the coarsest.
    pub(crate) fn query(&self, from_ms: u64, to_ms: u64) -> Vec<Bytes> {
        let [fine, coarse] = &self.0;
        let is_covered = fine.evicted_ms.is_none_or(|evicted| evicted <= from_ms);
        let rollup = if is_covered { fine } else { coarse };
        let samples = rollup.samples.iter();
        samples
            .filter(|(at_ms, _)| (from_ms..=to_ms).contains(at_ms))
            .map(|(_, json)| json.clone())
            .collect()
    }
}

impl Rollup {
    fn finish_sample(&mut self, at_ms: u64, capacity: usize) {
        let sample = StatsSample {
            at_ms,
            interval: summarize(&self.increases, self.seconds, &RETAINED_STAGES),
            last_minute: None,
        };
        (self.increases, self.seconds) = (Scrape::new(), 0.0);
        // Keep the samples in order if the wall clock was set back.
        self.samples.retain(|(other_ms, _)| *other_ms < at_ms);
        // Strings, numbers and maps with string keys always serialize.
        let json = serde_json::to_vec(&sample).unwrap_or_default();
        self.samples
            .push_back((at_ms, json.into_boxed_slice().into()));
        if self.samples.len() > capacity {
            self.evicted_ms = self.samples.pop_front().map(|(at_ms, _)| at_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::stats::scrape::sample::{ScrapeTarget, ScrapedMetrics};

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn query_uses_the_finest_resolution_that_covers_the_range() {
        let text = "holdfast_router_operations_total{kind=\"write\",result=\"ok\"} 90";
        let router = ScrapeTarget::Router("a".to_owned());
        let increases = Scrape::from([(router, ScrapedMetrics::parse(text))]);
        let mut rollups = Rollups::default();
        for at_ms in (30_000..=25 * HOUR_MS).step_by(30_000) {
            rollups.add(&increases, 30.0, at_ms);
        }
        for (from, to, count, seconds) in [
            (23, 24, 61, 60.0),
            (19, 25, 360, 60.0),
            (18, 20, 25, 300.0),
            (0, 99, 288, 300.0),
        ] {
            let samples = rollups.query(from * HOUR_MS, to * HOUR_MS);
            assert_eq!(samples.len(), count, "from hour {from}");
            let first: Value = serde_json::from_slice(&samples[0]).expect("valid JSON");
            assert_eq!(first["seconds"], seconds);
            assert_eq!(first["traffic"]["writes"], 3.0);
        }
        rollups.add(&increases, 60.0, 24 * HOUR_MS);
        let after_clock_step = rollups.query(24 * HOUR_MS, u64::MAX);
        assert_eq!(after_clock_step.len(), 1);
    }
}
