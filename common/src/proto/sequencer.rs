//! Messages for the sequencer, which allocates revisions and decides how much history is readable
//! (`docs/internals/sequencer.md`).
//!
//! The *compact revision* is the oldest at which a read or a watch can start. A *hold* keeps it
//! from advancing, for example during a backup. Revisions are divided into *generations*. An unsafe
//! recovery of the sequencer starts a new one, so that no revision is allocated twice.

use serde::{Deserialize, Serialize};

use super::lease::{LeaseCheck, LeaseUse, LeaseVerdict};
use super::method;
use crate::types::principal::PrincipalId;
use crate::types::revision::Revision;

/// History retention until the placement driver sends its setting, in seconds.
pub const DEFAULT_RETENTION_SECONDS: u64 = 600;

/// Minimum history retention in seconds. It also applies to [`Request::Compact`].
pub const MIN_RETENTION_SECONDS: u64 = 10;

/// Maximum [`Hold::ttl_ms`]. The sequencer reduces a larger value to this one.
pub const MAX_HOLD_TTL_MS: u64 = 3_600_000;

/// Each [generation](crate::types::range::Epoch::generation) of the system range has 2^50
/// revisions, which last 35 years at a million writes per second.
const GENERATION_BITS: u32 = 50;

/// The last generation whose revisions are below 2^63.
pub const MAX_GENERATION: u64 = (1 << (63 - GENERATION_BITS)) - 1;

/// Returns the generation of the system range that allocates `revision`.
pub fn generation_of(revision: Revision) -> u64 {
    revision.0 >> GENERATION_BITS
}

/// Returns the current revision of a sequencer that has just started `generation`. It exceeds every
/// revision of earlier generations by more than one, so no watch can resume across the gap.
pub fn initial_revision(generation: u64) -> Revision {
    Revision(generation.saturating_mul(1 << GENERATION_BITS)).next()
}

/// Returns the highest target of [`Request::AdvanceTo`]: the middle of the current generation, so
/// that the other half remains for writes.
pub fn advance_limit(current: Revision) -> Revision {
    Revision((generation_of(current) << GENERATION_BITS) | (1 << (GENERATION_BITS - 1)))
}

/// Minimum number of revisions that [`Request::DiscardHistory`] skips, so that watches notice it.
pub const DISCARD_GAP: u64 = 1 << 20;

/// Returns the limit for a [`Request::DiscardHistory`] with this target. Half of the target's
/// generation remains for writes, and half of all generations for unsafe recovery.
pub fn discard_limit(target: Revision) -> Revision {
    advance_limit(target.min(initial_revision(MAX_GENERATION / 2)))
}

/// Returns the revision that is `count` after `base`, counting only the first half of each
/// generation.
///
/// A target in the second half would exceed [`advance_limit`], so it continues in the next
/// generation instead. With a `count` of 0, this only moves `base` out of a second half.
pub fn skip_revisions(base: Revision, count: u64) -> Revision {
    let (size, half): (u64, u64) = (1 << GENERATION_BITS, 1 << (GENERATION_BITS - 1));
    let offset = (base.0 % size).saturating_add(count);
    Revision((generation_of(base) + offset / half).saturating_mul(size) | (offset % half))
}

/// Identifies a command in the sequencer's log. The default value is in no log.
///
/// If all disks are restored from snapshots, the cluster uses the lost revisions and Raft log IDs
/// again. It never uses a mark again. So a router or a backup can detect the rollback by checking
/// that the log still includes a mark that it has seen (`docs/internals/disk-rollback.md`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// A random ID that each leader chooses for its term.
    pub timeline: u64,
    /// Increases with every command, across timelines.
    pub index: u64,
}

/// The readable revisions: `compact..=current`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionBounds {
    /// No higher revision is allocated yet, and all later allocations are higher.
    pub current: Revision,
    /// The oldest revision at which a read or a watch can start.
    pub compact: Revision,
    /// The oldest revision that stores keep for running watches. It equals `compact`, except for
    /// about a minute after [`Request::CompactNow`].
    pub retained: Revision,
    /// The sequencer clock in milliseconds. It never runs faster than real time, but a restart or
    /// an unsafe recovery can set it back.
    pub clock_ms: u64,
    /// The sequencer's last command.
    pub mark: Mark,
    /// True between [`Request::BeginRestore`] and [`Request::EndRestore`].
    pub is_restoring: bool,
}

impl RevisionBounds {
    /// Fails with [`Error::Compacted`] or [`Error::Future`] unless `revision` is readable.
    pub fn check(self, revision: Revision) -> Result<(), Error> {
        if revision < self.compact {
            Err(Error::Compacted(self.compact))
        } else if revision > self.current {
            Err(Error::Future(self.current))
        } else {
            Ok(())
        }
    }
}

/// Keeps a revision readable beyond the retention time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Chosen by the holder. A hold replaces an earlier one with the same ID.
    pub id: u64,
    /// The principal to which the hold is charged.
    pub owner: PrincipalId,
    /// The compact revision does not advance beyond this revision.
    pub revision: Revision,
    /// Time after which the hold expires unless it is renewed, in milliseconds.
    pub ttl_ms: u64,
}

