//! The sequencer's replicated state and its Raft command (`docs/internals/sequencer.md`). Performs
//! no I/O.
//!
//! Durations are measured on the *sequencer clock*, which counts milliseconds of monotonic time.
//! Each leader continues it from the last entry. It can fall behind real time, but never runs
//! ahead.
//!
//! * The *ceiling* is the revision up to which a leader may allocate without another log entry.
//! * The *compact revision* is the oldest at which a read or a watch can start.
//! * The *retained revision* is the oldest that stores keep. It can be lower, for running watches.
//! * A *hold* keeps both from passing the revision of an export or a backup, until it expires.
//! * A *generation* is a block of revisions. Each unsafe recovery starts a new one.
//! * The *time index* has samples of the current revision. It shows which revisions are older than
//!   the *retention time*, for which history is kept.
//! * A *timeline* is the part of the log that one leader wrote, under a random ID. Backups and
//!   routers use it to detect a disk rollback (`docs/internals/disk-rollback.md`).
//! * A *tenant* is a user without the role `root`. Its holds are limited in number and in age.

mod time_index;
mod timelines;

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::fair_share;
use holdfast_common::proto::sequencer::{
    DEFAULT_RETENTION_SECONDS, DISCARD_GAP, Error, Hold, MAX_HOLD_TTL_MS, MIN_RETENTION_SECONDS,
    generation_of, initial_revision,
};
use holdfast_common::types::key::Span;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::range::Epoch;
use holdfast_common::types::revision::Revision;
use serde::{Deserialize, Serialize};

pub use self::time_index::Sample;
use self::time_index::TimeIndex;
use self::timelines::Timelines;

/// Maximum number of holds, across all principals.
const MAX_HOLDS: usize = 512;

/// Maximum time by which a tenant's hold extends the retention, however often it is renewed.
const MAX_TENANT_EXTENSION_MS: u64 = 3_600_000;

const MIN_RETENTION_MS: u64 = MIN_RETENTION_SECONDS * 1_000;

/// Number of steps per retention time in which history expires, as in etcd's periodic compaction.
const EXPIRY_STEPS: u64 = 10;

/// Stores keep history younger than this even after [`SequencerOp::CompactNow`], so that lagging
/// watches can continue.
const WATCH_GRACE_MS: u64 = 60_000;

/// A change to the sequencer's state. Every command also expires holds, and continues a requested
/// compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequencerCommand {
    /// The sequencer clock when the leader proposed the command.
    pub clock_ms: u64,
    /// The change.
    pub op: SequencerOp,
}

/// The operation of a [`SequencerCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SequencerOp {
    /// Raises the ceiling to this revision.
    Reserve(Revision),
    /// Adds the current revision to the time index, unless it is already there.
    Tick(Sample),
    /// Sets the retention time, in milliseconds.
    SetRetention(u64),
    /// Creates or renews a hold.
    Hold(Hold),
    /// Removes the hold with this ID.
    Release(u64),
    /// Advances the compact revision toward this one.
    Compact(Revision),
    /// Moves the compact revision above every allocated revision, and removes all holds.
    InvalidateHistory,
    /// Advances the compact revision to this one as soon as the holds allow.
    CompactNow(Revision),
    /// Like `InvalidateHistory`, and also moves above this revision. It skips at least
    /// `DISCARD_GAP` revisions, so that watches notice it. A duplicate has no effect.
    DiscardHistory(Revision),
    /// Starts or continues the timeline with this ID.
    Mark(u64),
    /// Allows *ingest writes*, which load the records of a backup with their original revisions.
    /// The argument is a recent revision, and the command fails once that is no longer retained. A
    /// delayed duplicate therefore cannot undo `EndRestore`.
    BeginRestore(Revision),
    /// If ingest writes are allowed, disallows them and discards all history.
    EndRestore,
}

/// The sequencer's replicated state. It is part of the system range's row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequencerState {
    /// Upper bound on all allocated revisions.
    pub(crate) ceiling: Revision,
    /// The oldest readable revision.
    pub(crate) compact: Revision,
    /// The oldest revision that stores keep. At most `compact`.
    pub(crate) retained: Revision,
    /// The sequencer clock as of the last command.
    pub(crate) clock_ms: u64,
    pub(crate) retention_ms: u64,
    pub(crate) index: TimeIndex,
    holds: BTreeMap<u64, ActiveHold>,
    /// The highest target of [`SequencerOp::CompactNow`].
    pub(crate) requested_compact: Revision,
    pub(crate) timelines: Timelines,
    /// True while ingest writes are allowed.
    pub(crate) is_restoring: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ActiveHold {
    owner: PrincipalId,
    revision: Revision,
    expires_ms: u64,
}

