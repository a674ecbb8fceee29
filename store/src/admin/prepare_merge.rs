//! Source side of a range merge (TiKV's `PrepareMerge` and `RollbackMerge`), driven by the source's
//! leader (`docs/internals/split-merge.md`).
//!
//! The *source* merges into its left neighbor, the *target*. It first *freezes*: it stops serving
//! requests, but can still roll back. Once all its replicas have the freeze entry, it *yields*,
//! which rules out a rollback, and asks the target to commit the merge.
//!
//! The next action depends only on the range's [`MergeState`] and on whether this leader started
//! the merge. So any leader of a range that is frozen or has yielded can continue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::merge::CommitMergeRequest as MergeRequest;
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::{self, method};
use holdfast_common::types::ids::{ReplicaId, StoreId};
use holdfast_raft::types::LogId;
use openraft::async_runtime::watch::WatchReceiver;

use super::commit_merge::store_ids;
use super::{StepGuard, busy, rejected};
use crate::fsm::apply::MergeResult;
use crate::fsm::apply::merge::has_voters_only;
use crate::fsm::command::Command;
use crate::fsm::state::MergeState;
use crate::metrics::{METRICS, MergeReason};
use crate::replica::Replica;

/// Maximum time the range stays frozen while a replica lacks the freeze entry.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum lag, in entries, of any replica when the range is frozen.
const MAX_LAG: u64 = 256;

