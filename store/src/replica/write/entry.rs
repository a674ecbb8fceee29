//! A batch of writes from the moment it is *sealed* (closed to new writes, just before its
//! revisions are requested) until its entry completes.
//!
//! openraft's results mean the following, according to its source:
//! - A response: the entry was applied locally, and the response has each write's outcome.
//! - `ForwardToLeader`: nothing was appended, since it comes from a single check before the append.
//!   Each write can safely be sent elsewhere, or proposed again if only the lease had expired.
//! - `LogEntryDiscarded`: the entry left this log before it was applied here. Another leader may
//!   have committed it, so the outcome is unknown.
//! - No result, because the core stopped: the outcome is also unknown.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Error, Mutation, WriteOutcome};
use holdfast_common::proto::timing::{StoreTiming, micros};
use holdfast_common::sequencer_client::Allocation;
use holdfast_raft::types::{ApplyResult, Callback, Command as EncodedCommand, TypeConfig};
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::raft::ClientWriteResult;
use tokio::task::unconstrained;

use super::deadline_error;
use super::pending::PendingWrite;
use super::renewal::Renewal;
use super::sealed::BatchId;
use crate::fsm::apply::WriteResults;
use crate::fsm::command::{BatchHeader, encode_writes};
use crate::metrics::{METRICS, Op, OpResult, ProposalResult};
use crate::replica::Replica;
use crate::replica::load::LoadTotals;

/// A sealed batch. If it is dropped with writes left, it responds with `OutcomeUnknown`.
///
/// A read must wait for a sealed batch that may get a revision at or below its own. So each batch
/// stays in the replica's `sealed` list until it is dropped.
pub(super) struct InFlightEntry {
    pub(super) replica: Arc<Replica>,
    pub(super) id: BatchId,
    /// openraft appends only under a leader lease, which may have expired while the range was idle.
    /// If it is being renewed, the proposal waits for that.
    pub(super) renewal: Option<Renewal>,
    /// The leader's term when the batch was sealed.
    pub(super) term: u64,
    /// The range's bounds version when the batch was sealed.
    pub(super) bounds: u64,
    /// The writes, each with its size in the entry.
    pub(super) batch: Vec<(usize, PendingWrite)>,
    /// Time of sealing.
    pub(super) sealed: Instant,
    /// Time of the proposal, or of sealing until then.
    pub(super) proposed: Instant,
}

impl InFlightEntry {
    /// Proposes the batch with its allocated revisions.
    pub(super) fn propose(mut self, allocation: Allocation) {
        if let Some(renewal) = self.renewal.take() {
            return renewal.then_propose(self, allocation);
        }

        let first_revision = allocation.first;
        let replica = self.replica.clone();
        let id = self.id;
        let now = clock::now();

        // The sequencer stores the clients' leases. With the allocation, it has therefore also
        // returned a *verdict* for each put that names one: whether the lease accepts the key. The
        // verdict goes into the entry. If it is a refusal that may be gone on a retry, the write
        // leaves the batch instead.
        if !allocation.verdicts.is_empty() {
            let mut verdicts = allocation.verdicts.into_iter();
            for (size, mut pending) in std::mem::take(&mut self.batch) {
                match pending.set_verdicts(&mut verdicts) {
                    Ok(()) => self.batch.push((size, pending)),
                    Err(error) => replica.register_or_reject(pending, &error),
                }
            }
        }

        // An ingest writes a record from a backup with its original revision, so it changes what
        // reads at past revisions return. That is safe only while a restore is in progress. The end
        // of the restore compacts those revisions, and every later read waits for this batch.
        if !allocation.is_restoring {
            let ingests = self.batch.extract_if(.., |(_, pending)| {
                matches!(pending.write.mutation, Mutation::Ingest(_))
            });
            for (_, ingest) in ingests {
                ingest.reject(&Error::Invalid("no restore is in progress".to_owned()));
            }
        }

        // The allocation may have outlasted a deadline. Until the append, a write can still be
        // rejected as not applied.
        for (_, expired) in self
            .batch
            .extract_if(.., |(_, pending)| pending.is_expired(now))
        {
            expired.reject(&deadline_error());
        }
        let Some((_, first)) = self.batch.first() else {
            return self.finish();
        };
        METRICS.entry_writes.record(self.batch.len() as f64);
        METRICS.propose_wait.record(now - first.arrived);
        self.proposed = now;

        // Reads below `first_revision` no longer have to wait for this batch.
        replica
            .writes
            .lock()
            .sealed
            .set_revision(id, first_revision);
        replica.write_progress.notify_waiters();

        // The term and bounds are those at sealing. Apply rejects the batch if either has changed.
        let header = BatchHeader {
            first_revision,
            term: self.term,
            bounds: self.bounds,
            time_ms: clock::wall_ms(),
            clock_ms: replica.ctx.sequencer.clock_ms(),
        };
        let writes = self.batch.iter().map(|(_, pending)| &pending.write);
        let stamp = replica.ctx.versions.active();
        let entry = EncodedCommand(encode_writes(stamp, header, writes));
        let callback = Callback::timed(move |result, committed| self.complete(result, committed));

        // Pass the entry to openraft's core task without waiting. Its queue always has capacity,
        // since a range has only a few entries in flight. If it were full or the core has stopped,
        // the callback is dropped, which responds to the writes. Without `unconstrained`, tokio's
        // cooperative scheduling could postpone the send.
        let send = pin!(unconstrained(
            replica.raft.client_write_ff(entry, Some(callback))
        ));
        if send.now_or_never().is_none() {
            // The queue was full, so the entry is known not to have been appended.
            replica.writes.lock().sealed.finish(id, true);
        }
    }

