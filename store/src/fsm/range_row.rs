//! The range row: a replica's persisted descriptor and apply state, like TiKV's `RegionLocalState`
//! and `RaftApplyState` combined.
//!
//! It is written in the same batch as the rows that it describes, so after any crash the applied
//! index matches the data.
//!
//! Layout (little-endian integers):
//!
//! ```text
//! version u8 = 4 | replica u64 | applied: log id | last revision u64 | size u64 | keys u64
//! | bounds version u64 | start (u16 + bytes) | end (u16 + bytes)
//! | membership's log id | configs u8 × (voters u16 × replica u64)
//! | nodes u16 × (replica u64, store u64)
//! | sessions u16 × (session u64, floor u64, since u64, used ms u64, last revision u64)
//! | evicted revision u64
//! | merge u8 (0 none, 1 frozen, 2 yielded), log index of the freeze u64
//! | transaction watermark: floor u64, committed u64
//! | only for the system range: the sequencer's state (postcard)
//! log id: present u8 | term u64 | index u64
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::proto;
use holdfast_common::proto::txn::TxnTimestamp;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_raft::types::{LogId, Membership, Node, StoredMembership, checked_membership};

use super::idempotency::IdempotencyTable;
use super::sequencer::SequencerState;
use super::sessions;
use super::sessions::{SessionMeta, SessionTable};
use super::state::{MergeState, RangeState, ReplicaIdentity};
use super::transactions::{TxnTable, TxnWatermarks};
use crate::storage::codec::{Reader, put_bytes_u16, stored_bounds};
use crate::storage::corruption::Corruption;

const VERSION: u8 = 4;
const OBJECT: &str = "range row";

/// Encoded size of a log ID.
const LOG_ID_BYTES: usize = 17;
/// Size of the fixed-length fields: everything except the span, the membership and the sessions.
const FIXED_BYTES: usize = 1 + 8 + LOG_ID_BYTES + 4 * 8 + 2 * 2 + 9 + 3 * 8;

/// Maximum number of configurations in a membership: the old and the new one of joint consensus.
const MAX_CONFIGS: u8 = 2;
/// No range splits or merges this often. Rejecting larger values on decode lets callers increment
/// the version without an overflow check.
const MAX_BOUNDS_VERSION: u64 = 1 << 62;

/// A decoded range row.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeRow {
    /// Id of the local replica.
    pub replica: ReplicaId,
    /// The last applied entry, or `None` if nothing was applied.
    pub applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// Bounds version, incremented by every split and merge.
    pub bounds: u64,
    /// The range's key span.
    pub span: Span,
    /// The highest revision of any applied entry.
    pub last_revision: Revision,
    /// Approximate size of the keys and records, in bytes.
    pub size_bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// The sessions whose write outcomes are retained for deduplication.
    pub session_floors: Vec<SessionMeta>,
    /// See [`SessionTable::evicted_revision`].
    pub evicted_revision: Revision,
    /// State of the range's merge into its left neighbor.
    pub merge: MergeState,
    /// Watermarks for the cross-range transactions that can no longer commit here.
    pub txn_watermarks: TxnWatermarks,
    /// The sequencer's state. `None` for a user range.
    pub sequencer: Option<Arc<SequencerState>>,
}

/// A membership with its cached encoding. Every entry rewrites the range row, but few change the
/// membership.
#[derive(Clone, Debug, PartialEq)]
pub struct EncodedMembership {
    stored: StoredMembership,
    encoded: Bytes,
}

impl EncodedMembership {
    /// Returns the decoded membership.
    pub fn stored(&self) -> &StoredMembership {
        &self.stored
    }
}

impl From<StoredMembership> for EncodedMembership {
    fn from(stored: StoredMembership) -> Self {
        let encoded = encode_membership(&stored);
        Self { stored, encoded }
    }
}

/// Encodes the range row for `state` at log ID `applied` with `membership`.
pub fn encode(state: &RangeState, applied: Option<LogId>, membership: &StoredMembership) -> Bytes {
    encode_with_membership(state, applied, &membership.clone().into())
}

