//! On-disk format of locks and commit decisions (`docs/internals/disk-format.md`).
//!
//! ```text
//! lock:     version u8 = 1 | start timestamp u64 | router u64 | revision u64 | blocks reads u8
//!           | anchor (u16 + bytes)
//! decision: version u8 = 1 | conditions met u8 | revision u64
//!           | remaining u16 × action, as in a command; a get only unlocks its key
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::Action;
use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::{Lock, TxnDecision};
use crate::fsm::command::txn::{branch_len, put_branch, read_branch};
use crate::storage::codec::{Reader, put_bytes_u16};
use crate::storage::corruption::Corruption;

const VERSION: u8 = 1;
/// Name of a lock row in corruption errors.
pub(super) const LOCK: &str = "lock";
/// Name of a decision row in corruption errors.
pub(super) const DECISION: &str = "decision";

pub(super) fn encode_lock(lock: &Lock) -> Bytes {
    let anchor = lock.anchor.as_bytes();
    let mut row = BytesMut::with_capacity(28 + anchor.len());
    row.put_u8(VERSION);
    row.put_u64_le(lock.txn.started_at.0);
    row.put_u64_le(lock.txn.router);
    row.put_u64_le(lock.revision.0);
    row.put_u8(u8::from(lock.blocks_reads));
    put_bytes_u16(&mut row, anchor);
    row.freeze()
}

/// Decodes a lock. Its anchor is a slice of `row`.
pub(crate) fn read_lock(row: Bytes) -> Result<Lock, Corruption> {
    let mut reader = open_row(row, LOCK)?;
    let txn = TxnId {
        started_at: TxnTimestamp(reader.u64()?),
        router: reader.u64()?,
    };
    let revision = Revision(reader.u64()?);
    let blocks_reads = reader.bool()?;
    let anchor =
        Key::new(reader.bytes_u16()?).map_err(|error| reader.corruption(error.to_string()))?;
    reader.finish()?;
    Ok(Lock {
        txn,
        anchor,
        revision,
        blocks_reads,
    })
}

/// Returns the size of a decision row with these remaining actions, in bytes.
pub(super) fn decision_len(remaining: &[Action]) -> usize {
    10 + branch_len(remaining)
}

pub(super) fn encode_decision(
    conditions_met: bool,
    revision: Revision,
    remaining: &[Action],
) -> Bytes {
    let length = decision_len(remaining);
    let mut row = BytesMut::with_capacity(length);
    row.put_u8(VERSION);
    row.put_u8(u8::from(conditions_met));
    row.put_u64_le(revision.0);
    put_branch(&mut row, remaining);
    debug_assert_eq!(row.len(), length);
    row.freeze()
}

/// Decodes a decision and its remaining actions.
pub(crate) fn read_decision(row: Bytes) -> Result<(TxnDecision, Vec<Action>), Corruption> {
    let bytes = row.len();
    let mut reader = open_row(row, DECISION)?;
    let decision = TxnDecision {
        conditions_met: reader.bool()?,
        revision: Revision(reader.u64()?),
        bytes,
    };
    let remaining = read_branch(&mut reader)?;
    reader.finish()?;
    Ok((decision, remaining))
}

fn open_row(row: Bytes, context: &'static str) -> Result<Reader, Corruption> {
    let mut reader = Reader::new(row, context);
    match reader.u8()? {
        VERSION => Ok(reader),
        version => {
            Err(reader.corruption(format!("unsupported version {version}, expected {VERSION}")))
        }
    }
}
