//! Locks and decisions on disk (`docs/internals/disk-format.md`).
//!
//! ```text
//! lock:     version u8 = 1 | begun u64 | router u64 | hides u8 | anchor (u16 + bytes)
//! decision: version u8 = 1 | held u8 | revision u64 | left u16 × action, as in a command; a get lets its key go
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto::kv::Action;
use holdfast_common::proto::txn::TxnId;
use holdfast_common::types::key::Key;
use holdfast_common::types::revision::Revision;

use super::{Decision, Lock};
use crate::fsm::command::txn::{branch_len, put_branch, read_branch};
use crate::storage::codec::{Reader, put_short};
use crate::storage::corruption::Damage;

const VERSION: u8 = 1;
/// What a lock's row is called when it is damaged.
pub(super) const LOCK: &str = "lock";
/// The same of a decision's.
pub(super) const DECISION: &str = "decision";

pub(super) fn encode_lock(lock: &Lock) -> Bytes {
    let anchor = lock.anchor.as_bytes();
    let mut row = BytesMut::with_capacity(20 + anchor.len());
    row.put_u8(VERSION);
    row.put_u64_le(lock.txn.begun.0);
    row.put_u64_le(lock.txn.router);
    row.put_u8(u8::from(lock.hides));
    put_short(&mut row, anchor);
    row.freeze()
}

/// Decodes a lock; its anchor shares the memory of `row`.
pub(crate) fn read_lock(row: Bytes) -> Result<Lock, Damage> {
    let mut reader = begin(row, LOCK)?;
    let txn = TxnId {
        begun: Revision(reader.u64()?),
        router: reader.u64()?,
    };
    let hides = read_bool(&mut reader)?;
    let anchor = Key::new(reader.short()?).map_err(|error| reader.damage(error.to_string()))?;
    reader.end()?;
    Ok(Lock { txn, anchor, hides })
}

/// How long the row of a decision is that leaves so much to do, bytes.
pub(super) fn decision_len(left: &[Action]) -> usize {
    10 + branch_len(left)
}

pub(super) fn encode_decision(held: bool, revision: Revision, left: &[Action]) -> Bytes {
    let length = decision_len(left);
    let mut row = BytesMut::with_capacity(length);
    row.put_u8(VERSION);
    row.put_u8(u8::from(held));
    row.put_u64_le(revision.0);
    put_branch(&mut row, left);
    debug_assert_eq!(row.len(), length);
    row.freeze()
}

/// Decodes a decision, and what is left to do.
pub(crate) fn read_decision(row: Bytes) -> Result<(Decision, Vec<Action>), Damage> {
    let bytes = row.len();
    let mut reader = begin(row, DECISION)?;
    let decision = Decision {
        held: read_bool(&mut reader)?,
        revision: Revision(reader.u64()?),
        bytes,
    };
    let left = read_branch(&mut reader)?;
    reader.end()?;
    Ok((decision, left))
}

fn begin(row: Bytes, what: &'static str) -> Result<Reader, Damage> {
    let mut reader = Reader::new(row, what);
    match reader.u8()? {
        VERSION => Ok(reader),
        version => Err(reader.damage(format!("version {version}, this build reads {VERSION}"))),
    }
}

fn read_bool(reader: &mut Reader) -> Result<bool, Damage> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(reader.damage(format!("{other} for yes or no"))),
    }
}
