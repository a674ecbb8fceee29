//! How much a streamed scan asks a store for at once. Pure but for one atomic.
//!
//! A page is read, sent, unpacked and written in one go, and whoever wants one of those threads, or their processors, waits meanwhile. So a stream takes
//! small pages while the router has clients that wait for single keys, and large ones, which are twice as fast, while it has none.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// Bytes of rows on a large page.
pub(crate) const LARGE_BYTES: usize = 256 * 1024;
const SMALL_BYTES: usize = 64 * 1024;

/// For how long after a request its client counts as there, milliseconds.
const STAYS_MS: u64 = 10;

/// A stream of which no page has come sooner mostly waits, for the network or a disk, and leaves room as it is.
const FAR: Duration = Duration::from_millis(10);

/// Whether a router has clients that read or write keys by name.
#[derive(Debug)]
pub(crate) struct Company {
    origin: Instant,
    until_ms: AtomicU64,
}

impl Company {
    /// There is none yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            origin: now,
            until_ms: AtomicU64::new(0),
        }
    }

    /// Such a request has come.
    pub(crate) fn note(&self, now: Instant) {
        // All workers share it, so it is written once a millisecond and not for each request.
        let until_ms = self.ms(now) + STAYS_MS;
        if self.until_ms.load(Relaxed) < until_ms {
            self.until_ms.store(until_ms, Relaxed);
        }
    }

    fn is_there(&self, now: Instant) -> bool {
        self.ms(now) < self.until_ms.load(Relaxed)
    }

    fn ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.origin).as_millis() as u64
    }
}

/// The pages of one stream. The first is large, which is all of a short one.
#[derive(Debug, Default)]
pub(crate) struct Paging {
    is_near: bool,
}

impl Paging {
    /// Bytes of rows to ask for now.
    pub(crate) fn bytes(&self, company: &Company, now: Instant) -> usize {
        match self.is_near && company.is_there(now) {
            true => SMALL_BYTES,
            false => LARGE_BYTES,
        }
    }

    /// A page has come, so long after it was asked for.
    pub(crate) fn came(&mut self, after: Duration) {
        self.is_near |= after < FAR;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn pages_are_small_for_as_long_as_others_ask() {
        let now = clock::now();
        let (company, mut paging) = (Company::new(now), Paging::default());
        paging.came(MS);
        assert_eq!(paging.bytes(&company, now), LARGE_BYTES);
        company.note(now + 100 * MS);
        assert_eq!(paging.bytes(&company, now + 109 * MS), SMALL_BYTES);
        assert_eq!(paging.bytes(&company, now + 110 * MS), LARGE_BYTES);
    }

    #[test]
    fn pages_stay_large_until_one_has_come_soon() {
        let now = clock::now();
        let (company, mut paging) = (Company::new(now), Paging::default());
        company.note(now);
        assert_eq!(paging.bytes(&company, now), LARGE_BYTES);
        for (after, bytes) in [(30, LARGE_BYTES), (1, SMALL_BYTES), (30, SMALL_BYTES)] {
            paging.came(after * MS);
            assert_eq!(paging.bytes(&company, now), bytes, "after {after} ms");
        }
    }
}
