//! Leader write path: from admission into the Raft log and back to the client.
//!
//! A write first waits in the [lock queue](lock_queue) if a transaction has locked one of its keys.
//! It then joins the [proposal queue](proposal_queue). The leader takes a batch from that queue and
//! [*seals*](sealed) it: it closes the batch to new writes and records its keys, so that reads can
//! wait for it. It then requests the batch's revisions from the sequencer, and proposes it as one
//! [`entry`] when they arrive.
//!
//! No task is spawned per write or per entry. The connection's task queues the writes it has read
//! and seals them. The sequencer client's task proposes them. The apply task responds to each write
//! and seals the next batch.

mod entry;
mod lease_spans;
pub(crate) mod lock_queue;
mod pending;
mod proposal_queue;
mod renewal;
mod sealed;
pub(crate) mod span_delete;
mod span_map;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock::{self, Instant};
use holdfast_common::proto::kv::{Error, WriteOutcome};
use holdfast_common::types::key::Key;

use self::entry::InFlightEntry;
use self::lock_queue::{Dequeued, LockQueue};
pub(crate) use self::pending::{PendingWrite, Responder};
use self::proposal_queue::{ProposalQueue, QueueFull};
use self::sealed::SealedBatches;
use self::span_delete::WatchedSpans;
use super::Replica;
use crate::context::write_limits::QueueLimits;

/// Error for a write that does not fit in a queue.
const QUEUE_FULL: Error = Error::Busy { retry_after_ms: 20 };

/// Resolution of the timeouts of lock waiters.
const LOCK_TIMER_INTERVAL: Duration = Duration::from_millis(25);

/// A leader's unfinished writes.
pub(crate) struct WriteState {
    lock_queue: LockQueue,
    /// True while a task enforces the timeouts of lock waiters.
    has_lock_timer: bool,
    proposals: ProposalQueue<PendingWrite>,
    /// The batches that reads must wait for.
    pub(super) sealed: SealedBatches,
    /// The spans whose keys are being listed for a span delete. A write to one makes the list
    /// outdated. This is unrelated to the watches of clients.
    watched_spans: WatchedSpans,
}

impl WriteState {
    /// Creates the state of a replica without writes.
    pub(super) fn new(limits: QueueLimits) -> Self {
        Self {
            lock_queue: LockQueue::default(),
            has_lock_timer: false,
            proposals: ProposalQueue::new(limits),
            sealed: SealedBatches::default(),
            watched_spans: WatchedSpans::default(),
        }
    }

    /// Returns true if no write is waiting for replication.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposals.is_idle()
    }

    fn push(&mut self, (pending, admitted): Dequeued) {
        if let Err(error) = admitted {
            pending.reject(&error);
        } else if let Err(QueueFull(pending)) = self.proposals.push(pending.size(), pending) {
            pending.reject(&QUEUE_FULL);
        }
    }
}

impl Replica {
    /// Queues an admitted write for the next [`propose`](Self::propose), or behind a conflicting
    /// lock. Rejects it immediately if the queue is full.
    pub(crate) fn enqueue(self: &Arc<Self>, pending: PendingWrite) {
        let mut writes = self.writes.lock();

        // A write waits for locks before it is sealed. Reads wait for sealed writes, so otherwise
        // they would have to wait for the lock too.
        let dequeued = writes.lock_queue.offer(pending, &self.shared.read().locks);
        if let Some(dequeued) = dequeued {
            writes.push(dequeued);
        } else if !std::mem::replace(&mut writes.has_lock_timer, true) {
            tokio::spawn(self.clone().time_out_lock_waiters());
        }
    }

    /// Commits the deletion of those `keys` that have expired. Returns one result per key:
    /// `Deleted`, `WasAbsent` if there was nothing to do, or an error such as `Locked`.
    pub(crate) async fn expire(
        self: &Arc<Self>,
        keys: Vec<Key>,
    ) -> Vec<Result<WriteOutcome, Error>> {
        let mut outcomes = Vec::with_capacity(keys.len());
        for (pending, outcome) in keys.into_iter().map(PendingWrite::expire) {
            self.enqueue(pending);
            outcomes.push(async { outcome.await.unwrap_or(Err(Error::OutcomeUnknown)) });
        }
        self.propose();
        join_all(outcomes).await
    }

