//! Encoding of transactions.
//!
//! ```text
//! conditions u16 × (key (u16 + bytes) | condition u8 | payload, as in a write)
//! then u32 × action | otherwise u32 × action
//! action: key (u16 + bytes) | op u8 | op 1, put: ttl u64, value (u32 + bytes), lease u64;
//!         2, delete; 3, get; 4, expire;
//!         5, delete span: end (u16 + bytes), lease u64, is expiry u8
//! pending actions: revision u64 | count u32 × (position u32 | action)
//! ```

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Txn};
use holdfast_common::proto::txn::SecondaryActions;
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_SPAN_TXN_WRITES;
use holdfast_common::types::revision::Revision;

use super::{condition, read_key, read_value};
use crate::storage::codec::{Reader, put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;
const EXPIRE: u8 = 4;
const DELETE_SPAN: u8 = 5;

/// Fixed size of a condition or action: the key's length prefix and a code.
const ITEM_OVERHEAD_BYTES: usize = 3;

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(txn: &Txn) -> usize {
    conditions_len(&txn.conditions) + branch_len(&txn.then) + branch_len(&txn.otherwise)
}

/// Returns the number of bytes that [`put_branch`] appends.
fn branch_len(branch: &[Action]) -> usize {
    4 + branch.iter().map(action_len).sum::<usize>()
}

/// Returns the number of bytes that [`put_action`] appends.
pub(crate) fn action_len(action: &Action) -> usize {
    let value = match &action.kind {
        ActionKind::Put { value, .. } => 20 + value.len(),
        ActionKind::DeleteSpan { end, .. } => 11 + end.len(),
        ActionKind::Delete | ActionKind::Expire | ActionKind::Get => 0,
    };
    ITEM_OVERHEAD_BYTES + action.key.as_bytes().len() + value
}

/// Returns the number of bytes that [`put_conditions`] appends.
pub(super) fn conditions_len(conditions: &[(Key, Condition)]) -> usize {
    let conditions = conditions.iter().map(|(key, condition)| {
        ITEM_OVERHEAD_BYTES + key.as_bytes().len() + condition::encoded_len(condition)
    });
    2 + conditions.sum::<usize>()
}

pub(super) fn put(buffer: &mut BytesMut, txn: &Txn) {
    debug_assert!(
        txn.conditions.len() + txn.then.len() + txn.otherwise.len() <= MAX_SPAN_TXN_WRITES
    );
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
fn put_branch(buffer: &mut BytesMut, branch: &[Action]) {
    buffer.put_u32_le(branch.len() as u32);
    for action in branch {
        put_action(buffer, action);
    }
}

/// Appends one action.
fn put_action(buffer: &mut BytesMut, action: &Action) {
    put_bytes_u16(buffer, action.key.as_bytes());
    match &action.kind {
        ActionKind::Put {
            value,
            ttl_ms,
            lease,
        } => {
            buffer.put_u8(PUT);
            buffer.put_u64_le(*ttl_ms);
            put_bytes_u32(buffer, value);
            buffer.put_u64_le(lease.0);
        }
        ActionKind::Delete => buffer.put_u8(DELETE),
        ActionKind::Get => buffer.put_u8(GET),
        ActionKind::Expire => buffer.put_u8(EXPIRE),
        ActionKind::DeleteSpan {
            end,
            lease,
            is_expiry,
        } => {
            buffer.put_u8(DELETE_SPAN);
            put_bytes_u16(buffer, end);
            buffer.put_u64_le(lease.0);
            buffer.put_u8(u8::from(*is_expiry));
        }
    }
}

pub(super) fn read(reader: &mut Reader) -> Result<Txn, Corruption> {
    let txn = Txn {
        conditions: read_conditions(reader)?,
        then: read_branch(reader)?,
        otherwise: read_branch(reader)?,
    };
    let items = txn.conditions.len() + txn.then.len() + txn.otherwise.len();
    if items > MAX_SPAN_TXN_WRITES {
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
fn read_branch(reader: &mut Reader) -> Result<Vec<Action>, Corruption> {
    (0..reader.u32()?).map(|_| read_action(reader)).collect()
}

/// Reads an action written by [`put_action`].
fn read_action(reader: &mut Reader) -> Result<Action, Corruption> {
    let key = read_key(reader)?;
    let kind = match reader.u8()? {
        PUT => ActionKind::Put {
            ttl_ms: reader.u64()?,
            value: read_value(reader)?,
            lease: LeaseId(reader.u64()?),
        },
        DELETE => ActionKind::Delete,
        GET => ActionKind::Get,
        EXPIRE => ActionKind::Expire,
        DELETE_SPAN => ActionKind::DeleteSpan {
            end: reader.bytes_u16()?,
            lease: LeaseId(reader.u64()?),
            is_expiry: reader.bool()?,
        },
        other => return Err(reader.corruption(format!("unknown action code {other}"))),
    };
    Ok(Action { key, kind })
}

/// Returns the number of bytes that [`put_pending`] appends.
pub(crate) fn pending_len(actions: &[(u32, Action)]) -> usize {
    12 + actions
        .iter()
        .map(|(_, action)| 4 + action_len(action))
        .sum::<usize>()
}

/// Appends the revision of a committed transaction, and some of its actions with their positions.
pub(crate) fn put_pending(buffer: &mut BytesMut, revision: Revision, actions: &[(u32, Action)]) {
    buffer.put_u64_le(revision.0);
    buffer.put_u32_le(actions.len() as u32);
    for (position, action) in actions {
        buffer.put_u32_le(*position);
        put_action(buffer, action);
    }
}

/// Reads what [`put_pending`] wrote.
pub(crate) fn read_pending(reader: &mut Reader) -> Result<SecondaryActions, Corruption> {
    let revision = Revision(reader.u64()?);
    let actions = (0..reader.u32()?).map(|_| Ok((reader.u32()?, read_action(reader)?)));
    let actions = actions.collect::<Result<_, Corruption>>()?;
    Ok(SecondaryActions { revision, actions })
}