    /// Rejects the batch, which was not appended, and all queued writes.
    pub(super) fn reject(mut self, error: &Error) {
        METRICS.proposals[ProposalResult::Rejected].increment(1);
        for (_, pending) in self.batch.drain(..) {
            pending.reject(error);
        }
        self.replica.reject_pending(error);
        self.finish();
    }

    /// Ends the batch and proposes the next one.
    fn finish(self) {
        let replica = self.replica.clone();
        drop(self);
        replica.wake_lock_waiters();
    }

    fn complete(mut self, result: ClientWriteResult<TypeConfig>, committed: Option<Instant>) {
        match result {
            Ok(response) => {
                *self.replica.ctx.uncommitted_since.lock() = None;
                let now = clock::now();
                self.record_latency(committed, response.data.1, now);
                self.adjust_depth(now);
                self.respond(response.data.0, committed.unwrap_or(now), now);
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                if forward.reason != ForwardReason::LeaseExpired {
                    let error = self.replica.not_leader();
                    return self.reject(&error);
                }

                // This is still the leader, but its lease has expired. Queue the writes again, and
                // pause proposals until the lease is renewed. They then get new revisions.
                METRICS.proposals[ProposalResult::Rejected].increment(1);
                let proposals = &mut self.replica.writes.lock().proposals;
                proposals.put_back(std::mem::take(&mut self.batch));
                if proposals.pause() {
                    tokio::spawn(self.replica.clone().renew_lease(None));
                }
            }
            // Dropping the entry reports an unknown outcome. The last two errors only occur for
            // membership changes.
            Err(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => {}
        }

        self.finish();
    }

    /// Passes the latency of this entry, which was applied at `now`, to the proposal queue. That
    /// adjusts its *depth*, the number of entries that may be in flight.
    fn adjust_depth(&self, now: Instant) {
        let is_saturated = self.replica.ctx.is_saturated.load(Ordering::Relaxed);
        let proposals = &mut self.replica.writes.lock().proposals;
        proposals.adjust_depth(now - self.sealed, is_saturated, now);
    }

    /// Records the commit latency and the wait between commit and apply. The apply took
    /// `apply_time` and ended at `now`.
    fn record_latency(&self, committed: Option<Instant>, apply_time: Duration, now: Instant) {
        self.replica.load.record_apply(apply_time);
        if let Some(committed) = committed {
            METRICS
                .commit_duration
                .record(committed.saturating_duration_since(self.proposed));
            let since = now.saturating_duration_since(committed);
            METRICS.apply_wait.record(since.saturating_sub(apply_time));
        }
    }

    /// Responds to each write, unless apply has *deferred* it to a later entry. That happens if the
    /// write found *overdue* records, which have expired but are not deleted yet, or if the entry's
    /// rows grew too large. Such a write returns to the front of the queue, behind the deletes of
    /// those records.
    fn respond(&mut self, result: ApplyResult, committed: Instant, now: Instant) {
        let outcomes = match result {
            ApplyResult::Writes(outcomes) if outcomes.len() == self.batch.len() => outcomes,
            other => {
                tracing::error!(range = %self.replica.range, result = ?other, "apply result does \
                    not match the entry's writes");
                return;
            }
        };

        self.record_outcomes(&outcomes, now);
        let mut retries = Vec::new();
        let mut overdue = BTreeSet::new();
        let replica = self.replica.id;
        let proposed = self.proposed;
        let writes_in_entry = outcomes.len() as u32;
        let revision = micros(self.sealed, proposed);
        let replicate = micros(proposed, committed);
        let apply = micros(committed, now);
        for ((size, pending), outcome) in self.batch.drain(..).zip(outcomes) {
            if let Err(Error::Deferred(keys)) = outcome {
                overdue.extend(keys);
                retries.push((size, pending));
                continue;
            }
            let wait = micros(pending.arrived, self.sealed);
            let timing = StoreTiming::Write {
                us: [wait, revision, replicate, apply],
                replica,
                writes_in_entry,
            };
            pending.respond(outcome, timing);
        }

        // A deferred write is sealed again, so it gets a revision above those of the deletes.
        if !retries.is_empty() {
            let deletes = overdue.into_iter().map(|key| PendingWrite::expire(key).0);
            let writes = deletes.map(|delete| (delete.size(), delete)).chain(retries);
            self.replica
                .writes
                .lock()
                .proposals
                .put_back(writes.collect());
        }
    }

    /// Records the metrics and the load of the clients' writes.
    fn record_outcomes(&self, outcomes: &WriteResults, now: Instant) {
        METRICS.proposals[ProposalResult::Applied].increment(1);
        let writes = self.batch.iter().map(|(_, pending)| pending).zip(outcomes);
        let expired = writes.clone().filter(|(pending, outcome)| {
            !pending.is_from_client() && matches!(outcome, Ok(WriteOutcome::Deleted(_)))
        });
        METRICS.expired.increment(expired.count() as u64);
        let writes = writes.filter(|(pending, _)| pending.is_from_client());
        let Some((first, _)) = writes.clone().next() else {
            return;
        };
        METRICS.op_duration[Op::Write].record(now.saturating_duration_since(first.arrived));
        let applied = writes.clone().filter_map(|(pending, outcome)| {
            let accesses = LoadTotals::of_write(&pending.write, outcome.as_ref().ok()?);
            Some((pending.write.key.as_bytes().as_ref(), accesses))
        });
        METRICS
            .key_writes
            .increment(self.replica.load.record_entry(applied).writes);
        let mut ok = 0;
        for (_, outcome) in writes {
            match outcome {
                Ok(_) => ok += 1,
                Err(Error::Deferred(_)) => {}
                Err(error) => METRICS.ops[Op::Write][OpResult::from_error(error)].increment(1),
            }
        }
        METRICS.ops[Op::Write][OpResult::Ok].increment(ok as u64);
    }
}

impl Drop for InFlightEntry {
    fn drop(&mut self) {
        let is_outcome_known = self.batch.is_empty();
        if !is_outcome_known {
            METRICS.proposals[ProposalResult::Unknown].increment(1);
        }
        for (_, pending) in self.batch.drain(..) {
            pending.reject(&Error::OutcomeUnknown);
        }

        // Every batch ends here, so no error path can leave reads waiting or an in-flight slot
        // taken.
        {
            let mut writes = self.replica.writes.lock();
            writes.sealed.finish(self.id, is_outcome_known);
            writes.proposals.finish_entry();
        }
        self.replica.write_progress.notify_waiters();
    }
}
