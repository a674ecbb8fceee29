//! On-disk key layout of the Raft log. Tags are never reused. Integers are big-endian, so keys sort
//! numerically. A *local record* is a small value that the process stores for itself, outside any
//! Raft group.
//!
//! | keyspace | key | value ([`records`](super::records)) |
//! |---|---|---|
//! | `raft` | `"\0seal"` | [`SequenceMarker`](holdfast_lsm::wal::SequenceMarker) of the last batch |
//! | `raft` | `0x10`, caller's key | local record |
//! | `raft` | `0x20`, range, replica, `1` | vote |
//! | `raft` | `0x20`, range, replica, `2` | last purged log ID, if any; a group's first row |
//! | `raft` | `0x20`, range, replica, `4` | present while the group is being dropped |
//! | `raft` | `0x20`, range, replica, `5` | [term index](super::term_index) |
//! | `log` | `0x20`, range, replica, index | entry |

use std::fmt;

use bytes::Buf;
use holdfast_common::types::ids::{RangeId, ReplicaId};

/// The keyspace of votes, bounds and local records.
pub(super) const RAFT_KEYSPACE: &str = "raft";
/// The keyspace of entries.
pub(super) const LOG_KEYSPACE: &str = "log";

const LOCAL: u8 = 0x10;
const GROUP: u8 = 0x20;
const ENTRY: u8 = 0x20;

/// Length of an entry's key, in bytes.
pub(super) const ENTRY_KEY_BYTES: usize = 25;
const GROUP_KEY_BYTES: usize = 18;

/// Identifies a Raft group's log in this process: one replica of one range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    /// The range.
    pub range: RangeId,
    /// The local replica.
    pub replica: ReplicaId,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "range {} replica {}", self.range, self.replica)
    }
}

/// Tags of a group's rows in the `raft` keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum GroupRow {
    Vote = 1,
    Purged = 2,
    Dropping = 4,
    TermIndex = 5,
}

impl GroupRow {
    /// All tags, in key order.
    pub(super) const ALL: [Self; 4] = [Self::Vote, Self::Purged, Self::Dropping, Self::TermIndex];
}

/// Returns the key of one of a group's rows.
pub(super) fn group_row(group: GroupId, row: GroupRow) -> [u8; GROUP_KEY_BYTES] {
    let mut key = [GROUP; GROUP_KEY_BYTES];
    key[1..9].copy_from_slice(&group.range.0.to_be_bytes());
    key[9..17].copy_from_slice(&group.replica.0.to_be_bytes());
    key[17] = row as u8;
    key
}

/// Key prefix shared by the rows of all groups.
pub(super) const GROUP_PREFIX: &[u8] = &[GROUP];

/// Returns the group that a key of the `raft` keyspace belongs to.
pub(super) fn parse_group(key: &[u8]) -> Option<GroupId> {
    let mut fields = key.strip_prefix(GROUP_PREFIX)?;
    Some(GroupId {
        range: RangeId(fields.try_get_u64().ok()?),
        replica: ReplicaId(fields.try_get_u64().ok()?),
    })
}

/// Returns the key of an entry.
pub(super) fn entry(group: GroupId, index: u64) -> [u8; ENTRY_KEY_BYTES] {
    let mut key = [ENTRY; ENTRY_KEY_BYTES];
    key[1..9].copy_from_slice(&group.range.0.to_be_bytes());
    key[9..17].copy_from_slice(&group.replica.0.to_be_bytes());
    key[17..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Returns the index in an entry's key.
pub(super) fn parse_index(key: &[u8]) -> Option<u64> {
    match key.len() {
        ENTRY_KEY_BYTES => key.last_chunk().map(|index| u64::from_be_bytes(*index)),
        _ => None,
    }
}

/// Returns the group and index in an entry's key, or `None` for any other key.
pub(super) fn parse_entry(key: &[u8]) -> Option<(GroupId, u64)> {
    // A group's keys have the same prefix in both keyspaces.
    parse_group(key).zip(parse_index(key))
}

/// Returns the stored key of a local record. Also maps a key prefix to a stored key prefix.
pub(super) fn local(key: &[u8]) -> Vec<u8> {
    [&[LOCAL], key].concat()
}

/// Returns the caller's key from the stored key of a local record.
pub(super) fn parse_local(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(&[LOCAL])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn group(range: u64, replica: u64) -> GroupId {
        GroupId {
            range: RangeId(range),
            replica: ReplicaId(replica),
        }
    }

    proptest! {
        #[test]
        fn entries_sort_by_group_and_index(a: (u64, u64, u64), b: (u64, u64, u64)) {
            let key = |(range, replica, index)| entry(group(range, replica), index);
            prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
            prop_assert_eq!(parse_entry(&key(a)), Some((group(a.0, a.1), a.2)));
        }

        #[test]
        fn group_row_keys_round_trip(range: u64, replica: u64) {
            for row in GroupRow::ALL {
                prop_assert_eq!(
                    parse_group(&group_row(group(range, replica), row)),
                    Some(group(range, replica))
                );
            }
        }

        #[test]
        fn local_keys_round_trip(key in prop::collection::vec(any::<u8>(), 0..300)) {
            let stored = local(&key);
            prop_assert_eq!(parse_local(&stored), Some(key.as_slice()));
            prop_assert_eq!(parse_group(&stored), None);
        }
    }
}
