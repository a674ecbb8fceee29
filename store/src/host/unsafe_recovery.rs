//! Runs [unsafe recovery](crate::lifecycle::unsafe_recovery) on this store: reports the state of a
//! surviving replica, and replaces the survivor that was chosen to continue the range.
//!
//! A range has permanently lost its quorum. The placement driver first *surveys* the remaining
//! replicas and chooses one, the *survivor*. It then sends an *order* to replace the survivor with
//! a new replica, the *successor*, which keeps its data and is the only voter. Each recovery starts
//! a new *generation*, which is part of the range's epoch.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use holdfast_common::env::clock;
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::recovery::{
    LogEnd, MAX_STATUS_RANGES, RecoverRequest, SurvivingReplica,
};
use holdfast_common::proto::sequencer::{MAX_GENERATION, Request};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;
use holdfast_raft::log;
use openraft::LinearizerOption;
use tokio_util::task::TaskTracker;

use super::{Host, RangeGuard};
use crate::lifecycle::error::Error;
use crate::lifecycle::local_state::RecoveryIntent;
use crate::lifecycle::unsafe_recovery;
use crate::replica::Replica;
use crate::replica::read::lease::LeaseState;

/// Maximum time to wait for a quorum, regardless of the lease duration. The caller of a survey
/// times out after 10 s.
const MAX_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for the sequencer. The placement driver then sends the step again.
const SEQUENCER_TIMEOUT: Duration = Duration::from_secs(2);

impl Host {
    /// Returns the state of the local replicas of `ranges`.
    pub(crate) async fn survey(
        &self,
        ranges: &[RangeId],
    ) -> Result<Vec<SurvivingReplica>, log::Error> {
        let local = ranges
            .iter()
            .take(MAX_STATUS_RANGES)
            .filter_map(|range| self.replica(*range));
        let local: Vec<_> = local.collect();
        // Probe concurrently: every replica without a quorum takes the full timeout, and probes are
        // cheap.
        let probes = local.iter().map(|replica| has_quorum(replica));
        let responses = join_all(probes).await;
        let results = local.iter().zip(responses);
        results
            .map(|(replica, has_quorum)| self.describe_survivor(replica, has_quorum))
            .collect()
    }

    /// Returns the highest revision that any local replica has applied, or the GC revision (below
    /// which this store may drop history) if that is higher. A restore advances the GC revision
    /// without a write.
    pub(crate) fn last_revision(&self) -> Revision {
        let replicas = self.replicas();
        let revisions = replicas
            .iter()
            .map(|replica| replica.shared.read().last_revision);
        revisions.fold(self.ctx.engine.gc_revision(), Revision::max)
    }

    fn describe_survivor(
        &self,
        replica: &Replica,
        has_quorum: bool,
    ) -> Result<SurvivingReplica, log::Error> {
        let membership = replica.membership();
        let descriptor = replica.descriptor();
        let descriptor = descriptor.map_or_else(
            || Descriptor::unknown(replica.range),
            |descriptor| (*descriptor).clone(),
        );
        Ok(SurvivingReplica {
            replica: replica.id,
            descriptor,
            log_end: self.log_end(replica.range, replica.id)?,
            configs: membership
                .get_joint_config()
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
            members: membership
                .nodes()
                .map(|(id, node)| (*id, node.store))
                .collect(),
            has_quorum,
        })
    }

    fn log_end(&self, range: RangeId, replica: ReplicaId) -> Result<LogEnd, log::Error> {
        let last = self.db.log.log_bounds(range, replica)?.last;
        Ok(last.map_or(LogEnd::default(), |last| LogEnd {
            term: last.leader_id.term,
            index: last.index,
        }))
    }

    /// Recovers a range with this store's replica as its only voter.
    ///
    /// Rejected without any change if the group still has a quorum, or if the survivor has changed
    /// since it was chosen. Once the *intent*, a durable record of the order, is written, the
    /// recovery completes even after a crash.
    pub(crate) async fn recover(
        self: &Arc<Self>,
        range: RangeId,
        order: RecoverRequest,
    ) -> Result<(), StepError> {
        // The sequencer's generation forms the high bits of its revisions, which must stay below
        // 2^63.
        if order.span.is_system() && !(1..=MAX_GENERATION).contains(&order.epoch.generation()) {
            return Err(rejected(format!(
                "the system range's generation must be between 1 and {MAX_GENERATION}, but is {}",
                order.epoch.generation()
            )));
        }

        // The order names no survivor if all replicas are lost.
        if !order.from.is_some() {
            return self.recreate_empty_range(range, order).await;
        }

        if let Some(survivor) = self.find(range, order.from)
            && has_quorum(&survivor).await
        {
            return Err(rejected("the range still has a quorum"));
        }

        // The placement driver resends the step, so the successor may already be running.
        let guard = self.lock_range(range).await;
        let survivor = match self.replica(range) {
            Some(running) if running.id == order.to => return Ok(()),
            Some(running) if running.id == order.from => running,
            _ => {
                return Err(rejected(format!(
                    "replica {} is not on this store",
                    order.from
                )));
            }
        };
        validate_order(&survivor, &order)?;

        // Invalidating the history affects all clients. Skip it if the survivor's log has already
        // changed, because the request is then rejected below.
        if self
            .log_end(range, order.from)
            .is_ok_and(|end| end == order.log_end)
        {
            self.invalidate_history(&order).await?;
        }

        // Compare the log again once the survivor has stopped, when it can no longer grow.
        self.stop(&guard, &survivor).await;
        let last = self
            .log_end(range, order.from)
            .map_err(|error| self.log_failed(&error))?;
        if last != order.log_end {
            let embargo_until = self.embargo_until(range, order.from);
            let restarted = self.start(&guard, range, order.from, embargo_until).await;
            restarted.map_err(|error| self.start_failed(range, &error))?;
            return Err(rejected(format!(
                "the survivor's log advanced from {} to {last} since it was chosen: its Raft group \
                 is still active",
                order.log_end
            )));
        }

        let intent = RecoveryIntent {
            from: order.from,
            to: order.to,
            epoch: order.epoch,
            span: order.span,
        };
        let result = self.replace_survivor(&guard, range, intent).await;
        result
            .map_err(|error| self.fail(format!("unsafe recovery of range {range} failed: {error}")))
    }

