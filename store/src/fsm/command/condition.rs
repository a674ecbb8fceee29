//! Encoding of a write's condition: a one-byte code and an optional payload.

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::{Condition, Operand, Relation};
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
        Condition::Compare(..) => 7,
    }
}

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(condition: &Condition) -> usize {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => 0,
        Condition::Revision(_) => 8,
        Condition::Value(value) => 4 + value.len(),
        Condition::Locked(..) => ID_BYTES + 12,
        Condition::Compare(_, Operand::Value(value)) => 6 + value.len(),
        Condition::Compare(..) => 10,
        Condition::Prepared(prepared) => ID_BYTES + 3 + prepared.first_locked_key.as_bytes().len(),
    }
}

/// Appends the condition's payload, without its code.
pub(super) fn put(buffer: &mut BytesMut, condition: &Condition) {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => {}
        Condition::Revision(revision) => buffer.put_u64_le(revision.0),
        Condition::Value(value) => put_bytes_u32(buffer, value),
        Condition::Compare(relation, operand) => put_comparison(buffer, *relation, operand),
        Condition::Locked(txn, revision, position) => {
            put_id(buffer, *txn);
            buffer.put_u64_le(revision.0);
            buffer.put_u32_le(*position);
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
        5 => Condition::Locked(read_id(reader)?, Revision(reader.u64()?), reader.u32()?),
        6 => {
            let (txn, conditions_met) = (read_id(reader)?, reader.bool()?);
            Condition::Prepared(Box::new(PreparedTxn {
                txn,
                first_locked_key: read_key(reader)?,
                conditions_met,
            }))
        }
        7 => read_comparison(reader)?,
        other => return Err(reader.corruption(format!("unknown condition code {other}"))),
    })
}

fn put_comparison(buffer: &mut BytesMut, relation: Relation, operand: &Operand) {
    buffer.put_u8(match relation {
        Relation::Equal => 0,
        Relation::NotEqual => 1,
        Relation::Less => 2,
        Relation::Greater => 3,
    });
    let (field, number) = match operand {
        Operand::Revision(number) => (0, number),
        Operand::CreateRevision(number) => (1, number),
        Operand::Version(number) => (2, number),
        Operand::Lease(number) => (3, number),
        Operand::Value(value) => {
            buffer.put_u8(4);
            return put_bytes_u32(buffer, value);
        }
    };
    buffer.put_u8(field);
    buffer.put_i64_le(*number);
}

fn read_comparison(reader: &mut Reader) -> Result<Condition, Corruption> {
    let relation = match reader.u8()? {
        0 => Relation::Equal,
        1 => Relation::NotEqual,
        2 => Relation::Less,
        3 => Relation::Greater,
        other => return Err(reader.corruption(format!("unknown relation code {other}"))),
    };
    let operand = match reader.u8()? {
        0 => Operand::Revision(reader.u64()?.cast_signed()),
        1 => Operand::CreateRevision(reader.u64()?.cast_signed()),
        2 => Operand::Version(reader.u64()?.cast_signed()),
        3 => Operand::Lease(reader.u64()?.cast_signed()),
        4 => Operand::Value(super::read_value(reader)?),
        other => return Err(reader.corruption(format!("unknown operand code {other}"))),
    };
    Ok(Condition::Compare(relation, operand))
}
