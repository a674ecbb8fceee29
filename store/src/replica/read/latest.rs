//! Reads whose revision the store chooses, which saves the router a round trip
//! (`docs/internals/mvcc.md`).
//!
//! For a `Current` read, the leader gets the current revision from the sequencer, which is normally
//! in its zone.
//!
//! Any replica can serve a `Recent` read. It has every change up to its last applied write, but the
//! client may already have seen a higher revision from another range. The replica cannot tell
//! whether its own range has changed in between, so it asks the leader to *resolve* a revision that
//! the sequencer has already allocated. The leader waits for its *sealed* batches, which are the
//! writes in flight that may have a revision up to that one, and returns its applied index. Once
//! the replica has applied that index, it serves reads up to that revision without asking again:
//!
//! ```text
//! router                      follower, last write at 10       leader
//! read at 40 or later ──────▶ resolve 45 ────────────────────▶ wait for sealed batches up to 45
//!                             wait until index 7 is applied ◀─ index 7
//!                     ◀────── the keys at 40
//! read at 42 or later ──────▶
//!                     ◀────── the keys at 42
//! ```

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::env::clock;
use holdfast_common::proto::kv::{Consistency, Error, TargetRange};
use holdfast_common::proto::{self, method};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use openraft::async_runtime::watch::WatchReceiver;

use crate::replica::Replica;

/// Maximum wait for the sequencer. The router then sends the read again.
const SEQUENCER_TIMEOUT: Duration = Duration::from_millis(600);

/// Maximum time that a read waits for the replica to reach its revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// A revision up to which a replica has applied every entry that its range will ever have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResolvedRevision {
    /// The bounds version for which that holds. A merge adds keys that another leader has written.
    bounds: u64,
    revision: Revision,
}

impl Replica {
    /// Chooses the revision for a read of `span`, and changes `consistency` to a read at it.
    /// Returns `None`, and changes nothing, if the request does not leave the choice to the store.
    ///
    /// # Errors
    /// Fails if the sequencer does not respond, or if the replica is too far behind.
    pub(super) async fn choose_revision(
        self: &Arc<Self>,
        target: TargetRange,
        span: &Span,
        consistency: &mut Consistency,
    ) -> Result<Option<Revision>, Error> {
        let revision = match *consistency {
            Consistency::Current => self.current_revision().await?,
            Consistency::Recent {
                at_least,
                allocated,
            } => {
                self.recent_revision(target, span, at_least, allocated)
                    .await?
            }
            _ => return Ok(None),
        };
        *consistency = consistency.at(revision);
        Ok(Some(revision))
    }

    async fn current_revision(&self) -> Result<Revision, Error> {
        if !self.is_leader() {
            return Err(self.redirect());
        }
        let deadline = clock::now() + SEQUENCER_TIMEOUT;
        match self.ctx.sequencer.current(deadline).await {
            Ok(bounds) => Ok(bounds.current),
            Err(error) => Err(Error::NotReady(error.to_string())),
        }
    }

    /// Returns a revision of `at_least` or later at which this replica can read `span`. If the
    /// replica is not known to have reached `at_least`, it first resolves `allocated`.
    async fn recent_revision(
        self: &Arc<Self>,
        target: TargetRange,
        span: &Span,
        at_least: Revision,
        allocated: Revision,
    ) -> Result<Revision, Error> {
        // After `NotLeader`, the router tries another replica.
        if !self.follows_leader() {
            return Err(self.not_leader());
        }

        // Choose the lowest revision that includes this range's last write. The client's next read
        // must be at the chosen revision or later, perhaps in another range, and a higher one would
        // make it more likely that the replica there has to catch up first.
        let choose = || {
            let wanted = at_least.max(self.shared.read().last_revision.max(Revision(1)));
            let reached = self.local_revision(target, span)?;
            Ok::<_, Error>((reached >= at_least).then_some(reached.min(wanted)))
        };
        if let Some(revision) = choose()? {
            return Ok(revision);
        }

        // The missing write is often about to be applied, so do not wait only for the leader.
        let catch_up = async {
            let mut progress = self.metrics.clone();
            let mut resolve = pin!(self.resolve_locally(target, allocated).fuse());
            loop {
                tokio::select! {
                    biased;
                    _ = &mut resolve => {}
                    changed = progress.changed() => changed.map_err(|_| self.not_leader())?,
                }
                if let Some(revision) = choose()? {
                    return Ok(revision);
                }
            }
        };
        let caught_up = clock::timeout(CATCH_UP_TIMEOUT, catch_up).await;
        caught_up.unwrap_or_else(|_| {
            if self.is_leader() {
                Err(Error::NotReady("earlier writes are unfinished".to_owned()))
            } else {
                Err(self.not_leader())
            }
        })
    }

    /// Returns the highest revision up to which this replica has every change to `span`.
    ///
    /// Later entries have higher revisions than the applied ones, with one exception. A cross-range
    /// transaction writes its locked keys at the revision of its commit, which may be below the
    /// last applied one. It is always above the revision of the lock, so the result is at most that
    /// of any lock that blocks reads of `span`.
    pub(crate) fn local_revision(
        &self,
        target: TargetRange,
        span: &Span,
    ) -> Result<Revision, Error> {
        // Read the resolved revision before the state. Otherwise it could cover an entry that was
        // applied in between, and a lock of that entry would be missing from `state`.
        let resolved = *self.resolved.lock();
        let state = self.shared.get();
        self.admit_span(target, span)?;
        if state
            .descriptor
            .is_none_or(|range| range.epoch.bounds != target.bounds)
        {
            return Err(Error::NotReady(
                "the range's bounds changed during the read".to_owned(),
            ));
        }

        let applied = if resolved.bounds == target.bounds {
            state.last_revision.max(resolved.revision)
        } else {
            state.last_revision
        };
        let locks = state
            .locks
            .blocking_reads(span)
            .map(|(_, lock)| lock.revision);
        // The history of a cluster begins with the empty revision 1.
        Ok(locks.fold(applied, Ord::min).max(Revision(1)))
    }

    /// Waits until this replica has applied every entry up to the allocated `revision`, and records
    /// that. Returns `None` if the leader cannot confirm it.
    async fn resolve_locally(
        self: &Arc<Self>,
        target: TargetRange,
        revision: Revision,
    ) -> Option<()> {
        if self.is_leader() {
            self.resolve_range(target, revision).await?;
        } else {
            let applied = self.shared.read().applied?.index;
            let request = proto::encode(&(target, revision, applied));
            self.apply_through(method::STORE_RESOLVE, request).await?;
        }

        let bounds = target.bounds;
        let mut resolved = self.resolved.lock();
        *resolved = ResolvedRevision { bounds, revision }.max(*resolved);
        Some(())
    }

    /// Serves `STORE_RESOLVE` for a follower that has applied the entries up to `applied`.
    pub(crate) async fn resolve_for_follower(
        self: &Arc<Self>,
        target: TargetRange,
        revision: Revision,
        applied: u64,
    ) -> Option<u64> {
        let index = self.resolve_range(target, revision).await?;
        self.send_commit_index(applied, index).await?;
        Some(index)
    }

    /// Waits as a snapshot read of the whole range does, except for locks. Returns the applied
    /// index, or `None` unless this replica leads the range at these bounds.
    async fn resolve_range(
        self: &Arc<Self>,
        target: TargetRange,
        revision: Revision,
    ) -> Option<u64> {
        let range = self.descriptor()?;
        let waited = self.wait_for_batches(target, &range.span, revision);
        waited.await.ok()?;
        Some(self.shared.read().applied?.index)
    }
}
