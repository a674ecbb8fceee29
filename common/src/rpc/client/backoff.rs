//! Reconnect backoff. Performs no I/O.

use std::time::Duration;

use crate::env::clock::Instant;

/// Capped exponential backoff between connection attempts.
#[derive(Debug, Default)]
pub(super) struct ReconnectBackoff {
    failures: u32,
    retry_at: Option<Instant>,
}

impl ReconnectBackoff {
    /// Returns true if the next attempt may start.
    pub(super) fn has_elapsed(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|retry_at| now >= retry_at)
    }

    /// Returns the delay after the next failure, before jitter.
    pub(super) fn next_delay(&self, min: Duration, max: Duration) -> Duration {
        min.saturating_mul(1 << self.failures.min(16)).min(max)
    }

    /// Records a failed attempt and blocks further attempts until `retry_at`.
    pub(super) fn record_failure(&mut self, retry_at: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(retry_at);
    }

    /// Resets the backoff after a successful connection.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock;

    #[test]
    fn delay_doubles_up_to_the_cap_and_resets() {
        let ms = Duration::from_millis;
        let mut backoff = ReconnectBackoff::default();
        let mut delays = Vec::new();
        for _ in 0..6 {
            delays.push(backoff.next_delay(ms(25), ms(300)));
            backoff.record_failure(clock::now());
        }
        assert_eq!(delays, [ms(25), ms(50), ms(100), ms(200), ms(300), ms(300)]);
        backoff.reset();
        assert_eq!(backoff.next_delay(ms(25), ms(300)), ms(25));
    }

    #[test]
    fn no_attempt_before_the_delay_elapses() {
        let now = clock::now();
        let mut backoff = ReconnectBackoff::default();
        assert!(backoff.has_elapsed(now));
        backoff.record_failure(now + Duration::from_secs(1));
        assert!(!backoff.has_elapsed(now));
        assert!(backoff.has_elapsed(now + Duration::from_secs(1)));
    }
}