/// Timeout for a merge request to one store.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between rounds of searching for the target's leader, before jitter.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Replica {
    /// Merges this range into its left neighbor and returns once the merge has committed.
    pub(super) async fn merge(self: &Arc<Self>, bounds: u64) -> Result<(), StepError> {
        // The merge continues if the caller stops waiting, or the range would stay frozen.
        let task = tokio::spawn(self.clone().drive_merge(Some(bounds)));
        let result = task.await;
        // The merge may have failed and left the range frozen or yielded. Wake the replica's
        // background task, which then calls `resume_merge`.
        self.merge_changed.notify_one();
        result.unwrap_or_else(|_| Err(busy("the merge was interrupted")))
    }

    /// Resumes an unfinished merge if this replica is the leader. Called whenever leadership or the
    /// merge state may have changed.
    pub(crate) fn resume_merge(self: &Arc<Self>) {
        if self.shared.merge_state() == MergeState::Normal
            || !self.is_leader()
            || self.merge_in_progress.load(Ordering::Acquire)
        {
            return;
        }

        let replica = self.clone();
        tokio::spawn(async move {
            if let Err(error) = replica.clone().drive_merge(None).await {
                tracing::info!(range = %replica.range, %error, "failed to resume merge");
                clock::sleep(clock::jittered(RETRY_DELAY)).await;
            }
            replica.merge_changed.notify_one();
        });
    }

    /// Drives a merge. `from_bounds` is the bounds version from which to start a new one, or `None`
    /// to only resume.
    async fn drive_merge(self: Arc<Self>, from_bounds: Option<u64>) -> Result<(), StepError> {
        let _guard = StepGuard::acquire(&self.merge_in_progress, "a merge is already in progress")?;
        let term = self.leader_status().term;
        match (self.shared.merge_state(), from_bounds) {
            (MergeState::Normal, Some(bounds)) => self.begin_merge(bounds, term).await,
            (MergeState::Normal, None) => Ok(()),
            // An earlier leader started the merge, or this one abandoned it. It is unknown whether
            // all replicas have the freeze entry, so roll back.
            (MergeState::Frozen { .. }, _) => self.rollback_merge(term, "the leader changed").await,
            (MergeState::Yielded { freeze_index }, _) => {
                self.await_commit_merge(freeze_index).await
            }
        }
    }

    async fn begin_merge(self: &Arc<Self>, bounds: u64, term: u64) -> Result<(), StepError> {
        let _guard = self.begin_step()?;
        let descriptor = self.step_descriptor()?;
        if descriptor.epoch.bounds != bounds {
            return Err(rejected(format!(
                "the bounds version is {}, but the merge was planned for {bounds}",
                descriptor.epoch.bounds
            )));
        }

        // A frozen range serves no requests, so freeze only if every replica and the target are
        // ready to finish the merge.
        let lagging = self.peers().into_iter().find(|peer| {
            let is_caught_up = peer.lag_entries.is_some_and(|lag| lag <= MAX_LAG);
            let is_replicating = is_caught_up && !self.is_replication_paused(peer.replica);
            !(peer.live && is_replicating)
        });
        if let Some(peer) = lagging {
            return Err(busy(format!(
                "replica {} is not live, is lagging, or is on a store whose disk is almost full",
                peer.replica
            )));
        }
        self.send_to_target(None).await?;

        // No write applies after the freeze, so the target inherits the state as of that entry.
        let started = clock::now();
        let (frozen, result) = self
            .propose_in_term::<MergeResult>(term, &Command::Freeze { bounds }, || {})
            .await?;
        result.map_err(rejected)?;

        // Each store merges its own replica of this range, and may have to do so after the other
        // replicas are gone. So every replica needs the freeze in its log; a quorum is not enough.
        if clock::timeout(FREEZE_TIMEOUT, self.wait_replicated_to_all(frozen)).await != Ok(true) {
            self.rollback_merge(term, "a replica did not receive the freeze in time")
                .await?;
            return Err(busy(
                "a replica did not keep up, so the merge was rolled back",
            ));
        }

        // The yield rules out a rollback, also by a later leader. Only then may the target take the
        // keys. The freeze has incremented the bounds version.
        let yield_command = Command::Yield { bounds: bounds + 1 };
        self.propose_merge(term, yield_command).await?;

        self.await_commit_merge(frozen).await?;
        tracing::info!(
            range = %self.range,
            frozen_ms = started.elapsed().as_millis() as u64,
            "merged this range into its left neighbor"
        );
        Ok(())
    }

    /// Waits until every member, including this leader, has synced the entry at `index`. Returns
    /// false if this replica loses leadership.
    async fn wait_replicated_to_all(&self, index: u64) -> bool {
        let mut metrics = self.raft.metrics();
        loop {
            let all = {
                let current = metrics.borrow_watched();
                let Some(replication) = &current.replication else {
                    return false;
                };
                let members = current.membership_config.membership().nodes();
                all_have(replication, members.map(|(id, _)| *id), index)
            };
            if all {
                return true;
            }
            if metrics.changed().await.is_err() {
                return false;
            }
        }
    }

    async fn rollback_merge(&self, term: u64, reason: &str) -> Result<(), StepError> {
        let descriptor = self.step_descriptor()?;
        let command = Command::Unfreeze {
            bounds: descriptor.epoch.bounds,
        };
        self.propose_merge(term, command).await?;
        METRICS.merges[MergeReason::RolledBack].increment(1);
        tracing::warn!(range = %self.range, reason, "merge rolled back");
        Ok(())
    }

    /// Asks the left neighbor to commit the merge until it succeeds, then waits for this replica to
    /// stop. `frozen` is the index of the freeze entry.
    async fn await_commit_merge(&self, frozen: u64) -> Result<(), StepError> {
        loop {
            match self.send_to_target(Some(frozen)).await {
                Ok(()) => break,
                Err(error) if !self.is_leader() || self.is_stopped() => return Err(error),
                Err(error) => {
                    tracing::debug!(range = %self.range, %error, "merge not committed yet, \
                        retrying")
                }
            }
            clock::sleep(clock::jittered(RETRY_DELAY)).await;
        }

        // The target's local replica may not have applied the merge yet.
        let _ = clock::timeout(COMMIT_TIMEOUT, self.stopped()).await;
        Ok(())
    }

    /// Sends the merge request to the left neighbor's leader by trying each store, since both
    /// ranges are on the same stores.
    ///
    /// With the index of the freeze entry in `frozen`, it asks the target to commit the merge. With
    /// `None`, it only asks whether the target is ready.
    async fn send_to_target(&self, frozen: Option<u64>) -> Result<(), StepError> {
        let descriptor = self.step_descriptor()?;
        // If the target has moved to other stores, a yielded range must move there too. Meanwhile
        // it has a learner, which may have no data yet, and whose store could not apply the merge.
        if !has_voters_only(&descriptor) {
            return Err(busy("the range is changing its replicas"));
        }
        let request = MergeRequest {
            source: self.range,
            bounds: descriptor.epoch.bounds,
            start: descriptor.span.start().clone(),
            stores: store_ids(&descriptor),
            freeze_index: frozen,
        };

        // Try the local store first.
        let mut last_error = busy("the left neighbor has no leader");
        let mut order = request.stores.clone();
        order.sort_by_key(|store| *store != self.ctx.store);
        for store in order {
            match self.send_to_store(store, &request).await {
                Ok(()) => return Ok(()),
                Err(StepError::NotLeader(_) | StepError::NoSuchRange(_)) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn send_to_store(&self, store: StoreId, request: &MergeRequest) -> Result<(), StepError> {
        let name = self.ctx.addresses.label(store);
        let unreachable = || busy(format!("store {name} is unreachable"));
        let peer = self.ctx.peer(store).ok_or_else(unreachable)?;
        let deadline = clock::now() + COMMIT_TIMEOUT;
        let call = peer.call(method::STORE_COMMIT_MERGE, proto::encode(request), deadline);
        let result = call.await.map_err(|_| unreachable())?;
        proto::decode(&result).map_err(busy)?
    }
}

/// Returns true if all `members` are known to have synced the entry at `index`.
///
/// The leader itself may be last, because it applies entries that a quorum synced without it. If it
/// then lost the entry in a crash, no replica would remain to resend it, and its store could never
/// complete the merge.
fn all_have(
    matched: &BTreeMap<ReplicaId, Option<LogId>>,
    mut members: impl Iterator<Item = ReplicaId>,
    index: u64,
) -> bool {
    members.all(|id| {
        let matched = matched.get(&id).cloned().flatten();
        matched.is_some_and(|matched| matched.index >= index)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freeze_waits_for_leader_sync_too() {
        let members = [1, 2, 3].map(ReplicaId);
        let have = |synced: [Option<u64>; 3]| {
            let logs = synced.map(|synced| synced.map(|index| LogId::new_term_index(2, index)));
            all_have(
                &members.into_iter().zip(logs).collect(),
                members.into_iter(),
                9,
            )
        };
        assert!(have([Some(9), Some(9), Some(10)]));
        assert!(
            !have([Some(8), Some(9), Some(9)]),
            "the leader lacks the entry"
        );
        assert!(
            !have([Some(9), Some(9), None]),
            "a follower lacks the entry"
        );
    }
}
