//! Target side of a range merge (`CommitMerge`): the left range subsumes its right neighbor
//! (`docs/internals/split-merge.md`).
//!
//! The right neighbor is the *source*. It first *freezes*, which stops its requests, and then
//! *yields*, after which the merge can no longer be rolled back. It then asks the target to commit.

use std::sync::Arc;

use holdfast_common::env::clock;
use holdfast_common::proto::merge::CommitMergeRequest as MergeRequest;
use holdfast_common::proto::placement::{Step, StepError, VoterChange};
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::range::Descriptor;

use super::{STEP_TIMEOUT, busy};
use crate::fsm::apply::merge::has_voters_only;
use crate::fsm::command::{Command, CommitMerge};
use crate::fsm::state::MergeState;
use crate::host::Host;
use crate::metrics::{METRICS, MergeReason};
use crate::replica::Replica;

impl Host {
    /// Merges the source range into its left neighbor and returns once that has applied the merge.
    /// If the request has no freeze index, only checks that the merge is possible.
    ///
    /// # Errors
    /// Fails if the merge was not applied or the target's leader is not on this store.
    pub(crate) async fn commit_merge(
        self: &Arc<Self>,
        request: MergeRequest,
    ) -> Result<(), StepError> {
        // The source repeats its request until it gets a response, so a duplicate must succeed.
        if self.is_already_merged(&request) {
            return Ok(());
        }

        let target = self
            .merge_target(&request)
            .ok_or(StepError::NoSuchRange(request.source))?;
        if !target.is_leader() {
            return Err(StepError::NotLeader(target.range));
        }

        // The request may be a late duplicate: the target merged the source long ago, and has since
        // split at the same key again. It then looks like the right target, but has no source
        // replica to subsume.
        if request.freeze_index.is_some() && self.replica(request.source).is_none() {
            return Err(busy("this store has no replica of the merge source"));
        }

        let merge = clock::timeout(STEP_TIMEOUT, target.commit_merge(&request));
        let result = merge.await;
        result.unwrap_or_else(|_| Err(busy("the merge timed out")))
    }

    /// Returns true if another local replica contains the source's start key at a later bounds
    /// version, which means that the source was merged. A replica that contains it at an older
    /// version has not yet applied the split that created the source.
    fn is_already_merged(&self, request: &MergeRequest) -> bool {
        let is_later = |range: &Descriptor| {
            range.span.contains(&request.start) && range.epoch.bounds > request.bounds
        };
        self.find_replica(|range| range.id != request.source && is_later(range))
            .is_some()
    }

    /// Returns the local replica that ends at the source's start key.
    fn merge_target(&self, request: &MergeRequest) -> Option<Arc<Replica>> {
        self.find_replica(|range| range.id != request.source && range.span.ends_at(&request.start))
    }

    fn find_replica(&self, predicate: impl Fn(&Descriptor) -> bool) -> Option<Arc<Replica>> {
        self.replicas()
            .iter()
            .find(|replica| replica.descriptor().is_some_and(|range| predicate(&range)))
            .cloned()
    }

    /// Checks that `step` does not conflict with a merge.
    ///
    /// While a range is frozen, neither its membership nor its left neighbor's may change, because
    /// each store needs a replica of both.
    ///
    /// A range that has yielded cannot roll back. If its left neighbor has moved to other stores in
    /// the meantime, it must be allowed to follow. Once the two are on the same stores, it must
    /// stay. Otherwise they could end up on different stores with neither able to change.
    pub(super) fn check_merge_allows(
        &self,
        replica: &Replica,
        step: &Step,
    ) -> Result<(), StepError> {
        if !matches!(
            step,
            Step::AddLearner { .. } | Step::ChangeVoters { .. } | Step::TransferLeader { .. }
        ) {
            return Ok(());
        }

        let merging_error = || Err(busy("the range is being merged"));
        let Some(descriptor) = replica.descriptor() else {
            return Ok(());
        };

        let is_transfer = matches!(step, Step::TransferLeader { .. });
        match replica.shared.merge_state() {
            MergeState::Frozen { .. } => return merging_error(),
            MergeState::Yielded { .. }
                if !is_transfer && self.is_colocated_with_left(&descriptor) =>
            {
                return merging_error();
            }
            _ if is_transfer => return Ok(()),
            _ => {}
        }

        // This range may also be the target of its right neighbor's merge.
        let right = self.find_replica(|range| descriptor.span.ends_at(range.span.start()));
        match right.map(|right| right.shared.merge_state()) {
            None | Some(MergeState::Normal) => Ok(()),
            Some(_) => merging_error(),
        }
    }

