//! Backoff between attempts: builds the input for [`retry::decide`] and performs the wait that it
//! returns.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;

use super::{Operation, RequestError, RequestSender, RetryState};
use crate::dispatch::retry;
use crate::dispatch::retry::{
    AttemptFailure, FailureCode, RetryAction, RetryContext, RetryDecision,
};
use crate::metrics::CacheLookup;
use crate::routing::directory::{Destination, RouteKey};

impl RequestSender {
    /// Records a failed attempt and returns the backoff and the action to pass to
    /// [`Self::prepare_retry`].
    ///
    /// # Errors
    /// The request must not be retried.
    pub(crate) fn on_failure<O: Operation>(
        &self,
        operation: &O,
        destination: Option<&Destination>,
        failure: AttemptFailure,
        retry_state: &mut RetryState,
        deadline: Instant,
    ) -> Result<(Duration, RetryAction), RequestError> {
        let has_new_destination = self.advance_round(operation, destination, failure, retry_state);
        retry_state.attempts += 1;
        retry_state.attempts_since_backoff += 1;
        retry_state.timeouts += u32::from(failure == AttemptFailure::ResponseTimeout);
        retry_state.busy_attempts += u32::from(matches!(
            failure,
            AttemptFailure::Busy { .. } | AttemptFailure::StoreQueueFull
        ));
        retry_state.may_be_applied |= O::IS_WRITE && failure.may_have_applied();
        let request_error = |code| RequestError {
            last_target: destination
                .map(|destination| (destination.route.descriptor.id, destination.store)),
            ..RequestError::new(code, failure)
        };
        if !O::RETRY_IF_AMBIGUOUS && retry_state.may_be_applied {
            return Err(request_error(FailureCode::OutcomeUnknown));
        }
        let time_left = match operation.is_awaited() {
            true => deadline.saturating_duration_since(clock::now()),
            false => Duration::ZERO,
        };
        let context = RetryContext {
            attempts: retry_state.attempts,
            attempts_since_backoff: retry_state.attempts_since_backoff,
            busy_attempts: retry_state.busy_attempts,
            time_left,
            may_be_applied: retry_state.may_be_applied,
            has_new_destination,
            is_background: retry_state.is_background,
        };
        match retry::decide(failure, context) {
            RetryDecision::Fail(code) => Err(request_error(code)),
            RetryDecision::Retry { backoff, action } => {
                self.metrics.record_retry(failure);
                if !backoff.is_zero() {
                    retry_state.attempts_since_backoff = 0;
                }
                Ok((backoff, action))
            }
        }
    }

    /// Records the failed store and returns true if the next attempt has a destination not yet
    /// tried in this round. A round ends when every replica has been tried.
    fn advance_round<O: Operation>(
        &self,
        operation: &O,
        destination: Option<&Destination>,
        failure: AttemptFailure,
        retry_state: &mut RetryState,
    ) -> bool {
        let Some(destination) = destination else {
            retry_state.tried.clear();
            return false;
        };
        if !failure.should_try_another_store() {
            return false;
        }
        if matches!(
            failure,
            AttemptFailure::NotLeader | AttemptFailure::StaleEpoch | AttemptFailure::NoSuchRange
        ) {
            self.metrics.record_cache_lookup(CacheLookup::Stale);
        } else {
            self.routing.invalidate_leader(destination);
        }
        retry_state.tried.push(destination.store);
        match self
            .routing
            .select(operation.route_key(), operation.selector(), &[])
        {
            Ok(next) if next.route.target() != destination.route.target() => {
                retry_state.tried.clear();
                true
            }
            Ok(_) => {
                let has_untried = self
                    .routing
                    .select(
                        operation.route_key(),
                        operation.selector(),
                        &retry_state.tried,
                    )
                    .is_ok();
                if !has_untried {
                    retry_state.tried.clear();
                }
                has_untried
            }
            Err(_) => false,
        }
    }

    /// Performs `action` and the backoff. Returns when the next attempt of `operation` may start.
    pub(crate) async fn prepare_retry<O: Operation>(
        &self,
        operation: &mut O,
        backoff: Duration,
        action: RetryAction,
        deadline: Instant,
    ) {
        match action {
            RetryAction::NewSequence => operation.reset_sequence(),
            RetryAction::WaitForRoute => self.wait_for_route(operation.route_key(), deadline).await,
            RetryAction::Reroute => {}
        }
        if !backoff.is_zero() {
            clock::sleep_until(deadline.min(clock::now() + clock::jittered(backoff))).await;
        }
    }

    /// Waits until `route_key` has a route, or until the deadline.
    async fn wait_for_route(&self, route_key: RouteKey<'_>, deadline: Instant) {
        let mut changes = self.routing.subscribe();
        while !self.routing.has_route(route_key) {
            // The only possible error is the timeout, because the borrowed routing table owns the
            // channel's sender.
            if !matches!(
                clock::timeout_at(deadline, changes.changed()).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
    }
}
