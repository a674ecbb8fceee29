//! Snapshot revisions: turns "now", a time or a client's revision into a revision that is safe to
//! read at (`docs/internals/mvcc.md`).
//!
//! A store trusts that a snapshot revision has been allocated. Otherwise a later write could appear
//! below it, so every revision that comes from a client is checked here.
//!
//! The router also remembers the highest revision that it knows to be allocated, its *known
//! revision*, and the last *mark*, which is a position in the sequencer's log. If the sequencer no
//! longer has one of them, all disks were *rolled back* to snapshots
//! (`docs/internals/disk-rollback.md`).
//!
//! The sequencer reports three *bounds*. The *current* revision is the highest allocated one. The
//! *compact* revision is the oldest at which a read or a watch can start. The *retained* revision
//! is the oldest that stores keep for running watches, and may briefly be lower than that.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv::{Consistency, TargetRange};
use holdfast_common::proto::method;
use holdfast_common::proto::sequencer::{
    self, Mark, Request, RevisionBounds, generation_of, skip_revisions,
};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::retry::AttemptFailure;
use super::sender::{RequestError, RequestSender};
use crate::cluster::diagnostics::timeline::CallTimer;
use crate::cluster::routing::range_cache::CachedRoute;

/// Maximum wait for the sequencer by a request that can proceed without its response.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval and timeout of the checks for a rollback of the whole cluster. A watch makes its own
/// check if the last one is a second old. The checks also keep the known revision of an idle router
/// recent, which its writes need (see `ensure_known_revision`).
const ROLLBACK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const ROLLBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of slots in [`RangeRevisions`].
const RANGE_SLOTS: usize = 4_096;

/// Age of the known revision from which a large write first asks for the current one, in
/// milliseconds. The responses to a busy router's writes keep it younger.
const LARGE_WRITE_MAX_AGE_MS: u64 = 50;

/// The point in the history that a client wants to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPoint {
    /// The current revision.
    Latest,
    /// A revision that has not been validated.
    Revision(Revision),
    /// A time in milliseconds since the Unix epoch.
    Time(u64),
}

/// A validated read point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// The revision to read at.
    pub revision: Revision,
    /// The compact revision at the time of validation.
    pub compact: Revision,
}

/// The highest allocated, compact and retained revisions that any worker has seen.
#[derive(Debug, Default)]
pub(super) struct KnownRevisions {
    allocated: AtomicU64,
    /// Wall-clock time in milliseconds at which a new or current revision last arrived, or 0.
    refreshed_ms: AtomicU64,
    compact: AtomicU64,
    retained: AtomicU64,
    /// A mark whose log includes all marks that were verified before it.
    mark: Mutex<Mark>,
    /// The start of the last successful check for a rollback.
    verified_at: Mutex<Option<Instant>>,
    lease_version: AtomicU64,
    by_range: RangeRevisions,
    /// Starts the next check for a rollback at once.
    pub(super) suspect_rollback: Notify,
}

/// For each range, the revision that a replica needs in order to include this router's writes.
/// Ranges can share a slot, which only makes a replica catch up needlessly.
#[derive(Debug)]
struct RangeRevisions(Box<[RangeSlot]>);

#[derive(Debug, Default)]
struct RangeSlot {
    revision: AtomicU64,
    /// Identifies the range and the bounds of the last read.
    reader: AtomicU64,
}

impl Default for RangeRevisions {
    fn default() -> Self {
        Self((0..RANGE_SLOTS).map(|_| RangeSlot::default()).collect())
    }
}

impl RangeRevisions {
    fn slot(&self, range: RangeId) -> &RangeSlot {
        &self.0[range.0 as usize % RANGE_SLOTS]
    }

    /// Returns the revision for a read of `target`. After a split or a merge, some writes to its
    /// keys were recorded for another range, so the first read needs the highest `known` revision.
    fn for_read(&self, target: TargetRange, known: Revision) -> Revision {
        let slot = self.slot(target.range);
        let reader = target.range.0.rotate_left(32) ^ target.bounds;
        if slot.reader.load(Acquire) != reader {
            slot.revision.fetch_max(known.0, Relaxed);
            slot.reader.store(reader, Release);
        }
        Revision(slot.revision.load(Relaxed))
    }
}

