//! On-disk format of locks and commit decisions.
//!
//! ```text
//! lock:     version u8 = 1 | start timestamp u64 | router u64 | revision u64 | blocks reads u8
//!           | anchor (u16 + bytes) | grace u32 | leases u64 | is span u8 | if 1: end (u16 + bytes)
//! decision: version u8 = 1 | conditions met u8 | revision u64
//!           | remaining u32 × (position u32 | action, as in a command); a get only unlocks its key
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::Action;
use holdfast_common::proto::txn::{AttachedLeases, TxnId, TxnTimestamp};
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::revision::Revision;

use super::{Lock, TxnDecision};
use crate::fsm::command::txn::{pending_len, put_pending, read_pending};
use crate::storage::codec::{Reader, put_bytes_u16};
use crate::storage::corruption::Corruption;

const VERSION: u8 = 1;
/// Name of a lock row in corruption errors.
pub(super) const LOCK: &str = "lock";
/// Name of a decision row in corruption errors.
pub(super) const DECISION: &str = "decision";

pub(super) fn encode_lock(lock: &Lock) -> Bytes {
    let anchor = lock.anchor.as_bytes();
    let mut row = BytesMut::with_capacity(41 + anchor.len());
    row.put_u8(VERSION);
    row.put_u64_le(lock.txn.started_at.0);
    row.put_u64_le(lock.txn.router);
    row.put_u64_le(lock.revision.0);
    row.put_u8(u8::from(lock.blocks_reads));
    put_bytes_u16(&mut row, anchor);
    row.put_u32_le(lock.grace_ms);
    row.put_u64_le(lock.leases.0);
    row.put_u8(u8::from(lock.span.is_some()));
    if let Some(span) = &lock.span {
        put_bytes_u16(&mut row, span.end());
    }
    row.freeze()
}

/// Decodes the lock that is stored under `key`. Its anchor and end are slices of `row`.
pub(crate) fn read_lock(key: &Key, row: Bytes) -> Result<Lock, Corruption> {
    let mut reader = Reader::new(row, LOCK);
    reader.version(VERSION)?;
    let txn = TxnId {
        started_at: TxnTimestamp(reader.u64()?),
        router: reader.u64()?,
    };
    let revision = Revision(reader.u64()?);
    let blocks_reads = reader.bool()?;
    let anchor =
        Key::new(reader.bytes_u16()?).map_err(|error| reader.corruption(error.to_string()))?;
    let grace_ms = reader.u32()?;
    let leases = AttachedLeases(reader.u64()?);
    let span = match reader.bool()? {
        true => Span::new(key.clone(), reader.bytes_u16()?)
            .map(|span| Some(Arc::new(span)))
            .map_err(|error| reader.corruption(error.to_string()))?,
        false => None,
    };
    reader.finish()?;
    Ok(Lock {
        txn,
        anchor,
        revision,
        blocks_reads,
        grace_ms,
        leases,
        span,
    })
}

/// Returns the size of a decision row with these remaining actions, in bytes.
pub(super) fn decision_len(remaining: &[(u32, Action)]) -> usize {
    2 + pending_len(remaining)
}

pub(super) fn encode_decision(
    conditions_met: bool,
    revision: Revision,
    remaining: &[(u32, Action)],
) -> Bytes {
    let length = decision_len(remaining);
    let mut row = BytesMut::with_capacity(length);
    row.put_u8(VERSION);
    row.put_u8(u8::from(conditions_met));
    put_pending(&mut row, revision, remaining);
    debug_assert_eq!(row.len(), length);
    row.freeze()
}

/// Decodes a decision and its remaining actions.
pub(crate) fn read_decision(row: Bytes) -> Result<(TxnDecision, Vec<(u32, Action)>), Corruption> {
    let bytes = row.len();
    let mut reader = Reader::new(row, DECISION);
    reader.version(VERSION)?;
    let (conditions_met, pending) = (reader.bool()?, read_pending(&mut reader)?);
    reader.finish()?;
    let decision = TxnDecision {
        conditions_met,
        revision: pending.revision,
        bytes,
    };
    Ok((decision, pending.actions))
}
