//! Raft commands: the payloads of a range's log entries, and their encoding.
//!
//! The proposing leader encodes a command once, and the bytes are copied unchanged into every log.
//! Decoding is zero-copy: keys and values are slices of the entry. Layout (little-endian integers):
//!
//! ```text
//! version u8 = 1 | kind u8 | body
//! kind 1, writes: first revision u64 | term u64 | bounds u64 | time u64 | clock u64
//!          | count u32 | count × write
//!   write: session u64 | sequence u64 | finished below u64
//!          | condition u8 | mutation u8 | key (u16 + bytes)
//!          | condition 3: revision u64; 4: value (u32 + bytes);
//!            6: cross-range transaction state; 7: comparison (see `condition`)
//!          | mutation 1: ttl u64, value (u32 + bytes); 3: transaction (see `txn`);
//!            4: transaction step (see `step`); 2 (delete) and 5 (expire) have no payload;
//!            6: as 1, then lease u64;
//!            7: revision, create revision, version, expiry, lease (u64 each), value (u32 + bytes)
//!          | mutation flag 0x80: idempotency key (u16 + bytes), window u64
//!          | mutation flag 0x40 (requires 0x80): done below u64
//!          | mutation flag 0x20: known revision u64
//!          | mutation flag 0x10: refused leases (u32 + postcard)
//! kind 2, split: bounds u64 | at (u16 + bytes) | right u64 | right size u64 | right keys u64
//!          | count u16 | count × (store u64, replica u64)
//! kind 3, freeze; 4, unfreeze; 5, yield: bounds u64
//! kind 6, commit merge: bounds u64 | membership u64 | source u64 | freeze index u64
//! kind 7, consistency check: check id u64 | oldest revision to compare u64
//! kind 8, sequencer: `SequencerCommand` (postcard)
//! kind 9, leases: `LeaseCommand` (postcard)
//! ```

mod condition;
mod step;
pub(crate) mod txn;
pub(crate) mod validation;

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto;
use holdfast_common::proto::kv::{
    Condition, IdempotencyKey, IdempotentWriteRequest, Mutation, Record, WriteRequest,
};
use holdfast_common::proto::lease::LeaseRefusal;
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::{MAX_ENTRY_WRITES, MAX_VALUE_BYTES};
use holdfast_common::types::revision::Revision;
use xxhash_rust::xxh3::xxh3_128;

use super::leases::LeaseCommand;
use super::sequencer::SequencerCommand;
use crate::storage::codec::{Reader, put_bytes_u16, put_bytes_u32};
use crate::storage::corruption::Corruption;

const VERSION: u8 = 1;

// Command kinds.
const KIND_WRITES: u8 = 1;
const KIND_SPLIT: u8 = 2;
const KIND_FREEZE: u8 = 3;
const KIND_UNFREEZE: u8 = 4;
const KIND_YIELD: u8 = 5;
const KIND_COMMIT_MERGE: u8 = 6;
const KIND_CONSISTENCY_CHECK: u8 = 7;
const KIND_SEQUENCER: u8 = 8;
const KIND_LEASES: u8 = 9;

// Mutation codes. They share their byte with the flags below.
const MUTATION_PUT: u8 = 1;
const MUTATION_DELETE: u8 = 2;
const MUTATION_TXN: u8 = 3;
const MUTATION_STEP: u8 = 4;
const MUTATION_EXPIRE: u8 = 5;
const MUTATION_LEASED_PUT: u8 = 6;
const MUTATION_INGEST: u8 = 7;

/// Encoded size of a batch without its writes.
const HEADER_BYTES: usize = 46;
/// Encoded size of a write's fixed fields.
const WRITE_OVERHEAD_BYTES: usize = 28;
/// Flag in the mutation byte: the write has an idempotency key.
const FLAG_IDEMPOTENCY_KEY: u8 = 0x80;
/// Flag in the mutation byte: the idempotency key carries the client's `done_below` watermark.
const FLAG_DONE_BELOW: u8 = 0x40;
/// Flag in the mutation byte: the write has a known revision.
const FLAG_KNOWN_REVISION: u8 = 0x20;
/// Flag in the mutation byte: the sequencer has refused some of the write's leases.
const FLAG_REFUSED_LEASES: u8 = 0x10;

