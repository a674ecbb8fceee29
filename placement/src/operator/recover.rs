//! Planning of unsafe recovery for a range that has permanently lost its quorum. Performs no I/O.
//!
//! The survivor is chosen once. Choosing another while the first recovery may have been executed
//! would create two Raft groups for one range. The operator therefore has no timeout and cannot be
//! cancelled. Only a recovery that declares the chosen survivor's store lost can supersede it, in a
//! later generation.

use holdfast_common::proto::recovery::{LogEnd, RecoverRequest};
use holdfast_common::proto::sequencer::MAX_GENERATION;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::{Descriptor, Epoch, Replica, Role};
use serde::{Deserialize, Serialize};

use super::plan::IdAllocator;
use super::{Operator, OperatorKind, OperatorStep, PlanError};
use crate::fsm::state::ClusterState;

/// Parameters of an unsafe recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverySpec {
    /// The most up-to-date survivor. It has no ID if no replica survived; the range is then
    /// recreated empty on the given store.
    pub survivor: Replica,
    /// End of the survivor's Raft log.
    pub log_end: LogEnd,
    /// The stores that are permanently lost.
    pub lost_stores: Vec<StoreId>,
    /// The part of its span that the range keeps.
    pub span: Span,
    /// The highest epoch of any survivor or of the range map. Its bounds version is at least that
    /// of the range that owns the following keys.
    pub max_epoch: Epoch,
}

/// Plans a recovery. It supersedes any operator running on the range, except a recovery from
/// another survivor whose store is not lost.
pub(super) fn plan(
    state: &ClusterState,
    range: RangeId,
    recovery: &RecoverySpec,
    ids: &mut dyn IdAllocator,
) -> Result<Vec<OperatorStep>, PlanError> {
    let unknown = Descriptor::unknown(range);
    let descriptor = match state.map.get(range) {
        Some(descriptor) => descriptor,
        None if recovery.span.is_system() && state.is_system_range_missing() => &unknown,
        None => return Err(PlanError::NoSuchRange(range)),
    };
    let mut holders = descriptor.replicas.iter().map(|replica| replica.store);
    if recovery.span.is_system()
        && !descriptor.replicas.is_empty()
        && !holders.any(|store| recovery.lost_stores.contains(&store))
    {
        // The system range was reported or recovered after the request was assessed.
        return Err(PlanError::Conflict(
            "the sequencer has no replica on a lost store".to_owned(),
        ));
    }
    if recovery.survivor.id.is_some() && descriptor.replica(recovery.survivor.id).is_none() {
        return Err(PlanError::Conflict(format!(
            "replica {} is no longer a member of range {range}",
            recovery.survivor.id
        )));
    }
    let mut max_epoch = descriptor.epoch.max(recovery.max_epoch);
    if let Some(previous) = state.operators.on_range(range)
        && let Some((store, epoch)) = chosen_survivor(previous)
    {
        if !recovery.lost_stores.contains(&store) {
            return Err(PlanError::RangeBusy(range, previous.id));
        }
        max_epoch = max_epoch.max(epoch);
    }
    if recovery.span.is_system() && max_epoch.generation() >= MAX_GENERATION {
        return Err(PlanError::Conflict(
            "the sequencer has no revisions left for another recovery".to_owned(),
        ));
    }
    let to = Replica {
        id: ReplicaId(ids.allocate()),
        store: recovery.survivor.store,
        role: Role::Voter,
    };
    let request = RecoverRequest {
        from: recovery.survivor.id,
        to: to.id,
        log_end: recovery.log_end,
        epoch: max_epoch.after_unsafe_recovery(),
        span: recovery.span.clone(),
    };
    Ok(vec![OperatorStep::Recover {
        store: to.store,
        request: Box::new(request),
    }])
}

/// Returns the store and epoch that a recovery operator has chosen.
pub(crate) fn chosen_survivor(operator: &Operator) -> Option<(StoreId, Epoch)> {
    operator.steps.iter().find_map(|step| match step {
        OperatorStep::Recover { store, request } => Some((*store, request.epoch)),
        _ => None,
    })
}

/// Returns true if an operator must run to completion, because its command may have been executed
/// without being reported yet.
pub fn is_irrevocable(kind: &OperatorKind) -> bool {
    matches!(
        kind,
        OperatorKind::CreateFirst { .. } | OperatorKind::Recover(_)
    )
}
