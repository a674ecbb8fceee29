//! The range row: a replica's persisted descriptor and apply state, like TiKV's `RegionLocalState`
//! and `RaftApplyState` combined.
//!
//! It is written in the same batch as the rows that it describes, so after any crash the applied
//! index matches the data.
//!
//! The row is a [`RangeRow`] in the [`proto::ROW`] format. If the range is at version 0.5 or later,
//! its [`Extension`] follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::{LogId, Membership, Node, StoredMembership, checked_membership};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use super::idempotency::IdempotencyTable;
use super::sequencer::SequencerState;
use super::sessions::{MAX_SESSIONS, SessionMeta, SessionTable};
use super::state::{Extension, MergeState, RangeState, ReplicaIdentity};
use super::transactions::{TxnTable, TxnWatermarks};
use crate::storage::codec;
use crate::storage::corruption::Corruption;

const OBJECT: &str = "range row";

/// Maximum number of configurations in a membership: the old and the new one of joint consensus.
const MAX_CONFIGS: usize = 2;
/// No range splits or merges this often. Rejecting larger values on decode lets callers increment
/// the version without an overflow check.
const MAX_BOUNDS_VERSION: u64 = 1 << 62;

/// A decoded range row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RangeRow {
    /// See [`RangeState::version`]. It must stay first, where every release looks for it.
    pub version: ClusterVersion,
    /// Id of the local replica.
    pub replica: ReplicaId,
    /// The last applied entry, or `None` if nothing was applied.
    #[serde(serialize_with = "put_log_id", deserialize_with = "read_log_id")]
    pub applied: Option<LogId>,
    /// The last applied membership.
    #[serde(serialize_with = "put_members", deserialize_with = "read_members")]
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
    /// The fields that version 0.5 has added.
    #[serde(skip)]
    pub extension: Extension,
}

/// Encodes the range row for `state` at log ID `applied` with `membership`.
pub fn encode(state: &RangeState, applied: Option<LogId>, membership: &StoredMembership) -> Bytes {
    #[derive(Serialize)]
    struct Members<'a>(#[serde(serialize_with = "put_members")] &'a StoredMembership);

    // Every entry writes this row, so the fields of `RangeRow` are borrowed instead of cloned.
    let sessions: SmallVec<[_; 16]> = state.sessions.metas().collect();
    let fields = (
        state.version,
        state.identity.replica,
        applied.map(term_and_index),
        Members(membership),
        state.descriptor.epoch.bounds,
        &state.descriptor.span,
        state.last_revision,
        state.size_bytes,
        state.keys,
        &sessions[..],
        state.sessions.evicted_revision(),
        state.merge,
        state.transactions.watermarks(),
        &state.sequencer,
    );
    encode_extended(state.version, &fields, state.extension)
}

/// Encodes the `fields` of a row, followed by `extension` if the row's `version` has one.
fn encode_extended(
    version: ClusterVersion,
    fields: &impl Serialize,
    extension: Extension,
) -> Bytes {
    if version >= ClusterVersion::V0_5 {
        proto::ROW.encode(&(fields, extension))
    } else {
        debug_assert_eq!(extension, Extension::default());
        proto::ROW.encode(fields)
    }
}

impl RangeRow {
    /// Decodes a stored row.
    pub fn decode(row: Bytes) -> Result<Self, Corruption> {
        let row = match proto::ROW.body(&row) {
            Ok(&[major, minor, ..]) if ClusterVersion(major, minor) >= ClusterVersion::V0_5 => {
                let (fields, extension) = codec::decode(&row, OBJECT)?;
                Self {
                    extension,
                    ..fields
                }
            }
            _ => codec::decode(&row, OBJECT)?,
        };

        let sessions = row.session_floors.len();
        let reason = if row.bounds > MAX_BOUNDS_VERSION {
            format!("bounds version {} is out of range", row.bounds)
        } else if sessions > MAX_SESSIONS {
            format!("too many sessions: {sessions}, the limit is {MAX_SESSIONS}")
        } else if !row.session_floors.iter().all(|it| it.session.is_some()) {
            "invalid session ID 0".to_owned()
        } else if row.sequencer.is_some() != row.span.is_system() {
            "the sequencer's state must be in the system range and in no other".to_owned()
        } else {
            return Ok(row);
        };
        Err(Corruption::new(OBJECT, reason))
    }

