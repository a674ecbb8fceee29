//! Ring buffer of recent statistics samples. Performs no I/O.

use std::collections::{BTreeMap, VecDeque};

use holdfast_api::stats::{StatsSample, UserUsage};

use super::certificates::CertificateExpiries;
use super::rollup::Rollups;
use super::sample::UsageLabel;

/// Maximum number of samples: 15 minutes while a console is polling.
const MAX_SAMPLES: usize = 450;

/// The most recent samples.
#[derive(Debug, Default)]
pub(crate) struct StatsHistory {
    samples: VecDeque<StatsSample>,
    /// Older statistics at lower resolutions.
    pub(crate) rollups: Rollups,
    /// The rates of the last minute, by client.
    pub(crate) users: BTreeMap<UsageLabel, UserUsage>,
    /// The expiry times in the latest scrapes.
    pub(crate) certificates: CertificateExpiries,
}

impl StatsHistory {
    /// Appends a sample, evicting the oldest at the limit. Only the newest sample keeps its
    /// `last_minute`.
    pub(crate) fn push(&mut self, sample: StatsSample) {
        if let Some(previous) = self.samples.back_mut() {
            previous.last_minute = None;
        }
        self.samples.push_back(sample);
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
    }

    /// Returns the retained samples that ended after `at_ms`.
    pub(crate) fn after(&self, at_ms: u64) -> Vec<StatsSample> {
        let newer = self.samples.iter().filter(|sample| sample.at_ms > at_ms);
        newer.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_read_incrementally() {
        let sample = |at_ms| StatsSample {
            at_ms,
            ..StatsSample::default()
        };
        let mut history = StatsHistory::default();
        for i in 0..MAX_SAMPLES + 5 {
            history.push(sample(i as u64));
        }
        let all = history.after(0);
        assert_eq!((all.len(), all[0].at_ms), (MAX_SAMPLES, 5));
        let newest_ms = all[MAX_SAMPLES - 1].at_ms;
        assert_eq!(history.after(newest_ms), []);
        history.push(sample(u64::MAX));
        assert_eq!(history.after(newest_ms), [sample(u64::MAX)]);
    }
}
