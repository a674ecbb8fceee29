//! Requests about a client lease, which the system range serves.

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::{Error, Lease, Op, Request, Response};
use holdfast_common::proto::method;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::principal::PrincipalId;

use super::retry::AttemptFailure;
use super::sender::{RequestError, RequestSender};
use crate::diagnostics::timeline::CallTimer;

/// The common arguments of the requests about one lease.
#[derive(Clone, Copy)]
pub(crate) struct LeaseCall<'a> {
    pub sender: &'a RequestSender,
    pub caller: Option<PrincipalId>,
    pub id: LeaseId,
    pub deadline: Instant,
}

impl<'a> LeaseCall<'a> {
    pub(crate) fn new(
        sender: &'a RequestSender,
        caller: Option<PrincipalId>,
        id: LeaseId,
        deadline: Instant,
    ) -> Self {
        Self {
            sender,
            caller,
            id,
            deadline,
        }
    }

    pub(crate) async fn send(self, op: Op) -> Result<Response, RequestError> {
        let Self {
            sender,
            caller,
            id,
            deadline,
        } = self;
        let timer = CallTimer::start_system(method::LEASE);
        let response = sender
            .sequencer()
            .lease(Request { caller, id, op }, deadline)
            .await;
        let is_unavailable = matches!(response, Err(Error::Unavailable(_)));
        timer.finish(is_unavailable.then_some(AttemptFailure::SequencerUnavailable));
        Ok(response.map_err(|error| match error {
            Error::NotFound => AttemptFailure::LeaseNotFound(id),
            Error::NotOwner => AttemptFailure::LeaseNotOwned(id),
            Error::TooManyLeases => AttemptFailure::TooManyLeases,
            Error::TooManyKeys => AttemptFailure::TooManyLeaseKeys(id),
            Error::StaleGrant(version) => AttemptFailure::StaleGrant(version),
            Error::DiskFull => AttemptFailure::DiskFull,
            Error::Unavailable(reason) => {
                tracing::debug!(reason, "lease request failed");
                AttemptFailure::SequencerUnavailable
            }
        })?)
    }

    /// Sends an operation that returns the lease.
    pub(crate) async fn lease(self, op: Op) -> Result<Lease, RequestError> {
        only_lease(&self.send(op).await?)
    }
}

pub(crate) fn only_lease(response: &Response) -> Result<Lease, RequestError> {
    Ok(*response
        .leases
        .first()
        .ok_or(AttemptFailure::InvalidResponse)?)
}
