//! Limits the share of a thread that a repeated scan of all ranges or replicas can take.
//!
//! Such a scan does not yield, and its cost grows with the number of ranges. At a fixed interval,
//! a few scans of thousands of ranges can fill a thread. Messages then wait for so long that no
//! election ends, no range hibernates, and the scans stay expensive.
//!
//! So each scan is followed by a pause that is a multiple of its duration. For example, a scan of
//! 50 ms is followed by a pause of 400 ms. With few ranges, the pause normally ends before the next
//! scan is due.

use std::time::Duration;

use super::clock::{self, Instant};

/// Pause after a scan, as a multiple of its duration. A scan thus takes at most a ninth of a
/// thread, unless it is so slow that [`MAX_PAUSE`] applies.
const PAUSE_FACTOR: u32 = 8;

/// Longest pause. The duration of a scan includes any time for which the process was stopped.
pub const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Tracks the pause after one repeated scan.
#[derive(Debug, Default)]
pub struct Pacer {
    paused_until: Option<Instant>,
}

impl Pacer {
    /// Runs `scan` and starts the next pause. Returns `None` without running it during a pause.
    pub fn try_run<T>(&mut self, scan: impl FnOnce() -> T) -> Option<T> {
        let started = clock::now();
        if !self.remaining_pause().is_zero() {
            return None;
        }
        let result = scan();
        self.record_scan(started);
        Some(result)
    }

    /// Starts the pause after a scan that began at `started` and has just ended.
    pub fn record_scan(&mut self, started: Instant) {
        let now = clock::now();
        let duration = now.saturating_duration_since(started);
        self.paused_until = Some(now + (duration * PAUSE_FACTOR).min(MAX_PAUSE));
    }

    /// Returns the time until the next scan may start, which is at most [`MAX_PAUSE`].
    pub fn remaining_pause(&self) -> Duration {
        self.paused_until.map_or(Duration::ZERO, |until| {
            until.saturating_duration_since(clock::now())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scan_is_skipped_for_a_bounded_multiple_of_its_duration() {
        let ms = Duration::from_millis;
        let mut pacer = Pacer::default();
        for (duration, pause) in [(ms(50), ms(400)), (ms(30_000), MAX_PAUSE)] {
            assert_eq!(pacer.try_run(|| "scanned"), Some("scanned"));
            let started = clock::now();
            tokio::time::advance(duration).await;
            pacer.record_scan(started);
            assert_eq!(pacer.remaining_pause(), pause);

            tokio::time::advance(pause - ms(1)).await;
            assert_eq!(pacer.try_run(|| "scanned"), None);
            tokio::time::advance(ms(1)).await;
        }
    }
}