/// Like [`encode`], but reuses the membership's encoding across many rows.
pub fn encode_with_membership(
    state: &RangeState,
    applied: Option<LogId>,
    membership: &EncodedMembership,
) -> Bytes {
    let fields = RowFields {
        replica: state.identity.replica,
        applied,
        membership: &membership.encoded,
        bounds: state.descriptor.epoch.bounds,
        span: &state.descriptor.span,
        last_revision: state.last_revision,
        size_bytes: state.size_bytes,
        keys: state.keys,
        evicted_revision: state.sessions.evicted_revision(),
        merge: state.merge,
        txn_watermarks: state.transactions.watermarks(),
        sequencer: state.sequencer.as_deref(),
    };
    fields.encode(state.sessions.metas())
}

/// Borrowed fields of a range row, except the sessions.
struct RowFields<'a> {
    replica: ReplicaId,
    applied: Option<LogId>,
    /// Output of [`encode_membership`].
    membership: &'a [u8],
    bounds: u64,
    span: &'a Span,
    last_revision: Revision,
    size_bytes: u64,
    keys: u64,
    evicted_revision: Revision,
    merge: MergeState,
    txn_watermarks: TxnWatermarks,
    sequencer: Option<&'a SequencerState>,
}

impl RowFields<'_> {
    fn encode(&self, session_floors: impl ExactSizeIterator<Item = SessionMeta>) -> Bytes {
        let (start, end) = stored_bounds(self.span);
        // Every entry writes this row, so allocate the exact size.
        let length = FIXED_BYTES
            + start.len()
            + end.len()
            + self.membership.len()
            + sessions::session_metas_len(session_floors.len());
        let mut row = BytesMut::with_capacity(length);
        row.put_u8(VERSION);
        row.put_u64_le(self.replica.0);
        put_log_id(&mut row, self.applied.as_ref());
        row.put_u64_le(self.last_revision.0);
        row.put_u64_le(self.size_bytes);
        row.put_u64_le(self.keys);
        row.put_u64_le(self.bounds);
        put_bytes_u16(&mut row, start);
        put_bytes_u16(&mut row, end);
        row.put_slice(self.membership);
        sessions::put_session_metas(&mut row, session_floors);
        row.put_u64_le(self.evicted_revision.0);
        put_merge(&mut row, self.merge);
        row.put_u64_le(self.txn_watermarks.abort_floor.0);
        row.put_u64_le(self.txn_watermarks.max_committed.0);
        debug_assert_eq!(row.len(), length);
        if let Some(sequencer) = self.sequencer {
            row.put_slice(&proto::encode(sequencer));
        }
        row.freeze()
    }
}

impl RangeRow {
    /// Decodes a stored row.
    pub fn decode(row: Bytes) -> Result<Self, Corruption> {
        let mut reader = Reader::new(row, OBJECT);
        reader.version(VERSION)?;

        let (replica, applied) = (ReplicaId(reader.u64()?), read_log_id(&mut reader)?);
        let (last_revision, size_bytes, keys) =
            (Revision(reader.u64()?), reader.u64()?, reader.u64()?);
        let bounds = reader.u64()?;
        if bounds > MAX_BOUNDS_VERSION {
            return Err(reader.corruption(format!("bounds version {bounds} is out of range")));
        }

        let span = reader.span()?;
        let membership = read_membership(&mut reader)?;
        let session_floors = sessions::read_session_metas(&mut reader)?;
        let evicted_revision = Revision(reader.u64()?);
        let merge = read_merge(&mut reader)?;
        let txn_watermarks = TxnWatermarks {
            abort_floor: TxnTimestamp(reader.u64()?),
            max_committed: TxnTimestamp(reader.u64()?),
        };
        let sequencer = span.is_system().then(|| reader.message()).transpose()?;
        reader.finish()?;

        Ok(Self {
            replica,
            applied,
            membership,
            bounds,
            span,
            last_revision,
            size_bytes,
            keys,
            session_floors,
            evicted_revision,
            merge,
            txn_watermarks,
            sequencer,
        })
    }

    /// Encodes the row.
    pub fn encode(&self) -> Bytes {
        let membership = encode_membership(&self.membership);
        let fields = RowFields {
            replica: self.replica,
            applied: self.applied,
            membership: &membership,
            bounds: self.bounds,
            span: &self.span,
            last_revision: self.last_revision,
            size_bytes: self.size_bytes,
            keys: self.keys,
            evicted_revision: self.evicted_revision,
            merge: self.merge,
            txn_watermarks: self.txn_watermarks,
            sequencer: self.sequencer.as_deref(),
        };
        fields.encode(self.session_floors.iter().copied())
    }

