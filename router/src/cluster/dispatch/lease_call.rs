//! Sends requests about a client's lease to the sequencer, which stores the leases
//! (`docs/internals/leases.md`).

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::lease::{Error, Lease, Op, Request, Response};
use holdfast_common::proto::method;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::principal::PrincipalId;

use super::retry::AttemptFailure;
use super::sender::{RequestError, RequestSender};
use crate::cluster::diagnostics::timeline::CallTimer;

/// Maximum number of concurrent registrations for one write.
const MAX_CONCURRENT_REGISTRATIONS: usize = 256;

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
        let caller = self.caller;
        let id = self.id;
        let request = Request { caller, id, op };
        let timer = CallTimer::start_system(method::LEASE);
        let response = self.sender.sequencer.lease(request, self.deadline).await;
        let is_unavailable = matches!(response, Err(Error::Unavailable(_)));
        timer.finish(is_unavailable.then_some(AttemptFailure::SequencerUnavailable));
        Ok(response.map_err(|error| match error {
            Error::NotFound => AttemptFailure::LeaseNotFound(id),
            Error::TooManyLeases => AttemptFailure::TooManyLeases,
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

/// Registers the range of each key with its lease, so that a refused write can be retried.
///
/// A lease does not list its keys, only the spans in which routers must look for them when it ends.
/// The sequencer therefore refuses a put outside those spans. Errors are ignored here, because the
/// sequencer checks the leases again at the write's next attempt.
pub(super) async fn register(sender: &RequestSender, keys: Vec<(LeaseId, Key)>, deadline: Instant) {
    let mut spans = BTreeMap::new();
    for (id, key) in keys {
        let span = sender.routing.range_span_or_key(&key);
        spans.insert((id, span.start().clone()), span);
    }
    let register = move |((id, _), span)| async move {
        let _ = LeaseCall::new(sender, None, id, deadline)
            .send(Op::Register(span))
            .await;
    };
    stream::iter(spans)
        .for_each_concurrent(MAX_CONCURRENT_REGISTRATIONS, register)
        .await;
}

/// Returns the lease in a response about a single lease.
pub(crate) fn only_lease(response: &Response) -> Result<Lease, RequestError> {
    Ok(*response
        .leases
        .first()
        .ok_or(AttemptFailure::InvalidResponse)?)
}
