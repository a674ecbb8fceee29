//! Encoding of a write's condition: a one-byte code and an optional payload.

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::Condition;
use holdfast_common::proto::txn::PreparedTxn;
use holdfast_common::types::revision::Revision;

use super::read_key;
use super::step::{ID_BYTES, put_id, read_id};
use crate::storage::codec::{Reader, put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;

/// Returns the condition's code.
pub(super) fn code(condition: &Condition) -> u8 {
    match condition {
        Condition::None => 0,
        Condition::Absent => 1,
        Condition::Exists => 2,
        Condition::Revision(_) => 3,
        Condition::Value(_) => 4,
        Condition::Locked(..) => 5,
        Condition::Prepared(_) => 6,
    }
}

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(condition: &Condition) -> usize {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => 0,
        Condition::Revision(_) => 8,
        Condition::Value(value) => 4 + value.len(),
        Condition::Locked(..) => ID_BYTES + 8,
        Condition::Prepared(prepared) => ID_BYTES + 3 + prepared.first_locked_key.as_bytes().len(),
    }
}

/// Appends the condition's payload, without its code.
pub(super) fn put(buffer: &mut BytesMut, condition: &Condition) {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => {}
        Condition::Revision(revision) => buffer.put_u64_le(revision.0),
        Condition::Value(value) => put_bytes_u32(buffer, value),
        Condition::Locked(txn, revision) => {
            put_id(buffer, *txn);
            buffer.put_u64_le(revision.0);
        }
        Condition::Prepared(prepared) => {
            put_id(buffer, prepared.txn);
            buffer.put_u8(u8::from(prepared.conditions_met));
            put_bytes_u16(buffer, prepared.first_locked_key.as_bytes());
        }
    }
}

/// Reads the payload of a condition with the given code.
pub(super) fn read(reader: &mut Reader, code: u8) -> Result<Condition, Corruption> {
    Ok(match code {
        0 => Condition::None,
        1 => Condition::Absent,
        2 => Condition::Exists,
        3 => Condition::Revision(Revision(reader.u64()?)),
        4 => Condition::Value(super::read_value(reader)?),
        5 => Condition::Locked(read_id(reader)?, Revision(reader.u64()?)),
        6 => {
            let (txn, conditions_met) = (read_id(reader)?, reader.bool()?);
            Condition::Prepared(Box::new(PreparedTxn {
                txn,
                first_locked_key: read_key(reader)?,
                conditions_met,
            }))
        }
        other => return Err(reader.corruption(format!("unknown condition code {other}"))),
    })
}
