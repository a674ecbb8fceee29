//! Retry policy: [`decide`], a pure function for single requests, and [`StreamBackoff`] for
//! reconnecting streams.
//!
//! A write whose response was lost may have been applied. The client retries it with the same
//! idempotency key, so the range detects the duplicate and returns the original result. Only the
//! range has that information: any other rejection of a retry says nothing about earlier attempts.
//! Once a write may have been applied, only a response from its range is definitive. Otherwise its
//! outcome is unknown.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::Error;

/// Backoff after the first attempt. It doubles with each attempt, plus up to 100% jitter.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);

/// Maximum backoff, before jitter.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Minimum time left for another attempt to start. A shorter attempt would time out, and a write
/// that was not applied would be reported as unknown.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// Time reserved for the response to reach the client, if the attempt is long enough to allow it.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// Outcome of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// The router responded with this HTTP status.
    Status(u16),
    /// No connection was established, so nothing was sent.
    ConnectFailed,
    /// The connection failed or timed out after the request may have been sent.
    ResponseLost,
}

/// Action to take after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackoffDecision {
    /// Return the response to the caller.
    Return,
    /// Retry after this delay.
    Retry(Duration),
    /// Stop retrying. If a write may have been applied, its outcome is unknown. Otherwise nothing
    /// was applied.
    GiveUp,
}

/// Decides what to do after attempt number `attempts`. `retry_after` is the response's
/// `Retry-After`, `remaining` is the time until the deadline, and `maybe_applied` is true if this
/// or an earlier attempt of a write may have been applied.
pub(crate) fn decide(
    outcome: AttemptOutcome,
    attempts: u32,
    retry_after: Option<Duration>,
    remaining: Duration,
    maybe_applied: bool,
) -> BackoffDecision {
    match outcome {
        // Success and a failed condition come from the range, so they also settle earlier attempts.
        AttemptOutcome::Status(200..=299 | 412) => return BackoffDecision::Return,
        AttemptOutcome::ConnectFailed | AttemptOutcome::ResponseLost => {}
        AttemptOutcome::Status(status) if is_retryable(status) => {}
        // A full disk or quota is normally final. Here, giving up would leave the outcome unknown,
        // and a later attempt may still get the recorded one.
        AttemptOutcome::Status(507) if maybe_applied => {}
        AttemptOutcome::Status(_) if maybe_applied => return BackoffDecision::GiveUp,
        AttemptOutcome::Status(_) => return BackoffDecision::Return,
    }
    backoff(attempts, retry_after, remaining)
        .map_or(BackoffDecision::GiveUp, BackoffDecision::Retry)
}

/// Returns the delay after attempt number `attempts`, or `None` if there is no time for another.
pub(crate) fn backoff(
    attempts: u32,
    retry_after: Option<Duration>,
    remaining: Duration,
) -> Option<Duration> {
    let doubled = INITIAL_BACKOFF * (1 << attempts.saturating_sub(1).min(10));
    let delay = doubled
        .min(MAX_BACKOFF)
        .max(retry_after.unwrap_or_default());
    (delay.saturating_add(MIN_ATTEMPT_TIME) <= remaining).then_some(delay)
}

/// Returns true if the status indicates a transient error.
pub(crate) fn is_retryable(status: u16) -> bool {
    matches!(status, 408 | 429 | 502..=504)
}

/// Returns true if a write attempt with this outcome may have been applied.
pub(crate) fn may_have_applied(outcome: AttemptOutcome) -> bool {
    matches!(
        outcome,
        AttemptOutcome::ResponseLost | AttemptOutcome::Status(502 | 504)
    )
}

/// Returns true if the next attempt should use another router.
pub(crate) fn should_fail_over(outcome: AttemptOutcome) -> bool {
    matches!(
        outcome,
        AttemptOutcome::ResponseLost
            | AttemptOutcome::ConnectFailed
            | AttemptOutcome::Status(502..=504)
    )
}

/// Returns the router-side timeout, in milliseconds, for an attempt limited to `limit`. It is
/// slightly shorter, so that the router's final response still arrives in time.
pub(crate) fn timeout_ms(limit: Duration) -> u128 {
    let margin = (limit / 10).max(RESPONSE_MARGIN.min(limit / 2));
    (limit - margin).as_millis().clamp(1, 60_000)
}

/// Sleeps for `delay` plus up to 100% jitter, leaving enough time for another attempt.
pub(crate) async fn sleep_with_jitter(delay: Duration, remaining: Duration) {
    let delay = delay.mul_f64(rand::random_range(1.0..2.0));
    tokio::time::sleep(delay.min(remaining.saturating_sub(MIN_ATTEMPT_TIME))).await;
}