    /// Builds the range descriptor from this row.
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

    /// Builds the replicated state from this row and the sessions, idempotency keys and
    /// transactions loaded from their own rows.
    pub fn into_state(
        self,
        range: RangeId,
        store: StoreId,
        sessions: SessionTable,
        idempotency: IdempotencyTable,
        transactions: TxnTable,
    ) -> RangeState {
        RangeState {
            identity: ReplicaIdentity {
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
            idempotency,
            transactions,
            sequencer: self.sequencer,
        }
    }
}

/// Returns the membership part of the epoch: the log index of the membership entry.
pub fn membership_epoch(membership: &StoredMembership) -> u64 {
    membership
        .log_id()
        .as_ref()
        .map_or(0, |log_id| log_id.index)
}

/// Returns the replicas of a membership, ordered by ID. In a joint configuration, voters that are
/// only in the old configuration are outgoing.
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

/// Builds a non-joint membership from replicas, none of which may be outgoing. Without voters, the
/// membership is empty.
pub fn membership_of(replicas: &[Replica]) -> Membership {
    let voters: BTreeSet<ReplicaId> = replicas
        .iter()
        .filter(|replica| replica.role == Role::Voter)
        .map(|replica| replica.id)
        .collect();
    let nodes: BTreeMap<ReplicaId, Node> = replicas
        .iter()
        .map(|&Replica { id, store, .. }| (id, Node { store }))
        .collect();
    // Fails only if a voter is missing from the nodes or there is no voter.
    checked_membership(vec![voters], nodes).unwrap_or_default()
}

fn put_log_id(row: &mut BytesMut, log_id: Option<&LogId>) {
    row.put_u8(u8::from(log_id.is_some()));
    row.put_u64_le(log_id.map_or(0, |log_id| log_id.leader_id.term));
    row.put_u64_le(log_id.map_or(0, |log_id| log_id.index));
}

fn read_log_id(reader: &mut Reader) -> Result<Option<LogId>, Corruption> {
    let (present, term, index) = (reader.u8()?, reader.u64()?, reader.u64()?);
    match present {
        0 => Ok(None),
        1 => Ok(Some(LogId::new_term_index(term, index))),
        other => Err(reader.corruption(format!("invalid log ID tag {other}"))),
    }
}

fn put_merge(row: &mut BytesMut, merge: MergeState) {
    let (tag, entry) = match merge {
        MergeState::Normal => (0, 0),
        MergeState::Frozen { freeze_index } => (1, freeze_index),
        MergeState::Yielded { freeze_index } => (2, freeze_index),
    };
    row.put_u8(tag);
    row.put_u64_le(entry);
}

fn read_merge(reader: &mut Reader) -> Result<MergeState, Corruption> {
    match (reader.u8()?, reader.u64()?) {
        (0, 0) => Ok(MergeState::Normal),
        (1, freeze_index) => Ok(MergeState::Frozen { freeze_index }),
        (2, freeze_index) => Ok(MergeState::Yielded { freeze_index }),
        (tag, entry) => {
            Err(reader.corruption(format!("invalid merge state: tag {tag}, log index {entry}")))
        }
    }
}

fn encode_membership(stored: &StoredMembership) -> Bytes {
    let mut encoded = BytesMut::new();
    put_log_id(&mut encoded, stored.log_id().as_ref());
    let configs = stored.membership().get_joint_config();
    debug_assert!(configs.len() <= 2);
    encoded.put_u8(configs.len() as u8);
    for config in configs {
        encoded.put_u16_le(config.len() as u16);
        for replica in config {
            encoded.put_u64_le(replica.0);
        }
    }
    encoded.put_u16_le(stored.nodes().count() as u16);
    for (replica, node) in stored.nodes() {
        encoded.put_u64_le(replica.0);
        encoded.put_u64_le(node.store.0);
    }
    encoded.freeze()
}

fn read_membership(reader: &mut Reader) -> Result<StoredMembership, Corruption> {
    let log_id = read_log_id(reader)?;
    let mut configs = Vec::new();
    let count = reader.u8()?;
    if count > MAX_CONFIGS {
        return Err(reader.corruption(format!("membership has too many configurations: {count}")));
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
    let membership =
        checked_membership(configs, nodes).map_err(|error| reader.corruption(error.to_string()))?;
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
            session_floors: vec![SessionMeta {
                session: SessionId(1),
                floor: 2,
                first_index: 3,
                last_used_ms: 4,
                last_revision: Revision(98),
            }],
            evicted_revision: Revision(50),
            merge: MergeState::Normal,
            txn_watermarks: TxnWatermarks::default(),
            sequencer: None,
        }
    }

