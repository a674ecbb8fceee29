//! The range row: where a replica stands. It lies in the same batch as the rows that it describes, so whatever a crash
//! leaves of the database, the applied position fits the data.
//!
//! Layout (integers little endian, `docs/internals/disk-format.md`):
//!
//! ```text
//! version u8 = 3 | replica u64 | applied: log id | last revision u64 | size u64 | keys u64
//! | bounds version u64 | start (u16 + bytes) | end (u16 + bytes)
//! | membership's log id | configs u8 × (voters u16 × replica u64) | nodes u16 × (replica u64, store u64)
//! | sessions u16 × (session u64, floor u64, since u64, used ms u64)
//! | merge u8 (0 none, 1 frozen, 2 yielded), entry of the freeze u64
//! | given up u64, committed u64
//! log id: present u8 | term u64 | index u64
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::raft::types::{LogId, Membership, Node, StoredMembership, checked_membership};
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;

use super::idempotency::Tokens;
use super::sessions;
use super::sessions::{Floor, Sessions};
use super::state::{Identity, Merge, RangeState};
use super::transactions::{Mark, Transactions};
use crate::storage::codec::{Reader, put_short};
use crate::storage::corruption::Damage;

const VERSION: u8 = 3;
const WHAT: &str = "range row";

/// What a log id takes, bytes.
const LOG_ID_BYTES: usize = 17;
/// What takes the same in every row: all but the span, the membership and the sessions.
const FIXED_BYTES: usize = 1 + 8 + LOG_ID_BYTES + 4 * 8 + 2 * 2 + 9 + 2 * 8;

/// Most configurations of a membership: the old and the new one.
const MAX_CONFIGS: u8 = 2;
/// No range is split or merged so often. So whoever raises the version need not look whether it can be raised.
const MAX_BOUNDS: u64 = 1 << 62;

/// A range row, decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeRow {
    /// The replica.
    pub replica: ReplicaId,
    /// The last applied entry; none when nothing was applied.
    pub applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// Raised by every split and merge.
    pub bounds: u64,
    /// The range's part of the key space.
    pub span: Span,
    /// The largest revision given.
    pub last_revision: Revision,
    /// Bytes of keys and records, about.
    pub size_bytes: u64,
    /// Rows, about.
    pub keys: u64,
    /// The sessions whose outcomes are remembered.
    pub floors: Vec<Floor>,
    /// Whether the range is about to go into its left neighbour.
    pub merge: Merge,
    /// Which transactions over several ranges don't commit here any more.
    pub given_up: Mark,
}

/// A membership with its part of the range's row: every entry writes that row, and hardly any changes the membership.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedMembership {
    stored: StoredMembership,
    part: Bytes,
}

impl EncodedMembership {
    /// The membership.
    pub fn stored(&self) -> &StoredMembership {
        &self.stored
    }
}

impl From<StoredMembership> for EncodedMembership {
    fn from(stored: StoredMembership) -> Self {
        let part = encode_membership(&stored);
        Self { stored, part }
    }
}

/// Encodes the row of a range that has applied `applied` and lives under `membership`.
pub fn encode(state: &RangeState, applied: Option<LogId>, membership: &StoredMembership) -> Bytes {
    encode_under(state, applied, &membership.clone().into())
}

/// As [`encode`], for who writes many rows under one membership.
pub fn encode_under(state: &RangeState, applied: Option<LogId>, membership: &EncodedMembership) -> Bytes {
    let fields = Fields {
        replica: state.identity.replica,
        applied,
        membership: &membership.part,
        bounds: state.descriptor.epoch.bounds,
        span: &state.descriptor.span,
        last_revision: state.last_revision,
        size_bytes: state.size_bytes,
        keys: state.keys,
        merge: state.merge,
        given_up: state.transactions.mark(),
    };
    fields.encode(state.sessions.floors())
}

/// A row but for its sessions, borrowed from wherever it is.
struct Fields<'a> {
    replica: ReplicaId,
    applied: Option<LogId>,
    /// As [`encode_membership`] makes it.
    membership: &'a [u8],
    bounds: u64,
    span: &'a Span,
    last_revision: Revision,
    size_bytes: u64,
    keys: u64,
    merge: Merge,
    given_up: Mark,
}

