//! The number of a range's keys that have a TTL or a lease.
//!
//! Installing a snapshot sorts the index rows of these keys in memory, so a range must split before
//! it has too many. The number is not replicated. It is lost at a restart, a snapshot, a split or a
//! merge, and the scan that restores it can be hours away on a large store. A range could grow
//! without limit meanwhile. So until the scan, the growth since that event serves as a lower bound.

/// A count of index rows that is exact after a scan, and a lower bound before.
#[derive(Debug, Default)]
pub(crate) struct IndexedKeyCount {
    /// The version of the range's bounds that `base` belongs to.
    bounds: u64,
    /// The net number of index rows that entries have added since the process started.
    added: i64,
    /// The count less `added`.
    base: i64,
    is_scanned: bool,
}

impl IndexedKeyCount {
    /// Returns the count for these `bounds`, or a lower bound of it.
    pub(crate) fn get(&self, bounds: u64) -> u64 {
        if bounds != self.bounds {
            return 0;
        }
        u64::try_from(self.base + self.added).unwrap_or(0)
    }

    /// Returns true if the range has been scanned with these `bounds`.
    pub(crate) fn is_scanned(&self, bounds: u64) -> bool {
        self.is_scanned && bounds == self.bounds
    }

    /// Records an entry that has added `change` index rows, or removed some if it is negative.
    pub(crate) fn add(&mut self, bounds: u64, change: i64) {
        if bounds != self.bounds {
            self.reset();
            self.bounds = bounds;
        }
        self.added += change;

        // The removal of keys that were never counted must not hide later growth.
        self.base = self.base.max(-self.added);
    }

    /// Returns the value to pass to [`Self::finish_scan`] for a scan that starts now.
    pub(crate) fn start_scan(&self) -> i64 {
        self.added
    }

    /// Records that a scan has found `keys`, unless the bounds have changed since.
    pub(crate) fn finish_scan(&mut self, bounds: u64, keys: u64, started: i64) {
        if bounds >= self.bounds {
            self.bounds = bounds;
            self.base = keys.cast_signed() - started;
            self.is_scanned = true;
        }
    }

    /// Forgets the count, because the range's contents have been replaced.
    pub(crate) fn reset(&mut self) {
        self.base = -self.added;
        self.is_scanned = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_counts_before_the_scan() {
        let mut count = IndexedKeyCount::default();
        count.add(1, -5);
        count.add(1, 3);
        assert_eq!((count.get(1), count.is_scanned(1)), (3, false));

        // Entries that are applied during the scan are added to its result.
        let started = count.start_scan();
        count.add(1, 2);
        count.finish_scan(1, 100, started);
        assert_eq!((count.get(1), count.is_scanned(1)), (102, true));

        // A split starts the count again, and a scan from before it is ignored.
        assert_eq!(count.get(2), 0);
        count.add(2, 7);
        count.finish_scan(1, 100, started);
        assert_eq!((count.get(2), count.is_scanned(2)), (7, false));
    }
}
