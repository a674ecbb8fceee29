//! Charges the user's rate limits and usage metrics for work that the size of a request and its
//! response does not reflect.
//!
//! A request of a few bytes can copy a large value, compare many keys or delete them. If only the
//! bodies of requests and responses counted, such requests would bypass the limits.
//!
//! `meter` only records the usage metrics. `account` enforces the rate limits, if the user has any.
//! The `begin_` methods run before the work and can reject it. The `charge_` methods cannot fail,
//! and only count against the user's later requests.

use super::Requester;
use crate::auth::authorizer::AuthError;
use crate::auth::rate_limit::{Account, LimitExceeded};
use crate::problem::Problem;

/// Number of leases whose checks count as one request.
const LEASES_PER_REQUEST: usize = 32;

impl Requester {
    /// Counts each of the request's `operations` as a request. The first was already counted when
    /// the request arrived.
    ///
    /// # Errors
    /// The user is over its request rate, so the operations must not start.
    pub(crate) fn begin_operations(&self, operations: usize) -> Result<(), Problem> {
        if operations > 1 {
            self.check_rate(|account| account.begin_operations(operations - 1))?;
            self.meter.add_requests(operations - 1);
        }
        Ok(())
    }

    /// Charges `bytes` that the request is about to write, although it did not carry them.
    ///
    /// # Errors
    /// The user is over its byte rate, so the write must not start.
    pub(crate) fn begin_writing(&self, bytes: usize) -> Result<(), Problem> {
        if bytes > 0 {
            self.check_rate(Account::check_bytes)?;
            self.meter.add_received(bytes);
            self.charge(0, bytes);
        }
        Ok(())
    }

    /// Charges `bytes` that the request has read but does not return. For a key that it only
    /// counts, the caller charges one byte.
    pub(crate) fn charge_read(&self, bytes: usize) {
        self.meter.add_sent(bytes);
        self.charge(0, bytes);
    }

    /// Counts each of the `keys` that a range delete or a lease's revocation removed as a request.
    pub(crate) fn charge_deletes(&self, keys: usize) {
        // The operation itself has been counted.
        let requests = keys.saturating_sub(1);
        self.meter.add_requests(requests);
        self.charge(requests, 0);
    }

    /// Reserves one of the user's slots for concurrent transactions, for a delete of many keys.
    /// Returns a function that releases the slot and charges the deleted keys. The delete can
    /// outlast the request, so the function does not borrow from it.
    pub(crate) fn reserve_delete(&self) -> Result<impl FnOnce(usize) + Send + use<>, Problem> {
        let (slot, requester) = (self.reserve_txn()?, self.clone());
        Ok(move |keys| {
            requester.charge_deletes(keys);
            drop(slot);
        })
    }

    /// A user with restricted rights sees only some leases, so a listing has to look up the keys of
    /// each. Charges it for that number of `leases`, whether or not it may show them.
    pub(super) fn charge_lease_checks(&self, leases: usize) {
        self.charge(leases / LEASES_PER_REQUEST, 0);
    }

    fn charge(&self, requests: usize, bytes: usize) {
        if let Some(account) = self.account.as_ref().filter(|_| requests + bytes > 0) {
            account.charge(requests, bytes);
        }
    }

    fn check_rate(
        &self,
        check: impl FnOnce(&Account) -> Result<(), LimitExceeded>,
    ) -> Result<(), Problem> {
        let checked = self.account.as_ref().map_or(Ok(()), check);
        checked.map_err(|exceeded| {
            self.meter.add_throttled(exceeded.retry_after);
            AuthError::from(exceeded).into()
        })
    }
}
