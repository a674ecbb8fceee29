//! The store's implementation of [`RangeHost`]: side effects of applying an entry that reach beyond
//! its range.
//!
//! The `Host` owns all replicas of the store. A replica's state machine calls it to start the
//! *child* of a split, which is the new right-hand range, or to *subsume* the source of a merge:
//! stop that range's local replica and take over its rows. The host starts or stops a replica only
//! while it holds the *range lock* for that range ID. An *uninitialized* replica has no data yet,
//! and waits for a snapshot.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::proto::history::Change;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::SupportedVersions;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{Host, RangeGuard};
use crate::consistency_check::checksum;
use crate::fsm::applied_state::SharedAppliedState;
use crate::fsm::apply::SplitChild;
use crate::fsm::command::CommitMerge;
use crate::fsm::range_row::RangeRow;
use crate::fsm::state::{RangeState, ReplicaIdentity};
use crate::fsm::state_machine::RangeHost;

/// Interval at which a state machine that waits for disk space checks whether it must stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A state machine's handle to the host. The reference is weak because the host owns the state
/// machine.
struct HostHandle {
    host: Weak<Host>,
    supported: SupportedVersions,
    /// Dropped together with the state machine, so that the host can wait for that. Its tracker is
    /// closed when the replica is being stopped.
    machine: TaskTrackerToken,
}

impl HostHandle {
    fn upgrade(&self) -> io::Result<Arc<Host>> {
        self.host
            .upgrade()
            .ok_or_else(|| io::Error::other("the store is stopping"))
    }
}

impl RangeHost for HostHandle {
    fn supported_versions(&self) -> SupportedVersions {
        self.supported
    }

    fn before_split<'a>(&'a self, child: &'a SplitChild) -> BoxFuture<'a, io::Result<bool>> {
        async { self.upgrade()?.before_split(child).await }.boxed()
    }

    fn after_split(&self, child: SplitChild) {
        if let Some(host) = self.host.upgrade() {
            host.after_split(child);
        }
    }

    fn before_merge<'a>(
        &'a self,
        commit_merge: &'a CommitMerge,
    ) -> BoxFuture<'a, io::Result<RangeState>> {
        async { self.upgrade()?.subsume(commit_merge).await }.boxed()
    }

    fn after_merge(&self, source: RangeId) {
        if let Some(host) = self.host.upgrade() {
            host.finish_subsume(source);
        }
    }

    fn is_tombstoned(&self, replica: ReplicaId) -> bool {
        self.host
            .upgrade()
            .is_some_and(|host| host.db.local_state.is_tombstoned(replica))
    }

    fn find_overlap(&self, this: ReplicaId, span: &Span) -> Option<RangeId> {
        let host = self.host.upgrade()?;
        // A replica that was stopped to be subsumed is still listed, but its rows are about to be
        // taken over, so it does not count. A range whose destruction or unsafe recovery is
        // unfinished does.
        let live = host
            .ctx
            .ranges
            .overlapping(this, span)
            .find(|other| !host.subsumed.contains_key(&other.id));
        live.map(|other| other.id)
            .or_else(|| host.db.local_state.overlapping_intent(span))
    }

    fn stop_merged_sources<'a>(
        &'a self,
        this: ReplicaId,
        snapshot: &'a RangeRow,
    ) -> BoxFuture<'a, io::Result<Vec<(RangeId, Span)>>> {
        async move { self.upgrade()?.displace(this, snapshot).await }.boxed()
    }

    fn is_watched(&self, span: &Span) -> bool {
        let host = self.host.upgrade();
        host.is_some_and(|host| host.ctx.subscriptions.lock().is_watched(span))
    }

    fn publish_changes(&self, changes: &[Change]) {
        if let Some(host) = self.host.upgrade() {
            let mut subscriptions = host.ctx.subscriptions.lock();
            for change in changes {
                subscriptions.publish(change);
            }
        }
    }

    fn before_consistency_check(&self, this: ReplicaIdentity, check: u64) {
        if let Some(host) = self.host.upgrade() {
            checksum::mark_pending(&host.ctx, this, check);
        }
    }

    fn run_consistency_check<'a>(
        &'a self,
        this: ReplicaIdentity,
        check: u64,
        history_from: Revision,
    ) -> BoxFuture<'a, ()> {
        async move {
            // Hold only the context, not the host: apply may wait for the engine, and stopping the
            // host waits for apply.
            let ctx = self.host.upgrade().map(|host| host.ctx.clone());
            if let Some(ctx) = ctx {
                checksum::start_checksum(&ctx, this, check, history_from).await;
            }
        }
        .boxed()
    }

    fn wait_for_disk_space(&self) -> BoxFuture<'_, io::Result<()>> {
        async {
            // Hold only the budget, not the host, because stopping the host waits for apply.
            let budget = self.upgrade()?.ctx.engine.disk_budget().clone();
            let _ = clock::timeout(STOP_CHECK_INTERVAL, budget.updated()).await;
            if self.machine.task_tracker().is_closed() {
                Err(io::Error::other("the replica is stopping"))
            } else {
                Ok(())
            }
        }
        .boxed()
    }

    fn descriptor_changed(&self, range: RangeId) {
        if let Some(host) = self.host.upgrade() {
            // An incoming snapshot reserves its span until it is installed, which has happened by
            // now.
            host.ctx.ranges.release(range);
            host.ctx.dirty_ranges.mark(range);
            host.wake_merge_task(range);
        }
    }
}

