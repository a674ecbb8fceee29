//! Applies range splits.
//!
//! The left half keeps the range's ID, Raft group and log. The right half starts as a fully formed
//! group: the split command fixes its members (the same stores, with new replica IDs), and each
//! store creates its replica when it applies the split. No data moves and no extra messages are
//! needed. A store that has not applied the split yet has no child replica and casts no vote for
//! it.
//!
//! The new group starts at [`INITIAL_LOG_INDEX`] in term 0, a log position that no leader ever
//! wrote. Its membership is stored at that position, and its first real entry follows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};

use super::{ApplyEffect, ApplyOutput, CommandResult, SplitRejection};
use crate::fsm::command::Split;
use crate::fsm::state::{Extension, MergeState, RangeState, ReplicaIdentity};
use crate::storage::engine::WriteBatch;

/// Log index, in term 0, that a newly created range treats as already applied (like TiKV's
/// `RAFT_INIT_LOG_INDEX`). The indexes before it stand in for a group's bootstrap entries. Any
/// value above zero would work, but it must never change.
pub const INITIAL_LOG_INDEX: u64 = 5;

/// The right half of a split, before its replica is created on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitChild {
    /// The child's descriptor, identical on every store.
    pub descriptor: Arc<Descriptor>,
    /// The child's initial state, or `None` if it has no replica on this store.
    pub state: Option<RangeState>,
}

impl SplitChild {
    /// Returns the ID of the child's replica on this store, if any.
    pub fn replica(&self) -> Option<ReplicaId> {
        self.state.as_ref().map(|state| state.identity.replica)
    }
}

/// Splits the range, or returns the rejection in the result.
pub(super) fn apply(state: &mut RangeState, split: &Split) -> ApplyOutput {
    let mut rows = WriteBatch::default();
    let (result, effects) = match try_split(state, split, &mut rows) {
        Ok(child) => (Ok(()), vec![ApplyEffect::Split(Box::new(child))]),
        Err(rejection) => (Err(rejection), Vec::new()),
    };
    ApplyOutput {
        rows,
        result: CommandResult::Split(result),
        effects,
    }
}

fn try_split(
    state: &mut RangeState,
    split: &Split,
    rows: &mut WriteBatch,
) -> Result<SplitChild, SplitRejection> {
    // Another entry may have changed the range since the leader planned the split. All checks come
    // first, because a rejected split must change nothing.
    let parent = &state.descriptor;
    if split.bounds != parent.epoch.bounds {
        return Err(SplitRejection::StaleBounds {
            expected: split.bounds,
            current: parent.epoch.bounds,
        });
    }
    if state.merge != MergeState::Normal {
        return Err(SplitRejection::Merging);
    }
    let (left, right) = parent
        .span
        .split_at(&split.at)
        .ok_or(SplitRejection::KeyOutOfRange)?;
    let replicas = child_replicas(parent, split)?;
    let bounds = parent.epoch.bounds + 1;

    let child = Arc::new(Descriptor {
        id: split.right,
        span: right,
        epoch: Epoch {
            bounds,
            membership: INITIAL_LOG_INDEX,
        },
        replicas,
    });
    let right_size = split.right_size.min(state.size_bytes);
    let right_keys = split.right_keys.min(state.keys);

    // The sizes of the halves are estimates, unless there is nothing to divide. The number of keys
    // with a TTL or a lease in each half is unknown. It starts at zero, and a later recount
    // corrects all of these.
    let extension = Extension {
        is_size_exact: state.extension.is_size_exact && state.keys == 0,
        indexed_keys: 0,
        ..state.extension
    };

    // Idempotency keys, transaction locks and commit decisions move to the half that has their user
    // key. The session table does not record which key a write had, so both halves keep all of its
    // outcomes: a retry may arrive at either.
    let idempotency = state
        .idempotency
        .split_off(left.start(), split.at.as_bytes(), rows);
    let transactions = state.transactions.split_off(&split.at, rows);
    let local_replica = child
        .replica_on(state.identity.store)
        .map(|replica| replica.id);
    let split_child = SplitChild {
        state: local_replica.map(|replica| RangeState {
            identity: ReplicaIdentity {
                range: child.id,
                replica,
                store: state.identity.store,
            },
            version: state.version,
            descriptor: child.clone(),
            last_revision: state.last_revision,
            size_bytes: right_size,
            keys: right_keys,
            // `version_index` is a position in the parent's log, and the child has a new log.
            extension: Extension {
                version_index: 0,
                ..extension
            },
            sessions: state.sessions.clone_for_split(INITIAL_LOG_INDEX),
            merge: MergeState::Normal,
            idempotency,
            transactions,
            sequencer: None,
        }),
        descriptor: child,
    };

    // Shrink the parent to the left half.
    let mut parent = Descriptor::clone(parent);
    parent.span = left;
    parent.epoch.bounds = bounds;
    state.descriptor = Arc::new(parent);
    state.size_bytes -= right_size;
    state.keys -= right_keys;
    state.extension = extension;
    Ok(split_child)
}

/// Returns the child's replicas: the parent's stores and roles, with the new replica IDs.
fn child_replicas(parent: &Descriptor, split: &Split) -> Result<Vec<Replica>, SplitRejection> {
    // The child starts with a single voter set, which cannot represent a joint configuration.
    if parent.is_joint() {
        return Err(SplitRejection::JointConfig);
    }

    let reject = |reason: &str| SplitRejection::InvalidReplicas(reason.to_owned());
    if !split.right.is_some() || split.right == parent.id {
        return Err(reject("the right half needs a new range ID"));
    }
    let ids: BTreeMap<StoreId, ReplicaId> = split.replicas.iter().copied().collect();
    let distinct: BTreeSet<ReplicaId> = ids.values().copied().filter(|id| id.is_some()).collect();
    if ids.len() != split.replicas.len() || distinct.len() != ids.len() {
        return Err(reject("stores and replica IDs must be distinct"));
    }
    if ids.len() != parent.replicas.len() {
        return Err(reject("one replica ID is needed for each member"));
    }

    let child = parent.replicas.iter().map(|replica| {
        let id = *ids.get(&replica.store)?;
        Some(Replica {
            id,
            store: replica.store,
            role: replica.role,
        })
    });
    let mut child = child
        .collect::<Option<Vec<_>>>()
        .ok_or_else(|| reject("a member's store has no replica ID"))?;

    if !child.iter().any(|replica| replica.role == Role::Voter) {
        return Err(reject("the range has no voters"));
    }
    child.sort_unstable_by_key(|replica| replica.id);
    if !child.is_sorted_by(|a, b| a.id < b.id) {
        return Err(reject(
            "two members are on the same store and would share a replica ID",
        ));
    }
    Ok(child)
}
