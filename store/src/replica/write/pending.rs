//! A write between its admission and its response.

use std::sync::Arc;

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{DeleteSpanResponse, Error, WriteOutcome};
use holdfast_common::proto::lease::{
    LeaseCheck, LeaseNonces, LeaseRefusal, LeaseUse, LeaseVerdict,
};
use holdfast_common::proto::timing::StoreTiming;
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::rpc::Reply;
use holdfast_common::types::key::Key;
use tokio::sync::oneshot;

use super::span_delete::Listing;
use crate::context::flow::WritePermit;
use crate::failpoint;
use crate::fsm::apply::returned_bytes;
use crate::fsm::command::Write;
use crate::metrics::{METRICS, Op, OpResult};

/// A write that is waiting for its outcome.
///
/// It waits in the *lock queue* if a transaction has locked one of its keys, and then in the
/// *proposal queue* for a batch. The leader *seals* the batch by closing it to new writes, gets its
/// revisions and appends it to the log. The stage determines what reads and the router can assume:
///
/// ```text
/// stage           reads wait for it  if the leader is deposed
/// lock queue      no                 not applied
/// proposal queue  no                 not applied
/// sealed          yes                not applied
/// in the log      yes                outcome unknown, unless this replica still applies it
/// ```
pub(crate) struct PendingWrite {
    /// The write to propose.
    pub write: Write,
    /// Recipient of the outcome.
    pub responder: Responder,
    /// Time after which the client no longer waits.
    pub deadline: Option<Instant>,
    /// Arrival time.
    pub arrived: Instant,
    /// For a lock request that has left the [lock queue](super::lock_queue), keeps later writes to
    /// its keys queued until it completes.
    pub claim: Option<Arc<LockInfo>>,
    /// For a span delete, for which the leader has listed the keys. The response includes their
    /// number.
    pub listing: Option<Listing>,
    /// A lease accepts keys only in the spans that are registered with it. If this range is not,
    /// the leader registers it and queues the write again, but only once. True after that attempt.
    pub has_registered: bool,
    /// The nonces that the write's leases must have. The log needs only the sequencer's verdicts.
    pub nonces: LeaseNonces,
}

/// The recipient of a write's outcome.
pub(crate) enum Responder {
    /// A router.
    Rpc {
        reply: Reply,
        /// The write's share of the store's capacity, held until the response is sent.
        reservation: WritePermit,
    },
    /// A task of this store.
    Local(oneshot::Sender<Result<WriteOutcome, Error>>),
}

impl PendingWrite {
    /// Creates a write that deletes `key` if it has expired, and the receiver of its outcome.
    pub(super) fn expire(key: Key) -> (Self, oneshot::Receiver<Result<WriteOutcome, Error>>) {
        let (sender, receiver) = oneshot::channel();
        let pending = Self {
            write: Write::expire(key),
            responder: Responder::Local(sender),
            deadline: None,
            arrived: clock::now(),
            claim: None,
            listing: None,
            has_registered: false,
            nonces: LeaseNonces::new(),
        };
        (pending, receiver)
    }

    /// Returns the size that the write counts for in an entry, in bytes.
    pub(super) fn size(&self) -> usize {
        self.write.encoded_len()
    }

    /// Returns the puts with leases that the sequencer must check, each with its lease's nonce.
    pub(super) fn lease_uses(&self) -> impl Iterator<Item = LeaseCheck> {
        let leased = self.write.mutation.leased_keys(&self.write.key);
        leased.map(move |(id, key)| {
            let key = key.clone();
            (LeaseUse { id, key }, self.nonces.get(&id).copied())
        })
    }

    /// Stores the sequencer's *verdicts*, which state for each of the [lease
    /// uses](Self::lease_uses) whether the lease accepts the key. They replace those of any earlier
    /// allocation. A missing or ended lease does not fail the write here: only apply knows which
    /// branch of a transaction runs, and whether the write is a duplicate.
    ///
    /// # Errors
    /// Fails if a refusal is temporary. The write is then retried, so it is not worth a log entry.
    pub(super) fn set_verdicts(
        &mut self,
        verdicts: impl Iterator<Item = LeaseVerdict>,
    ) -> Result<(), Error> {
        let checked = self
            .write
            .mutation
            .leased_keys(&self.write.key)
            .zip(verdicts);
        self.write.refused_leases = checked
            .filter_map(|((id, _), verdict)| Some((id, verdict.err()?)))
            .collect();
        self.write
            .refused_leases
            .iter()
            .try_for_each(|(id, refusal)| match refusal {
                LeaseRefusal::Unregistered | LeaseRefusal::NotLoaded => {
                    Err(Error::LeaseRefused(*id, *refusal))
                }
                LeaseRefusal::NotFound | LeaseRefusal::Ended => Ok(()),
            })
    }

    /// Returns true if the write comes from a client.
    pub(super) fn is_from_client(&self) -> bool {
        matches!(self.responder, Responder::Rpc { .. })
    }

    /// Returns true if the client no longer waits.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Responds with an error that did not come from apply.
    pub(crate) fn reject(self, error: &Error) {
        match self.responder {
            Responder::Rpc { reply, .. } => {
                METRICS.ops[Op::Write][OpResult::from_error(error)].increment(1);
                let timing = StoreTiming::failed(self.arrived);
                reply.send(timing.encode_after(&Err::<WriteOutcome, _>(error)));
            }
            Responder::Local(sender) => drop(sender.send(Err(error.clone()))),
        }
    }

    /// Responds with the result of apply. Defers the response if it carries values, the router's
    /// connection is backlogged and the memory budget can hold it meanwhile.
    pub(super) fn respond(self, result: Result<WriteOutcome, Error>, timing: StoreTiming) {
        let (reply, mut reservation) = match self.responder {
            Responder::Local(sender) => return drop(sender.send(result)),
            Responder::Rpc { reply, reservation } => (reply, reservation),
        };
        if let Some(Listing { keys, .. }) = self.listing {
            let result = result.map(|outcome| DeleteSpanResponse { outcome, keys });
            return failpoint::send_response(reply, timing.encode_after(&result));
        }

        let value_bytes = result.as_ref().map_or(0, returned_bytes);
        if value_bytes == 0 || reply.has_capacity() || !reservation.try_grow(value_bytes) {
            return failpoint::send_response(reply, timing.encode_after(&result));
        }

        let deadline = self.deadline;
        tokio::spawn(async move {
            reply.wait_for_capacity().await;
            // After the deadline the router has retried, and the retry gets the outcome.
            let result = if deadline.is_some_and(|deadline| deadline <= clock::now()) {
                Err(Error::OutcomeUnknown)
            } else {
                result
            };
            failpoint::send_response(reply, timing.encode_after(&result));
            drop(reservation);
        });
    }
}
