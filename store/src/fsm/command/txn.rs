//! Encoding of transactions.
//!
//! ```text
//! conditions u16 × (key (u16 + bytes) | condition u8 | payload, as in a write)
//! then u16 × action | otherwise u16 × action
//! action: key (u16 + bytes) | op u8 | op 1, put: ttl u64, value (u32 + bytes); 2, delete; 3, get
//! ```

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Txn};
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_TXN_ITEMS;

use super::{condition, read_key, read_value};
use crate::storage::codec::{Reader, put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;

/// Fixed size of a condition or action: the key's length prefix and a code.
const ITEM_OVERHEAD_BYTES: usize = 3;

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(txn: &Txn) -> usize {
    conditions_len(&txn.conditions) + branch_len(&txn.then) + branch_len(&txn.otherwise)
}

/// Returns the number of bytes that [`put_branch`] appends.
pub(crate) fn branch_len(branch: &[Action]) -> usize {
    let actions = branch.iter().map(|action| {
        let value = match &action.kind {
            ActionKind::Put { value, .. } => 12 + value.len(),
            ActionKind::Delete | ActionKind::Get => 0,
        };
        ITEM_OVERHEAD_BYTES + action.key.as_bytes().len() + value
    });
    2 + actions.sum::<usize>()
}

/// Returns the number of bytes that [`put_conditions`] appends.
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
        put_bytes_u16(buffer, key.as_bytes());
        buffer.put_u8(condition::code(condition));
        condition::put(buffer, condition);
    }
}

/// Appends a count followed by the actions.
pub(crate) fn put_branch(buffer: &mut BytesMut, branch: &[Action]) {
    buffer.put_u16_le(branch.len() as u16);
    for action in branch {
        put_action(buffer, action);
    }
}

fn put_action(buffer: &mut BytesMut, action: &Action) {
    put_bytes_u16(buffer, action.key.as_bytes());
    match &action.kind {
        ActionKind::Put { value, ttl_ms } => {
            buffer.put_u8(PUT);
            buffer.put_u64_le(*ttl_ms);
            put_bytes_u32(buffer, value);
        }
        ActionKind::Delete => buffer.put_u8(DELETE),
        ActionKind::Get => buffer.put_u8(GET),
    }
}

pub(super) fn read(reader: &mut Reader) -> Result<Txn, Corruption> {
    let txn = Txn {
        conditions: read_conditions(reader)?,
        then: read_branch(reader)?,
        otherwise: read_branch(reader)?,
    };
    let items = txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    if items > MAX_TXN_ITEMS {
        return Err(reader.corruption(format!(
            "too many conditions and actions in the transaction: {items}"
        )));
    }
    Ok(txn)
}

pub(super) fn read_conditions(reader: &mut Reader) -> Result<Vec<(Key, Condition)>, Corruption> {
    let count = reader.u16()? as usize;
    let mut conditions = Vec::with_capacity(reader.capacity(count, ITEM_OVERHEAD_BYTES));
    for _ in 0..count {
        let (key, code) = (read_key(reader)?, reader.u8()?);
        conditions.push((key, condition::read(reader, code)?));
    }
    Ok(conditions)
}

/// Reads a branch written by [`put_branch`].
pub(crate) fn read_branch(reader: &mut Reader) -> Result<Vec<Action>, Corruption> {
    let count = reader.u16()? as usize;
    let mut branch = Vec::with_capacity(reader.capacity(count, ITEM_OVERHEAD_BYTES));
    for _ in 0..count {
        let (key, op) = (read_key(reader)?, reader.u8()?);
        let op = match op {
            PUT => {
                let ttl_ms = reader.u64()?;
                ActionKind::Put {
                    value: read_value(reader)?,
                    ttl_ms,
                }
            }
            DELETE => ActionKind::Delete,
            GET => ActionKind::Get,
            other => return Err(reader.corruption(format!("unknown action code {other}"))),
        };
        branch.push(Action { key, kind: op });
    }
    Ok(branch)
}
