//! Detects pauses of this process or VM.
//!
//! Messages buffered during a pause look fresh on resume, and they carry no timestamp. So messages
//! received within one heartbeat interval after a pause don't count as evidence of the sender's
//! current state.

use std::time::Duration;

use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

/// Infers process pauses from missed ticks. Performs no I/O.
#[derive(Debug)]
pub(crate) struct PauseDetector {
    heartbeat_interval: Duration,
    state: Mutex<PauseState>,
}

#[derive(Debug)]
struct PauseState {
    last_tick: Instant,
    /// Messages received before this time may be arbitrarily old.
    fresh_from: Instant,
}

impl PauseDetector {
    /// Creates a detector that expects one tick per `heartbeat_interval`.
    pub(crate) fn new(now: Instant, heartbeat_interval: Duration) -> Self {
        let state = PauseState {
            last_tick: now,
            fresh_from: now,
        };
        Self {
            heartbeat_interval,
            state: Mutex::new(state),
        }
    }

    /// Records that the process is running.
    pub(crate) fn tick(&self, now: Instant) {
        let mut state = self.state.lock();
        let last_tick = std::mem::replace(&mut state.last_tick, now);
        if self.missed_tick(last_tick, now) {
            state.fresh_from = now + self.heartbeat_interval;
        }
    }

    /// Returns true if a message received at `at` cannot have been delayed by a detected pause.
    pub(crate) fn is_fresh(&self, at: Instant) -> bool {
        let state = self.state.lock();
        // The process may have just resumed and not ticked yet.
        at >= state.fresh_from && !self.missed_tick(state.last_tick, at)
    }

    fn missed_tick(&self, last_tick: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last_tick) > 2 * self.heartbeat_interval
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[test]
    fn messages_right_after_pause_are_not_fresh() {
        let (start, ms) = (clock::now(), Duration::from_millis);
        let detector = PauseDetector::new(start, ms(100));
        detector.tick(start + ms(110));
        assert!(detector.is_fresh(start + ms(150)));

        let resumed = start + ms(60_000);
        assert!(!detector.is_fresh(resumed), "no tick since the pause");
        detector.tick(resumed + ms(10));
        assert!(!detector.is_fresh(resumed) && !detector.is_fresh(resumed + ms(100)));
        detector.tick(resumed + ms(110));
        assert!(detector.is_fresh(resumed + ms(120)));
    }
}