impl SequencerState {
    /// Returns the state at the start of a generation of the system range.
    pub(crate) fn new(generation: u64) -> Self {
        Self {
            ceiling: initial_revision(generation),
            compact: initial_revision(generation),
            retained: initial_revision(generation),
            clock_ms: 0,
            retention_ms: DEFAULT_RETENTION_SECONDS * 1_000,
            index: TimeIndex::default(),
            holds: BTreeMap::new(),
            requested_compact: Revision::ZERO,
            timelines: Timelines::default(),
            is_restoring: false,
        }
    }

    /// Returns the state of a range that is created or recovered, if it is the system range.
    pub(crate) fn initial(span: &Span, epoch: Epoch) -> Option<Arc<Self>> {
        span.is_system()
            .then(|| Arc::new(Self::new(epoch.generation())))
    }

    /// Returns the number of holds.
    pub(crate) fn holds(&self) -> usize {
        self.holds.len()
    }

    /// Returns the oldest revision that a hold keeps readable.
    pub(crate) fn oldest_hold(&self) -> Option<Revision> {
        self.holds.values().map(|hold| hold.revision).min()
    }

    /// Applies a committed command. An error is the result for the proposer.
    pub(crate) fn apply(&mut self, command: &SequencerCommand) -> Result<(), Error> {
        let now_ms = self.clock_ms.max(command.clock_ms);
        self.clock_ms = now_ms;
        // Drop the holds that have expired, and those of tenants that have become too old.
        let tenant_limit = self.tenant_limit();
        self.holds.retain(|_, hold| {
            hold.expires_ms > now_ms && (!hold.owner.is_tenant() || hold.revision >= tenant_limit)
        });

        let result = self.apply_op(command.op);
        self.timelines.advance();

        // Continue the compaction that `CompactNow` has requested. `compact` moves to its target at
        // once. `retained` follows only after a grace period, so that lagging watches can still
        // read that history. Neither advances past a hold.
        let requested = self
            .index
            .revision_before(now_ms, WATCH_GRACE_MS.min(self.retention_ms))
            .min(self.requested_compact);
        self.retained = self.compactable(requested, now_ms);
        let held = self.holds.values().map(|hold| hold.revision);
        self.compact = self
            .compact
            .max(self.retained)
            .max(held.fold(self.requested_compact, Ord::min));
        self.index.truncate(self.retained);
        result
    }

    /// Returns the revision below which history is older than the retention time.
    ///
    /// A client whose revision is compacted retries at the compact revision that the error names.
    /// If history expired continuously, that one would be compacted too by then. So it expires in
    /// steps.
    pub(crate) fn expired(&self, now_ms: u64) -> Revision {
        let step_ms = (self.retention_ms / EXPIRY_STEPS).max(1);
        self.index
            .revision_before(now_ms - now_ms % step_ms, self.retention_ms)
    }

    /// Returns true if the clock must advance before a hold can end, a requested compaction can
    /// finish, or the history up to `current` can expire.
    pub(crate) fn waits_for_clock(&self, current: Revision) -> bool {
        !self.holds.is_empty()
            || self.retained < self.requested_compact
            || self.retained.max(self.expired(self.clock_ms)) < current
    }

    /// Returns the retained revision that a request to compact up to `target` would produce.
    pub(crate) fn compactable(&self, target: Revision, now_ms: u64) -> Revision {
        let limit = self.compaction_limit(target, now_ms);
        let live = self.holds.values().filter(|hold| hold.expires_ms > now_ms);
        live.map(|hold| hold.revision)
            .fold(limit, Ord::min)
            .max(self.retained)
    }

    /// Returns the IDs of the holds that limit a request to compact up to `target`.
    pub(crate) fn holds_below(&self, target: Revision, now_ms: u64) -> Vec<u64> {
        let limit = self.compaction_limit(target, now_ms);
        let below = self.holds.iter().filter(|(_, hold)| hold.revision < limit);
        below.map(|(id, _)| *id).collect()
    }

