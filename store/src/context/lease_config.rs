//! Duration and safety margin of the [leader lease](crate::replica::read::lease).

use std::time::Duration;

use crate::hibernation::state::suspend;

/// Smallest safety margin of a lease.
const MIN_MARGIN: Duration = Duration::from_millis(20);

// The process does not notice a suspend of the machine that is shorter than the tolerance. If such
// a suspend exceeded the margin, a leader could serve a stale read after its followers have elected
// another.
const _: () = assert!(MIN_MARGIN.as_micros() > suspend::TOLERANCE_US as u128);

/// Lease duration and safety margin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseConfig {
    /// Time for which a follower rejects votes: openraft's leader lease, which is the maximum
    /// election timeout.
    pub duration: Duration,
    /// Margin subtracted for clock drift.
    pub margin: Duration,
}

impl LeaseConfig {
    /// Derives the lease from the maximum election timeout. The margin is 5%, and at least 20 ms.
    /// Crystal clocks drift by less than 0.1%.
    pub(crate) fn for_election_timeout(longest: Duration) -> Self {
        Self {
            duration: longest,
            margin: (longest / 20).max(MIN_MARGIN),
        }
    }

    /// Caps the duration at `shortest`, the shortest lease that any follower grants.
    pub(crate) fn capped_at(self, shortest: Duration) -> Self {
        Self {
            duration: self.duration.min(shortest),
            ..self
        }
    }

    /// Returns how long after process start a replica loaded from disk must neither vote nor
    /// campaign, so that any lease it granted earlier has expired.
    pub(crate) fn vote_embargo(&self) -> Duration {
        self.duration + self.margin
    }
}