/// A command replicated through a range's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Applies a batch of independent writes.
    Writes {
        /// The batch's revisions and time.
        header: BatchHeader,
        /// At most [`MAX_ENTRY_WRITES`] writes.
        writes: Vec<Write>,
    },
    /// Splits the range in two.
    Split(Split),
    /// Prepares a merge into the left neighbor: the range stops serving requests.
    Freeze {
        /// The expected bounds version. The command is rejected on a mismatch.
        bounds: u64,
    },
    /// Rolls back a prepared merge: the range serves requests again.
    Unfreeze {
        /// The bounds version that the freeze produced. The command is rejected on a mismatch.
        bounds: u64,
    },
    /// Makes a prepared merge irrevocable.
    Yield {
        /// The bounds version that the freeze produced. The command is rejected on a mismatch.
        bounds: u64,
    },
    /// Merges the right neighbor into this range.
    CommitMerge(CommitMerge),
    /// Changes the sequencer's state. Only for the system range.
    Sequencer(SequencerCommand),
    /// Writes the rows of client leases. Only for the system range.
    Leases(LeaseCommand),
    /// Makes every replica compute a checksum of its data as of this entry
    /// ([`crate::worker::consistency_check`]). Changes nothing.
    ConsistencyCheck {
        /// The ID of the consistency check.
        check_id: u64,
        /// The oldest revision whose history is compared.
        history_from: Revision,
    },
}

/// The revisions of a batch of writes, and the conditions under which they are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchHeader {
    /// The revision of the first write. Each later write has the next one.
    pub first_revision: Revision,
    /// The term in which the batch was sealed. Apply rejects an entry of another term.
    pub term: u64,
    /// The bounds version under which the batch was sealed. Apply rejects a mismatch.
    pub bounds: u64,
    /// The leader's wall clock time, in milliseconds since the Unix epoch. TTLs use it, never a
    /// replica's own clock. It may be less than that of an earlier entry.
    pub time_ms: u64,
    /// The sequencer clock when the revisions were allocated, in milliseconds. Idempotency windows
    /// use it, so that no wall clock can end them early.
    pub clock_ms: u64,
}

/// The source range and preconditions of a merge, applied by the target (left) range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitMerge {
    /// The target's expected bounds version. The command is rejected on a mismatch.
    pub bounds: u64,
    /// The target's membership version when its stores were compared with the source's. The command
    /// is rejected on a mismatch.
    pub membership: u64,
    /// The source range: the right neighbor, which has yielded.
    pub source: RangeId,
    /// Index of the freeze entry in the source's log. Later entries do not affect the merge.
    pub freeze_index: u64,
}

/// A write as stored in the log: a [`WriteRequest`] without its target, which was checked at
/// admission. Apply checks the key against the range's span again, because a split may have been
/// applied in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The sending process's session, or [`SessionId::NONE`] if the write needs no deduplication.
    pub session: SessionId,
    /// The write's sequence number in the session.
    pub sequence: u64,
    /// All of the session's writes with a lower sequence number are finished.
    pub finished_below: u64,
    /// See [`WriteRequest::known_revision`].
    pub known_revision: Option<Revision>,
    /// The user key.
    pub key: Key,
    /// The precondition.
    pub condition: Condition,
    /// The operation to apply.
    pub mutation: Mutation,
    /// The client's idempotency key, if any.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The leases that the sequencer refused when it allocated the write's revision.
    pub refused_leases: BTreeMap<LeaseId, LeaseRefusal>,
}

/// The parameters of a range split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The expected bounds version. The split is rejected on a mismatch.
    pub bounds: u64,
    /// The split key: the first key of the right half, strictly inside the range.
    pub at: Key,
    /// The range ID of the right half.
    pub right: RangeId,
    /// Replica IDs of the right half, by store: one for each replica of the range.
    pub replicas: Vec<(StoreId, ReplicaId)>,
    /// Approximate size of the right half, in bytes.
    pub right_size: u64,
    /// Approximate number of keys in the right half.
    pub right_keys: u64,
}