    use holdfast_common::types::ids::SessionId;

    #[test]
    fn rows_round_trip() {
        assert_eq!(RangeRow::decode(row().encode()), Ok(row()));
        let first = RangeRow {
            applied: None,
            membership: StoredMembership::default(),
            span: Span::everything(),
            session_floors: Vec::new(),
            ..row()
        };
        assert_eq!(RangeRow::decode(first.encode()), Ok(first));
        for merge in [
            MergeState::Frozen { freeze_index: 8 },
            MergeState::Yielded { freeze_index: 9 },
        ] {
            let merging = RangeRow { merge, ..row() };
            assert_eq!(RangeRow::decode(merging.encode()), Ok(merging));
        }
    }

    #[test]
    fn transaction_watermark_round_trips() {
        let watermark = TxnWatermarks {
            abort_floor: TxnTimestamp(98),
            max_committed: TxnTimestamp(97),
        };
        let marked = RangeRow {
            txn_watermarks: watermark,
            ..row()
        };
        assert_eq!(RangeRow::decode(marked.encode()), Ok(marked));
    }

    #[test]
    fn row_round_trips_through_range_state() {
        let floors = row().session_floors;
        let sessions = SessionTable::rebuild(floors, row().evicted_revision, []).unwrap();
        let (tokens, transactions) = (IdempotencyTable::default(), TxnTable::default());
        let state = row().into_state(RangeId(5), StoreId(110), sessions, tokens, transactions);
        assert_eq!(state.validate(), Ok(()));
        assert_eq!(
            RangeRow::decode(encode(&state, row().applied, &row().membership)),
            Ok(row())
        );
    }

    #[test]
    fn truncated_or_foreign_row_is_corrupt() {
        let encoded = row().encode();
        for length in 0..encoded.len() {
            assert!(
                RangeRow::decode(encoded.slice(..length)).is_err(),
                "truncated to {length}"
            );
        }
        assert!(RangeRow::decode([&encoded[..], &[0]].concat().into()).is_err());
        for version in [VERSION - 1, VERSION + 1] {
            let other = [&[version], &encoded[1..]].concat();
            assert!(RangeRow::decode(other.into()).is_err());
        }
    }

    #[test]
    fn joint_membership_marks_outgoing_replicas() {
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
    fn membership_round_trips_through_replicas() {
        let uniform = membership(&[&[1, 3]], &[1, 2, 3], 5);
        let replicas = replicas(uniform.membership());
        assert_eq!(&membership_of(&replicas), uniform.membership());
    }

    #[test]
    fn out_of_range_values_are_corrupt() {
        let old = RangeRow {
            bounds: MAX_BOUNDS_VERSION + 1,
            ..row()
        };
        assert!(RangeRow::decode(old.encode()).is_err());
        let floor = row().session_floors[0];
        let mut max_sessions = RangeRow {
            session_floors: vec![floor; sessions::MAX_SESSIONS],
            ..row()
        }
        .encode()
        .to_vec();
        assert!(RangeRow::decode(max_sessions.clone().into()).is_ok());
        // Add one session too many, and adjust the count.
        let count = (sessions::MAX_SESSIONS as u16).to_le_bytes();
        let offset = max_sessions
            .windows(2)
            .rposition(|pair| pair == count)
            .unwrap();
        max_sessions[offset..offset + 2]
            .copy_from_slice(&(sessions::MAX_SESSIONS as u16 + 1).to_le_bytes());
        max_sessions.splice(offset + 2..offset + 2, [1; 40]);
        assert!(RangeRow::decode(max_sessions.into()).is_err());
        // Insert a third configuration into the membership.
        let mut joint = row().encode().to_vec();
        let two = [2, 2, 0, 11];
        let offset = joint.windows(4).position(|bytes| bytes == two).unwrap();
        joint[offset] = 3;
        joint.splice(offset + 1..offset + 1, [1, 0, 11, 0, 0, 0, 0, 0, 0, 0]);
        assert!(RangeRow::decode(joint.into()).is_err());
    }
}
