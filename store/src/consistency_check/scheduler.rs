//! Scheduler for periodic consistency checks of the ranges that this store leads.
//!
//! Each range gets a random offset within the interval, so that many ranges are not checked, and
//! woken, at the same time. Overdue ranges are checked one at a time with a pause in between.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::consistency_check::CheckOutcome;
use holdfast_common::types::ids::RangeId;
use tokio_util::sync::CancellationToken;

use crate::host::Host;

/// Maximum time between polls for due ranges.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum pause between two checks.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// A failed or inconclusive check is retried after the interval divided by this.
const RETRY_DIVISOR: u32 = 24;

/// The time of each range's next check. Performs no I/O.
#[derive(Debug)]
struct CheckScheduler {
    interval: Duration,
    due: HashMap<RangeId, Instant>,
}

impl CheckScheduler {
    fn new(interval: Duration) -> Self {
        Self {
            interval,
            due: HashMap::new(),
        }
    }

    /// Updates the set of ranges that this store leads and returns the most overdue one, if any.
    /// `random` must return a value no greater than its argument.
    fn next(
        &mut self,
        leaders: &[RangeId],
        now: Instant,
        random: impl Fn(u64) -> u64,
    ) -> Option<RangeId> {
        let previous = std::mem::take(&mut self.due);
        let initial_due = || now + Duration::from_millis(random(self.interval.as_millis() as u64));
        self.due = leaders
            .iter()
            .map(|range| {
                (
                    *range,
                    previous.get(range).copied().unwrap_or_else(initial_due),
                )
            })
            .collect();
        let due = self.due.iter().filter(|(_, due)| **due <= now);
        due.min_by_key(|(range, due)| (**due, **range))
            .map(|(range, _)| *range)
    }

    /// Schedules a range's next check after an attempt.
    fn record_check(&mut self, range: RangeId, now: Instant, conclusive: bool) {
        let delay = if conclusive {
            self.interval
        } else {
            self.interval / RETRY_DIVISOR
        };
        self.due.insert(range, now + delay);
    }
}

/// Checks ranges one at a time until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let Some(interval) = host.ctx.consistency_checks.config.interval else {
        return shutdown.cancelled().await;
    };

    shutdown
        .run_until_cancelled(run_checks(&host, interval))
        .await;
}

async fn run_checks(host: &Arc<Host>, interval: Duration) {
    let mut scheduler = CheckScheduler::new(interval);
    let poll_interval = MAX_POLL_INTERVAL.min(interval / 4);
    loop {
        let leaders: Vec<RangeId> = host
            .replicas()
            .iter()
            .filter(|replica| replica.is_leader())
            .map(|replica| replica.range)
            .collect();
        let pause = match scheduler.next(&leaders, clock::now(), clock::random_below) {
            None => poll_interval,
            Some(range) => {
                let conclusive = check_range(host, range).await;
                scheduler.record_check(range, clock::now(), conclusive);
                MIN_PAUSE.min(poll_interval)
            }
        };

        clock::sleep(pause).await;
    }
}

async fn check_range(host: &Arc<Host>, range: RangeId) -> bool {
    match host.check_consistency(range).await {
        Ok(report) => {
            let is_inconclusive = report.outcome == CheckOutcome::Inconclusive;
            tracing::debug!(%range, verdict = ?report.outcome, "consistency check finished");
            !is_inconclusive
        }
        Err(error) => {
            tracing::debug!(%range, %error, "consistency check could not run");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(2_400);

    fn after(started: Instant, seconds: u64) -> Instant {
        started + Duration::from_secs(seconds)
    }

    #[test]
    fn each_range_is_checked_once_per_interval() {
        let mut scheduler = CheckScheduler::new(INTERVAL);
        let started = clock::now();
        let leaders = [RangeId(1), RangeId(2)];
        let calls = std::cell::Cell::new(0);
        let random = |max: u64| {
            calls.set(calls.get() + 1);
            max / 4 * calls.get()
        };
        assert_eq!(
            scheduler.next(&leaders, started, random),
            None,
            "first checks are spread out"
        );
        assert_eq!(scheduler.next(&leaders, after(started, 599), random), None);
        assert_eq!(
            scheduler.next(&leaders, after(started, 600), random),
            Some(RangeId(1))
        );
        scheduler.record_check(RangeId(1), after(started, 600), true);
        assert_eq!(
            scheduler.next(&leaders, after(started, 1_199), random),
            None
        );
        assert_eq!(
            scheduler.next(&leaders, after(started, 1_200), random),
            Some(RangeId(2))
        );
        scheduler.record_check(RangeId(2), after(started, 1_200), false);
        assert_eq!(
            scheduler.next(&leaders, after(started, 1_300), random),
            Some(RangeId(2)),
            "an inconclusive check is retried soon"
        );
        scheduler.record_check(RangeId(2), after(started, 1_300), true);
        assert_eq!(
            scheduler.next(&leaders, after(started, 2_999), random),
            None
        );
        assert_eq!(
            scheduler.next(&leaders, after(started, 3_000), random),
            Some(RangeId(1))
        );
    }

    #[test]
    fn most_overdue_range_is_checked_first() {
        let mut scheduler = CheckScheduler::new(INTERVAL);
        let started = clock::now();
        scheduler.next(&[RangeId(5)], started, |_| 0);
        scheduler.next(&[RangeId(5), RangeId(3)], after(started, 1), |_| 0);
        let late = after(started, 10_000);
        assert_eq!(
            scheduler.next(&[RangeId(3), RangeId(5)], late, |_| 0),
            Some(RangeId(5))
        );
        assert_eq!(
            scheduler.next(&[RangeId(3)], late, |_| 0),
            Some(RangeId(3)),
            "range 5 has another leader"
        );
        assert_eq!(
            scheduler.next(&[RangeId(5)], late, |max| max),
            None,
            "range 5 is scheduled from scratch"
        );
    }
}