impl KnownRevisions {
    /// Records that reads of `range` on the nearest replica must be at `revision` or later.
    pub(super) fn observe_in_range(&self, range: RangeId, revision: Revision) {
        let slot = &self.by_range.slot(range).revision;
        if revision.0 > slot.load(Relaxed) {
            slot.fetch_max(revision.0, Relaxed);
        }
    }

    /// Records that the sequencer has allocated `revision`.
    pub(super) fn observe_allocated(&self, revision: Revision) {
        // Most reads return an older revision, and then need not write to the shared cache line.
        if revision.0 > self.allocated.load(Relaxed) {
            self.allocated.fetch_max(revision.0, Relaxed);
        }
    }

    /// Records that the revision just observed was new or current.
    pub(super) fn record_refresh(&self) {
        let now_ms = clock::wall_ms();
        if now_ms != self.refreshed_ms.load(Relaxed) {
            self.refreshed_ms.store(now_ms, Release);
        }
    }

    fn observe(&self, bounds: &RevisionBounds) {
        self.observe_allocated(bounds.current);
        self.compact.fetch_max(bounds.compact.0, Relaxed);
        self.retained.fetch_max(bounds.retained.0, Relaxed);
        self.record_refresh();
    }

    fn bounds(&self) -> RevisionBounds {
        RevisionBounds {
            current: Revision(self.allocated.load(Relaxed)),
            compact: Revision(self.compact.load(Relaxed)),
            ..RevisionBounds::default()
        }
    }
}

impl RequestSender {
    /// Returns the highest revision that this router knows to be allocated.
    pub(crate) fn known_revision(&self) -> Revision {
        Revision(self.known_revisions.allocated.load(Relaxed))
    }

    /// Returns true if a write has been acknowledged, or the sequencer has responded, within `age`.
    pub(crate) fn has_revision_newer_than(&self, age: Duration) -> bool {
        let refreshed_ms = self.known_revisions.refreshed_ms.load(Acquire);
        refreshed_ms != 0 && Duration::from_millis(clock::wall_ms().abs_diff(refreshed_ms)) < age
    }

    /// Returns the consistency for a read of `key`'s range on the nearest replica, by a client that
    /// has `seen` a revision. The read includes the writes that this router has acknowledged.
    ///
    /// The client may start a watch at the revision of the read. The last write of an idle range
    /// may already be compacted, so the revision must also lie in the newer half of the history.
    pub(crate) fn recent(&self, key: &[u8], seen: Revision) -> Consistency {
        let RevisionBounds {
            current, compact, ..
        } = self.known_revisions.bounds();
        let written = match self.routing.route_at(key) {
            Some(route) => self
                .known_revisions
                .by_range
                .for_read(route.target(), current),
            None => current,
        };
        let retained = Revision(compact.0.midpoint(current.0));
        Consistency::Recent {
            at_least: seen.max(written).max(retained),
            allocated: current,
        }
    }

    /// Records that a transaction with locks on `spans` has committed at `revision`, so that later
    /// reads of those ranges on the nearest replica include it.
    pub(crate) fn observe_commit(&self, spans: &[Span], revision: Revision) {
        let mut route: Option<Arc<CachedRoute>> = None;
        for span in spans {
            let mut remaining = Some(span.clone());
            while let Some(part) = remaining {
                // Reuse the previous route if it covers this key too.
                route.take_if(|route| !route.span.contains(part.start()));
                route = route.or_else(|| self.routing.route_at(part.start()));
                let Some(route) = &route else { break };
                let range = route.descriptor.id;
                self.known_revisions.observe_in_range(range, revision);
                remaining = part.after(&route.span);
            }
        }
    }

    /// Records the response to a request that has changed the bounds.
    pub(crate) fn observe_bounds(&self, bounds: &RevisionBounds) {
        self.known_revisions.observe(bounds);
    }

