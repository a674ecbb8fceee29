//! Raft commands: the payloads of a range's log entries, and their encoding.
//!
//! The proposing leader encodes a command once, in the [`proto::LOG`] format, and the bytes are
//! copied unchanged into every log. The order of all variants and fields in a [`Command`] is
//! therefore part of the on-disk format. A *stamp* precedes the command: the cluster version that
//! was active on the leader.
//!
//! A merge takes three commands (`docs/internals/split-merge.md`): `Freeze` and `Yield` in the log
//! of the right range, the *source*, and then `CommitMerge` in that of the left one, the *target*.

pub(crate) mod validation;

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::proto::kv::{
    Condition, IdempotencyKey, IdempotentWriteRequest, Mutation, WriteRequest,
};
use holdfast_common::proto::lease::LeaseRefusal;
use holdfast_common::proto::txn::TxnStep;
use holdfast_common::types::ids::{LeaseId, RangeId, ReplicaId, SessionId, StoreId};
use holdfast_common::types::key::Key;
use holdfast_common::types::limits::MAX_ENTRY_WRITES;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128;

use super::leases::LeaseCommand;
use super::sequencer::SequencerCommand;
use crate::storage::corruption::Corruption;

/// The index of [`Command::Writes`] among the variants, which is its tag in the encoding.
const WRITES: u8 = 0;

/// A command replicated through a range's Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// ([`crate::consistency_check`]). Changes nothing.
    ConsistencyCheck {
        /// The ID of the consistency check.
        check_id: u64,
        /// The oldest revision whose history is compared.
        history_from: Revision,
    },
    /// Corrects the range's size and key count. Since 0.4.
    CorrectSize(SizeCorrection),
    /// Like `CorrectSize`, and also corrects the number of *indexed keys*: the range's rows in the
    /// indexes of keys with a TTL or a lease. If there is nothing to correct, records that the size
    /// is exact. Since 0.5.
    Recount {
        /// The differences in the size and the key count.
        correction: SizeCorrection,
        /// The indexed keys to add.
        indexed_keys: i64,
    },
    /// Does nothing but carry its stamp, which brings an idle range to a new version. Since 0.5.
    Stamp,
}

/// The amounts by which a range's records exceed its recorded size and key count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizeCorrection {
    /// The bounds version that was scanned. The command is rejected on a mismatch.
    pub bounds: u64,
    /// The bytes to add.
    pub bytes: i64,
    /// The keys to add.
    pub keys: i64,
}

/// The revisions of a batch of writes, and the conditions under which they are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchHeader {
    /// The revision of the first write. Each later write has the next one.
    pub first_revision: Revision,
    /// The term in which the leader *sealed* the batch: closed it to further writes, before it
    /// asked for the revisions. Apply rejects an entry of another term.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Encodes the command for the Raft log, after its stamp.
    pub fn encode(&self, stamp: ClusterVersion) -> Bytes {
        proto::LOG.encode(&(stamp, self))
    }

    /// Decodes a stamp and a command from the Raft log.
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or if applying them would corrupt the lock table.
    pub fn decode(bytes: &[u8]) -> Result<(ClusterVersion, Self), Corruption> {
        let (stamp, command): (_, Self) = proto::LOG
            .decode(bytes)
            .map_err(|error| Corruption::new("command", error.to_string()))?;
        if let Self::Writes { writes, .. } = &command {
            writes
                .iter()
                .try_for_each(validation::check_locked_spans)
                .map_err(|reason| Corruption::new("command", reason))?;
        }
        Ok((stamp, command))
    }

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

    /// Returns every key in the write, with duplicates. Omits a transaction's *secondaries*, the
    /// keys that it has locked in other ranges.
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
        proto::encoded_len(self)
    }

    /// Returns a hash of the request, for detecting reuse of an idempotency key. A retry has the
    /// same fingerprint regardless of its sender and of how many ranges a transaction spans by
    /// then. Part of the on-disk format.
    pub fn fingerprint(&self) -> u128 {
        // `Prepared` only shows that this attempt uses two-phase commit, so it is not hashed.
        let condition = match &self.condition {
            Condition::Prepared(_) => &Condition::None,
            other => other,
        };
        xxh3_128(&proto::HASH.encode(&(&self.key, condition, &self.mutation)))
    }
}

impl From<WriteRequest> for Write {
    fn from(request: WriteRequest) -> Self {
        let WriteRequest {
            target: _,
            origin: _,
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
    // The two bytes before the tag are the stamp.
    matches!(proto::LOG.body(encoded), Ok([_, _, WRITES, ..]))
}

/// Encodes [`Command::Writes`] from borrowed writes.
pub fn encode_writes<'a>(
    stamp: ClusterVersion,
    header: BatchHeader,
    writes: impl Iterator<Item = &'a Write>,
) -> Bytes {
    let writes: SmallVec<[_; 32]> = writes.collect();
    debug_assert!(writes.len() <= MAX_ENTRY_WRITES);
    proto::LOG.encode(&(stamp, WRITES, header, &writes[..]))
}

#[cfg(test)]
mod tests;
