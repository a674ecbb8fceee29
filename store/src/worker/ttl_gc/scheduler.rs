//! TTL GC scheduler: picks the next range to scan among those that this store leads. Performs no
//! I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::RangeId;

/// Maximum number of times that the scan interval doubles.
const MAX_BACKOFF_EXPONENT: u32 = 4;

/// A watched range's cooldown, as a multiple of the duration of its last scan.
const WATCHED_COOLDOWN_FACTOR: u32 = 4;

/// The earliest time of each range's next scan.
///
/// A scan reads the whole range, and records that were about to expire may be renewed indefinitely,
/// as leases are. The interval therefore backs off exponentially while scans delete nothing.
/// Watched ranges do not back off, because a client waiting for a lease to end must be notified
/// promptly. Their cooldown only keeps them from being scanned continuously.
#[derive(Debug)]
pub(super) struct TtlGcScheduler {
    interval: Duration,
    schedules: BTreeMap<RangeId, ScanSchedule>,
    /// The last range picked was watched. Watched and unwatched ranges alternate, so that neither
    /// kind starves.
    last_was_watched: bool,
}

/// A range that this store leads.
#[derive(Clone, Copy, Debug)]
pub(super) struct GcCandidate {
    pub(super) range: RangeId,
    /// Earliest time at which one of its records can be deleted, in milliseconds since the Unix
    /// epoch.
    pub(super) due_ms: u64,
    /// The range has watchers.
    pub(super) is_watched: bool,
}

#[derive(Clone, Copy, Debug)]
struct ScanSchedule {
    /// Earliest time of the next scan.
    ready_at: Instant,
    /// Earliest time of the next scan while the range is watched.
    ready_at_if_watched: Instant,
    /// Number of consecutive scans that deleted nothing, capped at [`MAX_BACKOFF_EXPONENT`].
    empty_scans: u32,
}

