//! Token bucket rate limiter shared by all outgoing snapshots of a process.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

/// Burst size after an idle period, expressed as time at the configured rate.
const BURST: Duration = Duration::from_millis(50);

/// Computes how long to wait before sending. Performs no I/O.
#[derive(Debug)]
struct TokenBucket {
    /// Bytes per second.
    rate: f64,
    /// Bytes that may be sent now. Negative while earlier reservations are being paid off.
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    fn new(bytes_per_second: u64, now: Instant) -> Self {
        Self {
            rate: bytes_per_second.max(1) as f64,
            tokens: 0.0,
            updated_at: now,
        }
    }

    /// Reserves `bytes` and returns how long after `now` the caller must wait to send them. Later
    /// callers wait longer, so the order is FIFO.
    fn reserve(&mut self, bytes: usize, now: Instant) -> Duration {
        let refill = self.rate * now.saturating_duration_since(self.updated_at).as_secs_f64();
        self.tokens = (self.tokens + refill).min(self.rate * BURST.as_secs_f64());
        self.updated_at = now;
        let wait = Duration::from_secs_f64((-self.tokens / self.rate).max(0.0));
        self.tokens -= bytes as f64;
        wait
    }
}

/// Delays callers so that their combined rate stays within the limit.
#[derive(Debug)]
pub(super) struct RateLimiter(Mutex<TokenBucket>);

impl RateLimiter {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self(Mutex::new(TokenBucket::new(bytes_per_second, clock::now())))
    }

    /// Changes the rate for future reservations.
    pub(super) fn set_rate(&self, bytes_per_second: u64) {
        let mut bucket = self.0.lock();
        bucket.reserve(0, clock::now());
        bucket.rate = bytes_per_second.max(1) as f64;
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn acquire(&self, bytes: usize) {
        let wait = self.0.lock().reserve(bytes, clock::now());
        if !wait.is_zero() {
            clock::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_rate_stays_within_the_limit() {
        let now = clock::now();
        let mut bucket = TokenBucket::new(1000, now);
        let waits: Vec<_> = (0..4)
            .map(|_| bucket.reserve(500, now).as_millis())
            .collect();
        assert_eq!(waits, [0, 500, 1000, 1500]);
    }

    #[test]
    fn burst_after_idle_period_is_bounded() {
        let now = clock::now();
        let mut bucket = TokenBucket::new(1000, now);
        let later = now + Duration::from_secs(3600);
        assert_eq!(bucket.reserve(100, later), Duration::ZERO);
        assert_eq!(
            bucket.reserve(100, later),
            Duration::from_millis(50),
            "an idle hour allows a burst of only 50 ms"
        );
    }
}
