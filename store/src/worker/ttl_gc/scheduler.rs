//! Which of the ranges that are led here is passed over next, and when. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::RangeId;

/// How often the time between two passes doubles at most.
const MAX_DOUBLINGS: u32 = 4;

/// A range that is watched is left alone for so many times as long as the last pass over it took.
const RESTS: u32 = 4;

/// From when on each range may be passed over.
///
/// A range is read in full for each pass, and what was to expire may have been renewed meanwhile, again and again, as leases are. So the
/// more passes in a row have removed nothing, the longer a range is left alone. Not while it is watched: whoever waits for a lease to end
/// is to hear of it soon, so such a range rests just long enough not to take all the time.
#[derive(Debug)]
pub(super) struct Calendar {
    every: Duration,
    turns: BTreeMap<RangeId, Turn>,
    /// Whether the last one chosen was watched. Those that are and those that are not take turns, or one kind could wait for ever.
    was_watched: bool,
}

/// A range that is led here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Led {
    pub(super) range: RangeId,
    /// When the first of its records may be removed, milliseconds since the Unix epoch.
    pub(super) due_ms: u64,
    /// Whether somebody watches it.
    pub(super) is_watched: bool,
}

#[derive(Clone, Copy, Debug)]
struct Turn {
    /// From when on.
    free: Instant,
    /// From when on while it is watched.
    free_if_watched: Instant,
    /// Passes in a row that removed nothing, as far as they count.
    vain: u32,
}

impl Calendar {
    pub(super) fn new(every: Duration) -> Self {
        Self {
            every,
            turns: BTreeMap::new(),
            was_watched: false,
        }
    }

    /// Takes note of the ranges that are led here. Of those where something may be removed at `wall_ms`, the one that has been left alone
    /// longest, if that is long enough. A range that came to be led here just now has other things to do first, unless somebody waits.
    pub(super) fn next(&mut self, led: &[Led], now: Instant, wall_ms: u64) -> Option<RangeId> {
        let before = std::mem::take(&mut self.turns);
        let first = Turn {
            free: now + self.every,
            free_if_watched: now,
            vain: 0,
        };
        let turn = |range: RangeId| before.get(&range).copied().unwrap_or(first);
        self.turns = led.iter().map(|led| (led.range, turn(led.range))).collect();
        let due = led.iter().filter(|led| led.due_ms <= wall_ms);
        let free = due.filter_map(|led| {
            let turn = self.turns.get(&led.range)?;
            let free = if led.is_watched {
                turn.free_if_watched
            } else {
                turn.free
            };
            let is_same_kind = led.is_watched == self.was_watched;
            (free <= now).then_some((is_same_kind, free, led.range, led.is_watched))
        });
        let (_, _, range, is_watched) = free.min()?;
        self.was_watched = is_watched;
        Some(range)
    }

    /// A range was passed over since `begun`, and so many records removed; none if the pass ended early.
    pub(super) fn passed(&mut self, range: RangeId, begun: Instant, now: Instant, removed: Option<usize>) {
        let before = self.turns.get(&range).map_or(0, |turn| turn.vain);
        let vain = if removed == Some(0) {
            (before + 1).min(MAX_DOUBLINGS)
        } else {
            0
        };
        let rest = (now - begun).saturating_mul(RESTS);
        let turn = Turn {
            free: now + self.every.saturating_mul(1 << vain),
            free_if_watched: now + rest.min(self.every),
            vain,
        };
        self.turns.insert(range, turn);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::super::earliest::{NEVER, UNKNOWN};
    use super::*;

    const EVERY: Duration = Duration::from_secs(600);

    fn after(begun: Instant, seconds: u64) -> Instant {
        begun + Duration::from_secs(seconds)
    }

    fn unwatched(range: u64, due_ms: u64) -> Led {
        Led {
            range: RangeId(range),
            due_ms,
            is_watched: false,
        }
    }

    fn watched(range: u64, due_ms: u64) -> Led {
        Led {
            is_watched: true,
            ..unwatched(range, due_ms)
        }
    }

    #[test]
    fn a_range_is_passed_over_when_something_has_expired_and_not_too_often() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        let led = [unwatched(1, 5_000)];
        assert_eq!(calendar.next(&led, begun, 9_000), None, "led since just now");
        assert_eq!(calendar.next(&led, after(begun, 600), 4_999), None, "not expired");
        assert_eq!(calendar.next(&led, after(begun, 600), 5_000), Some(RangeId(1)));
        calendar.passed(RangeId(1), after(begun, 600), after(begun, 610), Some(7));
        assert_eq!(calendar.next(&led, after(begun, 1_209), 9_000), None, "too soon");
        assert_eq!(calendar.next(&led, after(begun, 1_210), 9_000), Some(RangeId(1)));
    }

