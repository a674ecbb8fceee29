//! Encoding of cross-range transaction steps.
//!
//! ```text
//! step u8 | 1, lock: id | anchor (u16 + bytes) | conditions, as in a transaction
//!                    | reads u16 × key (u16 + bytes) | writes u16 × key (u16 + bytes)
//!                    | spans u16 × (start, end (u16 + bytes)) | leases u64 | grace u32 | wait u8
//!         | 2, finish: id | start, end (u16 + bytes) | pending actions (see `txn`)
//!         | 3, decide; 4, forget: id
//! id: start timestamp u64 | router u64
//! ```

use bytes::{BufMut, BytesMut};
use holdfast_common::proto::txn::{
    AttachedLeases, FinishKeys, LockKeys, TxnId, TxnStep, TxnTimestamp,
};
use holdfast_common::types::key::Key;

use super::{read_key, txn, validation};
use crate::storage::codec::{Reader, put_bytes_u16};
use crate::storage::corruption::Corruption;

const LOCK: u8 = 1;
const FINISH: u8 = 2;
const DECIDE: u8 = 3;
const FORGET: u8 = 4;

/// Encoded size of a transaction ID.
pub(super) const ID_BYTES: usize = 16;

/// Returns the number of bytes that [`put`] appends.
pub(super) fn encoded_len(step: &TxnStep) -> usize {
    1 + match step {
        TxnStep::Lock(lock) => {
            let anchor = 2 + lock.anchor.as_bytes().len();
            let conditions = txn::conditions_len(&lock.conditions);
            let keys = keys_len(&lock.reads) + keys_len(&lock.writes);
            let spans = lock
                .spans
                .iter()
                .map(|span| 4 + span.start().len() + span.end().len());
            ID_BYTES + anchor + conditions + keys + 2 + spans.sum::<usize>() + 13
        }
        TxnStep::Finish(finish) => {
            let span = 4 + finish.span.start().len() + finish.span.end().len();
            ID_BYTES + span + txn::pending_len(&finish.writes.actions)
        }
        TxnStep::Decide(_) | TxnStep::Forget(_) => ID_BYTES,
    }
}

pub(super) fn put(buffer: &mut BytesMut, step: &TxnStep) {
    match step {
        TxnStep::Lock(lock) => {
            buffer.put_u8(LOCK);
            put_id(buffer, lock.txn);
            put_bytes_u16(buffer, lock.anchor.as_bytes());
            txn::put_conditions(buffer, &lock.conditions);
            put_keys(buffer, &lock.reads);
            put_keys(buffer, &lock.writes);
            buffer.put_u16_le(lock.spans.len() as u16);
            for span in &lock.spans {
                put_bytes_u16(buffer, span.start());
                put_bytes_u16(buffer, span.end());
            }
            buffer.put_u64_le(lock.leases.0);
            buffer.put_u32_le(lock.grace_ms);
            buffer.put_u8(u8::from(lock.wait));
        }
        TxnStep::Finish(finish) => {
            buffer.put_u8(FINISH);
            put_id(buffer, finish.txn);
            put_bytes_u16(buffer, finish.span.start());
            put_bytes_u16(buffer, finish.span.end());
            txn::put_pending(buffer, finish.writes.revision, &finish.writes.actions);
        }
        TxnStep::Decide(id) => {
            buffer.put_u8(DECIDE);
            put_id(buffer, *id);
        }
        TxnStep::Forget(id) => {
            buffer.put_u8(FORGET);
            put_id(buffer, *id);
        }
    }
}

pub(super) fn read(reader: &mut Reader) -> Result<TxnStep, Corruption> {
    Ok(match reader.u8()? {
        LOCK => TxnStep::Lock(Box::new(read_lock(reader)?)),
        FINISH => TxnStep::Finish(Box::new(FinishKeys {
            txn: read_id(reader)?,
            span: reader.span()?,
            writes: txn::read_pending(reader)?,
        })),
        DECIDE => TxnStep::Decide(read_id(reader)?),
        FORGET => TxnStep::Forget(read_id(reader)?),
        other => return Err(reader.corruption(format!("unknown transaction step {other}"))),
    })
}

fn read_lock(reader: &mut Reader) -> Result<LockKeys, Corruption> {
    let lock = LockKeys {
        txn: read_id(reader)?,
        anchor: read_key(reader)?,
        conditions: txn::read_conditions(reader)?,
        reads: read_keys(reader)?,
        writes: read_keys(reader)?,
        spans: (0..reader.u16()?)
            .map(|_| reader.span())
            .collect::<Result<_, _>>()?,
        leases: AttachedLeases(reader.u64()?),
        grace_ms: reader.u32()?,
        wait: reader.bool()?,
    };
    validation::check_lock_lists(&lock).map_err(|reason| reader.corruption(reason))?;
    Ok(lock)
}

pub(super) fn put_id(buffer: &mut BytesMut, id: TxnId) {
    buffer.put_u64_le(id.started_at.0);
    buffer.put_u64_le(id.router);
}

pub(super) fn read_id(reader: &mut Reader) -> Result<TxnId, Corruption> {
    Ok(TxnId {
        started_at: TxnTimestamp(reader.u64()?),
        router: reader.u64()?,
    })
}

fn keys_len(keys: &[Key]) -> usize {
    2 + keys
        .iter()
        .map(|key| 2 + key.as_bytes().len())
        .sum::<usize>()
}

fn put_keys(buffer: &mut BytesMut, keys: &[Key]) {
    buffer.put_u16_le(keys.len() as u16);
    for key in keys {
        put_bytes_u16(buffer, key.as_bytes());
    }
}

fn read_keys(reader: &mut Reader) -> Result<Vec<Key>, Corruption> {
    let count = reader.u16()? as usize;
    let mut keys = Vec::with_capacity(reader.capacity(count, 3));
    for _ in 0..count {
        keys.push(read_key(reader)?);
    }
    Ok(keys)
}
