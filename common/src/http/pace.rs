//! The minimum transfer rate of a client that holds a resource which other requests need.
//!
//! A request holds its memory or its scan slot until the client has sent the body or read the
//! response, so a slow client could block others. Its transfer is therefore aborted if it is too
//! slow while the resource is *contended*, that is, while its holder delays another request.

use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::budget::Budget;
use crate::env::clock::{self, Instant};
use tokio::time::Sleep;

/// A client must transfer one of `STEPS` parts per `STEP_TIMEOUT`, and so finish within a minute.
const STEPS: usize = 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks. It also caps how much of a stall of the server counts against a client.
const TICK: Duration = Duration::from_millis(500);

/// A resource that a slow client can keep from other requests.
pub trait SharedResource: Debug + Send + Sync {
    /// Returns true if the holder delays another request.
    fn is_contended(&self) -> bool;

    /// Tries to stop delaying other requests without ending the transfer.
    fn try_yield(&self) -> bool {
        false
    }
}

impl SharedResource for Budget {
    fn is_contended(&self) -> bool {
        Budget::is_contended(self)
    }
}

/// A transfer of about `bytes` that holds `resource`. Also used as a response extension.
#[derive(Clone, Debug)]
pub struct HeldResource {
    /// The resource.
    pub resource: Arc<dyn SharedResource>,
    /// The expected size of the transfer.
    pub bytes: usize,
}

/// Measures the time that one transfer waits for its client.
#[derive(Debug)]
pub struct Pace {
    /// Without a resource, the client may be arbitrarily slow.
    pub held: Option<HeldResource>,
    /// Bytes transferred and time waited under contention in the current step.
    transferred: usize,
    waited: Duration,
    /// The start of the running wait, and the timer for the next check.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Pace {
    /// Starts to measure a transfer.
    pub fn new(held: Option<HeldResource>) -> Self {
        Self {
            held,
            transferred: 0,
            waited: Duration::ZERO,
            waiting: None,
        }
    }

    /// Records that the client has sent or accepted `bytes`.
    pub fn record(&mut self, bytes: usize) {
        let Some(held) = &self.held else { return };
        if let Some((since, _)) = self.waiting.take()
            && held.resource.is_contended()
        {
            self.waited += TICK.min(clock::now() - since);
        }
        self.transferred += bytes;
        if self.transferred >= held.bytes / STEPS {
            (self.transferred, self.waited) = (0, Duration::ZERO);
        }
    }

    /// Resolves when the transfer must be aborted. Poll it only while waiting for the client.
    pub fn poll_too_slow(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(HeldResource { resource, .. }) = &self.held else {
            return Poll::Pending;
        };
        while self.waited < STEP_TIMEOUT || !resource.is_contended() || resource.try_yield() {
            let start = || (clock::now(), Box::pin(clock::sleep(TICK)));
            let (_, timer) = self.waiting.get_or_insert_with(start);
            ready!(timer.as_mut().poll(context));
            self.waiting = None;
            if resource.is_contended() {
                self.waited += TICK;
            }
        }
        Poll::Ready(())
    }

    /// Waits for the client to complete `transfer`. Returns `None` if it is too slow, or at
    /// `deadline`.
    pub async fn run<T>(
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
            let resource = Arc::new(Budget::new(1));
            let bytes = 10_000;
            let _reservation = resource.reserve(reserved);
            let mut pace = Pace::new(Some(HeldResource { resource, bytes }));
            let mut is_aborted = false;
            for _ in 0..100 {
                let transfer = pace.run(clock::now() + TICK, clock::sleep(TICK / 2));
                is_aborted |= transfer.await.is_none();
                pace.record(chunk);
            }
            assert_eq!(is_aborted, expected, "{reserved} {chunk}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_before_the_contention_does_not_count() {
        let budget = Budget::new(1);
        let resource = Arc::new(budget.clone());
        let bytes = 10_000;
        let mut pace = Pace::new(Some(HeldResource { resource, bytes }));
        let transfer = async {
            clock::sleep(2 * STEP_TIMEOUT).await;
            let _reservation = budget.reserve(1);
            clock::sleep(STEP_TIMEOUT / 2).await;
        };
        let deadline = clock::now() + 3 * STEP_TIMEOUT;
        assert!(pace.run(deadline, transfer).await.is_some());
    }
}
