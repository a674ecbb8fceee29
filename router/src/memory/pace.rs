//! The minimum transfer rate of a client that holds a resource which other requests need.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::security::budget::Budget;
use tokio::time::Sleep;

/// A client must transfer one of `STEPS` parts per `STEP_TIMEOUT`, and so finish within a minute.
const STEPS: usize = 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks. It also caps how much of a stall of the router counts against a client.
const TICK: Duration = Duration::from_millis(500);

/// A transfer of about `bytes` that holds part of `budget`. Also used as a response extension.
#[derive(Clone, Debug)]
pub(crate) struct HeldResource {
    pub budget: Budget,
    pub bytes: usize,
}

/// Measures the time that one transfer waits for its client.
#[derive(Debug)]
pub(crate) struct Pace {
    /// Without a resource, the client may be arbitrarily slow.
    pub held: Option<HeldResource>,
    /// Bytes transferred and time waited in the current step.
    transferred: usize,
    waited: Duration,
    /// The start of the running wait, and the timer for the next check.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Pace {
    pub(crate) fn new(held: Option<HeldResource>) -> Self {
        Self {
            held,
            transferred: 0,
            waited: Duration::ZERO,
            waiting: None,
        }
    }

    /// Records that the client has sent or accepted `bytes`.
    pub(crate) fn record(&mut self, bytes: usize) {
        let Some(held) = &self.held else { return };
        if let Some((since, _)) = self.waiting.take() {
            self.waited += TICK.min(clock::now() - since);
        }
        self.transferred += bytes;
        if self.transferred >= held.bytes / STEPS {
            (self.transferred, self.waited) = (0, Duration::ZERO);
        }
    }

    /// Resolves when the transfer must be aborted. Poll it only while waiting for the client.
    pub(crate) fn poll_too_slow(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(held) = &self.held else {
            return Poll::Pending;
        };
        while self.waited < STEP_TIMEOUT || !held.budget.is_contended() {
            let start = || (clock::now(), Box::pin(clock::sleep(TICK)));
            let (_, timer) = self.waiting.get_or_insert_with(start);
            ready!(timer.as_mut().poll(context));
            (self.waiting, self.waited) = (None, self.waited + TICK);
        }
        Poll::Ready(())
    }

    /// Waits for the client to complete `transfer`. Returns `None` if it is too slow, or at
    /// `deadline`.
    pub(crate) async fn run<T>(
        &mut self,
        deadline: Instant,
        transfer: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = clock::timeout_at(deadline, transfer) => result.ok(),
            () = poll_fn(|context| self.poll_too_slow(context)) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_client_with_a_contended_resource_is_aborted() {
        for (reserved, chunk, expected) in [(1, 1, true), (1, 100, false), (0, 1, false)] {
            let (budget, bytes) = (Budget::new(1), 10_000);
            let _reservation = budget.reserve(reserved);
            let mut pace = Pace::new(Some(HeldResource { budget, bytes }));
            let mut is_aborted = false;
            for _ in 0..100 {
                let transfer = pace.run(clock::now() + TICK, clock::sleep(TICK / 2));
                is_aborted |= transfer.await.is_none();
                pace.record(chunk);
            }
            assert_eq!(is_aborted, expected, "{reserved} {chunk}");
        }
    }
}
