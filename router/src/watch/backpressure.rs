//! Backpressure for watches: a client is sent one batch from one range at a time.
//!
//! A slow client therefore costs the router one batch, regardless of how many ranges have changes
//! for it. Other batches are buffered briefly, if memory allows. After that they are dropped, and
//! their ranges retain the changes until the subscriber gets a permit.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::rpc::STREAM_WINDOW;
use holdfast_common::security::budget::{Budget, Reservation};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum time that a batch is buffered while waiting for a permit. Usually the permit is
/// available immediately.
const MAX_BUFFER_TIME: Duration = Duration::from_secs(1);

/// Batches of up to this many bytes may wait regardless of the memory budget, since there is at
/// most one per stream.
const SMALL_BATCH_BYTES: usize = 16 * 1024;

/// Batches rarely exceed this many bytes. A larger one is charged to the router's memory budget for
/// in-flight values.
const LARGE_BATCH_BYTES: usize = 256 * 1024;

/// Grants one client's send permit to one batch at a time.
#[derive(Debug)]
pub(super) struct SendLimiter {
    slot: Arc<Semaphore>,
    budget: Budget,
}

/// Permit to send one batch. Drop it once the whole batch has been sent to the client.
#[derive(Debug)]
pub(super) struct SendPermit {
    _slot: OwnedSemaphorePermit,
    reservation: Reservation,
}

impl SendLimiter {
    /// Creates a limiter that charges large batches to `budget`.
    pub(super) fn new(budget: Budget) -> Self {
        let slot = Arc::new(Semaphore::new(1));
        Self { slot, budget }
    }

    /// Acquires the permit for a batch of `bytes` bytes. Returns `None` if the batch cannot be
    /// buffered until the permit is available.
    pub(super) async fn acquire_with_timeout(&self, bytes: usize) -> Option<SendPermit> {
        let (slot, wait_reservation) = (self.slot.clone(), self.reserve_while_waiting(bytes));
        let slot = match &wait_reservation {
            Some(_) => clock::timeout(MAX_BUFFER_TIME, slot.acquire_owned())
                .await
                .ok()?
                .ok()?,
            None => slot.try_acquire_owned().ok()?,
        };
        drop(wait_reservation);
        let reservation = self.budget.reserve(0)?;
        self.grow(
            SendPermit {
                _slot: slot,
                reservation,
            },
            bytes,
        )
    }

    /// Acquires the permit for an empty batch, if it is free.
    pub(super) fn try_acquire(&self) -> Option<SendPermit> {
        let slot = self.slot.clone().try_acquire_owned().ok()?;
        let reservation = self.budget.reserve(0)?;
        Some(SendPermit {
            _slot: slot,
            reservation,
        })
    }

    /// Reserves memory for a waiting batch and for what its stream may deliver meanwhile. Returns
    /// `None` if that would leave less than half of the budget for others.
    fn reserve_while_waiting(&self, bytes: usize) -> Option<Reservation> {
        if bytes <= SMALL_BATCH_BYTES {
            return self.budget.reserve(0);
        }
        let (needed, headroom) = (bytes + STREAM_WINDOW, self.budget.limit() / 2);
        let fits = self.budget.has_capacity_for(needed + headroom);
        fits.then(|| self.budget.reserve(needed)).flatten()
    }

    /// Waits for the permit and the memory for a batch of `bytes` bytes. The caller must not buffer
    /// the batch meanwhile.
    pub(super) async fn acquire(&self, bytes: usize) -> Option<SendPermit> {
        let slot = self.slot.clone().acquire_owned().await.ok()?;
        let reservation = self
            .budget
            .reserve_when_available(self.charged_bytes(bytes))
            .await;
        Some(SendPermit {
            _slot: slot,
            reservation,
        })
    }

    /// Grows a permit's reservation to fit a batch of `bytes` bytes. Returns `None` if the budget
    /// is exhausted.
    pub(super) fn grow(&self, mut permit: SendPermit, bytes: usize) -> Option<SendPermit> {
        let extra = self
            .charged_bytes(bytes)
            .saturating_sub(permit.reservation.amount());
        permit.reservation.grow(extra).then_some(permit)
    }

    /// Returns the bytes charged for a batch, capped at the whole budget.
    fn charged_bytes(&self, bytes: usize) -> usize {
        match bytes > LARGE_BATCH_BYTES {
            true => bytes.min(self.budget.limit()),
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn batch_waits_if_small_or_within_budget() {
        for (limit, batch_bytes) in [
            (0, SMALL_BATCH_BYTES),
            (4 * STREAM_WINDOW, LARGE_BATCH_BYTES),
        ] {
            let limiter = SendLimiter::new(Budget::new(limit));
            let first = limiter
                .acquire_with_timeout(LARGE_BATCH_BYTES)
                .await
                .expect("permit is free");
            assert!(
                limiter
                    .acquire_with_timeout(batch_bytes + limit + 1)
                    .await
                    .is_none()
            );
            let mut waiting = Box::pin(limiter.acquire_with_timeout(batch_bytes));
            assert!((&mut waiting).now_or_never().is_none());
            assert!(limiter.try_acquire().is_none());
            drop(first);
            drop(waiting.await.expect("permit is granted"));
            assert!(limiter.try_acquire().is_some());
        }
    }

    #[tokio::test]
    async fn large_batch_is_charged_to_budget() {
        const LIMIT: usize = 10 * LARGE_BATCH_BYTES;
        let budget = Budget::new(LIMIT);
        let limiter = SendLimiter::new(budget.clone());
        let permit = limiter
            .acquire_with_timeout(LIMIT - 5)
            .await
            .expect("batch fits the budget");
        assert!(budget.has_capacity_for(5) && !budget.has_capacity_for(6));
        drop(permit);
        let other = budget.reserve(5);
        assert!(limiter.acquire_with_timeout(LIMIT).await.is_none());
        let mut waiting = Box::pin(limiter.acquire(2 * LIMIT));
        assert!((&mut waiting).now_or_never().is_none());
        drop(other);
        let permit = waiting.await.expect("whole budget is granted");
        assert!(!budget.has_capacity_for(1) && limiter.grow(permit, 3 * LIMIT).is_some());
    }
}
