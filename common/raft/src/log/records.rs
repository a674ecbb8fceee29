//! On-disk value encoding of the Raft log. The format is versioned and independent of openraft's
//! structs, whose encodings change between releases.
//!
//! Every record starts with a version byte, currently 1. Integers are big-endian.
//!
//! | record | fields after the version |
//! |---|---|
//! | vote | u64 term, u64 replica voted for, u8 committed |
//! | purged | u8 present; if present, u64 term, u64 index |
//! | term index | per term: u64 term, u64 index of its first entry |
//! | entry | u8 kind, u64 term, then nothing (blank), the command, or the membership |
//! | membership | u32 configs × (u32 voters × u64 replica), u32 nodes × (u64 replica, u64 store) |

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, TryGetError};
use holdfast_common::types::ids::{ReplicaId, StoreId};

use crate::types::{
    Command, CommittedLeaderId, Entry, LogId, Membership, Node, Payload, Vote, checked_membership,
};

const VERSION: u8 = 1;

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Maximum number of configurations in a membership: the old and the new one in joint consensus.
const MAX_CONFIGS: u32 = 2;

/// Length of an entry's header, in bytes.
pub(super) const ENTRY_HEADER_BYTES: usize = 10;

/// Value of the row that marks a group as being dropped. Only the row's presence matters.
pub(super) const DROPPING: [u8; 1] = [VERSION];

/// Error from decoding a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MalformedRecord(&'static str);

impl From<TryGetError> for MalformedRecord {
    fn from(_: TryGetError) -> Self {
        Self("truncated record")
    }
}

/// Encodes a vote.
pub fn encode_vote(vote: &Vote) -> Vec<u8> {
    let mut row = Vec::with_capacity(18);
    row.put_u8(VERSION);
    row.put_u64(vote.leader_id.term);
    row.put_u64(vote.leader_id.voted_for.0);
    row.put_u8(u8::from(vote.committed));
    row
}

/// Decodes a vote.
pub fn decode_vote(row: &[u8]) -> Result<Vote, MalformedRecord> {
    let mut fields = strip_version(row)?;
    let mut vote = Vote::new(fields.try_get_u64()?, ReplicaId(fields.try_get_u64()?));
    vote.committed = get_bool(&mut fields)?;
    check_end(fields)?;
    Ok(vote)
}

/// Encodes the last purged log ID.
pub fn encode_purged(purged: Option<LogId>) -> Vec<u8> {
    let mut row = Vec::with_capacity(18);
    row.put_u8(VERSION);
    row.put_u8(u8::from(purged.is_some()));
    if let Some(id) = purged {
        row.put_u64(id.leader_id.term);
        row.put_u64(id.index);
    }
    row
}

/// Decodes the last purged log ID.
pub fn decode_purged(row: &[u8]) -> Result<Option<LogId>, MalformedRecord> {
    let mut fields = strip_version(row)?;
    let purged = if get_bool(&mut fields)? {
        Some(log_id(fields.try_get_u64()?, fields.try_get_u64()?))
    } else {
        None
    };
    check_end(fields)?;
    Ok(purged)
}

/// Encodes the first log ID of each term.
pub fn encode_term_index(term_starts: &[LogId]) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + 16 * term_starts.len());
    row.put_u8(VERSION);
    for id in term_starts {
        row.put_u64(id.leader_id.term);
        row.put_u64(id.index);
    }
    row
}

/// Decodes the first log ID of each term.
pub fn decode_term_index(row: &[u8]) -> Result<Vec<LogId>, MalformedRecord> {
    let mut fields = strip_version(row)?;
    let mut term_starts = Vec::with_capacity(fields.len() / 16);
    while !fields.is_empty() {
        term_starts.push(log_id(fields.try_get_u64()?, fields.try_get_u64()?));
    }
    Ok(term_starts)
}

/// Returns the length of the encoded entry, in bytes.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    ENTRY_HEADER_BYTES
        + match &entry.payload {
            Payload::Blank => 0,
            Payload::Normal(command) => command.0.len(),
            Payload::Membership(membership) => membership_bytes(membership),
        }
}

