//! Ids of transactions: each begins later than all before it, here and wherever this router has heard of one. Pure.

use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;

/// A hybrid logical clock: see [`holdfast_common::types::revision`].
#[derive(Debug)]
pub(super) struct Clock {
    /// The process, by a random number.
    router: u64,
    last: Mutex<Revision>,
}

impl Clock {
    /// The clock of the process with this number.
    pub(super) fn new(router: u64) -> Self {
        Self {
            router,
            last: Mutex::new(Revision::ZERO),
        }
    }

    /// Names a transaction that begins now; `wall_ms` may step back.
    pub(super) fn begin(&self, wall_ms: u64) -> TxnId {
        let mut last = self.last.lock();
        *last = last.advance_to(Revision::at_millis(wall_ms));
        TxnId {
            begun: *last,
            router: self.router,
        }
    }

    /// What begins from now on is later than this.
    pub(super) fn learn(&self, floor: Revision) {
        let mut last = self.last.lock();
        *last = floor.max(*last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_grow_whatever_the_clocks_show() {
        let clock = Clock::new(7);
        let first = clock.begin(2_000);
        assert_eq!((first.begun, first.router), (Revision::at_millis(2_000), 7));
        let second = clock.begin(1_000);
        assert_eq!(
            second.begun,
            first.begun.next(),
            "the wall clock has stepped back"
        );
        let far_ahead = Revision::at_millis(9_000);
        clock.learn(far_ahead);
        clock.learn(Revision::at_millis(3_000));
        assert_eq!(clock.begin(2_000).begun, far_ahead.next());
        assert_eq!(clock.begin(10_000).begun, Revision::at_millis(10_000));
    }
}
