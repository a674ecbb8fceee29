//! Checks the IDs in an operator step against the local replicas.
//!
//! The placement driver never allocates an ID twice, unless it has lost state without noticing.
//! Tombstones and Raft logs rely on unique IDs, so a step that reuses one could destroy an
//! unrelated replica or keep the store from starting.

use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::{RangeId, ReplicaId};

use super::Host;

impl Host {
    /// Rejects a step that names an invalid ID, or one that this store uses for something else.
    pub(crate) fn check_ids(&self, step: &Step) -> Result<(), StepError> {
        match step {
            Step::CreateFirst { range, replica }
            | Step::CreateSystem { range, replica }
            | Step::CreateReplica { range, replica }
            | Step::DestroyReplica { range, replica }
            | Step::Fence { range, replica } => self.check_replica_id(*range, *replica),
            Step::AddLearner { range, replica } => self.check_replica_id(*range, replica.id),
            Step::Recover { range, request } => self.check_replica_id(*range, request.to),
            Step::Split {
                range,
                bounds,
                right,
                replicas,
                ..
            } => {
                let descriptor = |range| self.replica(range)?.descriptor();
                let mut ids = replicas.iter().map(|(_, id)| *id);
                let is_used = descriptor(*right).is_some()
                    || ids.clone().any(|id| self.db.local_state.is_tombstoned(id));
                // A retried step finds the IDs in use by its own split, which has changed the
                // bounds. Read the bounds last, in case that split is applied during this check.
                if is_used && descriptor(*range).is_some_and(|left| left.epoch.bounds == *bounds) {
                    return Err(StepError::Rejected(format!(
                        "the IDs for the new range {right} were already used on this store"
                    )));
                }
                ids.try_for_each(|id| self.check_replica_id(*right, id))
            }
            Step::ChangeVoters { .. } | Step::TransferLeader { .. } | Step::Merge { .. } => Ok(()),
        }
    }

    fn check_replica_id(&self, range: RangeId, replica: ReplicaId) -> Result<(), StepError> {
        if !range.is_some() || !replica.is_some() {
            return Err(StepError::Rejected("0 is not a valid ID".to_owned()));
        }
        let replicas = self.replicas();
        match replicas
            .iter()
            .find(|local| local.id == replica && local.range != range)
        {
            Some(local) => Err(StepError::Rejected(format!(
                "replica {replica} belongs to range {}, not to range {range}",
                local.range
            ))),
            None => Ok(()),
        }
    }
}
