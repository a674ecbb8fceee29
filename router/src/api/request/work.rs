//! Charges the user's rate limits and usage metrics for work that the size of a request and its
//! response does not reflect.
//!
//! A request of a few bytes can copy a large value, compare many keys or delete them. If only the
//! bodies of requests and responses counted, such requests would bypass the limits.

use super::Requester;
use crate::auth::authorizer::AuthError;
use crate::auth::rate_limit::{Account, LimitExceeded};
use crate::problem::Problem;

/// Number of leases whose checks count as one request.
const LEASES_PER_REQUEST: usize = 32;

impl Requester {
    /// Counts each of the request's `operations` as a request. Admission has counted the first.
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

    /// Charges `bytes` that the request has read but does not return. A counted key is one byte.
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

    /// Reserves a transaction slot. Returns a function that releases it, and charges the deleted
    /// keys, even after the request has ended.
    pub(crate) fn reserve_delete(&self) -> Result<impl FnOnce(usize) + Send + use<>, Problem> {
        let (slot, requester) = (self.reserve_txn()?, self.clone());
        Ok(move |keys| {
            requester.charge_deletes(keys);
            drop(slot);
        })
    }

    /// Charges a listing for the `leases` whose spans it reads, whether or not it may show them.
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