impl Host {
    /// Creates a handle for a state machine, which `machines` tracks while the handle lives.
    pub(super) fn range_host(&self, machines: &TaskTracker) -> Arc<dyn RangeHost> {
        Arc::new(HostHandle {
            host: self.weak_self.clone(),
            supported: self.ctx.versions.supported(),
            machine: machines.token(),
        })
    }

    /// Acquires the child's range lock, which [`after_split`](Self::after_split) passes on to start
    /// the child, and stops any uninitialized replica of the child range. Returns false if the
    /// store has a newer replica of that range, which the child must not replace.
    async fn before_split(&self, child: &SplitChild) -> io::Result<bool> {
        let range = child.descriptor.id;
        let guard = self.lock_range(range).await;
        if let Some(replica) = child.replica()
            && self
                .created
                .has_newer(range, replica)
                .map_err(io::Error::other)?
        {
            tracing::info!(%range, %replica, "skipping split child: a newer replica of its range \
                exists on this store");
            return Ok(false);
        }
        if let Some(running) = self.replica(range) {
            if running.descriptor().is_some() {
                return Err(io::Error::other(format!(
                    "split child range {range} already has data on this store"
                )));
            }
            self.stop(&guard, &running).await;
        }
        self.splitting.insert(range, guard);
        Ok(true)
    }

    /// Starts the split child. On the store that leads the parent, the child campaigns immediately,
    /// so the new range is leaderless only briefly.
    fn after_split(self: &Arc<Self>, child: SplitChild) {
        let range = child.descriptor.id;
        let Some((_, guard)) = self.splitting.remove(&range) else {
            return;
        };
        // The parent is the range that now ends where the child starts.
        let leads_parent = self.replicas().iter().any(|replica| {
            let ends_there = |span: &Span| span.ends_at(child.descriptor.span.start());
            replica
                .descriptor()
                .is_some_and(|parent| ends_there(&parent.span))
                && replica.is_leader()
        });
        let Some(replica) = child.replica() else {
            return;
        };
        // Index the child immediately, so that requests sent to the parent for the child's keys are
        // redirected.
        let shared = SharedAppliedState::default();
        shared.update(|view| view.descriptor = Some(child.descriptor.clone()));
        self.ctx.ranges.insert(range, replica, shared);
        tokio::spawn(
            self.clone()
                .start_split_child(guard, range, replica, leads_parent),
        );
    }

    async fn start_split_child(
        self: Arc<Self>,
        guard: RangeGuard,
        range: RangeId,
        replica: ReplicaId,
        campaign: bool,
    ) {
        let embargo_until = self.embargo_until(range, replica);
        let child = match self.open(&guard, range, replica, embargo_until).await {
            Ok(child) => child,
            Err(error) => return drop(self.start_failed(range, &error)),
        };
        failpoint::reached(CrashPoint::ChildStarted);
        // This election skips pre-vote, so it must start before `register` lets any leader of the
        // range reach the child. The child must also not have acknowledged a leader in an earlier
        // run, because it has forgotten that leader's lease. `embargo_until` is set if there may
        // have been such a run, and keeps the child out of elections until then.
        if campaign && embargo_until.is_none() && child.raft.trigger().elect(false).await.is_err() {
            tracing::warn!(%range, %replica, "replica stopped before it could campaign");
        }
        self.register(&child, embargo_until);
    }
}
