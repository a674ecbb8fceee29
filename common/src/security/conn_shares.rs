//! Per-principal connection limits, so that no client can use up all connections. Performs no I/O.
//!
//! A *principal* is the user that a request authenticates as. The principal of a connection is
//! known only from its first request and may change with the next one. A connection is therefore
//! charged to the principal of its latest authenticated request. Anonymous requests are not
//! charged.

use std::sync::Arc;
use std::time::Duration;

use crate::budget::{Budget, Reservation};
use crate::types::principal::PrincipalId;
use parking_lot::Mutex;

use super::rate_limit::LimitExceeded;

/// The connections of a port, by principal.
#[derive(Debug)]
pub struct ConnShares {
    max_per_principal: usize,
    authenticated: Budget,
}

impl ConnShares {
    /// Allows `max` connections, with at most `max_per_principal` for each principal.
    pub fn new(max: usize, max_per_principal: usize) -> Arc<Self> {
        Arc::new(Self {
            max_per_principal,
            authenticated: Budget::new(max),
        })
    }

    /// Registers a new connection.
    pub fn register(self: &Arc<Self>) -> ConnOwner {
        ConnOwner {
            shares: self.clone(),
            charged: Mutex::default(),
        }
    }
}

/// The principal to which a connection is charged, if any.
#[derive(Debug)]
pub struct ConnOwner {
    shares: Arc<ConnShares>,
    charged: Mutex<Option<(PrincipalId, Reservation)>>,
}

impl ConnOwner {
    /// Returns the principal of the latest authenticated request, or else `Anonymous`.
    pub fn principal(&self) -> PrincipalId {
        let charged = self.charged.lock();
        charged.as_ref().map_or(PrincipalId::Anonymous, |it| it.0)
    }

    /// Charges the connection to the principal that has just sent a request on it.
    ///
    /// # Errors
    /// The principal is at its limit. The connection stays charged to its previous owner.
    pub fn assign(&self, principal: PrincipalId) -> Result<(), LimitExceeded> {
        if principal == PrincipalId::Anonymous {
            return Ok(());
        }
        let mut charged = self.charged.lock();
        if charged
            .as_ref()
            .is_none_or(|(owner, _)| *owner != principal)
        {
            let share = self.shares.authenticated.share(principal);
            let reservation = share
                .reserve(1)
                .filter(|_| share.held() <= self.shares.max_per_principal)
                .ok_or(LimitExceeded {
                    limit: "connections",
                    retry_after: Duration::from_secs(1),
                })?;
            *charged = Some((principal, reservation));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_charged_to_its_latest_principal_until_closed() {
        let shares = ConnShares::new(100, 2);
        let owners = [(); 4].map(|()| shares.register());
        let assign = |conn: usize, id| owners[conn].assign(PrincipalId::Tenant(id)).is_ok();
        assert!(assign(0, 1) && assign(0, 1) && assign(1, 1));
        assert!(!assign(2, 1), "the limit of two is reached");
        assert!(assign(2, 2), "another principal has its own limit");
        assert!(assign(1, 2));
        assert!(assign(2, 1), "a permit was released");
        drop(owners);
        assert!(shares.authenticated.has_capacity_for(100));
    }
}
