//! Per-principal rate limits on this router: requests per second, bytes per second and concurrent
//! requests. Performs no I/O.
//!
//! Each rate is a token bucket with a burst of one second. Bytes and operations are known only
//! after admission, so a bucket can go negative. Until it has refilled, streams wait and requests
//! are rejected.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::access::{AccessRules, Credential, RateLimits};
use parking_lot::Mutex;

/// Minimum size into which a limited stream is divided, in bytes.
const MIN_CHUNK_BYTES: usize = 256;

/// A principal has exceeded one of its limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("credential exceeded its limit of {limit}")]
pub(crate) struct QuotaExceeded {
    /// Name of the limit.
    pub limit: &'static str,
    /// Time after which the client should retry.
    pub retry_after: Duration,
}

/// A token bucket that refills at a constant rate. A rate of zero is no limit.
#[derive(Debug)]
struct TokenBucket {
    per_second: f64,
    level: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    fn full(per_second: f64, now: Instant) -> Self {
        Self {
            per_second,
            level: per_second,
            refilled_at: now,
        }
    }

    /// Returns the level at `now`, or `None` if there is no limit.
    fn refill(&mut self, now: Instant) -> Option<f64> {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        self.level = (self.level + elapsed.as_secs_f64() * self.per_second).min(self.per_second);
        self.refilled_at = now;
        (self.per_second > 0.0).then_some(self.level)
    }

    fn take_request(&mut self, now: Instant) -> Result<(), QuotaExceeded> {
        if self.refill(now).is_some_and(|level| level < 1.0) {
            return Err(self.exceeded("requests per second"));
        }
        self.level -= 1.0;
        Ok(())
    }

    /// Returns `None` if there is no need to wait.
    fn time_until_half_full(&mut self, now: Instant) -> Option<Duration> {
        let seconds = 0.5 - self.refill(now)? / self.per_second;
        (seconds > 0.0).then(|| Duration::from_secs_f64(seconds.clamp(0.001, 1.0)))
    }

    /// Returns the error for `limit`, with the time until the bucket holds a token.
    fn exceeded(&self, limit: &'static str) -> QuotaExceeded {
        let seconds = (1.0 - self.level) / self.per_second;
        let retry_after = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::from_secs(60));
        QuotaExceeded { limit, retry_after }
    }
}

#[derive(Debug)]
struct QuotaUsage {
    limits: RateLimits,
    requests: TokenBucket,
    bytes: TokenBucket,
    /// Separate, so that the debt of a large request does not make leases expire.
    keep_alives: TokenBucket,
    in_flight: u32,
}

impl QuotaUsage {
    fn new(limits: RateLimits, now: Instant) -> Self {
        Self {
            limits,
            requests: TokenBucket::full(limits.requests_per_second.into(), now),
            bytes: TokenBucket::full(limits.bytes_per_second as f64, now),
            keep_alives: TokenBucket::full(limits.requests_per_second.into(), now),
            in_flight: 0,
        }
    }

    fn begin(&mut self, now: Instant) -> Result<(), QuotaExceeded> {
        let max_concurrent = self.limits.concurrent_requests;
        if max_concurrent > 0 && self.in_flight >= max_concurrent {
            return Err(QuotaExceeded {
                limit: "concurrent requests",
                retry_after: Duration::from_secs(1),
            });
        }
        self.charge_request(now)?;
        self.in_flight += 1;
        Ok(())
    }

    fn charge_request(&mut self, now: Instant) -> Result<(), QuotaExceeded> {
        if self.bytes.refill(now).is_some_and(|level| level <= 0.0) {
            return Err(self.bytes.exceeded("bytes per second"));
        }
        self.requests.take_request(now)
    }
}

/// Quota usage by credential ID. Only credentials with limits have an entry.
#[derive(Debug, Default)]
pub(crate) struct Quotas(Mutex<HashMap<u64, Arc<Mutex<QuotaUsage>>>>);

impl Quotas {
    /// Charges a new request to `credential`. Returns `None` if the credential has no limits.
    ///
    /// # Errors
    /// One of its limits is exceeded.
    pub(crate) fn begin(
        &self,
        credential: &Credential,
        now: Instant,
    ) -> Result<Option<QuotaGuard>, QuotaExceeded> {
        if credential.limits == RateLimits::default() {
            return Ok(None);
        }
        let usage = {
            let mut by_credential = self.0.lock();
            let new_usage = || Arc::new(Mutex::new(QuotaUsage::new(credential.limits, now)));
            by_credential
                .entry(credential.id)
                .or_insert_with(new_usage)
                .clone()
        };
        usage.lock().begin(now)?;
        Ok(Some(QuotaGuard(usage)))
    }

