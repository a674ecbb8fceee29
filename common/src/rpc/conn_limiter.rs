//! A connection limiter with a fixed number of slots. When it is full, a new connection evicts the
//! oldest one of the principal that has the most. A connection is anonymous until it is assigned.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::security::fair_share;
use crate::types::principal::PrincipalId;

/// The owner and eviction token of each occupied slot, keyed by slot ID in arrival order.
#[derive(Debug, Default)]
struct ActiveSlots {
    last_id: u64,
    tokens: BTreeMap<u64, (PrincipalId, CancellationToken)>,
}

/// A bounded set of connection slots. Acquiring a slot never waits or fails.
pub(crate) struct ConnLimiter {
    limit: usize,
    active: Arc<Mutex<ActiveSlots>>,
}

/// An occupied slot, released on drop.
#[derive(Debug)]
pub(crate) struct ConnSlot {
    id: u64,
    evicted: CancellationToken,
    active: Arc<Mutex<ActiveSlots>>,
}

impl ConnLimiter {
    /// Creates a limiter with `limit` slots. `limit` must not be zero.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            active: Arc::default(),
        }
    }

    /// Acquires a slot, evicting another holder if all slots are occupied.
    pub(crate) fn acquire(&self) -> ConnSlot {
        let evicted = CancellationToken::new();
        let mut active = self.active.lock();
        let oldest = if active.tokens.len() >= self.limit {
            let slots = active.tokens.iter().map(|(id, (owner, _))| (*owner, *id));
            fair_share::eviction_victim(slots).and_then(|id| active.tokens.remove(&id))
        } else {
            None
        };
        active.last_id += 1;
        let id = active.last_id;
        active
            .tokens
            .insert(id, (PrincipalId::Anonymous, evicted.clone()));
        drop(active);
        if let Some((_, oldest)) = oldest {
            oldest.cancel();
        }
        ConnSlot {
            id,
            evicted,
            active: self.active.clone(),
        }
    }
}

impl ConnSlot {
    /// Charges the slot to `principal`.
    #[cfg(any(test, feature = "axum"))]
    pub(crate) fn assign(&self, principal: PrincipalId) {
        if let Some((owner, _)) = self.active.lock().tokens.get_mut(&self.id) {
            *owner = principal;
        }
    }

    /// Returns a token that is cancelled when this slot is evicted.
    pub(crate) fn evicted(&self) -> &CancellationToken {
        &self.evicted
    }
}

impl Drop for ConnSlot {
    fn drop(&mut self) {
        self.active.lock().tokens.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_limiter_evicts_the_oldest() {
        let limiter = ConnLimiter::new(2);
        let (first, second) = (limiter.acquire(), limiter.acquire());
        let third = limiter.acquire();
        let evicted = |slot: &ConnSlot| slot.evicted().is_cancelled();
        assert_eq!([&first, &second, &third].map(evicted), [true, false, false]);

        drop(second);
        let fourth = limiter.acquire();
        assert!(
            !evicted(&third) && !evicted(&fourth),
            "a free slot must not cause an eviction"
        );
    }

    #[test]
    fn connection_flood_does_not_evict_other_principals() {
        let limiter = ConnLimiter::new(4);
        let admin = limiter.acquire();
        let tenant = limiter.acquire();
        admin.assign(PrincipalId::Admin(1));
        tenant.assign(PrincipalId::Tenant(2));
        let flood: Vec<_> = (0..10).map(|_| limiter.acquire()).collect();
        assert!(flood[0].evicted().is_cancelled());
        assert!(!admin.evicted().is_cancelled() && !tenant.evicted().is_cancelled());
    }
}