    /// Encodes the row.
    pub fn encode(&self) -> Bytes {
        encode_extended(self.version, self, self.extension)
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
            version: self.version,
            descriptor: Arc::new(self.descriptor(range)),
            last_revision: self.last_revision,
            size_bytes: self.size_bytes,
            keys: self.keys,
            extension: self.extension,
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

fn term_and_index(log_id: LogId) -> (u64, u64) {
    (log_id.leader_id.term, log_id.index)
}

fn to_log_id((term, index): (u64, u64)) -> LogId {
    LogId::new_term_index(term, index)
}

fn put_log_id<S: Serializer>(log_id: &Option<LogId>, output: S) -> Result<S::Ok, S::Error> {
    log_id.map(term_and_index).serialize(output)
}

fn read_log_id<'de, D: Deserializer<'de>>(input: D) -> Result<Option<LogId>, D::Error> {
    Ok(Option::deserialize(input)?.map(to_log_id))
}

/// Writes a membership as its log ID, the voters of each configuration, and each replica's store.
fn put_members<S: Serializer>(stored: &StoredMembership, output: S) -> Result<S::Ok, S::Error> {
    let log_id = stored.log_id().map(term_and_index);
    let stores: SmallVec<[_; 8]> = stored.nodes().map(|(id, node)| (*id, node.store)).collect();
    (log_id, stored.membership().get_joint_config(), &stores[..]).serialize(output)
}

fn read_members<'de, D: Deserializer<'de>>(input: D) -> Result<StoredMembership, D::Error> {
    let (log_id, configs, stores) = <(Option<_>, Vec<_>, Vec<_>)>::deserialize(input)?;
    if configs.len() > MAX_CONFIGS {
        return Err(D::Error::custom("membership has too many configurations"));
    }
    let membership = if configs.is_empty() && stores.is_empty() {
        Membership::default()
    } else {
        let nodes = stores.into_iter().map(|(id, store)| (id, Node { store }));
        checked_membership(configs, nodes.collect()).map_err(D::Error::custom)?
    };
    Ok(StoredMembership::new(log_id.map(to_log_id), membership))
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::TxnTimestamp;
    use holdfast_common::types::ids::SessionId;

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
            version: ClusterVersion(0, 9),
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
            extension: Extension {
                is_size_exact: true,
                indexed_keys: 3,
                version_index: 60,
            },
        }
    }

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
        let tokens = IdempotencyTable::default();
        let transactions = TxnTable::default();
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
        for version in [proto::ROW.0 - 1, proto::ROW.0 + 1] {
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
        let decodes = |change: &dyn Fn(&mut RangeRow)| {
            let mut row = row();
            change(&mut row);
            RangeRow::decode(row.encode()).is_ok()
        };
        let sessions = |count| vec![row().session_floors[0]; count];
        let three_configs = membership(&[&[1], &[2], &[3]], &[1, 2, 3], 5);
        assert!(decodes(&|row| row.session_floors = sessions(MAX_SESSIONS)));
        assert!(!decodes(
            &|row| row.session_floors = sessions(MAX_SESSIONS + 1)
        ));
        assert!(!decodes(&|row| row.session_floors[0].session.0 = 0));
        assert!(!decodes(&|row| row.bounds = MAX_BOUNDS_VERSION + 1));
        assert!(!decodes(&|row| row.span = Span::system()));
        assert!(!decodes(&|row| row.membership = three_configs.clone()));
    }
}
