//! Waits that make a read consistent with the revision order (`docs/internals/mvcc.md`).
//!
//! A write takes effect when its revision is allocated, which is before it is applied. Until then
//! it is either represented by a transaction's lock, or in a *sealed batch*: a group of writes for
//! which this leader has requested revisions. Every wait here is bounded, and completes without
//! yielding if there is nothing to wait for.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Error, TargetRange};
use holdfast_common::proto::txn::LockInfo;
use holdfast_common::sequencer_client::BATCH_TIMEOUT;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use crate::fsm::transactions::Lock;
use crate::replica::Replica;
use crate::replica::write::lock_queue::MAX_LOCK_WAIT;
use crate::replica::write::stopping_error;

/// Maximum wait for sealed batches.
const MAX_BATCH_WAIT: Duration = Duration::from_millis(900);

// While the sequencer is unavailable, a sealed batch ends only when its allocation times out. A
// read that gave up sooner would fail too.
const _: () = assert!(MAX_BATCH_WAIT.as_millis() > BATCH_TIMEOUT.as_millis());

impl Replica {
    /// Waits until every change to `span` up to `revision` is applied. The sequencer must have
    /// reached `revision` before the call.
    ///
    /// # Errors
    /// As for [`wait_for_batches`](Self::wait_for_batches) and
    /// [`wait_for_locks`](Self::wait_for_locks).
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        target: TargetRange,
        span: &Span,
        revision: Revision,
    ) -> Result<(), Error> {
        self.wait_for_batches(target, span, revision).await?;
        self.wait_for_locks(span, revision).await?;
        // A lock also disappears when its key moves to another range.
        self.admit_span(target, span)
    }

    /// Like [`resolve`](Self::resolve), except for the changes of transactions that hold locks.
    ///
    /// # Errors
    /// Fails if this replica does not lead `span` throughout, or if replication takes too long.
    pub(crate) async fn wait_for_batches(
        self: &Arc<Self>,
        target: TargetRange,
        span: &Span,
        revision: Revision,
    ) -> Result<(), Error> {
        let term = self.term();
        self.confirm_leadership().await?;
        self.wait_for_sealed(term, None, revision).await?;
        self.admit_span(target, span)
    }

    /// Waits until no transaction can write to `span` at or before `revision` through a lock. The
    /// caller must check the bounds afterwards.
    ///
    /// # Errors
    /// Returns `Locked` after [`MAX_LOCK_WAIT`], and fails if the leadership ends.
    pub(crate) async fn wait_for_locks(
        &self,
        span: &Span,
        revision: Revision,
    ) -> Result<(), Error> {
        let conflict = || {
            let (key, lock) = self.first_lock_before(span, revision, false)?;
            Some(lock.conflict_error(&key))
        };
        self.wait_while(self.term(), MAX_LOCK_WAIT, conflict)
            .await
            .and_then(|left| left.map_or(Ok(()), Err))
    }

    /// Returns the first lock in `span`, or the last if `reverse` is set, that blocks a read at
    /// `revision`.
    pub(crate) fn first_lock_before(
        &self,
        span: &Span,
        revision: Revision,
        reverse: bool,
    ) -> Option<(Key, Lock)> {
        let state = self.shared.read();
        let locks = state.locks.blocking_reads(span);
        let mut locks = locks.filter(|(_, lock)| blocks_read_at(lock, revision));
        let (key, lock) = if reverse {
            locks.next_back()
        } else {
            locks.next()
        }?;
        Some((key.clone(), lock.clone()))
    }

    /// Waits until one lock is released. A later lock on the same key does not prolong the wait.
    pub(super) async fn wait_for_release(
        &self,
        term: u64,
        held: Box<LockInfo>,
    ) -> Result<(), Error> {
        let is_held = || {
            let state = self.shared.read();
            (state.locks.get(held.key.as_ref())?.txn == held.txn).then_some(())
        };
        match self.wait_while(term, MAX_LOCK_WAIT, is_held).await? {
            None => Ok(()),
            Some(()) => Err(Error::Locked(held)),
        }
    }

    /// Waits for the batches that are sealed now and may change `key`, or any key if that is
    /// `None`, at or before `revision`. The leadership must have been confirmed in `term`.
    pub(super) async fn wait_for_sealed(
        &self,
        term: u64,
        key: Option<&Key>,
        revision: Revision,
    ) -> Result<(), Error> {
        // Batches that are sealed later get later revisions. Ignoring them keeps a stream of writes
        // from starving the read.
        let last = self.writes.lock().sealed.last();
        let is_blocked = || {
            self.writes
                .lock()
                .sealed
                .blocks(last, key, revision)
                .then_some(())
        };
        match self.wait_while(term, MAX_BATCH_WAIT, is_blocked).await? {
            None => Ok(()),
            Some(()) => Err(Error::NotReady(
                "earlier writes have not been applied yet".to_owned(),
            )),
        }
    }

    /// Returns true if a write to `key` may have a revision but is not applied.
    ///
    /// A batch that ended with an unknown outcome may still be committed by another leader. Its
    /// keys are no longer known, so this is true for every key until an entry of a later term is
    /// applied.
    pub(super) fn has_sealed_write(&self, key: &Key) -> bool {
        let sealed = &self.writes.lock().sealed;
        sealed.blocks(sealed.last(), Some(key), Revision::MAX)
            || sealed
                .uncertain_term()
                .is_some_and(|term| term >= self.applied_term())
    }

    /// Waits until `obstacle` returns `None`. Returns its last value after `timeout`.
    async fn wait_while<T>(
        &self,
        term: u64,
        timeout: Duration,
        obstacle: impl Fn() -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let mut deadline = None;
        loop {
            // Register before checking, so that no notification is missed.
            let progress = self.write_progress.notified();
            let remaining = obstacle();

            // Check the leadership second: a batch also disappears when its entry is discarded.
            self.check_leads_in(term)?;
            if remaining.is_none() {
                return Ok(None);
            }

            let deadline = *deadline.get_or_insert_with(|| clock::now() + timeout);
            if clock::now() >= deadline || clock::timeout_at(deadline, progress).await.is_err() {
                return Ok(remaining);
            }
        }
    }

    /// Checks that this replica is running and still the leader of `term`.
    pub(super) fn check_leads_in(&self, term: u64) -> Result<(), Error> {
        if self.is_stopped() {
            return Err(stopping_error());
        }
        // openraft discards a deposed leader's entries before it publishes the new term, and
        // another leader may still commit them. So a batch that ended with an unknown outcome in
        // `term` also counts as the end of the leadership.
        let is_uncertain = self.writes.lock().sealed.uncertain_term() >= Some(term);
        if is_uncertain || !self.is_leader() || self.term() != term {
            return Err(self.not_leader());
        }
        Ok(())
    }
}

/// Returns true if the holder of `lock` may write its key at or before `revision`. A transaction's
/// revision is higher than those of all its locks.
pub(super) fn blocks_read_at(lock: &Lock, revision: Revision) -> bool {
    lock.blocks_reads && lock.revision < revision
}
