//! Leader write path: from the proposal queue into the Raft log and back to the client.
//!
//! No task is spawned per write or per entry. The connection's task queues the writes it has read
//! and then proposes them. An entry's result arrives on the apply task, which responds to each
//! write and proposes the next batch.
//!
//! openraft's results mean the following, according to its source:
//! - A response: the entry was applied locally, and the response has each write's outcome.
//! - `ForwardToLeader`: nothing was appended, since it comes from a single check before the append.
//!   Each write can safely be sent elsewhere, or proposed again if only the lease had expired.
//! - `LogEntryDiscarded`: the entry left this log before it was applied here. Another leader may
//!   have committed it, so the outcome is unknown.
//! - No result, because the core stopped: the outcome is also unknown.

pub(crate) mod barrier;
mod proposal_queue;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto;
use holdfast_common::proto::kv::{ActionKind, Error, ExplainWriteResponse, Mutation, WriteOutcome};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::raft::types::{ApplyResult, Callback, Command as EncodedCommand, TypeConfig};
use holdfast_common::rpc::Reply;
use holdfast_common::types::limits::MAX_ENTRY_BYTES;
use holdfast_common::types::revision::Revision;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::raft::ClientWriteResult;
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::task::unconstrained;

use self::proposal_queue::QueueFull;
use super::Replica;
use super::load::LoadTotals;
use crate::context::write_limits::MemoryPermit;
use crate::fsm::command::{Write, encode_writes};
use crate::metrics::{Op, OpResult, ProposalResult};
use crate::{failpoint, metrics};

/// Retry delay returned to a write that is rejected because the queue is full, in milliseconds.
const BUSY_RETRY_MS: u32 = 20;

/// Minimum size charged to an entry for a transaction that reads, in bytes. The values read can be
/// a thousand times larger than the request, and all values read by one entry are in memory
/// together.
const MIN_READING_TXN_BYTES: usize = MAX_ENTRY_BYTES / 32;

/// A write that is waiting for its outcome.
pub(crate) struct PendingWrite {
    /// The write to propose.
    pub write: Write,
    /// True if the response includes timings for the explain API.
    pub is_explained: bool,
    /// Handle for sending the response.
    pub reply: Reply,
    /// Time after which the client no longer waits.
    pub deadline: Option<Instant>,
    /// Arrival time.
    pub arrived: Instant,
    /// Share of the store's write memory budget, held until the response is sent.
    pub reservation: MemoryPermit,
}

impl PendingWrite {
    /// Sends the response. Defers it if it carries values, the router's connection is backlogged
    /// and the memory budget can hold it meanwhile.
    fn respond(mut self, result: Result<WriteOutcome, Error>) {
        let value_bytes = read_bytes(&result);
        if value_bytes == 0 || self.reply.has_capacity() || !self.reservation.try_grow(value_bytes)
        {
            return failpoint::send_response(self.reply, proto::encode(&result));
        }
        tokio::spawn(async move {
            self.reply.wait_for_capacity().await;
            // After the deadline the router has retried, and the retry gets the outcome.
            let result = match self.is_expired(clock::now()) {
                true => Err(Error::OutcomeUnknown),
                false => result,
            };
            failpoint::send_response(self.reply, proto::encode(&result));
        });
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }
}

/// Returns true if the response may carry values: those that a transaction reads or has yet to
/// write.
fn returns_values(write: &Write) -> bool {
    match &write.mutation {
        Mutation::Txn(txn) => txn.actions().any(|action| !action.kind.is_write()),
        Mutation::Step(TxnStep::Lock(lock)) => !lock.reads.is_empty(),
        Mutation::Step(TxnStep::Decide(_)) => true,
        Mutation::Put { .. }
        | Mutation::Delete
        | Mutation::Step(TxnStep::Unlock | TxnStep::Forget(_)) => false,
    }
}

/// Returns the total size of the values in a response.
fn read_bytes(result: &Result<WriteOutcome, Error>) -> usize {
    let records = match result {
        Ok(WriteOutcome::Committed(committed)) => &committed.reads,
        Ok(WriteOutcome::Locked(locked)) => &locked.reads,
        Ok(WriteOutcome::Decided(Some(remaining))) => {
            let values = remaining.actions.iter().map(|action| match &action.kind {
                ActionKind::Put { value, .. } => value.len(),
                ActionKind::Delete | ActionKind::Get => 0,
            });
            return values.sum();
        }
        _ => return 0,
    };
    let records = records.iter().flatten();
    records.map(|record| record.value.len()).sum()
}

