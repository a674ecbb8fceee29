//! On-disk format of outcome rows and session metadata.

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::{CommittedTxn, WriteOutcome};
use holdfast_common::types::ids::SessionId;
use holdfast_common::types::revision::Revision;

use super::{MAX_SESSIONS, SessionMeta};
use crate::storage::codec::Reader;
use crate::storage::corruption::Corruption;

const ROW_VERSION: u8 = 1;
const OUTCOME_BYTES: usize = 25;
const SESSION_META_BYTES: usize = 40;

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
        let (session, sequence) = (SessionId(reader.u64()?), reader.u64()?);
        let (kind, revision) = (reader.u8()?, Revision(reader.u64()?));
        if sequence == u64::MAX {
            // This sequence number is never admitted, since no floor could exceed it.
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
pub(crate) fn encode_outcome(outcome: &WriteOutcome) -> (u8, Revision) {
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
pub(crate) fn decode_outcome(kind: u8, revision: Revision) -> Option<WriteOutcome> {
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
pub(crate) fn cached_commit(conditions_met: bool, revision: Revision) -> WriteOutcome {
    WriteOutcome::Committed(Box::new(CommittedTxn {
        conditions_met,
        revision,
        reads: None,
        finished: None,
    }))
}

/// Returns the encoded size of `count` sessions in the range row.
pub(crate) fn session_metas_len(count: usize) -> usize {
    2 + SESSION_META_BYTES * count
}

/// Appends the session metadata to a range row.
pub(crate) fn put_session_metas(
    buffer: &mut BytesMut,
    metas: impl ExactSizeIterator<Item = SessionMeta>,
) {
    debug_assert!(metas.len() <= MAX_SESSIONS);
    buffer.put_u16_le(metas.len() as u16);
    for meta in metas {
        buffer.put_u64_le(meta.session.0);
        buffer.put_u64_le(meta.floor);
        buffer.put_u64_le(meta.first_index);
        buffer.put_u64_le(meta.last_used_ms);
        buffer.put_u64_le(meta.last_revision.0);
    }
}

/// Reads the session metadata from a range row.
pub(crate) fn read_session_metas(reader: &mut Reader) -> Result<Vec<SessionMeta>, Corruption> {
    let count = reader.u16()? as usize;
    if count > MAX_SESSIONS {
        return Err(reader.corruption(format!(
            "too many sessions: {count}, the limit is {MAX_SESSIONS}"
        )));
    }
    let mut metas = Vec::with_capacity(reader.capacity(count, SESSION_META_BYTES));
    for _ in 0..count {
        let session = SessionId(reader.u64()?);
        if !session.is_some() {
            return Err(reader.corruption("invalid session ID 0"));
        }
        metas.push(SessionMeta {
            session,
            floor: reader.u64()?,
            first_index: reader.u64()?,
            last_used_ms: reader.u64()?,
            last_revision: Revision(reader.u64()?),
        });
    }
    Ok(metas)
}