/// A request to the sequencer's leader. Every request is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Returns the bounds.
    Current,
    /// Allocates this many consecutive revisions. `current` in the response is the last of them.
    /// The list names the client leases that the writes with these revisions use. The leader checks
    /// each after the allocation, and returns a verdict for it.
    Allocate(u32, Vec<LeaseUse>),
    /// Looks up a time in milliseconds since the Unix epoch. `current` in the response is the
    /// revision that was current then.
    RevisionAt(u64),
    /// Creates or renews a hold.
    Hold(Hold),
    /// Removes the hold with this ID, if it exists.
    Release(u64),
    /// Advances the compact revision toward this one, as far as holds and
    /// [`MIN_RETENTION_SECONDS`] allow.
    Compact(Revision),
    /// Advances the current revision and compacts up to it, regardless of holds.
    InvalidateHistory,
    /// Advances the compact revision to this one, regardless of the minimum retention. If a hold
    /// prevents that, the request takes effect when the hold ends.
    CompactNow(Revision),
    /// Skips revisions until the current one exceeds this one. History stays readable.
    AdvanceTo(Revision),
    /// Moves the current and compact revisions above this revision and all allocated ones,
    /// regardless of holds, possibly into a later generation. Has no effect if the retained
    /// revision is already higher.
    DiscardHistory(Revision),
    /// Commits a command, so that `mark` in the response is newer than the request.
    Mark,
    /// Fails with [`Error::MarkLost`] or [`Error::MarkUnknown`] unless the log includes this mark.
    CheckMark(Mark),
    /// Allows [ingest writes](super::kv::Mutation::Ingest), which load a backup. The argument is a
    /// recent revision. The request fails once that is no longer retained, so a delayed duplicate
    /// cannot undo [`Request::EndRestore`].
    BeginRestore(Revision),
    /// If ingest writes are allowed, disallows them and discards all history in one step.
    EndRestore,
    /// Advances the compact revision toward this one, as far as holds and the retention time allow.
    Expire(Revision),
    /// Like [`Request::Compact`], but first ends the holds that would limit it. Needs cluster
    /// version 0.5.
    CompactPastHolds(Revision),
    /// Fails with [`Error::Compacted`] while a hold delays a [`Request::CompactNow`]. Needs cluster
    /// version 0.5.
    CheckCompaction,
    /// Like [`Request::Allocate`], but a use can name the [nonce](super::lease::LeaseNonces) that
    /// its lease must have. Needs cluster version 0.5.
    AllocateWithNonces(u32, Vec<LeaseCheck>),
}

impl Request {
    /// Returns the request that allocates `count` revisions and checks `uses`. Only writes at
    /// cluster version 0.5 have nonces, so the sequencer supports the result.
    pub fn allocate(count: u32, uses: Vec<LeaseCheck>) -> Self {
        if uses.iter().any(|(_, nonce)| nonce.is_some()) {
            Self::AllocateWithNonces(count, uses)
        } else {
            Self::Allocate(count, uses.into_iter().map(|(put, _)| put).collect())
        }
    }

    /// Returns the puts to check, each with the nonce that its lease must have, if any.
    pub fn lease_uses(&self) -> Vec<(&LeaseUse, Option<u64>)> {
        match self {
            Self::Allocate(_, uses) => uses.iter().map(|put| (put, None)).collect(),
            Self::AllocateWithNonces(_, uses) => uses.iter().map(|(put, it)| (put, *it)).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the RPC method that carries this request, which determines who may send it.
    pub fn method(&self) -> u16 {
        match self {
            Self::Allocate(..)
            | Self::AllocateWithNonces(..)
            | Self::InvalidateHistory
            | Self::CompactPastHolds(_) => method::SEQUENCER_ADVANCE,
            _ => method::SEQUENCER,
        }
    }
}

/// The response to a [`Request`]: the bounds, and one verdict for each [`LeaseUse`].
pub type Response = Result<(RevisionBounds, Vec<LeaseVerdict>), Rejection>;

/// The reason why a store did not serve a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The store does not lead the sequencer. Contains the likely leader's RPC address, if known.
    NotLeader(Option<String>),
    /// The request failed. The client retries only [`Error::Unavailable`].
    Failed(Error),
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// An error from the sequencer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// No leader served the request in time. The request may have taken effect.
    #[error("the sequencer is unavailable: {0}")]
    Unavailable(String),
    /// The revision or time precedes this compact revision.
    #[error("the revision is compacted: the oldest readable revision is {0}")]
    Compacted(Revision),
    /// The revision or time is later than this current revision.
    #[error("the revision is in the future: the current revision is {0}")]
    Future(Revision),
    /// The principal has used its share of the holds.
    #[error("too many exports and backups are holding history: retry when one has finished")]
    TooManyHolds,
    /// The target of [`Request::AdvanceTo`] or [`Request::DiscardHistory`] exceeds this limit.
    #[error("the target revision is too high: this cluster can advance to at most {0}")]
    TargetTooHigh(Revision),
    /// The log has lost the command of [`Request::CheckMark`].
    #[error("the cluster was rolled back")]
    MarkLost,
    /// The mark of [`Request::CheckMark`] is too old, or from another generation.
    #[error("the sequencer has no record of the mark's timeline")]
    MarkUnknown,
}
