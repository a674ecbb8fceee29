//! Slow disk detection. Performs no I/O.
//!
//! Two followers can commit without the leader's disk, so clients don't notice a slow leader at
//! first. But its unwritten log entries accumulate, and once that buffer is full, every range that
//! it leads stalls. Leaders must therefore leave a slow disk early, but not at every brief stall.
//!
//! The measure is the *log delay*: the age of the oldest log write that is still pending. There are
//! two steps:
//!
//! 1. The disk is *marked slow* as soon as the delay reaches [`SLOW_THRESHOLD`]. The store reports
//!    that to its peers.
//! 2. Its leaders are *evicted* if the delay reaches [`EVICT_THRESHOLD`], or keeps returning to the
//!    first threshold for [`MAX_SLOW_PERIOD`].

use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// A disk is slow once a log write has been pending for this long.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// The disk stays marked slow for this multiple of the slow period, within the bounds below. A
/// brief stall clears quickly. A persistently slow disk must stay marked, because it catches up
/// whenever it receives snapshots instead of entries, without being any faster.
const COOLDOWN_FACTOR: u32 = 4;
const MIN_COOLDOWN: Duration = Duration::from_secs(1);
const MAX_COOLDOWN: Duration = Duration::from_secs(60);

/// Leaders are evicted while a log write has been pending for this long.
const EVICT_THRESHOLD: Duration = Duration::from_secs(2);
/// Minimum time between detection and the first eviction. The disks of other stores may be just as
/// slow, and they need time to report that before leaders are moved to them.
const EVICT_DELAY: Duration = Duration::from_secs(1);
/// Leaders also leave a disk that keeps reaching [`SLOW_THRESHOLD`] for this long.
const MAX_SLOW_PERIOD: Duration = Duration::from_secs(5);

/// Tracks across ticks whether the local disk is slow.
#[derive(Debug, Default)]
pub(super) struct SlowDiskDetector(Option<SlowPeriod>);

/// A period during which the disk is marked slow.
#[derive(Debug)]
struct SlowPeriod {
    started: Instant,
    /// Last time the log delay reached the threshold.
    last_slow: Instant,
}

impl SlowDiskDetector {
    /// Updates the state. `log_delay` is the age of the oldest pending log write.
    pub(super) fn record(&mut self, log_delay: Duration, now: Instant) {
        if log_delay >= SLOW_THRESHOLD {
            let started = self.0.as_ref().map_or(now, |period| period.started);
            self.0 = Some(SlowPeriod {
                started,
                last_slow: now,
            });
        }

        // End the period once the disk has been fast for the cooldown.
        self.0.take_if(|period| {
            let cooldown = COOLDOWN_FACTOR * (period.last_slow - period.started);
            now >= period.last_slow + cooldown.clamp(MIN_COOLDOWN, MAX_COOLDOWN)
        });
    }

    pub(super) fn is_slow(&self) -> bool {
        self.0.is_some()
    }

    /// Returns true if leaders should leave now.
    pub(super) fn should_evict(&self, log_delay: Duration, now: Instant) -> bool {
        self.0.as_ref().is_some_and(|period| {
            let is_stalled = log_delay >= EVICT_THRESHOLD && period.started + EVICT_DELAY <= now;
            let stays_slow = period.last_slow == now && period.started + MAX_SLOW_PERIOD <= now;
            is_stalled || stays_slow
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_is_delayed_and_the_cooldown_grows_with_the_slow_period() {
        let mut detector = SlowDiskDetector::default();
        let start = holdfast_common::env::clock::now();
        for (at_ms, delay_ms, is_slow, evicts) in [
            (0, 999, false, false),
            (100, 1_000, true, false),
            (1_100, 0, false, false),
            (2_000, 5_000, true, false),
            (3_000, 1_999, true, false),
            (4_000, 2_000, true, true),
            (11_999, 0, true, false),
            (12_000, 0, false, false),
            (13_000, 1_000, true, false),
            (18_000, 1_000, true, true),
        ] {
            let now = start + Duration::from_millis(at_ms);
            let delay = Duration::from_millis(delay_ms);
            detector.record(delay, now);
            assert_eq!(detector.is_slow(), is_slow, "{at_ms}");
            assert_eq!(detector.should_evict(delay, now), evicts, "{at_ms}");
        }
    }
}
