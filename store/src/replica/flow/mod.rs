//! Flow control: while the engine is behind, writes wait for their turn before they are proposed.
//!
//! It is done ahead of the log, where a write can still be turned away, and nothing but that write waits: behind it, reads and whole ranges would wait
//! too. So it holds for what a store leads. The [`controller`] says how much is taken; [`Flow`] deals that out in the order in which writes come
//! ([ADR 17](../../../docs/adr/0017-write-flow-control.md)).

mod controller;

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

pub(crate) use self::controller::Limit;
use self::controller::{Governor, Taken};
use crate::metrics;
use crate::storage::engine::Pressure;

/// The longest that a write waits for its turn: well within what routers give an attempt.
const LONGEST_WAIT: Duration = Duration::from_millis(500);

/// The longest that one write, however large, makes the next one wait.
const LONGEST_TURN: Duration = Duration::from_secs(1);

/// For how long turns that nobody took are kept: writes come in bunches, and a limit that is not reached should hold up none.
const SAVED: Duration = Duration::from_millis(200);

/// When a write may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// At once.
    Now,
    /// Then.
    At(Instant),
    /// Not soon enough; it took nobody's turn.
    Refused,
}

/// What a store takes of writes, and whose turn it is.
#[derive(Debug)]
pub(crate) struct Flow {
    /// Bytes that were given a turn since the last look.
    taken: AtomicU64,
    /// Whether there is a limit: all that a write has to know most of the time.
    is_limited: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    governor: Governor,
    looked: Instant,
    limit: Limit,
    /// When the turns that were given have ended.
    next: Instant,
    /// Whether a write had to wait, or was turned away, since the last look.
    held_back: bool,
}

impl Flow {
    /// Without a limit, for an engine with memtables of so many bytes.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        let now = clock::now();
        Self {
            taken: AtomicU64::new(0),
            is_limited: AtomicBool::new(false),
            state: Mutex::new(State {
                governor: Governor::new(memtable_bytes),
                looked: now,
                limit: Limit::None,
                next: now,
                held_back: false,
            }),
        }
    }

    /// Sets the limit anew. Asking the engine takes its locks, so writes go by what it said last.
    pub(crate) fn mind(&self, pressure: &Pressure, now: Instant) {
        let mut state = self.state.lock();
        let taken = Taken {
            bytes: self.taken.swap(0, Ordering::Relaxed),
            within: now.saturating_duration_since(mem::replace(&mut state.looked, now)),
            held_back: mem::take(&mut state.held_back),
        };
        let (before, limit) = (state.limit, state.governor.look(pressure, taken));
        drop(state);
        self.set(limit);
        if limit == Limit::Stopped && before != limit {
            controller::stalls(pressure).for_each(metrics::stalled);
            tracing::warn!(?pressure, "the engine is behind: writes are turned away");
        }
    }

    /// Sets a limit, until the next time that it is [minded](Self::mind).
    pub(crate) fn set(&self, limit: Limit) {
        self.state.lock().limit = limit;
        self.is_limited.store(limit != Limit::None, Ordering::Relaxed);
    }

    /// Whether nothing is taken.
    pub(crate) fn is_stopped(&self) -> bool {
        self.state.lock().limit == Limit::Stopped
    }

    /// The turn of a write of so many bytes that has just `arrived`, and that nobody listens for after its `deadline`.
    pub(crate) fn turn(&self, bytes: usize, arrived: Instant, deadline: Option<Instant>) -> Turn {
        let mut turn = Turn::Now;
        if self.is_limited.load(Ordering::Relaxed) {
            let mut state = self.state.lock();
            turn = state.turn(bytes, arrived, deadline);
            state.held_back |= turn != Turn::Now;
        }
        if turn != Turn::Refused {
            self.taken.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        turn
    }
}

impl State {
    fn turn(&mut self, bytes: usize, now: Instant, deadline: Option<Instant>) -> Turn {
        let pace = match self.limit {
            Limit::None => return Turn::Now,
            Limit::Paced(pace) => pace.max(1),
            Limit::Stopped => return Turn::Refused,
        };
        let begins = self.next.max(now.checked_sub(SAVED).unwrap_or(now));
        if begins > now + LONGEST_WAIT || deadline.is_some_and(|deadline| deadline <= begins) {
            return Turn::Refused;
        }
        self.next = begins + Duration::from_secs_f64(bytes as f64 / pace as f64).min(LONGEST_TURN);
        if begins > now { Turn::At(begins) } else { Turn::Now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// A flow of 8,000 bytes a second that nobody has used for a minute, and the time then.
    fn paced() -> (Flow, Instant) {
        let flow = Flow::new(1 << 20);
        flow.set(Limit::Paced(8_000));
        (flow, clock::now() + Duration::from_secs(60))
    }

    #[test]
    fn a_bunch_goes_at_once_then_each_in_its_turn_and_too_many_not_at_all() {
        let (flow, now) = paced();
        let turns = [(); 8].map(|()| flow.turn(1_000, now, None));
        let at = |millis| Turn::At(now + ms(millis));
        let refused = Turn::Refused;
        assert_eq!(
            turns,
            [
                Turn::Now,
                Turn::Now,
                at(50),
                at(175),
                at(300),
                at(425),
                refused,
                refused
            ]
        );
        assert_eq!(flow.turn(1_000, now + ms(100), None), at(550));
        assert_eq!(flow.taken.load(Ordering::Relaxed), 7_000);
    }

    #[test]
    fn a_write_whose_turn_would_come_too_late_takes_none() {
        let (flow, now) = paced();
        assert_eq!(flow.turn(4_000, now, None), Turn::Now);
        assert_eq!(flow.turn(1_000, now, Some(now + ms(300))), Turn::Refused);
        assert_eq!(
            flow.turn(1_000, now, Some(now + ms(301))),
            Turn::At(now + ms(300))
        );
    }

    #[test]
    fn a_large_write_is_taken_and_holds_others_up_for_a_second_at_most() {
        let (flow, now) = paced();
        assert_eq!(flow.turn(1 << 20, now, None), Turn::Now);
        assert_eq!(flow.turn(1, now, None), Turn::Refused);
        assert_eq!(flow.turn(1, now + LONGEST_TURN, None), Turn::Now);
    }

    #[test]
    fn writes_are_refused_while_the_engine_says_so() {
        let (flow, now) = paced();
        let with_runs = |l0_runs| Pressure {
            l0_runs,
            ..Pressure::default()
        };
        flow.mind(&with_runs(29), now);
        assert!(flow.is_stopped() && flow.turn(1, now, None) == Turn::Refused);
        flow.mind(&with_runs(0), now);
        assert!(!flow.is_stopped() && flow.is_limited.load(Ordering::Relaxed));
        // Nobody was held back since the look before.
        flow.mind(&with_runs(0), now);
        assert_eq!([(); 3].map(|()| flow.turn(1 << 20, now, None)), [Turn::Now; 3]);
    }
}