impl TtlGcScheduler {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            schedules: BTreeMap::new(),
            last_was_watched: false,
        }
    }

    /// Updates the set of ranges that this store leads. Among those with something to delete at
    /// `wall_ms` and past their cooldown, returns the one that has waited longest. A new leader has
    /// other work first, so its range waits one interval unless it is watched.
    pub(super) fn next(
        &mut self,
        candidates: &[GcCandidate],
        now: Instant,
        wall_ms: u64,
    ) -> Option<RangeId> {
        let previous = std::mem::take(&mut self.schedules);
        let initial = ScanSchedule {
            ready_at: now + self.interval,
            ready_at_if_watched: now,
            empty_scans: 0,
        };
        let schedule = |range: RangeId| previous.get(&range).copied().unwrap_or(initial);
        self.schedules = candidates
            .iter()
            .map(|candidates| (candidates.range, schedule(candidates.range)))
            .collect();
        let due = candidates
            .iter()
            .filter(|candidates| candidates.due_ms <= wall_ms);
        let ready_at = due.filter_map(|candidates| {
            let schedule = self.schedules.get(&candidates.range)?;
            let ready_at = if candidates.is_watched {
                schedule.ready_at_if_watched
            } else {
                schedule.ready_at
            };
            let is_same_kind = candidates.is_watched == self.last_was_watched;
            (ready_at <= now).then_some((
                is_same_kind,
                ready_at,
                candidates.range,
                candidates.is_watched,
            ))
        });
        let (_, _, range, is_watched) = ready_at.min()?;
        self.last_was_watched = is_watched;
        Some(range)
    }

    /// Records a scan that ran from `started` to `now`. `removed` is the number of records deleted,
    /// or `None` if the scan ended early.
    pub(super) fn record_scan(
        &mut self,
        range: RangeId,
        started: Instant,
        now: Instant,
        removed: Option<usize>,
    ) {
        let previous = self
            .schedules
            .get(&range)
            .map_or(0, |schedule| schedule.empty_scans);
        let empty_scans = if removed == Some(0) {
            (previous + 1).min(MAX_BACKOFF_EXPONENT)
        } else {
            0
        };
        let cooldown = (now - started).saturating_mul(WATCHED_COOLDOWN_FACTOR);
        let schedule = ScanSchedule {
            ready_at: now + self.interval.saturating_mul(1 << empty_scans),
            ready_at_if_watched: now + cooldown.min(self.interval),
            empty_scans,
        };
        self.schedules.insert(range, schedule);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;
    use crate::fsm::expiry::{NEVER, UNKNOWN};

    const INTERVAL: Duration = Duration::from_secs(600);

    fn after(started: Instant, seconds: u64) -> Instant {
        started + Duration::from_secs(seconds)
    }

    fn unwatched(range: u64, due_ms: u64) -> GcCandidate {
        GcCandidate {
            range: RangeId(range),
            due_ms,
            is_watched: false,
        }
    }

    fn watched(range: u64, due_ms: u64) -> GcCandidate {
        GcCandidate {
            is_watched: true,
            ..unwatched(range, due_ms)
        }
    }

    #[test]
    fn range_is_scanned_when_due_and_past_its_cooldown() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        let candidates = [unwatched(1, 5_000)];
        assert_eq!(
            scheduler.next(&candidates, started, 9_000),
            None,
            "new leader"
        );
        assert_eq!(
            scheduler.next(&candidates, after(started, 600), 4_999),
            None,
            "not expired"
        );
        assert_eq!(
            scheduler.next(&candidates, after(started, 600), 5_000),
            Some(RangeId(1))
        );
        scheduler.record_scan(
            RangeId(1),
            after(started, 600),
            after(started, 610),
            Some(7),
        );
        assert_eq!(
            scheduler.next(&candidates, after(started, 1_209), 9_000),
            None,
            "too soon"
        );
        assert_eq!(
            scheduler.next(&candidates, after(started, 1_210), 9_000),
            Some(RangeId(1))
        );
    }

    #[test]
    fn unknown_expiry_is_scanned_but_no_expiry_is_not() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        let candidates = [unwatched(1, NEVER), unwatched(2, UNKNOWN)];
        scheduler.next(&candidates, started, 9_000);
        assert_eq!(
            scheduler.next(&candidates, after(started, 600), 9_000),
            Some(RangeId(2))
        );
        let no_expiry = [watched(1, NEVER), unwatched(2, NEVER)];
        assert_eq!(
            scheduler.next(&no_expiry, after(started, 100_000), u64::MAX - 1),
            None
        );
    }

    #[test]
    fn empty_scans_back_off_exponentially() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        let candidates = [unwatched(1, 5_000)];
        scheduler.next(&candidates, started, 9_000);
        let mut now = started + INTERVAL;
        for periods in [2, 4, 8, 16, 16] {
            scheduler.record_scan(RangeId(1), now, now, Some(0));
            let ready_at = now + INTERVAL * periods;
            let before = now + INTERVAL * (periods - 1);
            assert_eq!(
                scheduler.next(&candidates, before, 9_000),
                None,
                "{periods}"
            );
            assert_eq!(
                scheduler.next(&candidates, ready_at, 9_000),
                Some(RangeId(1)),
                "{periods}"
            );
            now = ready_at;
        }
        for removed in [Some(1), None] {
            scheduler.record_scan(RangeId(1), now, now, removed);
            now += INTERVAL;
            assert_eq!(
                scheduler.next(&candidates, now, 9_000),
                Some(RangeId(1)),
                "{removed:?}"
            );
        }
    }

    #[test]
    fn watched_range_does_not_back_off() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        let candidates = [watched(1, 5_000)];
        assert_eq!(
            scheduler.next(&candidates, started, 4_999),
            None,
            "not expired"
        );
        let mut now = started;
        for (elapsed, cooldown) in [(1, 4), (1, 4), (10, 40), (400, 600)] {
            assert_eq!(
                scheduler.next(&candidates, now, 5_000),
                Some(RangeId(1)),
                "{elapsed} s"
            );
            let ended = after(now, elapsed);
            scheduler.record_scan(RangeId(1), now, ended, Some(0));
            now = after(ended, cooldown - 1);
            assert_eq!(scheduler.next(&candidates, now, 5_000), None, "{elapsed} s");
            now = after(ended, cooldown);
        }
        assert_eq!(scheduler.next(&candidates, now, 5_000), Some(RangeId(1)));
        let no_watchers = [unwatched(1, 5_000)];
        assert_eq!(
            scheduler.next(&no_watchers, now, 5_000),
            None,
            "no watchers"
        );
    }

    #[test]
    fn watched_and_unwatched_ranges_alternate() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        let candidates = [
            unwatched(1, 1),
            unwatched(2, 1),
            watched(3, 1),
            watched(4, 1),
        ];
        scheduler.next(&candidates, started, 0);
        let late = after(started, 10_000);
        for range in [3, 1, 4, 2, 3].map(RangeId) {
            assert_eq!(scheduler.next(&candidates, late, 9), Some(range));
            scheduler.record_scan(range, late, late, Some(7));
        }
    }

    #[test]
    fn longest_waiting_range_is_scanned_first() {
        let (mut scheduler, started) = (TtlGcScheduler::new(INTERVAL), clock::now());
        scheduler.next(&[unwatched(5, 1)], started, 9);
        let candidates = [unwatched(3, 1), unwatched(5, 1)];
        scheduler.next(&candidates, after(started, 1), 9);
        let late = after(started, 10_000);
        assert_eq!(scheduler.next(&candidates, late, 9), Some(RangeId(5)));
        scheduler.record_scan(RangeId(5), late, late, Some(7));
        assert_eq!(scheduler.next(&candidates, late, 9), Some(RangeId(3)));
        assert_eq!(
            scheduler.next(&candidates[1..], late, 9),
            None,
            "range 3 has another leader"
        );
        assert_eq!(
            scheduler.next(&candidates, late, 9),
            None,
            "range 3 is scheduled from scratch"
        );
    }
}