/// The writes of one entry, each with its size in the entry.
type ProposalBatch = Vec<(usize, PendingWrite)>;

impl Replica {
    /// Queues an admitted write for the next [`propose`](Self::propose). Rejects it immediately if
    /// the queue is full.
    pub(crate) fn enqueue(&self, pending: PendingWrite) {
        let min_size = if returns_values(&pending.write) {
            MIN_READING_TXN_BYTES
        } else {
            0
        };
        let size = pending.write.encoded_len().max(min_size);
        let pushed = self.writes.lock().push(size, pending);
        if let Err(QueueFull(rejected)) = pushed {
            fail_all(
                [rejected],
                &Error::Busy {
                    retry_after_ms: BUSY_RETRY_MS,
                },
            );
        }
    }

    /// Proposes queued writes up to the in-flight limit. Rejects them instead if the log is stalled
    /// and another replica should take over.
    pub(crate) fn propose(self: &Arc<Self>) {
        if self.rejects_writes_for_log_stall() {
            return self.reject_pending(&Error::NotReady(
                "the range leader's Raft log disk is stalled".to_owned(),
            ));
        }
        loop {
            let Some(batch) = self.writes.lock().take_entry() else {
                return;
            };
            let now = clock::now();
            let mut in_flight = InFlightEntry {
                replica: self.clone(),
                batch,
                proposed: now,
            };
            in_flight.drop_expired(now);
            if in_flight.batch.is_empty() {
                continue;
            }
            self.send(in_flight);
        }
    }

    /// Rejects all queued writes with `error`. In-flight entries are unaffected.
    pub(crate) fn reject_pending(&self, error: &Error) {
        let all = self.writes.lock().remove(|_| true);
        fail_all(all, error);
    }

    /// Rejects queued writes whose deadline has passed.
    pub(crate) fn reject_expired(&self, now: Instant) {
        let expired = self.writes.lock().remove(|pending| pending.is_expired(now));
        if !expired.is_empty() {
            fail_all(expired, &deadline_error());
        }
    }

    /// Returns the number of queued writes.
    pub(crate) fn pending_writes(&self) -> usize {
        self.writes.lock().len()
    }

    fn send(&self, in_flight: InFlightEntry) {
        let first = in_flight.batch.first().map(|(_, pending)| pending.arrived);
        metrics::record_proposal(
            in_flight.batch.len(),
            in_flight.proposed - first.unwrap_or(in_flight.proposed),
        );
        let writes = in_flight.batch.iter().map(|(_, pending)| &pending.write);
        let entry = EncodedCommand(encode_writes(Revision::at_millis(clock::wall_ms()), writes));
        let callback =
            Callback::timed(move |result, committed| in_flight.complete(result, committed));
        // The core's queue always has capacity, since each range has at most two entries in flight.
        // If it were full or the core has stopped, the callback is dropped, which responds to the
        // writes. Without `unconstrained`, tokio's cooperative scheduling could postpone the send.
        let _ = unconstrained(self.raft.client_write_ff(entry, Some(callback))).now_or_never();
    }

    /// Renews the lease that openraft requires for appends with a quorum round, then resumes the
    /// queue. The first write after an election or an idle period needs this.
    async fn renew_lease(self: Arc<Self>) {
        let renewed = self
            .raft
            .get_read_linearizer(LinearizerOption::new(None, true))
            .await;
        match renewed {
            Ok(_) => {}
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                self.reject_pending(&self.not_leader())
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                self.reject_pending(&Error::NotReady(
                    "the range leader cannot reach a quorum".to_owned(),
                ));
            }
            Err(RaftError::Fatal(_)) => self.reject_pending(&stopping_error()),
        }
        self.writes.lock().resume();
        self.propose();
    }
}

/// A proposed entry that has not completed. If dropped without a result, it responds with
/// `OutcomeUnknown`.
struct InFlightEntry {
    replica: Arc<Replica>,
    batch: ProposalBatch,
    proposed: Instant,
}

impl InFlightEntry {
    fn drop_expired(&mut self, now: Instant) {
        if !self
            .batch
            .iter()
            .any(|(_, pending)| pending.is_expired(now))
        {
            return;
        }
        let (expired, kept): (ProposalBatch, ProposalBatch) = self
            .batch
            .drain(..)
            .partition(|(_, pending)| pending.is_expired(now));
        self.batch = kept;
        fail_all(
            expired.into_iter().map(|(_, pending)| pending),
            &deadline_error(),
        );
    }