    /// Compacts all history before a user range continues without some of its writes, so that no
    /// snapshot changes and no watch resumes across the loss. A recovered sequencer starts without
    /// history anyway.
    pub(super) async fn invalidate_history(&self, order: &RecoverRequest) -> Result<(), StepError> {
        if order.span.is_system() {
            return Ok(());
        }
        let deadline = clock::now() + SEQUENCER_TIMEOUT;
        let busy = |error: &dyn ToString| StepError::Busy(error.to_string());
        let sequencer = &self.ctx.sequencer;
        sequencer
            .call(Request::InvalidateHistory, deadline)
            .await
            .map(drop)
            .map_err(|error| busy(&error))?;
        // Running scans and exports do not ask the sequencer again whether their revision is
        // readable. Advance the GC revision now, so that this store rejects them.
        let bounds = sequencer
            .current(deadline)
            .await
            .map_err(|error| busy(&error))?;
        self.ctx
            .engine
            .advance_gc_revision(bounds.compact)
            .await
            .map_err(|error| busy(&error))
    }

    async fn replace_survivor(
        self: &Arc<Self>,
        guard: &RangeGuard,
        range: RangeId,
        intent: RecoveryIntent,
    ) -> Result<(), Error> {
        let (from, to) = (intent.from, intent.to);

        // Record the intent before any change, so that a restart completes the recovery instead of
        // returning the survivor to its old group.
        self.db
            .local_state
            .begin_recovery(range, intent.clone())
            .await?;

        let host = self.range_host(&TaskTracker::new());
        unsafe_recovery::replace_survivor(&self.db, host, range, &intent).await?;
        self.created.remove(from).await?;

        let successor = self.start(guard, range, to, None).await?;
        tracing::warn!(%range, %from, %to, "unsafe recovery: range continues with this replica \
            only; writes held only by the lost replicas are gone");
        // As the only voter, it wins immediately.
        if successor.raft.trigger().elect(false).await.is_err() {
            tracing::warn!(%range, replica = %to, "replica stopped before it could campaign");
        }
        Ok(())
    }
}

/// Returns true if the replica's leader, which may be the replica itself, can reach a quorum. This
/// needs an active probe, because a hibernated or idle group exchanges no messages and its log does
/// not advance.
async fn has_quorum(replica: &Replica) -> bool {
    let timeout = (2 * replica.ctx.lease_config.duration).min(MAX_QUORUM_TIMEOUT);
    if !replica.is_leader() {
        return replica.leader_has_quorum(timeout).await;
    }
    if replica.lease() == LeaseState::Valid {
        return true;
    }
    // Count only acknowledgements of heartbeats sent from now on, and do not wait for apply.
    let options = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
    let probe = clock::timeout(timeout, replica.raft.get_read_linearizer(options));
    matches!(probe.await, Ok(Ok(_)))
}

fn validate_order(survivor: &Replica, order: &RecoverRequest) -> Result<(), StepError> {
    let Some(descriptor) = survivor.descriptor() else {
        return Err(rejected(
            "the replica is still waiting for its first snapshot",
        ));
    };
    if survivor.lease() == LeaseState::Valid {
        return Err(rejected("the replica is the leader and has a quorum"));
    }
    if !descriptor.span.overlaps(&order.span) {
        return Err(rejected(format!(
            "the replica does not overlap {}",
            order.span
        )));
    }
    if !order.epoch.is_at_least(descriptor.epoch)
        || order.epoch.generation() <= descriptor.epoch.generation()
    {
        return Err(rejected(format!(
            "epoch {} is not newer than the replica's",
            order.epoch
        )));
    }
    Ok(())
}

fn rejected(reason: impl Into<String>) -> StepError {
    StepError::Rejected(reason.into())
}