impl Fields<'_> {
    fn encode(&self, floors: impl ExactSizeIterator<Item = Floor>) -> Bytes {
        let (start, end) = (self.span.start(), self.span.end());
        // Every entry makes such a row: not a byte more than it takes.
        let length = FIXED_BYTES
            + start.len()
            + end.len()
            + self.membership.len()
            + sessions::floors_len(floors.len());
        let mut row = BytesMut::with_capacity(length);
        row.put_u8(VERSION);
        row.put_u64_le(self.replica.0);
        put_log_id(&mut row, self.applied.as_ref());
        row.put_u64_le(self.last_revision.0);
        row.put_u64_le(self.size_bytes);
        row.put_u64_le(self.keys);
        row.put_u64_le(self.bounds);
        put_short(&mut row, start);
        put_short(&mut row, end);
        row.put_slice(self.membership);
        sessions::put_floors(&mut row, floors);
        put_merge(&mut row, self.merge);
        row.put_u64_le(self.given_up.floor.0);
        row.put_u64_le(self.given_up.committed.0);
        debug_assert_eq!(row.len(), length);
        row.freeze()
    }
}

impl RangeRow {
    /// Decodes a stored row.
    pub fn decode(row: Bytes) -> Result<Self, Damage> {
        let mut reader = Reader::new(row, WHAT);
        let version = reader.u8()?;
        if version != VERSION {
            return Err(reader.damage(format!("version {version}, this build reads {VERSION}")));
        }
        let (replica, applied) = (ReplicaId(reader.u64()?), read_log_id(&mut reader)?);
        let (last_revision, size_bytes, keys) = (Revision(reader.u64()?), reader.u64()?, reader.u64()?);
        let bounds = reader.u64()?;
        if bounds > MAX_BOUNDS {
            return Err(reader.damage(format!("version {bounds} of the bounds")));
        }
        let (start, end) = (reader.short()?, reader.short()?);
        let span = Span::new(start, end).map_err(|error| reader.damage(error.to_string()))?;
        let membership = read_membership(&mut reader)?;
        let floors = sessions::read_floors(&mut reader)?;
        let merge = read_merge(&mut reader)?;
        let given_up = Mark {
            floor: Revision(reader.u64()?),
            committed: Revision(reader.u64()?),
        };
        reader.end()?;
        Ok(Self {
            replica,
            applied,
            membership,
            bounds,
            span,
            last_revision,
            size_bytes,
            keys,
            floors,
            merge,
            given_up,
        })
    }

    /// Encodes it.
    pub fn encode(&self) -> Bytes {
        let membership = encode_membership(&self.membership);
        let fields = Fields {
            replica: self.replica,
            applied: self.applied,
            membership: &membership,
            bounds: self.bounds,
            span: &self.span,
            last_revision: self.last_revision,
            size_bytes: self.size_bytes,
            keys: self.keys,
            merge: self.merge,
            given_up: self.given_up,
        };
        fields.encode(self.floors.iter().copied())
    }

    /// The range as this row describes it.
    pub fn descriptor(&self, range: RangeId) -> Descriptor {
        let epoch = Epoch {
            bounds: self.bounds,
            membership: membership_epoch(&self.membership),
        };
        Descriptor {
            id: range,
            span: self.span.clone(),
            epoch,
            replicas: replicas(self.membership.membership()),
        }
    }

    /// The replicated state, with the outcomes, tokens and transactions that were read from their rows.
    pub fn into_state(
        self,
        range: RangeId,
        store: StoreId,
        sessions: Sessions,
        tokens: Tokens,
        transactions: Transactions,
    ) -> RangeState {
        RangeState {
            identity: Identity {
                range,
                replica: self.replica,
                store,
            },
            descriptor: Arc::new(self.descriptor(range)),
            last_revision: self.last_revision,
            size_bytes: self.size_bytes,
            keys: self.keys,
            sessions,
            merge: self.merge,
            tokens,
            transactions,
        }
    }
}

/// The membership part of the epoch: the index of the entry that made the membership.
pub fn membership_epoch(membership: &StoredMembership) -> u64 {
    membership.log_id().as_ref().map_or(0, |log_id| log_id.index)
}

/// The replicas of a membership, ordered by id. In a joint configuration who is only in the old part is leaving.
pub fn replicas(membership: &Membership) -> Vec<Replica> {
    let configs = membership.get_joint_config();
    let role = |id: &ReplicaId| match configs.last() {
        Some(new) if new.contains(id) => Role::Voter,
        _ if configs.iter().any(|config| config.contains(id)) => Role::Outgoing,
        _ => Role::Learner,
    };
    membership
        .nodes()
        .map(|(id, node)| Replica {
            id: *id,
            store: node.store,
            role: role(id),
        })
        .collect()
}

