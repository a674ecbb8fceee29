//! Going into the left neighbour: the source's part of a merge, driven by the source's leader (`docs/internals/split-merge.md`).
//!
//! What to do next is a function of how far the range has come ([`Merge`]) and of whether this leader began it. So whoever
//! leads a range that is frozen, or has yielded, can go on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::merge::Absorb as Request;
use holdfast_common::proto::placement::StepError;
use holdfast_common::proto::{self, method};
use holdfast_common::raft::types::LogId;
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{ReplicaId, StoreId};
use openraft::async_runtime::watch::WatchReceiver;

use super::commit_merge::stores;
use crate::fsm::apply::MergeAnswer;
use crate::fsm::command::Command;
use crate::fsm::state::Merge;
use crate::metrics;
use crate::replica::Replica;

/// How long the range may be frozen while a replica lacks the freeze.
const CATCH_UP: Duration = Duration::from_secs(3);

/// Most entries that a replica may lack when the range is frozen.
const MAX_LAG: u64 = 256;

/// How long one store is asked.
const ASK: Duration = Duration::from_secs(5);

/// Pause between two rounds of asking for the target's leader; jittered.
const PAUSE: Duration = Duration::from_millis(50);

impl Replica {
    /// Gives the range to its left neighbour, and returns when that has taken it over.
    pub(super) async fn merge(self: &Arc<Self>, bounds: u64) -> Result<(), StepError> {
        let driver = tokio::spawn(self.clone().drive_merge(Some(bounds)));
        let ended = driver.await;
        // Whatever state it left the range in is looked at again.
        self.merging.notify_one();
        ended.unwrap_or_else(|_| Err(StepError::Busy("the merge was interrupted".to_owned())))
    }

    /// Goes on with a merge that this replica finds begun, if it leads: called whenever it may have come to lead, or the
    /// range to be in a merge.
    pub(crate) fn resume_merge(self: &Arc<Self>) {
        if self.shared.merge() == Merge::No || !self.leads() || self.driving.load(Ordering::Acquire) {
            return;
        }
        let replica = self.clone();
        tokio::spawn(async move {
            if let Err(error) = replica.clone().drive_merge(None).await {
                tracing::info!(range = %replica.range, %error, "a merge was not finished here");
                clock::sleep(clock::jittered(PAUSE)).await;
            }
            replica.merging.notify_one();
        });
    }

    /// `begin`: the bounds version from which to begin a merge, rather than go on with one.
    async fn drive_merge(self: Arc<Self>, begin: Option<u64>) -> Result<(), StepError> {
        let _driving = Driving::begin(&self.driving)?;
        let term = self.standing().term;
        match (self.shared.merge(), begin) {
            (Merge::No, Some(bounds)) => self.begin_merge(bounds, term).await,
            (Merge::No, None) => Ok(()),
            // Begun by an earlier leader, or by this one and given up: nobody knows what other replicas have.
            (Merge::Frozen { .. }, _) => self.thaw(term, "its leader changed").await,
            (Merge::Yielded { frozen }, _) => self.be_absorbed(frozen).await,
        }
    }

    async fn begin_merge(self: &Arc<Self>, bounds: u64, term: u64) -> Result<(), StepError> {
        let _slot = self.begin_step()?;
        let descriptor = self.descriptor().ok_or(StepError::NoSuchRange(self.range))?;
        if descriptor.epoch.bounds != bounds {
            return Err(StepError::Refused(format!(
                "the bounds are at version {}, the merge was meant for {bounds}",
                descriptor.epoch.bounds
            )));
        }
        let behind = self.peers().into_iter().find(|peer| {
            let near = peer.lag.is_some_and(|lag| lag <= MAX_LAG);
            let follows = near && !self.leaves_alone(peer.id);
            !(peer.live && follows)
        });
        if let Some(peer) = behind {
            return Err(StepError::Busy(format!(
                "replica {} is not live, far behind or on a store without room",
                peer.id
            )));
        }
        self.ask(None).await?;
        let begun = clock::now();
        let (frozen, answer) = self
            .propose_in::<MergeAnswer>(term, &Command::Freeze { bounds }, || {})
            .await?;
        answer.map_err(|refused| StepError::Refused(refused.to_string()))?;
        if clock::timeout(CATCH_UP, self.everyone_has(frozen)).await != Ok(true) {
            self.thaw(term, "a replica did not get the freeze in time")
                .await?;
            return Err(StepError::Busy(
                "a replica did not keep up; the range was thawed".to_owned(),
            ));
        }
        let give_up = Command::Yield { bounds: bounds + 1 };
        let (_, answer) = self.propose_in::<MergeAnswer>(term, &give_up, || {}).await?;
        answer.map_err(|refused| StepError::Busy(refused.to_string()))?;
        self.be_absorbed(frozen).await?;
        tracing::info!(range = %self.range, frozen_ms = begun.elapsed().as_millis() as u64, "the range was merged away");
        Ok(())
    }