    #[test]
    fn where_nothing_expires_nobody_looks_and_where_that_is_not_known_somebody_does() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        let led = [unwatched(1, NEVER), unwatched(2, UNKNOWN)];
        calendar.next(&led, begun, 9_000);
        assert_eq!(calendar.next(&led, after(begun, 600), 9_000), Some(RangeId(2)));
        let known = [watched(1, NEVER), unwatched(2, NEVER)];
        assert_eq!(calendar.next(&known, after(begun, 100_000), u64::MAX - 1), None);
    }

    #[test]
    fn the_more_passes_were_in_vain_the_longer_a_range_is_left_alone() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        let led = [unwatched(1, 5_000)];
        calendar.next(&led, begun, 9_000);
        let mut now = begun + EVERY;
        for periods in [2, 4, 8, 16, 16] {
            calendar.passed(RangeId(1), now, now, Some(0));
            let free = now + EVERY * periods;
            let before = now + EVERY * (periods - 1);
            assert_eq!(calendar.next(&led, before, 9_000), None, "{periods}");
            assert_eq!(calendar.next(&led, free, 9_000), Some(RangeId(1)), "{periods}");
            now = free;
        }
        for removed in [Some(1), None] {
            calendar.passed(RangeId(1), now, now, removed);
            now += EVERY;
            assert_eq!(calendar.next(&led, now, 9_000), Some(RangeId(1)), "{removed:?}");
        }
    }

    #[test]
    fn while_somebody_watches_a_range_is_not_left_alone_for_long_however_many_passes_were_in_vain() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        let led = [watched(1, 5_000)];
        assert_eq!(calendar.next(&led, begun, 4_999), None, "not expired");
        let mut now = begun;
        for (took, rest) in [(1, 4), (1, 4), (10, 40), (400, 600)] {
            assert_eq!(calendar.next(&led, now, 5_000), Some(RangeId(1)), "{took} s");
            let ended = after(now, took);
            calendar.passed(RangeId(1), now, ended, Some(0));
            now = after(ended, rest - 1);
            assert_eq!(calendar.next(&led, now, 5_000), None, "{took} s");
            now = after(ended, rest);
        }
        assert_eq!(calendar.next(&led, now, 5_000), Some(RangeId(1)));
        let left = [unwatched(1, 5_000)];
        assert_eq!(calendar.next(&left, now, 5_000), None, "nobody waits");
    }

    #[test]
    fn ranges_that_are_watched_and_others_take_turns() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        let led = [unwatched(1, 1), unwatched(2, 1), watched(3, 1), watched(4, 1)];
        calendar.next(&led, begun, 0);
        let late = after(begun, 10_000);
        for range in [3, 1, 4, 2, 3].map(RangeId) {
            assert_eq!(calendar.next(&led, late, 9), Some(range));
            calendar.passed(range, late, late, Some(7));
        }
    }

    #[test]
    fn the_one_that_was_left_alone_longest_comes_first() {
        let (mut calendar, begun) = (Calendar::new(EVERY), clock::now());
        calendar.next(&[unwatched(5, 1)], begun, 9);
        let led = [unwatched(3, 1), unwatched(5, 1)];
        calendar.next(&led, after(begun, 1), 9);
        let late = after(begun, 10_000);
        assert_eq!(calendar.next(&led, late, 9), Some(RangeId(5)));
        calendar.passed(RangeId(5), late, late, Some(7));
        assert_eq!(calendar.next(&led, late, 9), Some(RangeId(3)));
        assert_eq!(calendar.next(&led[1..], late, 9), None, "3 is led elsewhere");
        assert_eq!(calendar.next(&led, late, 9), None, "and begins anew");
    }
}
