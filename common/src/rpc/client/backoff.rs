//! Backoff for reconnects and for relay searches. Performs no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::env::clock::Instant;

/// Bounds of the delay before a relay search for a slow peer. A lossy link also looks slow. If it
/// then breaks, the search must still end before the shortest etcd lease (2 s) expires.
const MIN_SEARCH_DELAY: Duration = Duration::from_millis(100);
const MAX_SEARCH_DELAY: Duration = Duration::from_millis(400);

/// Time without a late response after which a peer no longer counts as slow.
const SLOW_PEER_TTL: Duration = Duration::from_secs(10);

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

/// Delays relay searches for peers that respond late, as when either side is short of CPU. Each
/// search opens several tunnels, which adds to that load. No response crosses a broken link, so a
/// broken link causes no delay.
#[derive(Debug, Default)]
pub(super) struct SearchBackoff {
    /// The delay for each address, and the time at which it expires.
    slow_peers: BTreeMap<Arc<str>, (Duration, Instant)>,
}

impl SearchBackoff {
    /// Returns the time to wait before a search for `peer`.
    pub(super) fn delay(&self, peer: &str, now: Instant) -> Duration {
        match self.slow_peers.get(peer) {
            Some(&(delay, expires)) if now < expires => delay,
            _ => Duration::ZERO,
        }
    }

    /// Records that `peer` responded during a wait of `delay`, which keeps that delay in force.
    pub(super) fn record_late_response(&mut self, peer: &Arc<str>, delay: Duration, now: Instant) {
        let entry = (delay.max(self.delay(peer, now)), now + SLOW_PEER_TTL);
        self.slow_peers.retain(|_, (_, expires)| now < *expires);
        self.slow_peers.insert(peer.clone(), entry);
    }

    /// Records that `peer` responded during a search that began after `delay`. Connections that
    /// stalled together double the delay only once.
    pub(super) fn record_needless_search(
        &mut self,
        peer: &Arc<str>,
        delay: Duration,
        now: Instant,
    ) {
        let longer = (2 * delay).clamp(MIN_SEARCH_DELAY, MAX_SEARCH_DELAY);
        self.record_late_response(peer, longer, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock;

    #[test]
    fn search_delay_grows_and_lasts_while_the_peer_is_slow() {
        let (mut backoff, peer, now) = (SearchBackoff::default(), "slow".into(), clock::now());
        for expected in [0, 100, 200, 400, 400] {
            let delay = backoff.delay("slow", now);
            assert_eq!(delay.as_millis(), expected);
            for _connection in 0..3 {
                backoff.record_needless_search(&peer, delay, now);
            }
        }
        assert_eq!(backoff.delay("other", now), Duration::ZERO);

        let later = now + SLOW_PEER_TTL / 2;
        backoff.record_late_response(&peer, MIN_SEARCH_DELAY, later);
        assert_eq!(backoff.delay("slow", now + SLOW_PEER_TTL), MAX_SEARCH_DELAY);
        assert_eq!(backoff.delay("slow", later + SLOW_PEER_TTL), Duration::ZERO);
    }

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