    /// Returns the revision that a request to compact up to `target` reaches without holds.
    fn compaction_limit(&self, target: Revision, now_ms: u64) -> Revision {
        target.min(self.index.revision_before(now_ms, MIN_RETENTION_MS))
    }

    fn apply_op(&mut self, op: SequencerOp) -> Result<(), Error> {
        match op {
            SequencerOp::Reserve(ceiling) => self.reserve(ceiling)?,
            SequencerOp::Tick(sample) => self.index.push(sample),
            SequencerOp::SetRetention(ms) => self.retention_ms = ms,
            SequencerOp::Hold(hold) => self.hold(hold)?,
            SequencerOp::Release(id) => {
                self.holds.remove(&id);
            }
            SequencerOp::Compact(target) => self.retained = self.compactable(target, self.clock_ms),
            SequencerOp::CompactNow(target) => {
                self.requested_compact = self.requested_compact.max(target);
            }
            SequencerOp::DiscardHistory(target) if target < self.retained => {}
            SequencerOp::DiscardHistory(target) => {
                self.reserve(Revision(self.ceiling.0.saturating_add(DISCARD_GAP)))?;
                self.ceiling = self.ceiling.max(target);
                self.apply_op(SequencerOp::InvalidateHistory)?;
            }
            SequencerOp::Mark(id) => self.timelines.enter(id, generation_of(self.ceiling)),
            SequencerOp::BeginRestore(recent) if recent < self.retained => {
                return Err(Error::Compacted(self.retained));
            }
            SequencerOp::BeginRestore(_) => self.is_restoring = true,
            SequencerOp::EndRestore if !self.is_restoring => {}
            SequencerOp::EndRestore => {
                self.apply_op(SequencerOp::DiscardHistory(self.ceiling))?;
                self.is_restoring = false;
            }
            SequencerOp::InvalidateHistory => {
                // A watch that has reached the ceiling resumes one above it, and must fail too.
                self.reserve(self.ceiling.next().next())?;
                self.retained = self.ceiling;
                self.holds.clear();
            }
        }
        Ok(())
    }

    /// Raises the ceiling. Fails if it would leave the current generation.
    fn reserve(&mut self, ceiling: Revision) -> Result<(), Error> {
        if generation_of(ceiling) > generation_of(self.ceiling) {
            return Err(Error::Unavailable("all revisions are used".to_owned()));
        }
        self.ceiling = self.ceiling.max(ceiling);
        Ok(())
    }

    fn hold(&mut self, hold: Hold) -> Result<(), Error> {
        let Hold {
            id,
            owner,
            revision,
            ttl_ms,
        } = hold;
        if revision < self.compact {
            return Err(Error::Compacted(self.compact));
        }
        // A tenant must not keep history this old. The revision is still readable, so let its
        // export run, but without a hold.
        if owner.is_tenant() && revision < self.tenant_limit() {
            return Ok(());
        }

        let is_own = |other: &ActiveHold| other.owner == owner;
        let held = self.holds.values().filter(|other| is_own(other)).count();
        let is_renewal = self.holds.get(&id).is_some_and(is_own);
        if !is_renewal && fair_share::available(owner, MAX_HOLDS, self.holds.len(), held) == 0 {
            return Err(Error::TooManyHolds);
        }

        let expires_ms = self.clock_ms.saturating_add(ttl_ms.min(MAX_HOLD_TTL_MS));
        self.holds.insert(
            id,
            ActiveHold {
                owner,
                revision,
                expires_ms,
            },
        );
        Ok(())
    }

    /// Returns the IDs of the tenants' holds that limit a request to compact up to `target`.
    pub(crate) fn tenant_holds_below(&self, target: Revision, now_ms: u64) -> Vec<u64> {
        let limit = target.min(self.index.revision_before(now_ms, MIN_RETENTION_MS));
        let holds = self.holds.iter();
        let below = holds.filter(|(_, hold)| hold.owner.is_tenant() && hold.revision < limit);
        below.map(|(id, _)| *id).collect()
    }

    /// Returns the oldest revision that a tenant may hold.
    fn tenant_limit(&self) -> Revision {
        let age_ms = self.retention_ms.saturating_add(MAX_TENANT_EXTENSION_MS);
        self.index
            .revision_before(self.clock_ms, age_ms)
            .max(self.compact)
    }
}

#[cfg(test)]
mod tests;
