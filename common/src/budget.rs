//! A bounded resource of one process, such as memory or scan slots, that principals share by the
//! rule in [`fair_share::available`].
//!
//! A *principal* is the user to which a request is charged, and a *tenant* is one without admin
//! rights.
//!
//! Waiters are served in order of arrival, and new reservations do not overtake them. The exception
//! is a waiting tenant. It may be waiting because its own share is used up while the resource still
//! has room, so it delays only its own later requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::fair_share;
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
}

#[derive(Debug, Default)]
struct BudgetUsage {
    total: usize,
    /// Has no zero entries.
    held: BTreeMap<PrincipalId, usize>,
    /// By ticket, which is the order of arrival.
    waiters: BTreeMap<u64, Waiter>,
    next_ticket: u64,
}

#[derive(Debug)]
struct Waiter {
    principal: PrincipalId,
    amount: usize,
    /// Wakes the waiter when dropped.
    _wake: oneshot::Sender<()>,
}

impl BudgetUsage {
    fn held_by(&self, principal: PrincipalId) -> usize {
        self.held.get(&principal).copied().unwrap_or(0)
    }

    fn available(&self, principal: PrincipalId, limit: usize) -> usize {
        fair_share::available(principal, limit, self.total, self.held_by(principal))
    }

    /// Returns true if a new reservation fits and would overtake no waiter.
    fn admits(&self, principal: PrincipalId, amount: usize, limit: usize) -> bool {
        let is_ahead = |it: &Waiter| it.principal == principal || !it.principal.is_tenant();
        amount <= self.available(principal, limit) && !self.waiters.values().any(is_ahead)
    }

    fn charge(&mut self, principal: PrincipalId, amount: usize) {
        self.total += amount;
        *self.held.entry(principal).or_default() += amount;
    }

    /// Charges and wakes the waiters that now fit. The queue thus advances even if one of them is
    /// not being polled.
    fn serve_waiters(&mut self, limit: usize) {
        let mut next = 0;
        let mut blocked = BTreeSet::new();
        while let Some((&ticket, waiter)) = self.waiters.range(next..).next() {
            let principal = waiter.principal;
            let amount = waiter.amount;
            next = ticket + 1;
            if !blocked.contains(&principal) && amount <= self.available(principal, limit) {
                self.charge(principal, amount);
                self.waiters.remove(&ticket);
            } else if principal.is_tenant() {
                blocked.insert(principal);
            } else {
                return;
            }
        }
    }
}

