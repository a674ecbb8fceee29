//! Planning of unsafe recovery for a range that has permanently lost its quorum. Performs no I/O.
//!
//! The survivor is chosen once. Choosing another while the first recovery may have been executed
//! would create two Raft groups for one range. The operator therefore has no timeout and cannot be
//! cancelled. Only a recovery that declares the chosen survivor's store lost can supersede it, in a
//! later generation.
//!
//! A *generation* is the part of a range's epoch that each unsafe recovery raises. Replicas of an
//! earlier generation belong to an abandoned Raft group, and must neither vote nor serve.

use holdfast_common::proto::recovery::RecoverRequest;
use holdfast_common::proto::sequencer::MAX_GENERATION;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::range::Descriptor;

use crate::fsm::state::{ClusterState, IdCounters};
use crate::operator::{OperatorStep, PlanError, RecoverySpec};

/// Plans a recovery. It supersedes any operator running on the range, except a recovery from
/// another survivor whose store is not lost.
pub(super) fn plan(
    state: &ClusterState,
    range: RangeId,
    recovery: &RecoverySpec,
    ids: &mut IdCounters,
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

    // A superseded recovery may have been executed, so the new generation must exceed its epoch
    // too.
    let mut max_epoch = descriptor.epoch.max(recovery.max_epoch);
    if let Some(previous) = state.operators.on_range(range)
        && let Some((store, epoch)) = previous.chosen_survivor()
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

    let request = RecoverRequest {
        from: recovery.survivor.id,
        to: ReplicaId(ids.allocate()),
        log_end: recovery.log_end,
        epoch: max_epoch.after_unsafe_recovery(),
        span: recovery.span.clone(),
    };
    Ok(vec![OperatorStep::Recover {
        store: recovery.survivor.store,
        request: Box::new(request),
    }])
}
