//! Allocates transaction IDs. Performs no I/O.
//!
//! An ID contains a start timestamp. A range aborts an abandoned transaction by raising its *abort
//! floor* to that timestamp, and from then on rejects every transaction that started at or before
//! it. If timestamps came from the wall clock, a router whose clock is behind, or was set back,
//! would have all its transactions rejected until the clock had passed the floor.
//!
//! So the wall clock provides only the initial value, and timestamps then follow the monotonic
//! clock. A router whose attempt is rejected moves its clock past the floor and tries again. Each
//! ID is later than all timestamps that this router has issued or observed.

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use parking_lot::Mutex;

/// The source of one router's transaction IDs.
#[derive(Debug)]
pub(super) struct TxnClock {
    /// Random ID of this router process.
    router: u64,
    origin: Instant,
    state: Mutex<ClockState>,
}

#[derive(Debug)]
struct ClockState {
    /// The timestamp that corresponds to the origin.
    origin_us: u64,
    /// The latest timestamp issued or observed.
    last_us: u64,
}

impl TxnClock {
    /// Creates the clock for the router process with the given ID.
    pub(super) fn new(router: u64, wall_ms: u64, now: Instant) -> Self {
        let state = ClockState {
            origin_us: wall_ms.saturating_mul(1_000),
            last_us: 0,
        };
        Self {
            router,
            origin: now,
            state: Mutex::new(state),
        }
    }

    /// Returns the ID for a transaction that starts at `now`.
    pub(super) fn next_id(&self, now: Instant) -> TxnId {
        let mut state = self.state.lock();
        let now_us = state.origin_us.saturating_add(self.elapsed_us(now));
        state.last_us = now_us.max(state.last_us.saturating_add(1));
        TxnId {
            started_at: TxnTimestamp(state.last_us),
            router: self.router,
        }
    }

    /// Ensures that all later IDs start after `floor`.
    pub(super) fn advance_to(&self, floor: TxnTimestamp, now: Instant) {
        // Move the origin too. Otherwise timestamps would grow only by 1 µs per transaction, and
        // would soon be below the next floor from the router whose clock is ahead.
        let origin_us = floor.0.saturating_sub(self.elapsed_us(now));
        let mut state = self.state.lock();
        state.origin_us = state.origin_us.max(origin_us);
        state.last_us = state.last_us.max(floor.0);
    }

    fn elapsed_us(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ids_increase_and_keep_their_rate_after_a_floor_far_ahead() {
        let origin = holdfast_common::env::clock::now();
        let at = |us| origin + Duration::from_micros(us);
        let clock = TxnClock::new(7, 2, origin);
        let next = |us| clock.next_id(at(us)).started_at.0;
        assert_eq!([0, 0, 50, 40].map(next), [2_000, 2_001, 2_050, 2_051]);
        clock.advance_to(TxnTimestamp(9_000), at(100));
        clock.advance_to(TxnTimestamp(3_000), at(100));
        assert_eq!([100, 600].map(next), [9_001, 9_500]);
    }
}
