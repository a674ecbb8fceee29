//! Deterministic application of committed Raft entries to a range.
//!
//! The result depends only on the range's state, the entry and the rows that it reads. This module
//! uses no clock, performs no I/O of its own and reads nothing that could differ between replicas.
//!
//! The writes in an entry are evaluated independently and in order, and each sees the ones before
//! it. A problem with a write is returned as that write's result. An [`ApplyError`] is a local
//! failure (a disk error or undecodable bytes) and terminates the process.
//!
//! The *range row* is the stored form of [`RangeState`]. The caller writes it together with the
//! rows of each entry.
//!
//! # Changing a rule
//! Replicas of two releases apply the same log. A change to any row, state or result, even a bug
//! fix, must therefore depend on [`RangeState::version`] (`docs/internals/upgrades.md`). That
//! includes a change to these limits, and to the sizes that are counted against them:
//!
//! * `MAX_APPLY_BYTES`, which also counts history and index rows, `BYTES_PER_ROW`,
//!   `MAX_COMPARED_BYTES` and `MAX_TXN_BYTES`.
//! * All constants in [`sessions`](super::sessions), [`idempotency`](super::idempotency),
//!   [`transactions`](super::transactions) and [`sequencer`](super::sequencer), such as
//!   `MAX_SESSIONS`, and the `MIN_RETENTION_SECONDS` that the sequencer imports.
//! * `fair_share::available`, and the checks in [`Command::decode`].
//! * `MIN_SEPARATE_BYTES` and `MIN_RUN_LEN`, which select the rows for a value and for its history.

mod finish;
pub(crate) mod merge;
mod record_buffer;
mod result;
mod split;
mod txn;
mod txn_steps;
mod writes;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::history::Change;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::LogId;
pub use result::{
    CommandResult, MergeRejection, MergeResult, SplitRejection, SplitResult, WriteResults,
};
pub use split::{INITIAL_LOG_INDEX, SplitChild};
pub(crate) use writes::returned_bytes;

use super::command::{Command, CommitMerge, SizeCorrection};
use super::state::{MergeState, RangeState};
use crate::storage::corruption::Corruption;
use crate::storage::engine;
use crate::storage::engine::{Engine, WriteBatch};

/// Read access to the latest rows, excluding those of the entry being applied.
pub trait RowReader {
    /// Returns the value stored under an engine key.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error>;
}

impl RowReader for Engine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, engine::Error> {
        Engine::get(self, key)
    }
}

/// The output of applying one entry, in addition to its changes to [`RangeState`].
#[derive(Debug)]
pub struct ApplyOutput {
    /// Rows to write atomically with the range row.
    pub rows: WriteBatch,
    /// The result to return to the proposer.
    pub result: CommandResult,
    /// Side effects outside the range's own rows, for the caller to execute.
    pub effects: Vec<ApplyEffect>,
}

impl From<CommandResult> for ApplyOutput {
    /// Returns the output of an entry that changes only the range row.
    fn from(result: CommandResult) -> Self {
        Self {
            rows: WriteBatch::with_capacity(1),
            result,
            effects: Vec::new(),
        }
    }
}

/// A side effect of an entry that the state machine must execute.
#[derive(Debug)]
pub enum ApplyEffect {
    /// Creates the right half of a split. Its initial rows must be written in the same batch as
    /// [`ApplyOutput::rows`].
    Split(Box<SplitChild>),
    /// Merges the right neighbor into this range. The caller obtains the state of the neighbor's
    /// local replica and passes it to [`merge::commit_merge`].
    CommitMerge(CommitMerge),
    /// Computes the range's checksum as of this entry, for the consistency check with this ID.
    ConsistencyCheck(u64, Revision),
}

/// Applies the entry `log_id` to `state`: first its `stamp`, then its `command`.
///
/// The stamp is the cluster version that was active on the proposing leader. It raises the range's
/// version, which selects the rules for the command.
pub fn apply(
    state: &mut RangeState,
    log_id: LogId,
    stamp: ClusterVersion,
    command: &Command,
    reader: &impl RowReader,
) -> Result<ApplyOutput, ApplyError> {
    apply_with_changes(state, log_id, stamp, command, reader, &mut None)
}

