//! A bound on the bytes of bodies that are in memory at a time, over all requests. Whoever finds no room is turned away at
//! once: waiting for it would only move the queue. Only watches wait, for what stays with the ranges meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Notify, Semaphore};

/// The bound, shared by all requests.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<State>);

#[derive(Debug)]
struct State {
    limit: usize,
    taken: AtomicUsize,
    /// Notified when room is given back.
    freed: Notify,
    /// Who collects that, one at a time.
    collector: Semaphore,
}

impl Budget {
    /// Room for `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(State {
            limit,
            taken: AtomicUsize::new(0),
            freed: Notify::new(),
            collector: Semaphore::new(1),
        }))
    }

    /// All the room that there is, taken or not, bytes.
    pub(crate) fn limit(&self) -> usize {
        self.0.limit
    }

    /// Whether there is room for `bytes` at this moment.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        let State { limit, taken, .. } = &*self.0;
        let sum = taken.load(Ordering::Relaxed).checked_add(bytes);
        sum.is_some_and(|sum| sum <= *limit)
    }

    /// Takes room for `bytes`, if there is.
    pub(crate) fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation {
            budget: self.clone(),
            bytes: 0,
        };
        reservation.grow(bytes).then_some(reservation)
    }

    /// Takes room for `bytes`, at most [`limit`](Self::limit), as soon as there is. Whoever waits keeps what he finds: else others, who want
    /// less, could take it again and again.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.reserve(bytes) {
            return reservation;
        }
        // It is never closed. Two who collect could wait for each other.
        let _turn = self.0.collector.acquire().await;
        let mut reservation = Reservation {
            budget: self.clone(),
            bytes: 0,
        };
        loop {
            let mut freed = pin!(self.0.freed.notified());
            // Listens before it looks, so that what is given back after that is not missed.
            freed.as_mut().enable();
            if reservation.collect(bytes) {
                return reservation;
            }
            freed.await;
        }
    }
}

/// Room taken, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Budget,
    bytes: usize,
}

impl Reservation {
    /// How much was taken.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes room for `more` bytes; false, and nothing taken, if there is none.
    #[must_use]
    pub(crate) fn grow(&mut self, more: usize) -> bool {
        let State { limit, taken, .. } = &*self.budget.0;
        let fits = |taken: usize| taken.checked_add(more).filter(|sum| sum <= limit);
        let grown = taken
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits)
            .is_ok();
        if grown {
            self.bytes += more;
        }
        grown
    }

    /// Takes what there is of the room that it lacks to have `bytes`. Whether it has them.
    fn collect(&mut self, bytes: usize) -> bool {
        let State { limit, taken, .. } = &*self.budget.0;
        let free = limit.saturating_sub(taken.load(Ordering::Relaxed));
        // Whoever was faster gives it back some time.
        self.grow(free.min(bytes - self.bytes)) && self.bytes == bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.0.taken.fetch_sub(self.bytes, Ordering::Relaxed);
            self.budget.0.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn room_is_given_back() {
        let budget = Budget::new(10);
        let mut first = budget.reserve(6).expect("room");
        assert!(budget.reserve(5).is_none());
        assert!(budget.has_room_for(4) && !budget.has_room_for(5));
        assert!(first.grow(4));
        assert!(!first.grow(1));
        assert!(budget.reserve(0).is_some());
        drop(first);
        assert!(budget.reserve(10).is_some());
        assert!(budget.reserve(usize::MAX).is_none() && !budget.has_room_for(usize::MAX));
    }

    #[tokio::test]
    async fn whoever_waits_keeps_the_room_that_is_given_back() {
        let budget = Budget::new(10);
        let (first, second) = (budget.reserve(6), budget.reserve(4));
        let mut waiting = pin!(budget.wait_for(budget.limit()));
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(first);
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(!budget.has_room_for(1));
        assert!(
            budget.wait_for(0).now_or_never().is_some(),
            "it is in nobody's way"
        );
        drop(second);
        assert_eq!(waiting.await.bytes(), 10);
    }
}
