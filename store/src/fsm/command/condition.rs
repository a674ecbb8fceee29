//! Encoding of a write's condition: a one-byte code and an optional payload.

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::{Condition, Operand, Relation};
use holdfast_common::proto::txn::PreparedTxn;
use holdfast_common::types::revision::Revision;

use super::read_key;
use super::step::{ID_BYTES, put_id, read_id};
use crate::storage::codec::{Reader, put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;

// Condition codes.
const NONE: u8 = 0;
const ABSENT: u8 = 1;
const EXISTS: u8 = 2;
const REVISION: u8 = 3;
const VALUE: u8 = 4;
const PREPARED: u8 = 6;
const COMPARE: u8 = 7;

// Codes of a comparison's relation.
const RELATION_EQUAL: u8 = 0;
const RELATION_NOT_EQUAL: u8 = 1;
const RELATION_LESS: u8 = 2;
const RELATION_GREATER: u8 = 3;

// Codes of a comparison's operand.
const OPERAND_REVISION: u8 = 0;
const OPERAND_CREATE_REVISION: u8 = 1;
const OPERAND_VERSION: u8 = 2;
const OPERAND_LEASE: u8 = 3;
const OPERAND_VALUE: u8 = 4;

/// Returns the condition's code.
pub(super) fn code(condition: &Condition) -> u8 {
    match condition {
        Condition::None => NONE,
        Condition::Absent => ABSENT,
        Condition::Exists => EXISTS,
        Condition::Revision(_) => REVISION,
        Condition::Value(_) => VALUE,
        Condition::Prepared(_) => PREPARED,
        Condition::Compare(..) => COMPARE,
    }
}

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(condition: &Condition) -> usize {
    match condition {
        Condition::None | Condition::Absent | Condition::Exists => 0,
        Condition::Revision(_) => 8,
        Condition::Value(value) => 4 + value.len(),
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
        NONE => Condition::None,
        ABSENT => Condition::Absent,
        EXISTS => Condition::Exists,
        REVISION => Condition::Revision(Revision(reader.u64()?)),
        VALUE => Condition::Value(super::read_value(reader)?),
        PREPARED => {
            let (txn, conditions_met) = (read_id(reader)?, reader.bool()?);
            Condition::Prepared(Box::new(PreparedTxn {
                txn,
                first_locked_key: read_key(reader)?,
                conditions_met,
            }))
        }
        COMPARE => read_comparison(reader)?,
        other => return Err(reader.corruption(format!("unknown condition code {other}"))),
    })
}

fn put_comparison(buffer: &mut BytesMut, relation: Relation, operand: &Operand) {
    buffer.put_u8(match relation {
        Relation::Equal => RELATION_EQUAL,
        Relation::NotEqual => RELATION_NOT_EQUAL,
        Relation::Less => RELATION_LESS,
        Relation::Greater => RELATION_GREATER,
    });
    let (field, number) = match operand {
        Operand::Revision(number) => (OPERAND_REVISION, number),
        Operand::CreateRevision(number) => (OPERAND_CREATE_REVISION, number),
        Operand::Version(number) => (OPERAND_VERSION, number),
        Operand::Lease(number) => (OPERAND_LEASE, number),
        Operand::Value(value) => {
            buffer.put_u8(OPERAND_VALUE);
            return put_bytes_u32(buffer, value);
        }
    };
    buffer.put_u8(field);
    buffer.put_i64_le(*number);
}

fn read_comparison(reader: &mut Reader) -> Result<Condition, Corruption> {
    let relation = match reader.u8()? {
        RELATION_EQUAL => Relation::Equal,
        RELATION_NOT_EQUAL => Relation::NotEqual,
        RELATION_LESS => Relation::Less,
        RELATION_GREATER => Relation::Greater,
        other => return Err(reader.corruption(format!("unknown relation code {other}"))),
    };
    let operand = match reader.u8()? {
        OPERAND_REVISION => Operand::Revision(reader.u64()?.cast_signed()),
        OPERAND_CREATE_REVISION => Operand::CreateRevision(reader.u64()?.cast_signed()),
        OPERAND_VERSION => Operand::Version(reader.u64()?.cast_signed()),
        OPERAND_LEASE => Operand::Lease(reader.u64()?.cast_signed()),
        OPERAND_VALUE => Operand::Value(super::read_value(reader)?),
        other => return Err(reader.corruption(format!("unknown operand code {other}"))),
    };
    Ok(Condition::Compare(relation, operand))
}