impl Budget {
    /// Creates a resource of `limit` units and returns the anonymous handle, which can use it all.
    pub fn new(limit: usize) -> Self {
        Self {
            state: Arc::new(BudgetState {
                limit,
                usage: Mutex::default(),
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
        fair_share::available(self.principal, self.state.limit, 0, 0)
    }

    /// Returns the amount that this principal holds.
    pub fn held(&self) -> usize {
        self.state.usage.lock().held_by(self.principal)
    }

    /// Returns true if this principal could reserve `amount` now.
    pub fn has_capacity_for(&self, amount: usize) -> bool {
        let usage = self.state.usage.lock();
        usage.admits(self.principal, amount, self.state.limit)
    }

    /// Returns true if the resource is used up, or if this principal's reservations delay a waiter.
    /// A waiting tenant counts only if it holds no more than this principal does.
    pub fn is_contended(&self) -> bool {
        let usage = self.state.usage.lock();
        let held = usage.held_by(self.principal);
        let has_claim =
            |it: &Waiter| !it.principal.is_tenant() || usage.held_by(it.principal) <= held;
        usage.total == self.state.limit || usage.waiters.values().any(has_claim)
    }

    /// Reserves `amount`, or returns `None` if it is not available.
    pub fn reserve(&self, amount: usize) -> Option<Reservation> {
        let mut reservation = Reservation {
            budget: self.clone(),
            amount: 0,
        };
        reservation.grow(amount).then_some(reservation)
    }

    /// Reserves `amount`, but at most [`limit`](Self::limit), waiting if necessary. Callers that
    /// wait while they hold a part of the same resource can deadlock.
    pub async fn reserve_when_available(&self, amount: usize) -> Reservation {
        let amount = amount.min(self.limit());
        if let Some(reservation) = self.reserve(amount) {
            return reservation;
        }

        let (_wake, woken) = oneshot::channel();
        let ticket = {
            let mut usage = self.state.usage.lock();
            let principal = self.principal;
            let ticket = usage.next_ticket;
            usage.next_ticket += 1;
            usage.waiters.insert(
                ticket,
                Waiter {
                    principal,
                    amount,
                    _wake,
                },
            );
            usage.serve_waiters(self.state.limit);
            ticket
        };

        let budget = self.clone();
        let mut reservation = Reservation { budget, amount };
        let queued = Queued(ticket, &mut reservation);
        let _ = woken.await;
        drop(queued);
        reservation
    }
}

/// A waiter's ticket and its future reservation. Dropping it cancels both unless they were served.
struct Queued<'a>(u64, &'a mut Reservation);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Reservation { budget, amount } = self.1;
        let mut usage = budget.state.usage.lock();
        if usage.waiters.remove(&self.0).is_some() {
            *amount = 0;
            usage.serve_waiters(budget.state.limit);
        }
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

    /// Reserves `more` units. Returns false and reserves nothing if they are not available. An
    /// empty reservation does not overtake waiters. Any other does, because its holder can then
    /// finish and release it sooner.
    #[must_use]
    pub fn grow(&mut self, more: usize) -> bool {
        if more == 0 {
            return true;
        }
        let Budget { state, principal } = &self.budget;
        let mut usage = state.usage.lock();
        let fits = match self.amount {
            0 => usage.admits(*principal, more, state.limit),
            _ => more <= usage.available(*principal, state.limit),
        };
        if fits {
            usage.charge(*principal, more);
            self.amount += more;
        }
        fits
    }

    /// Releases the units above `amount`.
    pub fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount.saturating_sub(amount);
        if excess == 0 {
            return;
        }
        self.amount = amount;

        let Budget { state, principal } = &self.budget;
        let mut usage = state.usage.lock();
        usage.total -= excess;
        match usage.held_by(*principal) - excess {
            0 => usage.held.remove(principal),
            rest => usage.held.insert(*principal, rest),
        };
        usage.serve_waiters(state.limit);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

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
    async fn waiters_are_served_in_order_without_being_polled() {
        let budget = Budget::new(10);
        let mut holder = budget.reserve(6).expect("within the limit");
        let mut waiters = [10, 8, 1].map(|amount| budget.reserve_when_available(amount).boxed());
        assert!(!budget.is_contended());
        for waiter in &mut waiters {
            assert!(futures::poll!(waiter).is_pending());
        }
        assert!(budget.is_contended() && budget.reserve(1).is_none() && holder.grow(1));
        holder.shrink_to(1);
        assert_eq!(budget.held(), 1);

        // One waiter is cancelled before it is served, and one after.
        let [first, second, third] = waiters;
        drop(first);
        assert_eq!(budget.held(), 10);
        drop(second);
        assert_eq!(third.await.amount(), 1);
        assert_eq!(budget.held(), 1);
    }

    #[tokio::test]
    async fn tenant_waiting_at_its_share_blocks_no_other_waiter() {
        let budget = Budget::new(16);
        let tenant = budget.share(PrincipalId::Tenant(1));
        let own = tenant.reserve(tenant.limit());
        let rest = budget.reserve(8);
        let mut at_share = pin!(tenant.reserve_when_available(1));
        let mut other = pin!(budget.reserve_when_available(1));
        assert!(futures::poll!(&mut at_share).is_pending());
        assert!(futures::poll!(&mut other).is_pending());
        drop(rest);
        assert!(tenant.is_contended() && !budget.is_contended());
        assert!(futures::poll!(&mut at_share).is_pending());
        assert!(futures::poll!(&mut other).is_ready());
        drop(own);
        assert!(futures::poll!(&mut at_share).is_ready());
        assert!(budget.state.usage.lock().held.is_empty());
    }
}
