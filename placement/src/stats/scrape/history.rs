//! Ring buffer of recent statistics samples. Performs no I/O.

use std::collections::VecDeque;

use holdfast_api::stats::StatsSample;

use super::rollup::Rollups;

/// Maximum number of samples: 15 minutes while a console is connected.
const MAX_SAMPLES: usize = 450;

/// The most recent samples, with sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct StatsHistory {
    samples: VecDeque<StatsSample>,
    next: u64,
    /// Older statistics at lower resolutions.
    pub(crate) rollups: Rollups,
}

impl StatsHistory {
    /// Appends a sample, evicting the oldest at the limit. Only the newest sample keeps its
    /// `last_minute`.
    pub(crate) fn push(&mut self, sample: StatsSample) {
        if let Some(previous) = self.samples.back_mut() {
            previous.last_minute = None;
        }
        self.samples.push_back(sample);
        self.next += 1;
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
    }

    /// Returns the retained samples from sequence number `from` on, and the next sequence number.
    pub(crate) fn since(&self, from: u64) -> (Vec<StatsSample>, u64) {
        let new = usize::try_from(self.next.saturating_sub(from)).unwrap_or(usize::MAX);
        let old = self.samples.len().saturating_sub(new);
        (self.samples.iter().skip(old).cloned().collect(), self.next)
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
        let (all, next) = history.since(0);
        assert_eq!((all.len(), all[0].at_ms), (MAX_SAMPLES, 5));
        assert_eq!(history.since(next), (vec![], next));
        history.push(sample(u64::MAX));
        assert_eq!(history.since(next), (vec![sample(u64::MAX)], next + 1));
    }
}