    /// Seals queued writes up to the in-flight limit and requests their revisions. Rejects them
    /// instead if this replica cannot commit them.
    pub(crate) fn propose(self: &Arc<Self>) {
        // If this leader's log disk is stalled, it must not send appends. They would keep the
        // followers from electing a leader with a working disk.
        if self.rejects_writes_for_log_stall() {
            return self.reject_pending(&Error::NotReady(
                "the range leader's Raft log disk is stalled".to_owned(),
            ));
        }

        while self.writes.lock().proposals.can_take_entry() {
            // Read the term and the bounds before requesting revisions. The revisions then exceed
            // those of all reads that an earlier leader or owner of the keys has served.
            let status = self.leader_status();
            match self.descriptor() {
                _ if self.is_stopped() => self.reject_pending(&stopping_error()),
                Some(range) if status.is_leader => self.seal(status.term, range.epoch.bounds),
                _ => self.reject_pending(&self.not_leader()),
            }
        }
    }

    /// Closes the next batch to new writes, and proposes it once it has revisions.
    fn seal(self: &Arc<Self>, term: u64, bounds: u64) {
        let mut writes = self.writes.lock();
        let count_keys = |pending: &PendingWrite| pending.write.keys().count();
        let Some(mut batch) = writes.proposals.take_entry(count_keys) else {
            return;
        };

        // A span delete names the keys that the leader has listed. If the span was written since,
        // the list may be incomplete, so the router must repeat the delete with a lock on the span.
        for outdated in writes.watched_spans.seal(&mut batch, (term, bounds)) {
            outdated.reject(&Error::NeedsSpanLocks);
        }
        if batch.is_empty() {
            return writes.proposals.finish_entry();
        }

        // Record the batch before it gets revisions. A read at a later revision then finds it and
        // waits, which is why a snapshot never changes.
        let keys = batch.iter().flat_map(|(_, pending)| pending.write.keys());
        let now = clock::now();

        // The readiness probe uses this time to detect that writes are attempted but none commits.
        self.ctx.uncommitted_since.lock().get_or_insert(now);
        let entry = InFlightEntry {
            replica: self.clone(),
            id: writes.sealed.seal(term, keys),
            renewal: self.renew_lease_if_expired(&mut writes),
            term,
            bounds,
            batch,
            sealed: now,
            proposed: now,
        };
        let count = entry.batch.len() as u32;
        let uses = Vec::from_iter(entry.batch.iter().flat_map(|(_, it)| it.lease_uses()));

        // The lock is still held, so batches get their revisions and are proposed in sealing order.
        // Otherwise a key could change at a revision below that of its record.
        self.ctx
            .sequencer
            .allocate(count, uses, move |allocated| match allocated {
                Ok(allocation) => entry.propose(allocation),
                Err(error) => entry.reject(&Error::NotReady(error.to_string())),
            });
    }

    /// Admits the lock waiters whose turn has come, and proposes all queued writes.
    fn wake_lock_waiters(self: &Arc<Self>) {
        {
            let mut writes = self.writes.lock();
            let dequeued = writes
                .lock_queue
                .wake(&self.shared.read().locks, clock::now());
            dequeued.into_iter().for_each(|write| writes.push(write));
        }
        self.propose();
    }

    /// Runs while writes wait for locks. The release of a lock wakes them without this timer.
    async fn time_out_lock_waiters(self: Arc<Self>) {
        loop {
            clock::sleep(LOCK_TIMER_INTERVAL).await;
            self.wake_lock_waiters();
            let mut writes = self.writes.lock();
            if writes.lock_queue.len() == 0 {
                writes.has_lock_timer = false;
                return;
            }
        }
    }

    /// Rejects all queued writes with `error`. Sealed batches are unaffected.
    pub(crate) fn reject_pending(&self, error: &Error) {
        let mut writes = self.writes.lock();
        let all = writes
            .lock_queue
            .drain()
            .chain(writes.proposals.remove(|_| true));
        drop(writes);
        all.for_each(|pending| pending.reject(error));
        self.write_progress.notify_waiters();
    }

    /// Rejects queued writes whose deadline has passed.
    pub(crate) fn reject_expired(&self, now: Instant) {
        let expired = self
            .writes
            .lock()
            .proposals
            .remove(|pending| pending.is_expired(now));
        for pending in expired {
            // For the readiness probe, this also counts as an attempt that has not committed.
            self.ctx.uncommitted_since.lock().get_or_insert(now);
            pending.reject(&deadline_error());
        }
    }

    /// Returns the number of queued writes, including those that wait for locks.
    pub(crate) fn pending_writes(&self) -> usize {
        let writes = self.writes.lock();
        writes.proposals.len() + writes.lock_queue.len()
    }
}

fn deadline_error() -> Error {
    Error::NotReady("the deadline passed before the write was proposed".to_owned())
}

pub(crate) fn stopping_error() -> Error {
    Error::NotReady("the replica is stopping".to_owned())
}