impl Command {
    /// Returns every key whose record is read when the command is applied.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let writes = match self {
            Self::Writes { writes, .. } => writes.as_slice(),
            _ => &[],
        };
        writes.iter().flat_map(Write::keys)
    }
}

impl Write {
    /// Returns a write that deletes the record of `key` if its expiry time has passed.
    pub fn expire(key: Key) -> Self {
        Self {
            session: SessionId::NONE,
            sequence: 0,
            finished_below: 0,
            known_revision: None,
            key,
            condition: Condition::None,
            mutation: Mutation::Expire,
            idempotency_key: None,
            refused_leases: BTreeMap::new(),
        }
    }

    /// Returns every key in the write, with duplicates, except a transaction's secondaries.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let (txn, lock, finished) = match &self.mutation {
            Mutation::Txn(txn) => (Some(txn.keys()), None, &[][..]),
            Mutation::Step(TxnStep::Lock(lock)) => (None, Some(lock.keys()), &[][..]),
            Mutation::Step(TxnStep::Finish(finish)) => (None, None, &finish.writes.actions[..]),
            _ => (None, None, &[][..]),
        };
        let txn = txn.into_iter().flatten();
        std::iter::once(&self.key)
            .chain(txn)
            .filter(move |key| !self.condition.is_secondary(key))
            .chain(lock.into_iter().flatten())
            .chain(finished.iter().map(|(_, action)| &action.key))
    }

    /// Returns the encoded size of the write, in bytes.
    pub fn encoded_len(&self) -> usize {
        let mutation = match &self.mutation {
            Mutation::Put { value, lease, .. } if lease.is_some() => 20 + value.len(),
            Mutation::Put { value, .. } => 12 + value.len(),
            Mutation::Delete | Mutation::Expire => 0,
            Mutation::Txn(txn) => txn::encoded_len(txn),
            Mutation::Step(step) => step::encoded_len(step),
            Mutation::Ingest(record) => 44 + record.value.len(),
        };
        let idempotency_len = self.idempotency_key.as_ref().map_or(0, |key| {
            10 + key.bytes.len() + if key.done_below > 0 { 8 } else { 0 }
        });
        WRITE_OVERHEAD_BYTES
            + self.key.as_bytes().len()
            + condition::encoded_len(&self.condition)
            + mutation
            + idempotency_len
            + self.known_revision.map_or(0, |_| 8)
            + self
                .encode_refusals()
                .map_or(0, |encoded| 4 + encoded.len())
    }

    fn encode_refusals(&self) -> Option<Bytes> {
        (!self.refused_leases.is_empty()).then(|| proto::encode(&self.refused_leases))
    }

    /// Returns a hash of the request, for detecting reuse of an idempotency key. A retry has the
    /// same fingerprint regardless of its sender and of how many ranges a transaction spans by
    /// then. Part of the on-disk format.
    pub fn fingerprint(&self) -> u128 {
        let mut buffer = BytesMut::with_capacity(self.encoded_len());
        let condition = match &self.condition {
            Condition::Prepared(_) => &Condition::None,
            other => other,
        };
        self.put_request(&mut buffer, condition, 0);
        xxh3_128(&buffer)
    }

    fn put(&self, buffer: &mut BytesMut) {
        buffer.put_u64_le(self.session.0);
        buffer.put_u64_le(self.sequence);
        buffer.put_u64_le(self.finished_below);
        let flags = match &self.idempotency_key {
            None => 0,
            Some(idempotency_key) if idempotency_key.done_below == 0 => FLAG_IDEMPOTENCY_KEY,
            Some(_) => FLAG_IDEMPOTENCY_KEY | FLAG_DONE_BELOW,
        };
        let flags = flags | self.known_revision.map_or(0, |_| FLAG_KNOWN_REVISION);
        let refusals = self.encode_refusals();
        let flags = flags | refusals.as_ref().map_or(0, |_| FLAG_REFUSED_LEASES);
        self.put_request(buffer, &self.condition, flags);
        if let Some(idempotency_key) = &self.idempotency_key {
            put_bytes_u16(buffer, &idempotency_key.bytes);
            buffer.put_u64_le(idempotency_key.window_ms);
            if idempotency_key.done_below > 0 {
                buffer.put_u64_le(idempotency_key.done_below);
            }
        }
        if let Some(known) = self.known_revision {
            buffer.put_u64_le(known.0);
        }
        if let Some(refusals) = refusals {
            put_bytes_u32(buffer, &refusals);
        }
    }

    fn put_request(&self, buffer: &mut BytesMut, condition: &Condition, flags: u8) {
        let mutation = match self.mutation {
            Mutation::Put { lease, .. } if lease.is_some() => MUTATION_LEASED_PUT,
            Mutation::Put { .. } => MUTATION_PUT,
            Mutation::Delete => MUTATION_DELETE,
            Mutation::Txn(_) => MUTATION_TXN,
            Mutation::Step(_) => MUTATION_STEP,
            Mutation::Expire => MUTATION_EXPIRE,
            Mutation::Ingest(_) => MUTATION_INGEST,
        };
        buffer.put_u8(condition::code(condition));
        buffer.put_u8(mutation | flags);
        put_bytes_u16(buffer, self.key.as_bytes());
        condition::put(buffer, condition);

        match &self.mutation {
            Mutation::Put {
                value,
                ttl_ms,
                lease,
            } => {
                buffer.put_u64_le(*ttl_ms);
                put_bytes_u32(buffer, value);
                if lease.is_some() {
                    buffer.put_u64_le(lease.0);
                }
            }
            Mutation::Delete | Mutation::Expire => {}
            Mutation::Txn(txn) => txn::put(buffer, txn),
            Mutation::Step(step) => step::put(buffer, step),
            Mutation::Ingest(record) => {
                buffer.put_u64_le(record.revision.0);
                buffer.put_u64_le(record.create_revision.0);
                buffer.put_u64_le(record.version);
                buffer.put_u64_le(record.expires_ms);
                buffer.put_u64_le(record.lease.0);
                put_bytes_u32(buffer, &record.value);
            }
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, Corruption> {
        let (session, sequence, finished_below) =
            (SessionId(reader.u64()?), reader.u64()?, reader.u64()?);
        let (condition, mutation) = (reader.u8()?, reader.u8()?);
        let key = read_key(reader)?;
        let condition = condition::read(reader, condition)?;

        let has_idempotency_key = mutation & FLAG_IDEMPOTENCY_KEY != 0;
        let has_done_below = mutation & FLAG_DONE_BELOW != 0;
        if has_done_below && !has_idempotency_key {
            return Err(reader.corruption("`done_below` without an idempotency key"));
        }
        let has_known_revision = mutation & FLAG_KNOWN_REVISION != 0;
        let has_refusals = mutation & FLAG_REFUSED_LEASES != 0;
        let flags =
            FLAG_IDEMPOTENCY_KEY | FLAG_DONE_BELOW | FLAG_KNOWN_REVISION | FLAG_REFUSED_LEASES;
        let mutation = match mutation & !flags {
            code @ (MUTATION_PUT | MUTATION_LEASED_PUT) => Mutation::Put {
                ttl_ms: reader.u64()?,
                value: read_value(reader)?,
                lease: match code {
                    MUTATION_LEASED_PUT => LeaseId(reader.u64()?),
                    _ => LeaseId(0),
                },
            },
            MUTATION_DELETE => Mutation::Delete,
            MUTATION_TXN => Mutation::Txn(Box::new(txn::read(reader)?)),
            MUTATION_STEP => Mutation::Step(step::read(reader)?),
            MUTATION_EXPIRE => Mutation::Expire,
            MUTATION_INGEST => Mutation::Ingest(Box::new(Record {
                revision: Revision(reader.u64()?),
                create_revision: Revision(reader.u64()?),
                version: reader.u64()?,
                expires_ms: reader.u64()?,
                lease: LeaseId(reader.u64()?),
                value: read_value(reader)?,
            })),
            other => return Err(reader.corruption(format!("unknown mutation code {other}"))),
        };

        let idempotency_key = if has_idempotency_key {
            Some(IdempotencyKey {
                bytes: reader.bytes_u16()?,
                window_ms: reader.u64()?,
                done_below: if has_done_below { reader.u64()? } else { 0 },
            })
        } else {
            None
        };
        let known_revision = has_known_revision
            .then(|| reader.u64().map(Revision))
            .transpose()?;
        let refused_leases = match has_refusals {
            true => Reader::new(reader.bytes_u32()?, "command").message()?,
            false => BTreeMap::new(),
        };

        Ok(Self {
            session,
            sequence,
            finished_below,
            known_revision,
            key,
            condition,
            mutation,
            idempotency_key,
            refused_leases,
        })
    }
}

impl From<WriteRequest> for Write {
    fn from(request: WriteRequest) -> Self {
        let WriteRequest {
            target: _,
            session,
            sequence,
            finished_below,
            known_revision,
            key,
            condition,
            mutation,
        } = request;
        Self {
            session,
            sequence,
            finished_below,
            known_revision,
            key,
            condition,
            mutation,
            idempotency_key: None,
            refused_leases: BTreeMap::new(),
        }
    }
}

impl From<IdempotentWriteRequest> for Write {
    fn from(request: IdempotentWriteRequest) -> Self {
        Self {
            idempotency_key: Some(request.idempotency_key),
            ..request.write.into()
        }
    }
}

/// Returns true if the header of an encoded command marks it as [`Command::Writes`].
pub(crate) fn is_writes(encoded: &[u8]) -> bool {
    encoded.starts_with(&[VERSION, KIND_WRITES])
}

impl Command {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Writes { header, writes } => encode_writes(*header, writes.iter()),
            Self::Split(split) => split.encode(),
            Self::Freeze { bounds } => encode_u64_fields(KIND_FREEZE, &[*bounds]),
            Self::Unfreeze { bounds } => encode_u64_fields(KIND_UNFREEZE, &[*bounds]),
            Self::Yield { bounds } => encode_u64_fields(KIND_YIELD, &[*bounds]),
            Self::CommitMerge(commit) => commit.encode(),
            Self::Leases(command) => [&[VERSION, KIND_LEASES], &proto::encode(command)[..]]
                .concat()
                .into(),
            Self::Sequencer(command) => [&[VERSION, KIND_SEQUENCER], &proto::encode(command)[..]]
                .concat()
                .into(),
            Self::ConsistencyCheck {
                check_id,
                history_from,
            } => encode_u64_fields(KIND_CONSISTENCY_CHECK, &[*check_id, history_from.0]),
        }
    }

    /// Decodes a command. Keys and values are slices of `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Self, Corruption> {
        let mut reader = Reader::new(bytes.clone(), "command");
        reader.version(VERSION)?;

        let command = match reader.u8()? {
            KIND_WRITES => read_writes(&mut reader)?,
            KIND_SPLIT => Self::Split(Split::read(&mut reader)?),
            KIND_FREEZE => Self::Freeze {
                bounds: reader.u64()?,
            },
            KIND_UNFREEZE => Self::Unfreeze {
                bounds: reader.u64()?,
            },
            KIND_YIELD => Self::Yield {
                bounds: reader.u64()?,
            },
            KIND_LEASES => Self::Leases(reader.message()?),
            KIND_SEQUENCER => Self::Sequencer(reader.message()?),
            KIND_COMMIT_MERGE => Self::CommitMerge(CommitMerge::read(&mut reader)?),
            KIND_CONSISTENCY_CHECK => Self::ConsistencyCheck {
                check_id: reader.u64()?,
                history_from: Revision(reader.u64()?),
            },
            other => return Err(reader.corruption(format!("unknown command kind {other}"))),
        };
        reader.finish()?;
        Ok(command)
    }
}