/// Like [`apply`], and appends the entry's changes to `changes`, if that is a list. Resets it to
/// `None` if they are too large to hold in memory.
pub(crate) fn apply_with_changes(
    state: &mut RangeState,
    log_id: LogId,
    stamp: ClusterVersion,
    command: &Command,
    reader: &impl RowReader,
    changes: &mut Option<Vec<Change>>,
) -> Result<ApplyOutput, ApplyError> {
    // A range that is frozen for a merge ignores stamps. Each store merges its own replica of it,
    // and those may have applied different numbers of entries since the freeze. If one of these
    // entries raised the version, the replicas of the merged range would diverge.
    let (index, previous) = (log_id.index, state.version);
    if state.merge == MergeState::Normal {
        state.version = previous.max(stamp);
    }
    // Note the last entry at which versions were mixed. Once the log is truncated up to it, no
    // entry of an earlier version remains.
    if stamp != previous {
        state.record_version_change(index);
    }

    match command {
        Command::Stamp => Ok(CommandResult::Stamp.into()),
        Command::Writes { header, writes } => {
            writes::apply(state, log_id, header, writes, reader, changes)
        }
        Command::Split(split) => Ok(split::apply(state, split)),
        Command::Freeze { bounds } => Ok(merge::freeze(state, index, *bounds)),
        Command::Unfreeze { bounds } => Ok(merge::unfreeze(state, *bounds)),
        Command::Yield { bounds } => Ok(merge::yield_range(state, *bounds)),
        Command::CommitMerge(commit) => Ok(match merge::check_commit_merge(state, commit) {
            Ok(()) => ApplyOutput {
                effects: vec![ApplyEffect::CommitMerge(*commit)],
                ..CommandResult::Merge(Ok(())).into()
            },
            Err(rejection) => CommandResult::Merge(Err(rejection)).into(),
        }),
        Command::Sequencer(command) => {
            let sequencer = state.sequencer.as_mut().map(Arc::make_mut);
            let result = sequencer.map_or(Ok(()), |sequencer| sequencer.apply(command));
            Ok(CommandResult::Sequencer(result).into())
        }
        Command::Leases(command) => {
            // The leader computed these rows from the lease table in its memory. They are valid
            // only in the term in which it did so.
            if !state.descriptor.span.is_system() || command.term != log_id.leader_id.term {
                return Ok(CommandResult::Leases(false).into());
            }
            Ok(ApplyOutput {
                rows: command.rows(),
                ..CommandResult::Leases(true).into()
            })
        }
        Command::ConsistencyCheck {
            check_id,
            history_from,
        } => Ok(ApplyOutput {
            effects: vec![ApplyEffect::ConsistencyCheck(*check_id, *history_from)],
            ..CommandResult::ConsistencyCheck.into()
        }),
        Command::CorrectSize(correction) => {
            Ok(CommandResult::CorrectSize(correct_size(state, correction)).into())
        }
        Command::Recount {
            correction,
            indexed_keys,
        } => {
            // The leader has scanned the range, and sends the differences from the recorded size
            // and counts. These are known to be exact only once a recount finds no difference.
            let is_applied =
                state.version >= ClusterVersion::V0_5 && correct_size(state, correction);
            if is_applied {
                let extension = &mut state.extension;
                extension.indexed_keys =
                    extension.indexed_keys.saturating_add_signed(*indexed_keys);
                extension.is_size_exact =
                    (correction.bytes, correction.keys, *indexed_keys) == (0, 0, 0);
            }
            Ok(CommandResult::CorrectSize(is_applied).into())
        }
    }
}

/// Adds `correction` to the range's size and key count. Returns false if it is rejected.
fn correct_size(state: &mut RangeState, correction: &SizeCorrection) -> bool {
    // A frozen range must not change, because its replicas are merged at different indexes.
    if state.merge != MergeState::Normal || state.descriptor.epoch.bounds != correction.bounds {
        return false;
    }
    state.size_bytes = state.size_bytes.saturating_add_signed(correction.bytes);
    state.keys = state.keys.saturating_add_signed(correction.keys);
    true
}

/// A local failure, as opposed to a rejected write. The process must exit.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// An engine read failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// A stored record cannot be decoded.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
}

#[cfg(test)]
mod tests;