    /// Drops the entries of credentials that are no longer in `rules`.
    pub(crate) fn retain_credentials(&self, rules: &AccessRules) {
        let exists = |id: &u64| {
            rules
                .credentials
                .iter()
                .any(|credential| credential.id == *id)
        };
        self.0.lock().retain(|id, _| exists(id));
    }
}

/// An in-flight request of a principal with limits. Releases its concurrency slot on drop.
#[derive(Debug)]
pub(crate) struct QuotaGuard(Arc<Mutex<QuotaUsage>>);

impl QuotaGuard {
    /// Charges a further request that shares this concurrency slot.
    ///
    /// # Errors
    /// The request or byte rate is exceeded.
    pub(crate) fn charge_request(&self) -> Result<(), QuotaExceeded> {
        self.0.lock().charge_request(clock::now())
    }

    /// Like [`Self::charge_request`], for a message of a keep-alive stream.
    pub(crate) fn charge_keep_alive(&self) -> Result<(), QuotaExceeded> {
        self.0.lock().keep_alives.take_request(clock::now())
    }

    /// Counts each of the request's `operations` as a request. Admission has counted the first.
    pub(crate) fn charge_operations(&self, operations: usize) {
        self.0.lock().requests.level -= operations.saturating_sub(1) as f64;
    }

    /// Returns the most bytes that a stream should send at once, to keep its pauses short.
    pub(crate) fn max_chunk_bytes(&self) -> usize {
        match self.0.lock().limits.bytes_per_second {
            0 => usize::MAX,
            rate => (rate as usize / 4).max(MIN_CHUNK_BYTES),
        }
    }

    /// Waits until a stream may send more. It leaves half of the bucket for other requests.
    pub(crate) async fn wait_for_bytes(&self) {
        loop {
            let Some(delay) = self.0.lock().bytes.time_until_half_full(clock::now()) else {
                return;
            };
            clock::sleep(delay).await;
        }
    }

    /// Charges bytes received or sent.
    pub(crate) fn charge_bytes(&self, bytes: usize) {
        let mut usage = self.0.lock();
        usage.bytes.refill(clock::now());
        usage.bytes.level -= bytes as f64;
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        let mut usage = self.0.lock();
        usage.in_flight = usage.in_flight.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_with(limits: RateLimits) -> QuotaUsage {
        QuotaUsage::new(limits, clock::now())
    }

    #[tokio::test(start_paused = true)]
    async fn request_bucket_refills_up_to_one_second_of_burst() {
        let mut usage = usage_with(RateLimits {
            requests_per_second: 2,
            ..RateLimits::default()
        });
        let start = clock::now();
        assert!(usage.begin(start).is_ok() && usage.begin(start).is_ok());
        let rejected = usage.begin(start).expect_err("the bucket is empty");
        assert_eq!(rejected.retry_after, Duration::from_millis(500));
        let later = start + Duration::from_secs(100);
        assert!(usage.begin(later).is_ok() && usage.begin(later).is_ok());
        assert!(usage.begin(later).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_are_charged_after_the_transfer() {
        let quotas = Quotas::default();
        let credential = Credential {
            id: 1,
            name: "c".into(),
            authenticator: holdfast_common::proto::access::Authenticator::Token([0; 32]),
            user: String::new(),
            expires_ms: None,
            created_ms: 0,
            limits: RateLimits {
                bytes_per_second: 100,
                concurrent_requests: 1,
                ..RateLimits::default()
            },
        };
        let start = clock::now();
        let quota_guard = quotas
            .begin(&credential, start)
            .expect("within the limit")
            .expect("the credential has limits");
        assert!(
            quotas.begin(&credential, start).is_err(),
            "only one concurrent request is allowed"
        );
        quota_guard.charge_bytes(1_000);
        drop(quota_guard);
        let rejected = quotas
            .begin(&credential, start)
            .expect_err("the byte bucket is negative");
        assert!(
            rejected.retry_after > Duration::from_secs(8),
            "{rejected:?}"
        );
        assert!(
            quotas
                .begin(&credential, start + Duration::from_secs(10))
                .is_ok()
        );
        quotas.retain_credentials(&AccessRules::default());
        assert!(quotas.0.lock().is_empty());
    }
}
