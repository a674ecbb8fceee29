//! Allocates transaction IDs. Each has a later start timestamp than all that this router has issued
//! or observed. Performs no I/O.

use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;

/// A hybrid logical clock. See [`holdfast_common::types::revision`].
#[derive(Debug)]
pub(super) struct TxnClock {
    /// Random ID of this router process.
    router: u64,
    last: Mutex<Revision>,
}

impl TxnClock {
    /// Creates the clock for the router process with the given ID.
    pub(super) fn new(router: u64) -> Self {
        Self {
            router,
            last: Mutex::new(Revision::ZERO),
        }
    }

    /// Returns the ID for a transaction that starts now. `wall_ms` may go backwards.
    pub(super) fn next_id(&self, wall_ms: u64) -> TxnId {
        let mut last = self.last.lock();
        *last = last.advance_to(Revision::at_millis(wall_ms));
        TxnId {
            started_at: *last,
            router: self.router,
        }
    }

    /// Ensures that all later IDs start after `floor`.
    pub(super) fn advance_to(&self, floor: Revision) {
        let mut last = self.last.lock();
        *last = floor.max(*last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_increase_regardless_of_wall_clock() {
        let clock = TxnClock::new(7);
        let first = clock.next_id(2_000);
        assert_eq!(
            (first.started_at, first.router),
            (Revision::at_millis(2_000), 7)
        );
        let second = clock.next_id(1_000);
        assert_eq!(
            second.started_at,
            first.started_at.next(),
            "the wall clock went backwards"
        );
        let far_ahead = Revision::at_millis(9_000);
        clock.advance_to(far_ahead);
        clock.advance_to(Revision::at_millis(3_000));
        assert_eq!(clock.next_id(2_000).started_at, far_ahead.next());
        assert_eq!(
            clock.next_id(10_000).started_at,
            Revision::at_millis(10_000)
        );
    }
}