/// The membership of replicas of which none is leaving. It has no voters if they have none.
pub fn membership_of(replicas: &[Replica]) -> Membership {
    let voters: BTreeSet<ReplicaId> = replicas
        .iter()
        .filter(|replica| replica.role == Role::Voter)
        .map(|replica| replica.id)
        .collect();
    let nodes: BTreeMap<ReplicaId, Node> = replicas
        .iter()
        .map(|replica| (replica.id, Node { store: replica.store }))
        .collect();
    // Refused only when a voter is missing from the nodes or there is no voter.
    checked_membership(vec![voters], nodes).unwrap_or_default()
}

fn put_log_id(row: &mut BytesMut, log_id: Option<&LogId>) {
    row.put_u8(u8::from(log_id.is_some()));
    row.put_u64_le(log_id.map_or(0, |log_id| log_id.leader_id.term));
    row.put_u64_le(log_id.map_or(0, |log_id| log_id.index));
}

fn read_log_id(reader: &mut Reader) -> Result<Option<LogId>, Damage> {
    let (present, term, index) = (reader.u8()?, reader.u64()?, reader.u64()?);
    match present {
        0 => Ok(None),
        1 => Ok(Some(LogId::new_term_index(term, index))),
        other => Err(reader.damage(format!("log id marked {other}"))),
    }
}

fn put_merge(row: &mut BytesMut, merge: Merge) {
    let (mark, entry) = match merge {
        Merge::No => (0, 0),
        Merge::Frozen { at } => (1, at),
        Merge::Yielded { frozen } => (2, frozen),
    };
    row.put_u8(mark);
    row.put_u64_le(entry);
}

fn read_merge(reader: &mut Reader) -> Result<Merge, Damage> {
    match (reader.u8()?, reader.u64()?) {
        (0, 0) => Ok(Merge::No),
        (1, at) => Ok(Merge::Frozen { at }),
        (2, frozen) => Ok(Merge::Yielded { frozen }),
        (mark, entry) => Err(reader.damage(format!("merge marked {mark}, entry {entry}"))),
    }
}

fn encode_membership(stored: &StoredMembership) -> Bytes {
    let mut part = BytesMut::new();
    put_log_id(&mut part, stored.log_id().as_ref());
    let configs = stored.membership().get_joint_config();
    debug_assert!(configs.len() <= 2);
    part.put_u8(configs.len() as u8);
    for config in configs {
        part.put_u16_le(config.len() as u16);
        for replica in config {
            part.put_u64_le(replica.0);
        }
    }
    part.put_u16_le(stored.nodes().count() as u16);
    for (replica, node) in stored.nodes() {
        part.put_u64_le(replica.0);
        part.put_u64_le(node.store.0);
    }
    part.freeze()
}