/// Appends the encoded entry to `row`. The index is omitted, because it is part of the key.
pub fn encode_entry(entry: &Entry, row: &mut Vec<u8>) {
    row.put_u8(VERSION);
    row.put_u8(match entry.payload {
        Payload::Blank => BLANK,
        Payload::Normal(_) => COMMAND,
        Payload::Membership(_) => MEMBERSHIP,
    });
    row.put_u64(entry.log_id.leader_id.term);
    match &entry.payload {
        Payload::Blank => {}
        Payload::Normal(command) => row.extend_from_slice(&command.0),
        Payload::Membership(membership) => encode_membership(membership, row),
    }
}

/// Decodes the entry at `index`. The command shares `row`'s memory.
pub fn decode_entry(index: u64, row: &Bytes) -> Result<Entry, MalformedRecord> {
    let mut fields = strip_version(row)?;
    let kind = fields.try_get_u8()?;
    let term = fields.try_get_u64()?;
    let payload = match kind {
        BLANK => {
            check_end(fields)?;
            Payload::Blank
        }
        COMMAND => Payload::Normal(Command(row.slice(ENTRY_HEADER_BYTES..))),
        MEMBERSHIP => Payload::Membership(decode_membership(fields)?),
        _ => return Err(MalformedRecord("unknown entry kind")),
    };
    Ok(Entry {
        log_id: log_id(term, index),
        payload,
    })
}

/// Builds a log ID from a term and an index.
pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

fn membership_bytes(membership: &Membership) -> usize {
    let voters: usize = membership
        .get_joint_config()
        .iter()
        .map(|config| 4 + 8 * config.len())
        .sum();
    8 + voters + 16 * membership.nodes().count()
}

fn encode_membership(membership: &Membership, row: &mut Vec<u8>) {
    let configs = membership.get_joint_config();
    put_count(row, configs.len());
    for config in configs {
        put_count(row, config.len());
        config.iter().for_each(|replica| row.put_u64(replica.0));
    }
    put_count(row, membership.nodes().count());
    for (replica, node) in membership.nodes() {
        row.put_u64(replica.0);
        row.put_u64(node.store.0);
    }
}

/// Writes a count as a `u32`, saturating on overflow. Memberships have at most a few dozen members,
/// and a larger count could never be decoded anyway.
fn put_count(row: &mut Vec<u8>, count: usize) {
    row.put_u32(u32::try_from(count).unwrap_or(u32::MAX));
}

fn decode_membership(mut fields: &[u8]) -> Result<Membership, MalformedRecord> {
    let mut configs = Vec::new();
    let count = fields.try_get_u32()?;
    if count > MAX_CONFIGS {
        return Err(MalformedRecord(
            "membership has more than two configurations",
        ));
    }

    for _ in 0..count {
        let mut voters = BTreeSet::new();
        for _ in 0..fields.try_get_u32()? {
            voters.insert(ReplicaId(fields.try_get_u64()?));
        }
        configs.push(voters);
    }

    let mut nodes = BTreeMap::new();
    for _ in 0..fields.try_get_u32()? {
        let replica = ReplicaId(fields.try_get_u64()?);
        let store = StoreId(fields.try_get_u64()?);
        nodes.insert(replica, Node { store });
    }
    check_end(fields)?;

    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    checked_membership(configs, nodes)
        .map_err(|_| MalformedRecord("membership has no valid quorum"))
}

/// Checks the version byte and returns the fields that follow it.
fn strip_version(row: &[u8]) -> Result<&[u8], MalformedRecord> {
    match row.split_first() {
        Some((&VERSION, fields)) => Ok(fields),
        Some(_) => Err(MalformedRecord("unknown record version")),
        None => Err(MalformedRecord("empty record")),
    }
}

fn get_bool(fields: &mut &[u8]) -> Result<bool, MalformedRecord> {
    match fields.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(MalformedRecord("invalid boolean")),
    }
}

