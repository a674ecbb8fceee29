//! Memory budget for the request and response bodies of all in-flight requests.
//!
//! A request that does not fit is rejected immediately, since waiting would only move the queue.
//! Only watches wait, because their pending events stay on the stores in the meantime.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Notify, Semaphore};

/// Memory budget shared by all requests.
#[derive(Clone, Debug)]
pub(crate) struct BodyBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    limit: usize,
    used: AtomicUsize,
    /// Notified when memory is released.
    freed: Notify,
    /// Lets only one waiter at a time accumulate released memory.
    waiter_lock: Semaphore,
}

impl BodyBudget {
    /// Creates a budget of `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(BudgetState {
            limit,
            used: AtomicUsize::new(0),
            freed: Notify::new(),
            waiter_lock: Semaphore::new(1),
        }))
    }

    /// Returns the total budget in bytes, used or not.
    pub(crate) fn limit(&self) -> usize {
        self.0.limit
    }

    /// Returns true if `bytes` are currently available.
    pub(crate) fn has_capacity_for(&self, bytes: usize) -> bool {
        let BudgetState { limit, used, .. } = &*self.0;
        let sum = used.load(Ordering::Relaxed).checked_add(bytes);
        sum.is_some_and(|sum| sum <= *limit)
    }

    /// Reserves `bytes`, or returns `None` if they are not available.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation {
            budget: self.clone(),
            bytes: 0,
        };
        reservation.grow(bytes).then_some(reservation)
    }

    /// Reserves `bytes` (at most [`limit`](Self::limit)), waiting if necessary. The waiter keeps
    /// memory as it is released; otherwise smaller requests could starve it.
    pub(crate) async fn reserve_when_available(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.reserve(bytes) {
            return reservation;
        }
        // The semaphore is never closed. Two waiters with partial reservations could deadlock.
        let _waiter_permit = self.0.waiter_lock.acquire().await;
        let mut reservation = Reservation {
            budget: self.clone(),
            bytes: 0,
        };
        loop {
            let mut freed = pin!(self.0.freed.notified());
            // Register before checking, so that a release after the check is not missed.
            freed.as_mut().enable();
            if reservation.grow_toward(bytes) {
                return reservation;
            }
            freed.await;
        }
    }
}

/// Reserved memory, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: BodyBudget,
    bytes: usize,
}

impl Reservation {
    /// Returns the number of bytes reserved.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves `more` additional bytes. Returns false and reserves nothing if they are not
    /// available.
    #[must_use]
    pub(crate) fn grow(&mut self, more: usize) -> bool {
        let BudgetState { limit, used, .. } = &*self.budget.0;
        let fits = |used: usize| used.checked_add(more).filter(|sum| sum <= limit);
        let grown = used
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits)
            .is_ok();
        if grown {
            self.bytes += more;
        }
        grown
    }

    /// Grows the reservation toward `bytes` by as much as is free. Returns true once it has reached
    /// `bytes`.
    fn grow_toward(&mut self, bytes: usize) -> bool {
        let BudgetState { limit, used, .. } = &*self.budget.0;
        let free = limit.saturating_sub(used.load(Ordering::Relaxed));
        // If another request wins the race, its eventual release wakes this waiter again.
        self.grow(free.min(bytes - self.bytes)) && self.bytes == bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.0.used.fetch_sub(self.bytes, Ordering::Relaxed);
            self.budget.0.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn reservation_is_released_on_drop() {
        let budget = BodyBudget::new(10);
        let mut first = budget.reserve(6).expect("within the limit");
        assert!(budget.reserve(5).is_none());
        assert!(budget.has_capacity_for(4) && !budget.has_capacity_for(5));
        assert!(first.grow(4));
        assert!(!first.grow(1));
        assert!(budget.reserve(0).is_some());
        drop(first);
        assert!(budget.reserve(10).is_some());
        assert!(budget.reserve(usize::MAX).is_none() && !budget.has_capacity_for(usize::MAX));
    }

    #[tokio::test]
    async fn waiter_accumulates_released_memory() {
        let budget = BodyBudget::new(10);
        let (first, second) = (budget.reserve(6), budget.reserve(4));
        let mut waiting = pin!(budget.reserve_when_available(budget.limit()));
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(first);
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(!budget.has_capacity_for(1));
        assert!(
            budget.reserve_when_available(0).now_or_never().is_some(),
            "a request that fits does not queue behind the waiter"
        );
        drop(second);
        assert_eq!(waiting.await.bytes(), 10);
    }
}
