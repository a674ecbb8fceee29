//! A bounded resource of one process, such as memory or scan slots, that principals share by the
//! rule in [`fair_share::available`].

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::fair_share;
use crate::types::principal::PrincipalId;

/// A handle to a shared resource that charges reservations to one principal. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    state: Arc<BudgetState>,
    principal: PrincipalId,
}

#[derive(Debug)]
struct BudgetState {
    limit: usize,
    usage: Mutex<BudgetUsage>,
    /// Notified when a reservation is released.
    freed: Notify,
    /// Lets only one waiter at a time accumulate released units.
    waiter_lock: Semaphore,
}

#[derive(Debug, Default)]
struct BudgetUsage {
    total: usize,
    /// Has no zero entries.
    held: BTreeMap<PrincipalId, usize>,
}

impl Budget {
    /// Creates a resource of `limit` units and returns the anonymous handle, which can use it all.
    pub fn new(limit: usize) -> Self {
        Self {
            state: Arc::new(BudgetState {
                limit,
                usage: Mutex::default(),
                freed: Notify::new(),
                waiter_lock: Semaphore::new(1),
            }),
            principal: PrincipalId::Anonymous,
        }
    }

    /// Returns the handle of `principal` to the same resource.
    pub fn share(&self, principal: PrincipalId) -> Self {
        let state = self.state.clone();
        Self { state, principal }
    }

    /// Returns the principal that this handle charges.
    pub fn principal(&self) -> PrincipalId {
        self.principal
    }

    /// Returns the most that this principal can hold.
    pub fn limit(&self) -> usize {
        self.available(&BudgetUsage::default())
    }

    /// Returns the amount that this principal holds.
    pub fn held(&self) -> usize {
        self.held_in(&self.state.usage.lock())
    }

    /// Returns true if this principal could reserve `amount` now.
    pub fn has_capacity_for(&self, amount: usize) -> bool {
        amount <= self.available(&self.state.usage.lock())
    }

    /// Reserves `amount`, or returns `None` if it is not available.
    pub fn reserve(&self, amount: usize) -> Option<Reservation> {
        let mut reservation = Reservation {
            budget: self.clone(),
            amount: 0,
        };
        reservation.grow(amount).then_some(reservation)
    }

    /// Reserves `amount` (at most [`limit`](Self::limit)), waiting if necessary. The waiter keeps
    /// units as they are released; otherwise smaller requests could starve it. A tenant instead
    /// waits for the whole amount: only one waiter accumulates at a time, so a tenant at its limit
    /// would block all others.
    pub async fn reserve_when_available(&self, amount: usize) -> Reservation {
        let mut reservation = Reservation {
            budget: self.clone(),
            amount: 0,
        };
        if reservation.grow(amount) {
            return reservation;
        }
        // The semaphore is never closed. Two waiters with partial reservations could deadlock.
        let (at_least, _waiter_permit) = match self.principal.is_tenant() {
            true => (amount, None),
            false => (1, Some(self.state.waiter_lock.acquire().await)),
        };
        loop {
            let mut freed = pin!(self.state.freed.notified());
            // Register before checking, so that a release after the check is not missed.
            freed.as_mut().enable();
            reservation.grow_between(at_least, amount - reservation.amount);
            if reservation.amount == amount {
                return reservation;
            }
            freed.await;
        }
    }

    fn held_in(&self, usage: &BudgetUsage) -> usize {
        usage.held.get(&self.principal).copied().unwrap_or(0)
    }

    fn available(&self, usage: &BudgetUsage) -> usize {
        fair_share::available(
            self.principal,
            self.state.limit,
            usage.total,
            self.held_in(usage),
        )
    }
}

/// A reserved part of a [`Budget`], released on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    amount: usize,
}

impl Reservation {
    /// Returns the reserved amount.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Reserves `more` units. Returns false and reserves nothing if they are not available.
    #[must_use]
    pub fn grow(&mut self, more: usize) -> bool {
        more == 0 || self.grow_between(more, more)
    }

    /// Reserves up to `max` more units, if at least `min` are available. `min` must not be zero.
    fn grow_between(&mut self, min: usize, max: usize) -> bool {
        let mut usage = self.budget.state.usage.lock();
        let more = self.budget.available(&usage).min(max);
        if more < min {
            return false;
        }
        usage.total += more;
        *usage.held.entry(self.budget.principal).or_default() += more;
        self.amount += more;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let Budget { state, principal } = &self.budget;
        let mut usage = state.usage.lock();
        usage.total -= self.amount;
        match self.budget.held_in(&usage) - self.amount {
            0 => usage.held.remove(principal),
            rest => usage.held.insert(*principal, rest),
        };
        drop(usage);
        state.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn reservation_is_released_on_drop() {
        let budget = Budget::new(10);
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
        let budget = Budget::new(10);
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
        assert_eq!(waiting.await.amount(), 10);
    }

    #[tokio::test]
    async fn tenant_waiting_at_its_share_blocks_no_other_waiter() {
        let budget = Budget::new(16);
        let tenant = budget.share(PrincipalId::Tenant(1));
        let (own, rest) = (tenant.reserve(tenant.limit()), budget.reserve(8));
        let mut at_share = pin!(tenant.reserve_when_available(1));
        let mut other = pin!(budget.reserve_when_available(1));
        assert!(futures::poll!(&mut at_share).is_pending());
        assert!(futures::poll!(&mut other).is_pending());
        drop(rest);
        assert!(futures::poll!(&mut at_share).is_pending());
        assert!(futures::poll!(&mut other).is_ready());
        drop(own);
        assert!(futures::poll!(&mut at_share).is_ready());
        assert!(budget.state.usage.lock().held.is_empty());
    }
}
