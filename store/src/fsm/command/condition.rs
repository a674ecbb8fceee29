//! How a write's condition lies in an entry: a code, and what some have beside it.

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::Condition;
use holdfast_common::proto::txn::Prepared;
use holdfast_common::types::revision::Revision;

use super::read_key;
use super::step::{ID_BYTES, put_id, read_id};
use crate::storage::codec::{Reader, put_long, put_short};
use crate::storage::corruption::Damage;

/// Names it.
pub(super) fn code(condition: &Condition) -> u8 {
    match condition {
        Condition::None => 0,
        Condition::Absent => 1,
        Condition::Exists => 2,
        Condition::Revision(_) => 3,
        Condition::Value(_) => 4,
        Condition::Locked(_) => 5,
        Condition::Prepared(_) => 6,
    }
}

/// Bytes that [`put`] appends.
pub(super) fn encoded_len(condition: &Condition) -> usize {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => 0,
        Condition::Revision(_) => 8,
        Condition::Value(value) => 4 + value.len(),
        Condition::Locked(_) => ID_BYTES,
        Condition::Prepared(prepared) => ID_BYTES + 3 + prepared.from.as_bytes().len(),
    }
}

/// Appends what a condition has beside its code.
pub(super) fn put(buffer: &mut BytesMut, condition: &Condition) {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => {}
        Condition::Revision(revision) => buffer.put_u64_le(revision.0),
        Condition::Value(value) => put_long(buffer, value),
        Condition::Locked(txn) => put_id(buffer, *txn),
        Condition::Prepared(prepared) => {
            put_id(buffer, prepared.txn);
            buffer.put_u8(u8::from(prepared.held));
            put_short(buffer, prepared.from.as_bytes());
        }
    }
}

/// Reads what [`put`] appended of the one with this code.
pub(super) fn read(reader: &mut Reader, code: u8) -> Result<Condition, Damage> {
    Ok(match code {
        0 => Condition::None,
        1 => Condition::Absent,
        2 => Condition::Exists,
        3 => Condition::Revision(Revision(reader.u64()?)),
        4 => Condition::Value(super::read_value(reader)?),
        5 => Condition::Locked(read_id(reader)?),
        6 => {
            let (txn, held) = (read_id(reader)?, reader.u8()?);
            if held > 1 {
                return Err(reader.damage(format!("conditions marked {held}")));
            }
            Condition::Prepared(Box::new(Prepared {
                txn,
                from: read_key(reader)?,
                held: held == 1,
            }))
        }
        other => return Err(reader.damage(format!("condition {other}"))),
    })
}
