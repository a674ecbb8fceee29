//! Adaptive page size for streamed scans. Performs no I/O.
//!
//! Each page is read, sent, decoded and written without yielding, which delays other requests that
//! need the same threads or CPUs. A stream therefore uses small pages while the router serves point
//! requests, and otherwise large pages, which are twice as fast.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// Bytes of rows in a large page.
pub(crate) const LARGE_PAGE_BYTES: usize = 256 * 1024;
const SMALL_PAGE_BYTES: usize = 64 * 1024;

/// Time, in milliseconds, for which foreground load counts as active after a point request.
const ACTIVE_WINDOW_MS: u64 = 10;

/// A stream whose pages all took at least this long mostly waits for the network or a disk. It
/// already leaves CPU for other requests and keeps its large pages.
const SLOW_PAGE_LATENCY: Duration = Duration::from_millis(10);

/// Tracks whether the router has recently received point requests (single-key, batch or
/// transaction).
#[derive(Debug)]
pub(crate) struct ForegroundLoad {
    origin: Instant,
    active_until_ms: AtomicU64,
}

impl ForegroundLoad {
    /// Creates an idle tracker.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            origin: now,
            active_until_ms: AtomicU64::new(0),
        }
    }

    /// Records a point request.
    pub(crate) fn record_request(&self, now: Instant) {
        // All workers share the atomic, so write it at most once per millisecond rather than for
        // every request.
        let active_until_ms = self.elapsed_ms(now) + ACTIVE_WINDOW_MS;
        if self.active_until_ms.load(Relaxed) < active_until_ms {
            self.active_until_ms.store(active_until_ms, Relaxed);
        }
    }

    fn is_active(&self, now: Instant) -> bool {
        self.elapsed_ms(now) < self.active_until_ms.load(Relaxed)
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_millis() as u64
    }
}

/// Chooses the page sizes of one stream. The first page is large, so that a short scan needs only
/// one.
#[derive(Debug, Default)]
pub(crate) struct PageSizer {
    has_fast_page: bool,
}

impl PageSizer {
    /// Returns the number of bytes to request for the next page.
    pub(crate) fn next_page_bytes(&self, load: &ForegroundLoad, now: Instant) -> usize {
        if self.has_fast_page && load.is_active(now) {
            SMALL_PAGE_BYTES
        } else {
            LARGE_PAGE_BYTES
        }
    }

    /// Records the latency of a page.
    pub(crate) fn record_latency(&mut self, latency: Duration) {
        self.has_fast_page |= latency < SLOW_PAGE_LATENCY;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn pages_are_small_while_point_requests_arrive() {
        let now = clock::now();
        let load = ForegroundLoad::new(now);
        let mut sizer = PageSizer::default();
        sizer.record_latency(MS);
        assert_eq!(sizer.next_page_bytes(&load, now), LARGE_PAGE_BYTES);
        load.record_request(now + 100 * MS);
        assert_eq!(
            sizer.next_page_bytes(&load, now + 109 * MS),
            SMALL_PAGE_BYTES
        );
        assert_eq!(
            sizer.next_page_bytes(&load, now + 110 * MS),
            LARGE_PAGE_BYTES
        );
    }

    #[test]
    fn pages_stay_large_until_one_arrives_quickly() {
        let now = clock::now();
        let load = ForegroundLoad::new(now);
        let mut sizer = PageSizer::default();
        load.record_request(now);
        assert_eq!(sizer.next_page_bytes(&load, now), LARGE_PAGE_BYTES);
        for (latency, bytes) in [
            (30, LARGE_PAGE_BYTES),
            (1, SMALL_PAGE_BYTES),
            (30, SMALL_PAGE_BYTES),
        ] {
            sizer.record_latency(latency * MS);
            assert_eq!(
                sizer.next_page_bytes(&load, now),
                bytes,
                "after {latency} ms"
            );
        }
    }
}
