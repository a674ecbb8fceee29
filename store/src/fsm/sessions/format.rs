//! On-disk format of outcome rows. Each holds the results of one log entry's writes, so that a
//! retry gets the original result.
//!
//! A row is a version byte, followed by 25 bytes for each write. Integers are little-endian.
//!
//! ```text
//! session(8) sequence(8) kind(1) revision(8)
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::{CommittedTxn, WriteOutcome};
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::revision::Revision;

use crate::storage::codec::Reader;
use crate::storage::corruption::Corruption;

const ROW_VERSION: u8 = 1;
const OUTCOME_BYTES: usize = 25;

/// Encodes an entry's outcome row. `max_count` is an upper bound on the number of outcomes.
pub(super) fn encode_row(
    max_count: usize,
    outcomes: impl Iterator<Item = (SessionId, u64, WriteOutcome)>,
) -> Bytes {
    let mut row = BytesMut::with_capacity(1 + OUTCOME_BYTES * max_count);
    row.put_u8(ROW_VERSION);
    for (session, sequence, outcome) in outcomes {
        let (kind, revision) = encode_outcome(&outcome);
        row.put_u64_le(session.0);
        row.put_u64_le(sequence);
        row.put_u8(kind);
        row.put_u64_le(revision.0);
    }
    row.freeze()
}

/// Decodes an entry's outcome row.
pub(super) fn decode_row(row: Bytes) -> Result<Vec<(SessionId, u64, WriteOutcome)>, Corruption> {
    let mut outcomes = Vec::with_capacity(row.len() / OUTCOME_BYTES);
    let mut reader = Reader::new(row, "outcome row");
    reader.version(ROW_VERSION)?;
    while !reader.is_empty() {
        let session = SessionId(reader.u64()?);
        let sequence = reader.u64()?;
        let kind = reader.u8()?;
        let revision = Revision(reader.u64()?);
        if sequence == u64::MAX {
            // An outcome is evicted once its session's floor, the lowest unfinished sequence
            // number, exceeds its own. No floor can exceed this one, so it is never admitted.
            return Err(reader.corruption("invalid sequence number u64::MAX"));
        }
        let outcome = decode_outcome(kind, revision)
            .ok_or_else(|| reader.corruption(format!("unknown outcome kind {kind}")))?;
        outcomes.push((session, sequence, outcome));
    }
    Ok(outcomes)
}

/// Encodes an outcome as a kind and a revision. For a transaction, this keeps the branch taken and
/// the revision, but not the reads.
fn encode_outcome(outcome: &WriteOutcome) -> (u8, Revision) {
    match outcome {
        WriteOutcome::Created(revision) => (1, *revision),
        WriteOutcome::Replaced(revision) => (2, *revision),
        WriteOutcome::Deleted(revision) => (3, *revision),
        // `Locked` and `Decided` are never cached: those requests have no session or idempotency
        // key.
        WriteOutcome::WasAbsent | WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => {
            (4, Revision::ZERO)
        }
        WriteOutcome::ConditionFailed(None) => (5, Revision::ZERO),
        WriteOutcome::ConditionFailed(Some(revision)) => (6, *revision),
        WriteOutcome::Committed(committed) => (
            if committed.conditions_met { 7 } else { 8 },
            committed.revision,
        ),
    }
}

/// The inverse of [`encode_outcome`]. Returns `None` for an unknown kind.
fn decode_outcome(kind: u8, revision: Revision) -> Option<WriteOutcome> {
    Some(match kind {
        1 => WriteOutcome::Created(revision),
        2 => WriteOutcome::Replaced(revision),
        3 => WriteOutcome::Deleted(revision),
        4 => WriteOutcome::WasAbsent,
        5 => WriteOutcome::ConditionFailed(None),
        6 => WriteOutcome::ConditionFailed(Some(revision)),
        7 => cached_commit(true, revision),
        8 => cached_commit(false, revision),
        _ => return None,
    })
}

/// Returns a transaction's outcome as it is cached: without its reads.
fn cached_commit(conditions_met: bool, revision: Revision) -> WriteOutcome {
    WriteOutcome::Committed(Box::new(CommittedTxn {
        conditions_met,
        revision,
        reads: None,
        finished: None,
    }))
}

/// Returns the form of an outcome that is cached: without read results.
pub(crate) fn without_reads(outcome: &WriteOutcome) -> WriteOutcome {
    match outcome {
        WriteOutcome::Committed(committed) => {
            cached_commit(committed.conditions_met, committed.revision)
        }
        // These are outcomes of 2PC steps, which carry no session or idempotency key and so are
        // never cached.
        WriteOutcome::Locked(_) | WriteOutcome::Decided(_) => WriteOutcome::WasAbsent,
        other => other.clone(),
    }
}
