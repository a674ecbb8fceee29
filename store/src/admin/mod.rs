//! Admin commands: executes the placement driver's operator steps (split, merge, membership change,
//! leadership transfer).
//!
//! A step names the state it starts from, so a repeated or late step has no effect. The placement
//! driver resends each step until heartbeats show that it is done. Steps for a range's leader run
//! one at a time. A step that cannot run now returns `Busy`, and one that can never run returns
//! `Rejected`.

mod commit_merge;
mod conf_change;
mod prepare_merge;
mod propose;
mod split;
mod transfer_leader;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::placement::{Step, StepError};
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use holdfast_raft::types::TypeConfig;
use openraft::errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError};
pub(crate) use split::SplitOrder;

use crate::host::Host;
use crate::metrics::WakeCause;
use crate::replica::Replica;

/// Maximum duration of a step. After that it is abandoned and can safely be retried. Splits and
/// merges continue in the background.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

impl Host {
    /// Executes a step and returns when it is complete.
    ///
    /// # Errors
    /// Fails if the step was not executed, or only in part.
    pub(crate) async fn execute_step(self: &Arc<Self>, step: Step) -> Result<(), StepError> {
        self.check_ids(&step)?;

        match step {
            Step::CreateFirst { range, replica } => {
                self.create_initial(range, replica, Span::everything())
                    .await
            }
            Step::CreateSystem { range, replica } => {
                self.create_initial(range, replica, Span::system()).await
            }
            Step::CreateReplica { range, replica } => {
                self.create_uninitialized(range, replica).await
            }
            Step::DestroyReplica { range, replica } => self.destroy(range, replica).await,
            Step::Recover { range, request } => self.recover(range, *request).await,
            Step::Fence { range, replica } => self.force_destroy(range, replica).await,
            leader_step => {
                let replica = self
                    .replica(leader_step.range())
                    .ok_or(StepError::NoSuchRange(leader_step.range()))?;
                self.check_merge_allows(&replica, &leader_step)?;
                let execution = clock::timeout(STEP_TIMEOUT, replica.execute_step(leader_step));
                execution.await.unwrap_or_else(|_| {
                    Err(busy("the operator step timed out and will be retried"))
                })
            }
        }
    }
}

impl Replica {
    /// Executes a step that is addressed to the range's leader.
    async fn execute_step(self: &Arc<Self>, step: Step) -> Result<(), StepError> {
        if !self.is_leader() {
            return Err(StepError::NotLeader(self.range));
        }

        match step {
            Step::Split { .. } | Step::Merge { .. } if self.is_system() => {
                Err(rejected("the system range cannot be split or merged"))
            }
            // These outlive the caller's timeout and acquire the step guard themselves.
            Step::Merge { bounds, .. } => self.merge(bounds).await,
            Step::Split {
                bounds,
                at,
                right,
                replicas,
                ..
            } => {
                self.split(SplitOrder {
                    bounds,
                    at,
                    right,
                    replicas,
                })
                .await
            }
            Step::AddLearner { replica, .. } => {
                let _guard = self.begin_step()?;
                self.add_learner(replica).await
            }
            Step::ChangeVoters { change, .. } => {
                let _guard = self.begin_step()?;
                self.change_voters(&change).await
            }
            Step::TransferLeader { to, .. } => {
                let _guard = self.begin_step()?;
                self.transfer_leader(to).await
            }
            Step::CreateFirst { .. }
            | Step::CreateSystem { .. }
            | Step::CreateReplica { .. }
            | Step::DestroyReplica { .. }
            | Step::Recover { .. }
            | Step::Fence { .. } => Err(rejected("this step is not addressed to a range leader")),
        }
    }

    /// Wakes the replica and excludes other steps until the guard is dropped. Returns `Busy` if a
    /// step is already running.
    pub(crate) fn begin_step(&self) -> Result<StepGuard<'_>, StepError> {
        let guard = StepGuard::acquire(&self.step_in_progress, "another step is in progress")?;
        self.wake(WakeCause::Step);
        Ok(guard)
    }

    fn step_descriptor(&self) -> Result<Arc<Descriptor>, StepError> {
        self.descriptor().ok_or(StepError::NoSuchRange(self.range))
    }
}

/// Guard for the exclusive right to run a step, or to drive a merge, on a replica.
pub(crate) struct StepGuard<'a>(&'a AtomicBool);

impl<'a> StepGuard<'a> {
    /// Sets `in_progress`. If it is already set, returns `Busy` with the reason `conflict`.
    fn acquire(in_progress: &'a AtomicBool, conflict: &str) -> Result<Self, StepError> {
        if in_progress.swap(true, Ordering::SeqCst) {
            return Err(busy(conflict));
        }
        Ok(Self(in_progress))
    }
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

fn busy(reason: impl ToString) -> StepError {
    StepError::Busy(reason.to_string())
}

fn rejected(reason: impl ToString) -> StepError {
    StepError::Rejected(reason.to_string())
}

/// Converts an openraft error to a step error.
fn step_error(
    range: RangeId,
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> StepError {
    match error {
        RaftError::Fatal(_) => busy("the replica is stopping"),
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => match forward.reason {
            ForwardReason::LeaseExpired => busy("the leader has no lease"),
            ForwardReason::LeadershipTransfer => busy("a leadership transfer is in progress"),
            ForwardReason::NotLeader => StepError::NotLeader(range),
        },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            busy("leadership was lost during the operator step")
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
            busy("the membership changed during the operator step")
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => {
                busy("a membership change is in progress")
            }
            other => rejected(other),
        },
    }
}