/// Backoff for reconnecting a stream. Gives up after `timeout` without progress.
#[derive(Debug)]
pub(crate) struct StreamBackoff {
    timeout: Duration,
    /// Number of failures since the last progress, and the time of the first one.
    failures: u32,
    failing_since: Option<Instant>,
}

impl StreamBackoff {
    /// Creates a backoff that gives up after `timeout` without progress.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            failures: 0,
            failing_since: None,
        }
    }

    /// Resets the backoff after the stream made progress.
    pub(crate) fn reset(&mut self) {
        (self.failures, self.failing_since) = (0, None);
    }

    /// Waits, with exponential backoff, before a broken stream is reconnected.
    ///
    /// # Errors
    /// Returns `error` if it is not retryable or the timeout has elapsed.
    pub(crate) async fn wait(&mut self, error: Error) -> Result<(), Error> {
        if !matches!(error, Error::Unavailable(_)) {
            return Err(error);
        }
        self.failures += 1;
        let since = self.failing_since.get_or_insert_with(Instant::now);
        let remaining = self.timeout.saturating_sub(since.elapsed());
        let delay = backoff(self.failures, None, remaining).ok_or(error)?;
        sleep_with_jitter(delay, remaining).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn only_transient_errors_are_retried() {
        for status in [200, 201, 204, 304, 400, 404, 412, 413, 422, 500, 501, 507] {
            assert_eq!(
                decide(AttemptOutcome::Status(status), 1, None, MINUTE, false),
                BackoffDecision::Return,
                "{status}"
            );
        }
        for outcome in [
            AttemptOutcome::Status(408),
            AttemptOutcome::Status(429),
            AttemptOutcome::Status(503),
            AttemptOutcome::Status(504),
            AttemptOutcome::ConnectFailed,
            AttemptOutcome::ResponseLost,
        ] {
            assert_eq!(
                decide(outcome, 1, None, MINUTE, false),
                BackoffDecision::Retry(INITIAL_BACKOFF),
                "{outcome:?}"
            );
            assert_eq!(
                decide(outcome, 60, None, MINUTE, false),
                BackoffDecision::Retry(MAX_BACKOFF)
            );
        }
        let retry_after = Duration::from_secs(3);
        assert_eq!(
            decide(
                AttemptOutcome::Status(503),
                1,
                Some(retry_after),
                MINUTE,
                false
            ),
            BackoffDecision::Retry(retry_after)
        );
    }

    #[test]
    fn maybe_applied_write_needs_response_from_range() {
        let maybe_applied = |status| decide(AttemptOutcome::Status(status), 2, None, MINUTE, true);
        for status in [200, 201, 204, 412] {
            assert_eq!(maybe_applied(status), BackoffDecision::Return, "{status}");
        }
        for status in [408, 429, 503, 504, 507] {
            assert!(
                matches!(maybe_applied(status), BackoffDecision::Retry(_)),
                "{status}"
            );
        }
        for status in [400, 401, 403, 404, 413, 422, 500, 501] {
            assert_eq!(maybe_applied(status), BackoffDecision::GiveUp, "{status}");
        }
        assert!(
            may_have_applied(AttemptOutcome::ResponseLost)
                && may_have_applied(AttemptOutcome::Status(504))
        );
        assert!(
            !may_have_applied(AttemptOutcome::ConnectFailed)
                && !may_have_applied(AttemptOutcome::Status(503))
        );
    }

    #[test]
    fn no_attempt_starts_without_time_to_finish() {
        let decide_with =
            |remaining| decide(AttemptOutcome::Status(503), 1, None, remaining, false);
        assert_eq!(decide_with(Duration::ZERO), BackoffDecision::GiveUp);
        assert_eq!(decide_with(INITIAL_BACKOFF), BackoffDecision::GiveUp);
        assert_eq!(
            decide_with(INITIAL_BACKOFF + MIN_ATTEMPT_TIME),
            BackoffDecision::Retry(INITIAL_BACKOFF)
        );
        assert_eq!(timeout_ms(Duration::from_secs(30)), 27_000);
        assert_eq!(
            timeout_ms(MIN_ATTEMPT_TIME),
            150,
            "leaves time for the response to arrive"
        );
        assert_eq!(
            (timeout_ms(Duration::ZERO), timeout_ms(2 * MINUTE)),
            (1, 60_000)
        );
    }
}