    /// Asks for the current revision before a write in `lane`, if the known one may be too old.
    ///
    /// A range detects duplicate writes by their session, but evicts old sessions. So a write
    /// carries the [known revision](Self::known_revision). If an evicted session wrote after that
    /// revision, the write may be a duplicate. The range then replicates it and rejects it (ADR
    /// 36), and the router must send it again.
    ///
    /// That is likely for a router that has just started. For an idle one it is rare, so the round
    /// trip pays only for a large write.
    pub(super) async fn ensure_known_revision(&self, lane: Lane, deadline: Instant) {
        let refreshed_ms = self.known_revisions.refreshed_ms.load(Acquire);
        let is_idle = || clock::wall_ms().abs_diff(refreshed_ms) >= LARGE_WRITE_MAX_AGE_MS;
        if refreshed_ms == 0 || (lane == Lane::Bulk && is_idle()) {
            // The write is correct without it. Boxed to keep the future of a request small.
            let _ = Box::pin(self.revision_bounds(optional_call_deadline(deadline))).await;
        }
    }

    /// Returns the highest retained revision that this router has seen.
    pub(crate) fn known_retained(&self) -> Revision {
        Revision(self.known_revisions.retained.load(Relaxed))
    }

    /// Fails if this router knows that the changes after `revision` are no longer retained.
    pub(crate) fn check_retained(&self, revision: Revision) -> Result<(), RequestError> {
        if revision.next() < self.known_retained() {
            return Err(AttemptFailure::Compacted(self.known_revisions.bounds().compact).into());
        }
        Ok(())
    }

    /// Returns this router's cached version of the sequencer's leases. A grant carries that
    /// version, so that a delayed copy cannot bring back a removed lease. The sequencer rejects a
    /// grant with a stale version, and returns the current one.
    pub(crate) fn known_lease_version(&self) -> &AtomicU64 {
        &self.known_revisions.lease_version
    }

    /// Returns the current and compact revisions as of some instant during this call.
    ///
    /// # Errors
    /// The sequencer did not respond by `deadline`.
    pub(crate) async fn revision_bounds(
        &self,
        deadline: Instant,
    ) -> Result<RevisionBounds, RequestError> {
        let timer = CallTimer::start_system(method::SEQUENCER);
        let bounds = self.sequencer.current(deadline).await;
        timer.finish(
            bounds
                .is_err()
                .then_some(AttemptFailure::SequencerUnavailable),
        );
        let bounds = bounds?;
        self.known_revisions.observe(&bounds);
        Ok(bounds)
    }