fn check_end(rest: &[u8]) -> Result<(), MalformedRecord> {
    match rest {
        [] => Ok(()),
        _ => Err(MalformedRecord("trailing bytes after record")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn votes() -> impl Strategy<Value = Vote> {
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, replica, committed)| {
            if committed {
                Vote::new_committed(term, ReplicaId(replica))
            } else {
                Vote::new(term, ReplicaId(replica))
            }
        })
    }

    fn memberships() -> impl Strategy<Value = Membership> {
        let voters = prop::collection::btree_set(any::<u64>(), 1..7);
        let configs = prop::collection::vec(voters, 1..3);
        let learners = prop::collection::btree_map(any::<u64>(), any::<u64>(), 0..5);
        (configs, learners).prop_map(|(configs, learners)| {
            let configs: Vec<BTreeSet<_>> = configs
                .into_iter()
                .map(|voters| voters.into_iter().map(ReplicaId).collect())
                .collect();
            let mut nodes: BTreeMap<_, _> = learners
                .into_iter()
                .map(|(replica, store)| {
                    (
                        ReplicaId(replica),
                        Node {
                            store: StoreId(store),
                        },
                    )
                })
                .collect();
            for &voter in configs.iter().flatten() {
                nodes.entry(voter).or_insert(Node {
                    store: StoreId(voter.0 ^ 7),
                });
            }
            Membership::new(configs, nodes).expect("every voter has a node")
        })
    }

    fn payloads() -> impl Strategy<Value = Payload> {
        prop_oneof![
            Just(Payload::Blank),
            prop::collection::vec(any::<u8>(), 0..200)
                .prop_map(|bytes| Payload::Normal(Command(bytes.into()))),
            memberships().prop_map(Payload::Membership),
            Just(Payload::Membership(Membership::default())),
        ]
    }

    proptest! {
        #[test]
        fn votes_round_trip(vote in votes()) {
            prop_assert_eq!(decode_vote(&encode_vote(&vote)), Ok(vote));
        }

        #[test]
        fn bounds_round_trip(term: u64, index: u64) {
            let purged = Some(log_id(term, index));
            prop_assert_eq!(decode_purged(&encode_purged(purged)), Ok(purged));
            prop_assert_eq!(decode_purged(&encode_purged(None)), Ok(None));
            let term_starts = [log_id(term, index), log_id(index, term)];
            prop_assert_eq!(
                decode_term_index(&encode_term_index(&term_starts)),
                Ok(term_starts.to_vec())
            );
        }

        #[test]
        fn entries_round_trip(term: u64, index: u64, payload in payloads()) {
            let entry = Entry {
                log_id: log_id(term, index),
                payload,
            };
            let mut row = Vec::new();
            encode_entry(&entry, &mut row);
            prop_assert_eq!(row.len(), entry_bytes(&entry));
            let decoded = decode_entry(index, &Bytes::from(row))
                .map_err(|e| TestCaseError::fail(e.to_string()))?;
            prop_assert_eq!(decoded.log_id, entry.log_id);
            prop_assert!(decoded.payload == entry.payload);
        }

        #[test]
        fn truncated_record_is_rejected(
            vote in votes(),
            term: u64,
            index: u64,
            len in 0..17_usize,
        ) {
            prop_assert!(decode_vote(&encode_vote(&vote)[..len]).is_err());
            prop_assert!(decode_purged(&encode_purged(Some(log_id(term, index)))[..len]).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let _ = decode_vote(&bytes);
            let _ = decode_purged(&bytes);
            let _ = decode_term_index(&bytes);
            let _ = decode_entry(1, &Bytes::from(bytes));
        }
    }

    #[test]
    fn unknown_version_is_rejected() {
        let mut row = encode_purged(None);
        row[0] = 2;
        assert_eq!(
            decode_purged(&row),
            Err(MalformedRecord("unknown record version"))
        );
    }

    /// Existing data directories depend on these exact bytes.
    #[test]
    fn encoding_is_stable() {
        let entry = Entry {
            log_id: log_id(3, 9),
            payload: Payload::Normal(Command(Bytes::from_static(b"x"))),
        };
        let mut row = Vec::new();
        encode_entry(&entry, &mut row);
        assert_eq!(row, [1, 1, 0, 0, 0, 0, 0, 0, 0, 3, b'x']);
        assert_eq!(
            encode_vote(&Vote::new_committed(2, ReplicaId(5)))[..],
            [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5, 1]
        );
        assert_eq!(encode_purged(None), [1, 0]);
        assert_eq!(
            encode_term_index(&[log_id(3, 9)]),
            [1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 9]
        );
    }
}
