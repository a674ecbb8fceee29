//! Transactions within a command.
//!
//! ```text
//! conditions u16 × (key (u16 + bytes) | condition u8 | as in a write)
//! then u16 × action | otherwise u16 × action
//! action: key (u16 + bytes) | act u8 | act 1, put: ttl u64, value (u32 + bytes); 2, delete; 3, get
//! ```

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::{Act, Action, Condition, Txn};
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_ITEMS;

use super::{condition, read_key, read_value};
use crate::storage::codec::{Reader, put_long, put_short};
use crate::storage::corruption::Damage;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;

/// A key, even an empty one, and a code.
const ITEM_OVERHEAD_BYTES: usize = 3;

/// Bytes that [`put`] appends.
pub(super) fn encoded_len(txn: &Txn) -> usize {
    conditions_len(&txn.conditions) + branch_len(&txn.then) + branch_len(&txn.otherwise)
}

/// Bytes that [`put_branch`] appends.
pub(crate) fn branch_len(branch: &[Action]) -> usize {
    let actions = branch.iter().map(|action| {
        let value = match &action.act {
            Act::Put { value, .. } => 12 + value.len(),
            Act::Delete | Act::Get => 0,
        };
        ITEM_OVERHEAD_BYTES + action.key.as_bytes().len() + value
    });
    2 + actions.sum::<usize>()
}

/// Bytes that [`put_conditions`] appends.
pub(super) fn conditions_len(conditions: &[(Key, Condition)]) -> usize {
    let conditions = conditions.iter().map(|(key, condition)| {
        ITEM_OVERHEAD_BYTES + key.as_bytes().len() + condition::encoded_len(condition)
    });
    2 + conditions.sum::<usize>()
}

pub(super) fn put(buffer: &mut BytesMut, txn: &Txn) {
    debug_assert!(txn.conditions.len() + txn.then.len() + txn.otherwise.len() <= MAX_TXN_ITEMS);
    put_conditions(buffer, &txn.conditions);
    put_branch(buffer, &txn.then);
    put_branch(buffer, &txn.otherwise);
}

pub(super) fn put_conditions(buffer: &mut BytesMut, conditions: &[(Key, Condition)]) {
    buffer.put_u16_le(conditions.len() as u16);
    for (key, condition) in conditions {
        put_short(buffer, key.as_bytes());
        buffer.put_u8(condition::code(condition));
        condition::put(buffer, condition);
    }
}

/// Appends actions behind their number.
pub(crate) fn put_branch(buffer: &mut BytesMut, branch: &[Action]) {
    buffer.put_u16_le(branch.len() as u16);
    for action in branch {
        put_action(buffer, action);
    }
}

fn put_action(buffer: &mut BytesMut, action: &Action) {
    put_short(buffer, action.key.as_bytes());
    match &action.act {
        Act::Put { value, ttl_ms } => {
            buffer.put_u8(PUT);
            buffer.put_u64_le(*ttl_ms);
            put_long(buffer, value);
        }
        Act::Delete => buffer.put_u8(DELETE),
        Act::Get => buffer.put_u8(GET),
    }
}

pub(super) fn read(reader: &mut Reader) -> Result<Txn, Damage> {
    let txn = Txn {
        conditions: read_conditions(reader)?,
        then: read_branch(reader)?,
        otherwise: read_branch(reader)?,
    };
    let items = txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    if items > MAX_TXN_ITEMS {
        return Err(reader.damage(format!("a transaction of {items} conditions and actions")));
    }
    Ok(txn)
}

pub(super) fn read_conditions(reader: &mut Reader) -> Result<Vec<(Key, Condition)>, Damage> {
    let count = reader.u16()? as usize;
    let mut conditions = Vec::with_capacity(reader.capacity(count, ITEM_OVERHEAD_BYTES));
    for _ in 0..count {
        let (key, code) = (read_key(reader)?, reader.u8()?);
        conditions.push((key, condition::read(reader, code)?));
    }
    Ok(conditions)
}

/// Reads what [`put_branch`] appended.
pub(crate) fn read_branch(reader: &mut Reader) -> Result<Vec<Action>, Damage> {
    let count = reader.u16()? as usize;
    let mut branch = Vec::with_capacity(reader.capacity(count, ITEM_OVERHEAD_BYTES));
    for _ in 0..count {
        let (key, act) = (read_key(reader)?, reader.u8()?);
        let act = match act {
            PUT => {
                let ttl_ms = reader.u64()?;
                Act::Put {
                    value: read_value(reader)?,
                    ttl_ms,
                }
            }
            DELETE => Act::Delete,
            GET => Act::Get,
            other => return Err(reader.damage(format!("act {other}"))),
        };
        branch.push(Action { key, act });
    }
    Ok(branch)
}