/// Encodes [`Command::Writes`] from borrowed writes.
pub fn encode_writes<'a>(
    header: BatchHeader,
    writes: impl Iterator<Item = &'a Write> + Clone,
) -> Bytes {
    let (count, bytes) = writes
        .clone()
        .fold((0u32, HEADER_BYTES), |(count, bytes), write| {
            (count + 1, bytes + write.encoded_len())
        });
    debug_assert!(count as usize <= MAX_ENTRY_WRITES);
    let mut buffer = BytesMut::with_capacity(bytes);
    buffer.put_u8(VERSION);
    buffer.put_u8(KIND_WRITES);
    buffer.put_u64_le(header.first_revision.0);
    buffer.put_u64_le(header.term);
    buffer.put_u64_le(header.bounds);
    buffer.put_u64_le(header.time_ms);
    buffer.put_u64_le(header.clock_ms);
    buffer.put_u32_le(count);
    for write in writes {
        write.put(&mut buffer);
    }
    debug_assert_eq!(buffer.len(), bytes);
    buffer.freeze()
}

fn read_writes(reader: &mut Reader) -> Result<Command, Corruption> {
    let header = BatchHeader {
        first_revision: Revision(reader.u64()?),
        term: reader.u64()?,
        bounds: reader.u64()?,
        time_ms: reader.u64()?,
        clock_ms: reader.u64()?,
    };
    let count = reader.u32()? as usize;
    if count > MAX_ENTRY_WRITES {
        return Err(reader.corruption(format!("too many writes in one entry: {count}")));
    }
    let mut writes = Vec::with_capacity(reader.capacity(count, WRITE_OVERHEAD_BYTES));
    for _ in 0..count {
        writes.push(Write::read(reader)?);
    }
    Ok(Command::Writes { header, writes })
}