    fn complete(mut self, result: ClientWriteResult<TypeConfig>, committed: Option<Instant>) {
        let replica = self.replica.clone();
        match result {
            Ok(response) => {
                let now = clock::now();
                self.record_latency(committed, response.data.1, now);
                self.respond(response.data.0, now);
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                self.on_not_appended(&forward.reason)
            }
            // Dropping the entry reports an unknown outcome. The last two errors only occur for
            // membership changes.
            Err(ClientWriteError::LogEntryDiscarded(_))
            | Err(
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => {}
        }
        drop(self);
        replica.propose();
    }

    /// Records the commit latency and the wait between commit and apply. The apply took
    /// `apply_time` and ended at `now`.
    fn record_latency(&self, committed: Option<Instant>, apply_time: Duration, now: Instant) {
        if let Some(committed) = committed {
            metrics::record_commit_duration(committed.saturating_duration_since(self.proposed));
            let since = now.saturating_duration_since(committed);
            metrics::record_apply_wait(since.saturating_sub(apply_time));
        }
    }

    fn respond(&mut self, result: ApplyResult, now: Instant) {
        let outcomes = match result {
            ApplyResult::Writes(outcomes) if outcomes.len() == self.batch.len() => outcomes,
            other => {
                tracing::error!(range = %self.replica.range, result = ?other, "apply result does \
                    not match the entry's writes");
                return;
            }
        };
        metrics::record_proposal_result(ProposalResult::Applied);
        if let Some((_, first)) = self.batch.first() {
            metrics::record_op_duration(Op::Write, now.saturating_duration_since(first.arrived));
        }
        let writes = self.batch.iter().map(|(_, pending)| &pending.write);
        let applied = writes.zip(&outcomes).filter_map(|(write, outcome)| {
            let accesses = LoadTotals::of_write(write, outcome.as_ref().ok()?);
            Some((write.key.as_bytes().as_ref(), accesses))
        });
        metrics::record_key_writes(self.replica.load.record_entry(applied).writes);
        let mut ok = 0;
        let (replica, proposed, writes_in_entry) =
            (self.replica.id, self.proposed, outcomes.len() as u32);
        for ((_, pending), outcome) in self.batch.drain(..).zip(outcomes) {
            match &outcome {
                Ok(_) => ok += 1,
                Err(error) => {
                    let lock_conflicts = &self.replica.ctx.lock_conflicts;
                    lock_conflicts.record_rejection(self.replica.range, &pending.write, error);
                    metrics::record_ops(Op::Write, OpResult::from_error(error), 1);
                }
            }
            if !pending.is_explained {
                pending.respond(outcome);
                continue;
            }
            let explained = outcome.map(|outcome| ExplainWriteResponse {
                outcome,
                replica,
                writes_in_entry,
                queue_us: (proposed - pending.arrived).as_micros() as u64,
                commit_us: (now - proposed).as_micros() as u64,
            });
            pending.reply.send(proto::encode(&explained));
        }
        metrics::record_ops(Op::Write, OpResult::Ok, ok);
    }

    fn on_not_appended(&mut self, reason: &ForwardReason) {
        metrics::record_proposal_result(ProposalResult::Rejected);
        let batch = std::mem::take(&mut self.batch);
        if *reason == ForwardReason::LeaseExpired {
            let mut queue = self.replica.writes.lock();
            queue.put_back(batch);
            if queue.pause() {
                tokio::spawn(self.replica.clone().renew_lease());
            }
            return;
        }
        let error = self.replica.not_leader();
        fail_all(batch.into_iter().map(|(_, pending)| pending), &error);
        self.replica.reject_pending(&error);
    }
}

impl Drop for InFlightEntry {
    fn drop(&mut self) {
        if !self.batch.is_empty() {
            metrics::record_proposal_result(ProposalResult::Unknown);
            fail_all(
                self.batch.drain(..).map(|(_, pending)| pending),
                &Error::OutcomeUnknown,
            );
        }
        self.replica.writes.finish_entry();
    }
}

fn fail_all(pending: impl IntoIterator<Item = PendingWrite>, error: &Error) {
    let body = proto::encode(&Err::<WriteOutcome, _>(error.clone()));
    let mut count = 0;
    for pending in pending {
        pending.reply.send(body.clone());
        count += 1;
    }
    if count > 0 {
        metrics::record_ops(Op::Write, OpResult::from_error(error), count);
    }
}

fn deadline_error() -> Error {
    Error::NotReady("the deadline passed before the write was proposed".to_owned())
}

pub(crate) fn stopping_error() -> Error {
    Error::NotReady("the replica is stopping".to_owned())
}