fn read_membership(reader: &mut Reader) -> Result<StoredMembership, Damage> {
    let log_id = read_log_id(reader)?;
    let mut configs = Vec::new();
    let count = reader.u8()?;
    if count > MAX_CONFIGS {
        return Err(reader.damage(format!("a membership of {count} configurations")));
    }
    for _ in 0..count {
        let mut config = BTreeSet::new();
        for _ in 0..reader.u16()? {
            config.insert(ReplicaId(reader.u64()?));
        }
        configs.push(config);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..reader.u16()? {
        let (replica, store) = (ReplicaId(reader.u64()?), StoreId(reader.u64()?));
        nodes.insert(replica, Node { store });
    }
    if configs.is_empty() && nodes.is_empty() {
        return Ok(StoredMembership::new(log_id, Membership::default()));
    }
    let membership = checked_membership(configs, nodes).map_err(|error| reader.damage(error.to_string()))?;
    Ok(StoredMembership::new(log_id, membership))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(configs: &[&[u64]], nodes: &[u64], index: u64) -> StoredMembership {
        let configs = configs
            .iter()
            .map(|config| config.iter().copied().map(ReplicaId).collect())
            .collect();
        let nodes: BTreeMap<_, _> = nodes
            .iter()
            .map(|id| {
                (
                    ReplicaId(*id),
                    Node {
                        store: StoreId(id * 10),
                    },
                )
            })
            .collect();
        StoredMembership::new(
            Some(LogId::new_term_index(2, index)),
            Membership::new(configs, nodes).unwrap(),
        )
    }

    fn row() -> RangeRow {
        RangeRow {
            replica: ReplicaId(11),
            applied: Some(LogId::new_term_index(3, 77)),
            membership: membership(&[&[11, 12], &[12, 13]], &[11, 12, 13, 14], 70),
            bounds: 4,
            span: Span::new("b", "").unwrap(),
            last_revision: Revision(99),
            size_bytes: 1_000,
            keys: 10,
            floors: vec![Floor {
                session: SessionId(1),
                floor: 2,
                since: 3,
                used_ms: 4,
            }],
            merge: Merge::No,
            given_up: Mark::default(),
        }
    }

    use holdfast_common::types::ids::SessionId;

    #[test]
    fn rows_read_back() {
        assert_eq!(RangeRow::decode(row().encode()), Ok(row()));
        let first = RangeRow {
            applied: None,
            membership: StoredMembership::default(),
            span: Span::everything(),
            floors: Vec::new(),
            ..row()
        };
        assert_eq!(RangeRow::decode(first.encode()), Ok(first));
        for merge in [Merge::Frozen { at: 8 }, Merge::Yielded { frozen: 9 }] {
            let merging = RangeRow { merge, ..row() };
            assert_eq!(RangeRow::decode(merging.encode()), Ok(merging));
        }
    }

    #[test]
    fn the_transaction_mark_reads_back() {
        let given_up = Mark {
            floor: Revision(98),
            committed: Revision(97),
        };
        let marked = RangeRow { given_up, ..row() };
        assert_eq!(RangeRow::decode(marked.encode()), Ok(marked));
    }

    #[test]
    fn the_row_of_a_state_is_the_state() {
        let floors = row().floors;
        let sessions = Sessions::rebuild(floors, []).unwrap();
        let (tokens, transactions) = (Tokens::default(), Transactions::default());
        let state = row().into_state(RangeId(5), StoreId(110), sessions, tokens, transactions);
        assert_eq!(state.validate(), Ok(()));
        assert_eq!(
            RangeRow::decode(encode(&state, row().applied, &row().membership)),
            Ok(row())
        );
    }

    #[test]
    fn a_cut_or_foreign_row_is_damage() {
        let whole = row().encode();
        for cut in 0..whole.len() {
            assert!(RangeRow::decode(whole.slice(..cut)).is_err(), "cut to {cut}");
        }
        assert!(RangeRow::decode([&whole[..], &[0]].concat().into()).is_err());
        for version in [VERSION - 1, VERSION + 1] {
            let other = [&[version], &whole[1..]].concat();
            assert!(RangeRow::decode(other.into()).is_err());
        }
    }

    #[test]
    fn a_joint_membership_names_who_leaves() {
        let descriptor = row().descriptor(RangeId(5));
        assert_eq!(
            descriptor.epoch,
            Epoch {
                bounds: 4,
                membership: 70
            }
        );
        let roles: Vec<_> = descriptor
            .replicas
            .iter()
            .map(|replica| (replica.id.0, replica.store.0, replica.role))
            .collect();
        let expected = [
            (11, 110, Role::Outgoing),
            (12, 120, Role::Voter),
            (13, 130, Role::Voter),
            (14, 140, Role::Learner),
        ];
        assert_eq!(roles, expected);
    }

    #[test]
    fn replicas_make_their_membership() {
        let uniform = membership(&[&[1, 3]], &[1, 2, 3], 5);
        let replicas = replicas(uniform.membership());
        assert_eq!(&membership_of(&replicas), uniform.membership());
    }

    #[test]
    fn what_no_range_comes_to_is_damage() {
        let old = RangeRow {
            bounds: MAX_BOUNDS + 1,
            ..row()
        };
        assert!(RangeRow::decode(old.encode()).is_err());
        let floor = row().floors[0];
        let mut crowded = RangeRow {
            floors: vec![floor; sessions::MAX_SESSIONS],
            ..row()
        }
        .encode()
        .to_vec();
        assert!(RangeRow::decode(crowded.clone().into()).is_ok());
        // One session more, behind a count that says so.
        let count = (sessions::MAX_SESSIONS as u16).to_le_bytes();
        let at = crowded.windows(2).rposition(|pair| pair == count).unwrap();
        crowded[at..at + 2].copy_from_slice(&(sessions::MAX_SESSIONS as u16 + 1).to_le_bytes());
        crowded.splice(at + 2..at + 2, [0; 32]);
        assert!(RangeRow::decode(crowded.into()).is_err());
        // A membership of three configurations: a third one, empty, behind the two.
        let mut joint = row().encode().to_vec();
        let two = [2, 2, 0, 11];
        let at = joint.windows(4).position(|bytes| bytes == two).unwrap();
        joint[at] = 3;
        joint.splice(at + 1..at + 1, [1, 0, 11, 0, 0, 0, 0, 0, 0, 0]);
        assert!(RangeRow::decode(joint.into()).is_err());
    }
}