impl Split {
    fn encode(&self) -> Bytes {
        let mut buffer =
            BytesMut::with_capacity(64 + self.at.as_bytes().len() + 16 * self.replicas.len());
        buffer.put_u8(VERSION);
        buffer.put_u8(KIND_SPLIT);
        buffer.put_u64_le(self.bounds);
        put_bytes_u16(&mut buffer, self.at.as_bytes());
        buffer.put_u64_le(self.right.0);
        buffer.put_u64_le(self.right_size);
        buffer.put_u64_le(self.right_keys);
        debug_assert!(u16::try_from(self.replicas.len()).is_ok());
        buffer.put_u16_le(self.replicas.len() as u16);
        for (store, replica) in &self.replicas {
            buffer.put_u64_le(store.0);
            buffer.put_u64_le(replica.0);
        }
        buffer.freeze()
    }

    fn read(reader: &mut Reader) -> Result<Self, Corruption> {
        let bounds = reader.u64()?;
        let at = read_key(reader)?;
        let (right, right_size, right_keys) =
            (RangeId(reader.u64()?), reader.u64()?, reader.u64()?);
        let count = reader.u16()? as usize;
        let mut replicas = Vec::with_capacity(reader.capacity(count, 16));
        for _ in 0..count {
            replicas.push((StoreId(reader.u64()?), ReplicaId(reader.u64()?)));
        }
        Ok(Self {
            bounds,
            at,
            right,
            replicas,
            right_size,
            right_keys,
        })
    }
}