    /// Waits until every member, this leader included, has the entry at `index` in its synced log; false when this replica leads no more.
    async fn everyone_has(&self, index: u64) -> bool {
        let mut metrics = self.raft.metrics();
        loop {
            let all = {
                let now = metrics.borrow_watched();
                let Some(replication) = &now.replication else {
                    return false;
                };
                let members = now.membership_config.membership().nodes();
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

    async fn thaw(&self, term: u64, why: &str) -> Result<(), StepError> {
        let descriptor = self.descriptor().ok_or(StepError::NoSuchRange(self.range))?;
        let thaw = Command::Thaw {
            bounds: descriptor.epoch.bounds,
        };
        let (_, answer) = self.propose_in::<MergeAnswer>(term, &thaw, || {}).await?;
        answer.map_err(|refused| StepError::Busy(refused.to_string()))?;
        metrics::thawed();
        tracing::warn!(range = %self.range, why, "a merge was taken back");
        Ok(())
    }

    /// Asks the left neighbour to take the range over until it has, then waits for this replica's end.
    async fn be_absorbed(&self, frozen: u64) -> Result<(), StepError> {
        loop {
            match self.ask(Some(frozen)).await {
                Ok(()) => break,
                Err(error) if !self.leads() || self.is_stopped() => return Err(error),
                Err(error) => tracing::debug!(range = %self.range, %error, "not taken over yet"),
            }
            clock::sleep(clock::jittered(PAUSE)).await;
        }
        // The neighbour's replica here may still have to apply it.
        let _ = clock::timeout(ASK, self.stopped()).await;
        Ok(())
    }

    /// Asks whoever leads the left neighbour, which lies on the same stores.
    async fn ask(&self, frozen: Option<u64>) -> Result<(), StepError> {
        let descriptor = self.descriptor().ok_or(StepError::NoSuchRange(self.range))?;
        let request = Request {
            source: self.range,
            bounds: descriptor.epoch.bounds,
            start: descriptor.span.start().clone(),
            stores: stores(&descriptor),
            frozen,
        };
        let mut last = StepError::Busy("nobody leads the left neighbour".to_owned());
        let mut order = request.stores.clone();
        order.sort_by_key(|store| *store != self.site.store);
        for store in order {
            match self.ask_store(store, &request).await {
                Ok(()) => return Ok(()),
                Err(StepError::NotLeader(_) | StepError::NoSuchRange(_)) => {}
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn ask_store(&self, store: StoreId, request: &Request) -> Result<(), StepError> {
        let unreachable = || StepError::Busy(format!("store {store} can't be reached"));
        let address = self.site.addresses.get(store).ok_or_else(unreachable)?;
        let deadline = clock::now() + ASK;
        let call = self.site.client.call(
            &address,
            Lane::Fast,
            method::STORE_ABSORB,
            proto::encode(request),
            deadline,
        );
        let answer = call.await.map_err(|_| unreachable())?;
        proto::decode(&answer).map_err(|error| StepError::Busy(error.to_string()))?
    }
}

/// Whether each of `members` has the entry at `index` in its synced log, by what the leader knows. The leader may lack it longest:
/// it applies what a majority has synced without it. If it lost the entry to a crash then, nobody would be left to send it, and its store could
/// never take the range over.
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

/// Held by the one task that drives a range's merge.
struct Driving<'a>(&'a AtomicBool);

impl<'a> Driving<'a> {
    fn begin(driving: &'a AtomicBool) -> Result<Self, StepError> {
        if driving.swap(true, Ordering::AcqRel) {
            return Err(StepError::Busy("the merge is under way".to_owned()));
        }
        Ok(Self(driving))
    }
}

impl Drop for Driving<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_that_its_leader_has_not_synced_itself_is_waited_for() {
        let members = [1, 2, 3].map(ReplicaId);
        let have = |synced: [Option<u64>; 3]| {
            let logs = synced.map(|synced| synced.map(|index| LogId::new_term_index(2, index)));
            all_have(&members.into_iter().zip(logs).collect(), members.into_iter(), 9)
        };
        assert!(have([Some(9), Some(9), Some(10)]));
        assert!(!have([Some(8), Some(9), Some(9)]), "of the leader");
        assert!(!have([Some(9), Some(9), None]), "of a follower");
    }
}