    /// Returns true if `range` has only voters, and the left neighbor is on the same stores
    /// according to its local replica.
    fn is_colocated_with_left(&self, range: &Descriptor) -> bool {
        let is_colocated = |left: &Descriptor| {
            left.span.ends_at(range.span.start()) && store_ids(left) == store_ids(range)
        };
        has_voters_only(range) && self.find_replica(is_colocated).is_some()
    }
}

impl Replica {
    async fn commit_merge(self: &Arc<Self>, request: &MergeRequest) -> Result<(), StepError> {
        // The source asks before it freezes, so that it does not stop serving for a merge that this
        // range cannot commit, for example for lack of a quorum.
        let Some(frozen) = request.freeze_index else {
            self.check_can_merge(request)?;
            let confirmed = self.read_index().await;
            return confirmed.map_err(busy);
        };

        let _guard = self.begin_step()?;
        self.remove_learners().await?;

        // The command carries the epoch that was checked. Apply rejects it if a split or a
        // membership change comes first.
        let term = self.leader_status().term;
        let descriptor = self.check_can_merge(request)?;
        let command = CommitMerge {
            bounds: descriptor.epoch.bounds,
            membership: descriptor.epoch.membership,
            source: request.source,
            freeze_index: frozen,
        };
        self.propose_merge(term, Command::CommitMerge(command))
            .await?;

        METRICS.merges[MergeReason::Committed].increment(1);
        tracing::info!(range = %self.range, source = %request.source, "merged the right neighbor \
            into this range");
        Ok(())
    }

    /// Removes learners that were added after this range accepted the merge. No other membership
    /// change is allowed now, and the source is unavailable until the merge commits.
    async fn remove_learners(self: &Arc<Self>) -> Result<(), StepError> {
        let membership = self.membership();
        let [voters] = membership.get_joint_config().as_slice() else {
            return Ok(());
        };
        let members = membership.nodes().map(|(id, _)| *id);
        let learners: Vec<_> = members.filter(|id| !voters.contains(id)).collect();
        if learners.is_empty() {
            return Ok(());
        }
        let change = VoterChange {
            from: voters.iter().copied().collect(),
            promote: Vec::new(),
            remove: learners,
        };
        self.change_voters(&change).await
    }

    /// Checks that this range's applied state allows merging the source, and returns its
    /// descriptor.
    fn check_can_merge(&self, request: &MergeRequest) -> Result<Arc<Descriptor>, StepError> {
        let descriptor = self.step_descriptor()?;
        if !descriptor.span.ends_at(&request.start) {
            return Err(busy("the left neighbor's bounds have changed"));
        }
        if self.shared.merge_state() != MergeState::Normal {
            return Err(busy("the left neighbor is itself being merged"));
        }
        if !has_voters_only(&descriptor) || store_ids(&descriptor) != request.stores {
            return Err(busy("the left neighbor is not on the same stores"));
        }
        Ok(descriptor)
    }
}

/// Returns the stores of a range in ascending order.
pub(super) fn store_ids(descriptor: &Descriptor) -> Vec<StoreId> {
    let mut store_ids: Vec<_> = descriptor
        .replicas
        .iter()
        .map(|replica| replica.store)
        .collect();
    store_ids.sort_unstable();
    store_ids
}