impl CommitMerge {
    fn encode(&self) -> Bytes {
        let fields = [
            self.bounds,
            self.membership,
            self.source.0,
            self.freeze_index,
        ];
        encode_u64_fields(KIND_COMMIT_MERGE, &fields)
    }

    fn read(reader: &mut Reader) -> Result<Self, Corruption> {
        Ok(Self {
            bounds: reader.u64()?,
            membership: reader.u64()?,
            source: RangeId(reader.u64()?),
            freeze_index: reader.u64()?,
        })
    }
}

/// Encodes a command whose body is a sequence of `u64` fields.
fn encode_u64_fields(kind: u8, fields: &[u64]) -> Bytes {
    let mut buffer = BytesMut::with_capacity(2 + 8 * fields.len());
    buffer.put_u8(VERSION);
    buffer.put_u8(kind);
    for number in fields {
        buffer.put_u64_le(*number);
    }
    buffer.freeze()
}

fn read_key(reader: &mut Reader) -> Result<Key, Corruption> {
    Key::new(reader.bytes_u16()?).map_err(|error| reader.corruption(error.to_string()))
}

fn read_value(reader: &mut Reader) -> Result<Bytes, Corruption> {
    let value = reader.bytes_u32()?;
    if value.len() > MAX_VALUE_BYTES {
        return Err(reader.corruption(format!("value too large: {} bytes", value.len())));
    }
    Ok(value)
}

#[cfg(test)]
mod tests;
