//! How much gathers for one commit of data.
//!
//! A commit keeps a processor from others, so a small one is good for the slowest requests. But whatever its size it has three notes of each range that
//! was written to: the range's row, its newest outcomes, and the removal of those before. Of a thousand ranges these would be half of a small commit.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that one commit carries at most, but for a larger single batch.
pub(super) const MAX_COMMIT_BYTES: usize = 9 << 20;

/// Pending bytes that end the gathering, at least and at most. What comes until the data thread runs is to fit the same commit.
const LEAST_BYTES: usize = 2 << 20;
const MOST_BYTES: usize = 8 << 20;

/// Between those, so many for each range of the last commit: some ten small writes.
const RANGE_BYTES: usize = 8 << 10;

/// See the module.
pub(super) struct Gathering {
    /// Ranges that the last commit had rows of.
    ranges: AtomicUsize,
    most: usize,
}

impl Gathering {
    /// Where writers wait from `bound` pending bytes on. A quarter of that is always enough.
    pub(super) fn within(bound: usize) -> Self {
        Self {
            ranges: AtomicUsize::new(0),
            most: MOST_BYTES.min(bound / 4),
        }
    }

    /// Whether so many pending bytes are to be committed now.
    pub(super) fn is_enough(&self, bytes: usize) -> bool {
        let of_ranges = RANGE_BYTES * self.ranges.load(Ordering::Relaxed);
        bytes > of_ranges.max(LEAST_BYTES).min(self.most)
    }

    /// A commit had rows of so many ranges.
    pub(super) fn committed(&self, ranges: usize) {
        self.ranges.store(ranges, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// MiB that may gather under a bound of so many, after each of these commits.
    fn gathered<const N: usize>(bound: usize, ranges: [usize; N]) -> [usize; N] {
        let gathering = Gathering::within(bound << 20);
        ranges.map(|ranges| {
            gathering.committed(ranges);
            (1..).take_while(|mib| !gathering.is_enough(mib << 20)).count()
        })
    }

    #[test]
    fn more_gathers_while_many_ranges_are_written_to() {
        assert_eq!(gathered(1_024, [1, 256, 512, 10_000, 8]), [2, 2, 4, 8, 2]);
    }

    #[test]
    fn writers_never_wait_for_what_only_gathers() {
        assert_eq!(gathered(4, [1, 10_000]), [1, 1]);
    }
}