    /// Checks periodically that the cluster still has the history that this router has seen. Never
    /// returns.
    pub(crate) async fn detect_rollbacks(&self) {
        let mut ticks = clock::every(ROLLBACK_CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                () = self.known_revisions.suspect_rollback.notified() => {}
            }
            let _ = self
                .verified_bounds(clock::now() + ROLLBACK_CHECK_TIMEOUT)
                .await;
        }
    }

    /// Like [`revision_bounds`](Self::revision_bounds), but first discards the cluster's history if
    /// it has lost a known mark or revision. Watches and caches, here and in clients, would
    /// otherwise keep changes that no longer exist.
    pub(crate) async fn verified_bounds(
        &self,
        deadline: Instant,
    ) -> Result<RevisionBounds, RequestError> {
        let started = clock::now();
        let known = self.known_revision();
        let seen = *self.known_revisions.mark.lock();
        let mut bounds = self.revision_bounds(deadline).await?;

        // A current revision below the known one shows a rollback, but only within one generation.
        // Each unsafe recovery starts a new generation of revisions, and a sequencer of an earlier
        // one was replaced, not rolled back.
        let mut is_lost =
            bounds.current < known && generation_of(bounds.current) == generation_of(known);
        // New writes can hide a rollback by reaching the known revision again, so also check the
        // mark. Each sequencer leader has its own timeline of marks. Within one, a higher index
        // includes the lower ones. Otherwise only the sequencer can tell.
        let follows = |new: Mark, old: Mark| new.timeline == old.timeline && new.index >= old.index;
        if !is_lost && !follows(bounds.mark, seen) {
            match Box::pin(self.sequencer.call(Request::CheckMark(seen), deadline)).await {
                Ok(_) | Err(sequencer::Error::MarkUnknown) => {}
                Err(sequencer::Error::MarkLost) => is_lost = true,
                Err(error) => return Err(error.into()),
            }
        }
        if is_lost {
            bounds = Box::pin(self.discard_history(known, deadline)).await?;
        }

        // A concurrent call may have stored a newer mark.
        let mut mark = self.known_revisions.mark.lock();
        if *mark == seen || follows(bounds.mark, *mark) {
            *mark = bounds.mark;
        }
        let mut verified_at = self.known_revisions.verified_at.lock();
        *verified_at = verified_at.max(Some(started));
        Ok(bounds)
    }

    /// Returns true if a successful call of [`Self::verified_bounds`] began less than `age` ago.
    pub(crate) fn has_verified_within(&self, age: Duration) -> bool {
        let verified_at = *self.known_revisions.verified_at.lock();
        verified_at.is_some_and(|at| at.elapsed() < age)
    }

    /// Discards the cluster's history because a range lacks a change at `revision` that it once
    /// returned, unless a compaction or a restore explains that.
    ///
    /// # Errors
    /// The sequencer did not respond by `deadline`.
    pub(crate) async fn report_lost_change(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let bounds = self.revision_bounds(deadline).await?;
        if revision > bounds.retained && !bounds.is_restoring {
            self.discard_history(revision.max(bounds.current), deadline)
                .await?;
        }
        Ok(())
    }

    /// Makes the sequencer skip past `known` and compact all earlier history. Watches then fail as
    /// compacted, and their clients read the keys again.
    async fn discard_history(
        &self,
        known: Revision,
        deadline: Instant,
    ) -> Result<RevisionBounds, RequestError> {
        tracing::error!(%known, "the cluster was rolled back and has lost writes; discarding its \
            history, so that watchers read their keys again");
        self.known_lease_version().store(0, Relaxed);
        let bounds = self
            .sequencer
            .call(Request::DiscardHistory(skip_revisions(known, 0)), deadline)
            .await?;
        self.known_revisions.observe(&bounds);
        Ok(bounds)
    }

    /// Returns the revision to read at for `point`.
    ///
    /// # Errors
    /// The point is compacted or in the future, or the sequencer is needed and unavailable.
    pub(crate) async fn resolve_snapshot(
        &self,
        point: ReadPoint,
        deadline: Instant,
    ) -> Result<Snapshot, RequestError> {
        let revision = match point {
            ReadPoint::Latest => {
                let RevisionBounds {
                    current, compact, ..
                } = self.revision_bounds(deadline).await?;
                return Ok(Snapshot {
                    revision: current,
                    compact,
                });
            }
            ReadPoint::Revision(revision) => revision,
            ReadPoint::Time(unix_ms) => self.sequencer.revision_at(unix_ms, deadline).await?,
        };

        let known = self.known_revisions.bounds();
        let bounds = if revision <= known.current {
            // The revision is known to be allocated, so this call only refreshes the compact
            // revision. If the call fails, the read is still correct: a store rejects a revision
            // for which it may lack history.
            let bounds = self.revision_bounds(optional_call_deadline(deadline));
            bounds.await.unwrap_or(known)
        } else {
            self.revision_bounds(deadline).await?
        };

        bounds.check(revision)?;
        Ok(Snapshot {
            revision,
            compact: bounds.compact,
        })
    }
}

/// Returns the deadline for a sequencer call that the request can proceed without. The call gets at
/// most half of the remaining time.
pub(super) fn optional_call_deadline(deadline: Instant) -> Instant {
    let now = clock::now();
    now + OPTIONAL_CALL_TIMEOUT.min(deadline.saturating_duration_since(now) / 2)
}

impl From<sequencer::Error> for RequestError {
    fn from(error: sequencer::Error) -> Self {
        match error {
            sequencer::Error::Compacted(compact) => AttemptFailure::Compacted(compact).into(),
            sequencer::Error::Future(current) => AttemptFailure::FutureRevision(current).into(),
            sequencer::Error::TargetTooHigh(_)
            | sequencer::Error::MarkLost
            | sequencer::Error::MarkUnknown => AttemptFailure::InvalidRequest.into(),
            sequencer::Error::TooManyHolds => AttemptFailure::TooManyHolds.into(),
            sequencer::Error::Unavailable(reason) => {
                tracing::debug!(reason, "sequencer call failed");
                AttemptFailure::SequencerUnavailable.into()
            }
        }
    }
}
