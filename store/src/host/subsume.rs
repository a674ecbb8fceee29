//! This store's part of [subsumption](crate::lifecycle::subsume): removes the source replica of a
//! merge, either when the merge is applied locally or when a snapshot that includes the merge
//! displaces it.
//!
//! In a merge, the *target* range *subsumes* its right neighbor, the *source*, by taking over its
//! rows. The source's *range lock*, which is required to start or stop a replica of that range, is
//! held from the time that the replica is stopped until it is destroyed.
//!
//! A snapshot *displaces* a local replica if installing it deletes that replica's rows, because its
//! range was merged away (`docs/internals/split-merge.md`, "Leftover source replicas").

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use tokio_util::task::TaskTracker;

use super::{Host, RangeGuard};
use crate::fsm::command::CommitMerge;
use crate::fsm::range_row::RangeRow;
use crate::fsm::snapshot::SnapshotHeader;
use crate::fsm::state::RangeState;
use crate::lifecycle::error::Error;
use crate::lifecycle::subsume;
use crate::replica::Replica;

/// Timeout for asking another store whether a local replica's bounds are current.
const BOUNDS_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica that was subsumed but is not yet destroyed.
pub(super) struct SubsumedReplica {
    replica: ReplicaId,
    guard: RangeGuard,
}

impl Host {
    /// Stops the source replica of a merge and keeps its range lock for
    /// [`finish_subsume`](Self::finish_subsume).
    pub(super) async fn subsume(&self, commit_merge: &CommitMerge) -> io::Result<RangeState> {
        let range = commit_merge.source;
        let guard = self.lock_range(range).await;
        if let Some(running) = self.replica(range) {
            self.stop(&guard, &running).await;
        }
        let host = self.range_host(&TaskTracker::new());
        let state = subsume::prepare_subsume(&self.db, host, commit_merge).await?;
        let replica = state.identity.replica;
        self.subsumed
            .insert(range, SubsumedReplica { replica, guard });
        Ok(state)
    }

    /// Starts destroying the source replica, whose rows now belong to the target.
    pub(super) fn finish_subsume(self: &Arc<Self>, source: RangeId) {
        if let Some((_, SubsumedReplica { replica, guard })) = self.subsumed.remove(&source) {
            tracing::info!(range = %source, %replica, "range merged into its left neighbor");
            self.ctx.ranges.remove(source);
            self.cleanup_tasks
                .spawn(self.clone().destroy_subsumed(source, replica, guard));
        }
    }

    async fn destroy_subsumed(
        self: Arc<Self>,
        range: RangeId,
        replica: ReplicaId,
        guard: RangeGuard,
    ) {
        let destroy = async {
            subsume::destroy_subsumed(&self.db, range, replica).await?;
            Ok::<_, Error>(self.created.remove(replica).await?)
        };
        if let Err(error) = destroy.await {
            self.ctx.fatal.raise(format!(
                "failed to destroy subsumed replica {replica} of range {range}: {error}"
            ));
        }
        drop(guard);
        self.ctx.dirty_ranges.mark_all();
    }

    /// Returns the local ranges that installing a snapshot on `receiver` displaces. These ranges
    /// were merged away, and no other local replica can still need to subsume them, because any
    /// replica that ends where one of them begins also overlaps the snapshot.
    pub(super) fn displaced(
        &self,
        receiver: ReplicaId,
        snapshot: &RangeRow,
    ) -> impl Iterator<Item = Arc<Descriptor>> {
        let overlapping = self.ctx.ranges.overlapping(receiver, &snapshot.span);
        overlapping.filter(move |local| {
            was_merged_away(local, snapshot) && !has_same_start(local, snapshot)
        })
    }

    /// Stops the replicas that a snapshot for `receiver` [displaces](Self::displaced), and keeps
    /// their range locks for [`finish_subsume`](Self::finish_subsume). Proceeds from left to right,
    /// because each replica may be about to subsume the next and stops only after it has.
    pub(crate) async fn displace(
        &self,
        receiver: ReplicaId,
        snapshot: &RangeRow,
    ) -> io::Result<Vec<(RangeId, Span)>> {
        let mut displaced = Vec::new();
        while let Some(range) = self.first_displaced(receiver, snapshot) {
            let guard = self.lock_range(range).await;
            if self.first_displaced(receiver, snapshot) != Some(range) {
                // In the meantime the replica was destroyed, or recovered on this store with a
                // higher bounds version than the snapshot's.
                continue;
            }
            if let Some(running) = self.replica(range) {
                self.stop(&guard, &running).await;
            }
            let (replica, span) = subsume::prepare_displace(&self.db, range).await?;
            tracing::info!(%range, %replica, "snapshot displaces replica of a merged range");
            self.subsumed
                .insert(range, SubsumedReplica { replica, guard });
            displaced.push((range, span));
        }
        Ok(displaced)
    }

