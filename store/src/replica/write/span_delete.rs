//! Deletes the keys of a small span, or of a lease, in one log entry
//! (`docs/internals/transactions.md`).
//!
//! The leader lists the keys, and proposes an ordinary transaction that deletes them. A put into
//! the span that gets its revision between the listing and the delete would survive, although the
//! delete claims to follow it. The leader *seals* each batch (closes it to new writes) before it
//! requests the batch's revisions. It checks every batch at that point, and so detects such a put:
//!
//! ```text
//! 1. start to watch the span
//! 2. wait for the batches that are already sealed
//! 3. give up if a transaction has a lock in the span
//! 4. list the keys
//! 5. seal the delete, unless a write to the span was sealed since step 1
//! ```
//!
//! To *watch* a span here means to note whether a sealed write overlaps it. This is unrelated to
//! the watches of clients. If the leader gives up, the router deletes the keys in a transaction
//! with *span locks*, which cover a whole span and wait for conflicting writes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{
    Action, ActionKind, Condition, Error, KeysRequest, TargetRange, Txn,
};
use holdfast_common::proto::lease::{self, Lease, LeaseState};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::DEFAULT_DEADLINE;
use holdfast_common::types::revision::Revision;

use super::lock_queue::spans;
use super::pending::PendingWrite;
use crate::replica::Replica;
use crate::replica::read::key_list;

/// Maximum number of watched spans per range. Each sealed key is compared with all of them.
const MAX_WATCHED_SPANS: usize = 128;

/// The listing from which a delete was built.
pub(crate) struct Listing {
    /// The number of keys that it found.
    pub keys: u32,
    /// `None` if the transaction's own conditions detect later writes.
    watched: Option<Arc<WatchedSpan>>,
}

struct WatchedSpan {
    span: Span,
    /// The Raft term and the range's bounds version at the listing. If either changes, another
    /// leader or range may have written to the span unnoticed.
    epoch: (u64, u64),
    is_written: AtomicBool,
}

/// The spans of one leader's unfinished deletes. A span is watched until its listing is dropped.
#[derive(Default)]
pub(super) struct WatchedSpans(Vec<Weak<WatchedSpan>>);

impl WatchedSpans {
    fn watch(&mut self, span: Span, epoch: (u64, u64)) -> Option<Arc<WatchedSpan>> {
        self.0.retain(|watched| watched.strong_count() > 0);
        if self.0.len() >= MAX_WATCHED_SPANS {
            return None;
        }
        let watched = Arc::new(WatchedSpan {
            span,
            epoch,
            is_written: AtomicBool::new(false),
        });
        self.0.push(Arc::downgrade(&watched));
        Some(watched)
    }

    /// Records the writes of a batch that is being sealed in this term and at this bounds version.
    /// Removes and returns the deletes whose listings may be out of date.
    pub(super) fn seal(
        &mut self,
        batch: &mut Vec<(usize, PendingWrite)>,
        epoch: (u64, u64),
    ) -> Vec<PendingWrite> {
        self.0.retain(|watched| watched.strong_count() > 0);
        if self.0.is_empty() {
            return Vec::new();
        }

        let all = Vec::from_iter(self.0.iter().filter_map(Weak::upgrade));
        let outdated = batch.extract_if(.., |(_, pending)| {
            let own = pending.listing.as_ref().and_then(|it| it.watched.as_ref());
            if own.is_some_and(|own| own.is_written.load(Ordering::Relaxed) || own.epoch != epoch) {
                return true;
            }

            // This also marks a delete's own span. If that delete has to be sealed again, it falls
            // back to span locks, which is unnecessary but safe.
            for written in spans(&pending.write) {
                for watched in all.iter().filter(|it| it.span.overlaps(&written)) {
                    watched.is_written.store(true, Ordering::Relaxed);
                }
            }
            false
        });
        outdated.map(|(_, pending)| pending).collect()
    }
}

impl Replica {
    /// Returns a transaction that deletes all keys of `span`, whose first possible key is `first`.
    ///
    /// # Errors
    /// `NeedsSpanLocks` if one entry cannot delete them. Also fails as a read of the span does.
    pub(crate) async fn plan_span_delete(
        self: &Arc<Self>,
        target: TargetRange,
        first: &Key,
        span: Span,
    ) -> Result<(Txn, Listing), Error> {
        self.check_owns(target, &span)?;
        let epoch = (self.term(), target.bounds);
        let watched = self.writes.lock().watched_spans.watch(span.clone(), epoch);
        let watched = watched.ok_or(Error::NeedsSpanLocks)?;
        self.wait_for_batches(target, &span, Revision::MAX).await?;

        // A transaction writes its locked keys without naming them in a sealed batch.
        if self.shared.read().locks.overlapping(&span).next().is_some() {
            return Err(Error::NeedsSpanLocks);
        }
        let page = key_list::first_page(self, &span, LeaseId::NONE).await?;
        if page.resume_key.is_some() {
            return Err(Error::NeedsSpanLocks);
        }

        let listing = Listing {
            keys: page.keys.len() as u32,
            watched: Some(watched),
        };

        // Even an empty span needs an entry. The request may be the retry of a delete that has
        // emptied the span. The state machine recognizes a retry, and returns its recorded outcome,
        // only when it applies the entry.
        let mut keys = Vec::from_iter(page.keys.into_iter().map(|(key, _)| key));
        if keys.is_empty() {
            keys.push(first.clone());
        }
        let deletes = keys.into_iter().map(|key| Action {
            key,
            kind: ActionKind::Delete,
        });
        let txn = Txn {
            conditions: Vec::new(),
            then: deletes.collect(),
            otherwise: Vec::new(),
        };
        Ok((txn, listing))
    }

