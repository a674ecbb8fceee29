//! Zero-copy decoding of commands.
//!
//! The derived `Deserialize` copies every key and value, which each replica would pay for each
//! write. This module reads the same postcard encoding, but returns the keys and values of writes
//! as slices of the entry. It leaves everything else to `Deserialize`. Fields must be read in the
//! order of their declaration.

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::kv::{Action, ActionKind, Condition, Mutation, Txn};
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::key::{Key, Span};
use holdfast_common::types::limits::{MAX_ENTRY_WRITES, MAX_SPAN_TXN_WRITES, MAX_VALUE_BYTES};

use super::{Command, WRITES, Write, validation};
use crate::storage::codec::Reader;
use crate::storage::corruption::Corruption;

// Postcard identifies an enum variant by its index.
const MUTATION_PUT: u8 = 0;
const MUTATION_TXN: u8 = 3;
const MUTATION_STEP: u8 = 4;
const ACTION_PUT: u8 = 0;
const STEP_FINISH: u8 = 1;

/// The encoded bytes that a list must have for each item that is preallocated.
const MIN_ITEM_BYTES: usize = 8;

impl Command {
    /// Decodes a command. The keys and values that it writes are slices of `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Self, Corruption> {
        let mut reader = Reader::new(bytes.clone(), "command");
        reader.version(proto::VERSION)?;
        let command = match reader.take_tag(WRITES) {
            true => Self::Writes {
                header: reader.value()?,
                writes: list(&mut reader, MAX_ENTRY_WRITES, write)?,
            },
            false => reader.value()?,
        };
        reader.finish()?;
        Ok(command)
    }
}

fn write(reader: &mut Reader) -> Result<Write, Corruption> {
    Ok(Write {
        session: reader.value()?,
        sequence: reader.value()?,
        finished_below: reader.value()?,
        known_revision: reader.value()?,
        key: key(reader)?,
        condition: condition(reader)?,
        mutation: mutation(reader)?,
        idempotency_key: reader.value()?,
        refused_leases: reader.value()?,
    })
}

fn condition(reader: &mut Reader) -> Result<Condition, Corruption> {
    let condition = reader.value()?;
    check_length(reader, validation::condition_bytes(&condition))?;
    Ok(condition)
}

fn mutation(reader: &mut Reader) -> Result<Mutation, Corruption> {
    if reader.take_tag(MUTATION_PUT) {
        return Ok(Mutation::Put {
            value: slice(reader)?,
            ttl_ms: reader.value()?,
            lease: reader.value()?,
        });
    }
    if reader.take_tag(MUTATION_TXN) {
        return txn(reader).map(|txn| Mutation::Txn(Box::new(txn)));
    }
    if reader.take_tag(MUTATION_STEP) {
        return step(reader).map(Mutation::Step);
    }

    let mutation = reader.value()?;
    if let Mutation::Ingest(record) = &mutation {
        check_length(reader, record.value.len())?;
    }
    Ok(mutation)
}

fn txn(reader: &mut Reader) -> Result<Txn, Corruption> {
    // The limit applies to the three lists together.
    let limit = MAX_SPAN_TXN_WRITES;
    let conditions = list(reader, limit, |it| Ok((key(it)?, condition(it)?)))?;
    let then = list(reader, limit - conditions.len(), action)?;
    let otherwise = list(reader, limit - conditions.len() - then.len(), action)?;
    Ok(Txn {
        conditions,
        then,
        otherwise,
    })
}

fn step(reader: &mut Reader) -> Result<TxnStep, Corruption> {
    if reader.take_tag(STEP_FINISH) {
        let (txn, span, revision) = reader.value()?;
        if Span::is_system(&span) {
            return Err(reader.corruption("a finish step must not name the system span"));
        }
        let positioned = |it: &mut Reader| Ok((it.value()?, action(it)?));
        let actions = list(reader, MAX_SPAN_TXN_WRITES, positioned)?;
        return Ok(TxnStep::finish(txn, span, revision, actions));
    }

    let step = reader.value()?;
    if let TxnStep::Lock(lock) = &step {
        validation::check_lock_lists(lock).map_err(|reason| reader.corruption(reason))?;
        for (_, condition) in &lock.conditions {
            check_length(reader, validation::condition_bytes(condition))?;
        }
    }
    Ok(step)
}

fn action(reader: &mut Reader) -> Result<Action, Corruption> {
    let key = key(reader)?;
    let kind = match reader.take_tag(ACTION_PUT) {
        true => ActionKind::Put {
            value: slice(reader)?,
            ttl_ms: reader.value()?,
            lease: reader.value()?,
        },
        false => reader.value()?,
    };
    Ok(Action { key, kind })
}

/// Reads a list of at most `limit` items.
fn list<T>(
    reader: &mut Reader,
    limit: usize,
    item: impl Fn(&mut Reader) -> Result<T, Corruption>,
) -> Result<Vec<T>, Corruption> {
    let count: usize = reader.value()?;
    if count > limit {
        return Err(reader.corruption(format!("too many writes, conditions or actions: {count}")));
    }
    let mut items = Vec::with_capacity(reader.capacity(count, MIN_ITEM_BYTES));
    for _ in 0..count {
        items.push(item(reader)?);
    }
    Ok(items)
}

fn key(reader: &mut Reader) -> Result<Key, Corruption> {
    Key::new(slice(reader)?).map_err(|error| reader.corruption(error.to_string()))
}

fn slice(reader: &mut Reader) -> Result<Bytes, Corruption> {
    let length = reader.value()?;
    check_length(reader, length)?;
    reader.take(length)
}

fn check_length(reader: &Reader, length: usize) -> Result<(), Corruption> {
    if length > MAX_VALUE_BYTES {
        return Err(reader.corruption(format!("value too large: {length} bytes")));
    }
    Ok(())
}
