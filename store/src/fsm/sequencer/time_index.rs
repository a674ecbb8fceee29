//! A bounded index from time to revision, for retention and for reads at a time.
//!
//! A revision does not show when it was written, so the sequencer records *samples* of its current
//! revision. Each has the time on two clocks, because neither is enough:
//!
//! * The *wall clock* is what clients ask by. But a leader's may be wrong, and retention by it
//!   could discard all history at once.
//! * The *sequencer clock* does not jump forward, so retention uses it. But it stops while the
//!   sequencer is down, and so falls behind real time.
//!
//! A sample's *offset* is its wall clock time minus its sequencer clock time.

use holdfast_common::types::revision::Revision;
use serde::{Deserialize, Serialize};

/// Maximum number of samples. Thinning starts after about 17 minutes of writes.
pub(super) const MAX_SAMPLES: usize = 1_024;

/// Difference between two leaders' wall clocks that is not treated as an error, in milliseconds.
const MAX_SKEW_MS: i128 = 1_000;

/// A revision and the time at which it became current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The revision.
    pub revision: Revision,
    /// The time on the sequencer clock.
    pub clock_ms: u64,
    /// The time on the leader's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl Sample {
    fn clock_offset(&self) -> i128 {
        i128::from(self.wall_ms) - i128::from(self.clock_ms)
    }
}

/// Samples in ascending order of revision and of sequencer clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeIndex(Vec<Sample>);

impl TimeIndex {
    /// Returns the newest sample.
    pub(crate) fn last(&self) -> Option<&Sample> {
        self.0.last()
    }

    /// Appends a sample of a higher revision. A full index drops the sample that leaves the
    /// smallest gap relative to its age, so recent times keep their resolution.
    pub(super) fn push(&mut self, sample: Sample) {
        if self
            .last()
            .is_some_and(|last| last.revision >= sample.revision)
        {
            return;
        }
        self.0.push(sample);

        // The first and the last sample always stay. The ratio is a fixed-point number.
        if self.0.len() > MAX_SAMPLES {
            let relative_gap = |index: &usize| {
                let (before, after) = (self.0[index - 1].clock_ms, self.0[index + 1].clock_ms);
                let age = sample.clock_ms.saturating_sub(before).max(1);
                (u128::from(after.saturating_sub(before)) << 32) / u128::from(age)
            };
            if let Some(index) = (1..MAX_SAMPLES).min_by_key(relative_gap) {
                self.0.remove(index);
            }
        }
    }

    /// Drops the samples of revisions below `compact`.
    pub(super) fn truncate(&mut self, compact: Revision) {
        self.0.retain(|sample| sample.revision >= compact);
    }

    /// Returns the newest revision that became current at least `age_ms` before `now_ms` on the
    /// sequencer clock, or zero.
    pub(super) fn revision_before(&self, now_ms: u64, age_ms: u64) -> Revision {
        let is_old = |sample: &&Sample| sample.clock_ms.saturating_add(age_ms) <= now_ms;
        self.0
            .iter()
            .rfind(is_old)
            .map_or(Revision::ZERO, |sample| sample.revision)
    }

    /// Returns the newest revision that became current by `unix_ms`. `latest` describes the current
    /// revision by the present wall clock, which is assumed to be right.
    ///
    /// The offset from the sequencer clock to real time only grows, because the sequencer clock
    /// does not count downtime. A sample whose offset is below an earlier one or above the present
    /// one was therefore taken with a wrong wall clock, and the preceding offset replaces its own.
    pub(crate) fn revision_at(&self, unix_ms: u64, latest: &Sample) -> Option<Revision> {
        let present = latest.clock_offset();
        let mut offset = None;
        let mut found = None;
        for sample in self.0.iter().chain([latest]) {
            // Keep the highest plausible offset so far.
            if sample.clock_offset() <= present + MAX_SKEW_MS {
                offset = offset.max(Some(sample.clock_offset().min(present)));
            }

            // Convert the sample's time with that offset, not with its own.
            if i128::from(sample.clock_ms) + offset.unwrap_or(present) <= i128::from(unix_ms) {
                found = Some(sample.revision);
            }
        }
        found
    }
}