    /// Like [`Self::plan_span_delete`], for the keys of an ended lease. Returns `None` if it has
    /// none. It cannot gain keys, so the transaction only tests that the listed ones are unchanged.
    pub(crate) async fn plan_lease_delete(
        self: &Arc<Self>,
        target: TargetRange,
        span: Span,
        lease: Lease,
    ) -> Result<Option<(Txn, Listing)>, Error> {
        self.check_owns(target, &span)?;

        // Only batches that are already sealed and locks that already exist can still attach a key.
        // Wait only for those, or a stream of later ones could delay the delete indefinitely.
        self.wait_for_batches(target, &span, Revision::MAX).await?;
        let applied = self.shared.read().last_revision;
        let request = KeysRequest {
            target,
            span,
            lease: lease.id,
            wait_for: Some(applied.next()),
        };
        let page = key_list::list(self, &request).await?;
        if page.resume_key.is_some() {
            return Err(Error::NeedsSpanLocks);
        }
        if page.keys.is_empty() || !self.still_exists(lease).await? {
            return Ok(None);
        }

        let listing = Listing {
            keys: page.keys.len() as u32,
            watched: None,
        };
        let mut txn = Txn {
            conditions: Vec::new(),
            then: Vec::new(),
            otherwise: Vec::new(),
        };
        for (key, revision) in page.keys {
            let kind = ActionKind::removal(lease.state == LeaseState::Expired);
            txn.conditions
                .push((key.clone(), Condition::Revision(revision)));
            txn.then.push(Action { key, kind });
        }
        Ok(Some((txn, listing)))
    }

    /// Returns false if another router has removed the lease. Its ID, and the keys that name it,
    /// may then belong to a new lease, which has a different `nonce`.
    async fn still_exists(&self, lease: Lease) -> Result<bool, Error> {
        let request = lease::Request {
            caller: None,
            id: lease.id,
            op: lease::Op::Get,
        };
        let deadline = clock::now() + DEFAULT_DEADLINE;
        match self.ctx.sequencer.lease(request, deadline).await {
            Ok(found) => Ok(found.leases.iter().any(|it| it.nonce == lease.nonce)),
            Err(lease::Error::NotFound) => Ok(false),
            Err(error) => Err(Error::NotReady(error.to_string())),
        }
    }

    fn check_owns(&self, target: TargetRange, span: &Span) -> Result<(), Error> {
        self.admit_key(target, span.start())?;
        if self.descriptor().is_some_and(|it| it.span.covers(span)) {
            Ok(())
        } else {
            Err(Error::NeedsSpanLocks)
        }
    }
}

/// Returns a transaction on `key` whose condition always fails. An earlier attempt of a delete may
/// be applied or still in flight. Under the same sequence number, this transaction gets that
/// attempt's outcome, or keeps it from being applied later.
pub(crate) fn plan_nothing(key: &Key) -> (Txn, Listing) {
    let txn = Txn {
        conditions: vec![(key.clone(), Condition::Revision(Revision::ZERO))],
        then: Vec::new(),
        otherwise: Vec::new(),
    };
    let listing = Listing {
        keys: 0,
        watched: None,
    };
    (txn, listing)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: (u64, u64) = (3, 1);

    fn write(key: &'static str) -> (usize, PendingWrite) {
        (1, PendingWrite::expire(Key::new(key).unwrap()).0)
    }

    /// Returns a delete of the keys that start with `b`.
    fn delete(spans: &mut WatchedSpans) -> (usize, PendingWrite) {
        let (size, mut pending) = write("b");
        let watched = spans.watch(Span::prefix("b"), EPOCH);
        pending.listing = Some(Listing { keys: 1, watched });
        (size, pending)
    }

    #[test]
    fn delete_is_outdated_by_an_earlier_write_to_its_span() {
        let mut spans = WatchedSpans::default();
        let mut batch = vec![write("a"), write("c"), delete(&mut spans), write("b1")];
        assert!(spans.seal(&mut batch, EPOCH).is_empty());

        let mut batch = vec![write("b1"), delete(&mut spans)];
        assert_eq!((spans.seal(&mut batch, EPOCH).len(), batch.len()), (1, 1));

        let mut later = vec![delete(&mut spans)];
        spans.seal(&mut vec![write("b1")], EPOCH);
        assert_eq!(spans.seal(&mut later, EPOCH).len(), 1);
    }

    #[test]
    fn delete_is_outdated_by_another_term_or_other_bounds() {
        let mut spans = WatchedSpans::default();
        for epoch in [(4, 1), (3, 2)] {
            let mut batch = vec![delete(&mut spans)];
            assert_eq!(spans.seal(&mut batch, epoch).len(), 1);
        }
    }
}