    fn first_displaced(&self, receiver: ReplicaId, snapshot: &RangeRow) -> Option<RangeId> {
        let displaced = self.displaced(receiver, snapshot);
        let running = displaced.filter(|local| !self.subsumed.contains_key(&local.id));
        let first = running.min_by(|a, b| a.span.start().cmp(b.span.start()));
        first.map(|local| local.id)
    }

    /// Destroys the local replica that starts at the same key as a snapshot for `receiver`, if its
    /// range was merged away. The snapshot's range was split off at that key after the merge, so it
    /// has no local data yet and its log never refers to the earlier state.
    ///
    /// Does nothing while another local replica ends at that key and may still have to subsume the
    /// stale one. A left neighbor is past the merge if its bounds version is at least the
    /// snapshot's (a merge yields a higher version than both of its inputs), or if it has missed no
    /// bounds change so far.
    ///
    /// The stale replica may still be the leader of its group, if it is the only member left.
    pub(super) fn destroy_stale_source(&self, receiver: ReplicaId, snapshot: &SnapshotHeader) {
        let row = &snapshot.row;
        let snapshot_range = snapshot.range;
        let stale = self
            .ctx
            .ranges
            .overlapping(receiver, &row.span)
            .find(|local| was_merged_away(local, row) && has_same_start(local, row));
        let Some(replica) = stale.and_then(|stale| self.replica(stale.id)) else {
            return;
        };
        let Some(host) = self.weak_self.upgrade() else {
            return;
        };

        let start = row.span.start().clone();
        let bounds = row.bounds;
        self.cleanup_tasks.spawn(async move {
            let mut checked = Vec::new();
            for left in host.ending_at(&start, bounds, snapshot_range) {
                if left.bounds_are_current(BOUNDS_CHECK_TIMEOUT).await != Some(true) {
                    return;
                }
                checked.push(left.id);
            }

            // Another left neighbor may have appeared in the meantime.
            let current = host.ending_at(&start, bounds, snapshot_range);
            if current.iter().any(|left| !checked.contains(&left.id)) {
                return;
            }

            let stale = replica.range;
            tracing::info!(range = %stale, replica = %replica.id, %snapshot_range, "destroying \
                stale replica of a merged range to accept a snapshot");
            if let Err(error) = host.force_destroy(stale, replica.id).await {
                tracing::warn!(range = %stale, %error, "failed to destroy stale replica");
            }
        });
    }

    /// Returns the local replicas, other than that of `except`, that end at `key` and have a bounds
    /// version below `bounds`.
    fn ending_at(&self, key: &Bytes, bounds: u64, except: RangeId) -> Vec<Arc<Replica>> {
        let replicas = self.replicas();
        let others = replicas.iter().filter(|other| other.range != except);
        let ends_there = |other: &Replica| {
            let local = other.descriptor();
            local.is_some_and(|local| local.span.ends_at(key) && local.epoch.bounds < bounds)
        };
        others.filter(|other| ends_there(other)).cloned().collect()
    }

    /// Notifies the replica that its merge state may have changed.
    pub(super) fn wake_merge_task(&self, range: RangeId) {
        if let Some(replica) = self.replica(range) {
            replica.merge_changed.notify_one();
        }
    }
}

/// Returns true if the snapshot proves that the local range no longer exists: it contains the
/// range's start key at a higher bounds version, which only a merge can cause.
fn was_merged_away(local: &Descriptor, snapshot: &RangeRow) -> bool {
    snapshot.span.contains(local.span.start()) && snapshot.bounds > local.epoch.bounds
}

fn has_same_start(local: &Descriptor, snapshot: &RangeRow) -> bool {
    local.span.start() == snapshot.span.start()
}
