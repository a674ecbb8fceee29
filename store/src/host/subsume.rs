//! Taking a range over on this store, and making way for snapshots over what was taken over elsewhere: see
//! [`subsume`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Descriptor;
use tokio_util::task::TaskTracker;

use super::range_host::Effects;
use super::{Host, Turn};
use crate::fsm::command::Absorb;
use crate::fsm::range_row::RangeRow;
use crate::fsm::snapshot::Header;
use crate::fsm::state::RangeState;
use crate::fsm::state_machine::RangeHost;
use crate::lifecycle::subsume::Site;
use crate::lifecycle::{destroy, subsume};
use crate::replica::Replica;

/// How long another store may take to say whether a replica of this one is up to date.
const PATIENCE: Duration = Duration::from_secs(1);

/// A replica that was taken over and is not buried yet.
pub(super) struct Ended {
    replica: ReplicaId,
    turn: Turn,
}

impl Host {
    /// Ends the source's replica on this store and keeps its turn for [`taken_over`](Self::taken_over).
    pub(super) async fn take_over(&self, absorb: &Absorb) -> io::Result<RangeState> {
        let range = absorb.source;
        let turn = self.turn(range).await;
        if let Some(running) = self.replica(range) {
            self.stop(&turn, &running).await;
            if let Some(feed) = running.shared.feed().take() {
                self.site.feeds.leave(range, feed);
            }
        }
        let host: Arc<dyn RangeHost> = Arc::new(Effects::new(self.me.clone(), &TaskTracker::new()));
        let site = Site {
            engine: &self.site.engine,
            log: &self.log,
            ledger: &self.ledger,
            store: self.site.store,
        };
        let state = subsume::conclude(site, host, absorb).await?;
        let replica = state.identity.replica;
        self.ended.insert(range, Ended { replica, turn });
        Ok(state)
    }

    /// Buries the source's replica, whose rows are the target's now.
    pub(super) fn taken_over(self: &Arc<Self>, source: RangeId) {
        if let Some((_, Ended { replica, turn })) = self.ended.remove(&source) {
            tracing::info!(range = %source, %replica, "the range went into its left neighbour");
            self.site.ranges.remove(source);
            self.burials.spawn(self.clone().bury(source, replica, turn));
        }
    }

    async fn bury(self: Arc<Self>, range: RangeId, replica: ReplicaId, turn: Turn) {
        let (engine, log, ledger) = (&self.site.engine, &self.log, &self.ledger);
        let buried = async {
            subsume::bury(engine, log, ledger, range, replica).await?;
            Ok::<_, destroy::Error>(self.births.forget(replica).await?)
        };
        if let Err(error) = buried.await {
            self.site
                .alarm
                .raise(format!("burying replica {replica} of range {range}: {error}"));
        }
        drop(turn);
        self.site.news.of_all();
    }

    /// What replicas here hold, but for `me`, that is to go when a snapshot of `me` is installed: their ranges were merged away, and nobody
    /// else may have to take them over. For who ends on this store where they begin holds part of the snapshot's keys as well.
    pub(super) fn displaced(
        &self,
        me: ReplicaId,
        snapshot: &RangeRow,
    ) -> impl Iterator<Item = Arc<Descriptor>> {
        let there = self.site.ranges.overlapping(me, &snapshot.span);
        there.filter(move |held| was_merged_away(held, snapshot) && !begins_with(held, snapshot))
    }

    /// Ends the replicas that a snapshot of `me` [displaces](Self::displaced), and keeps their turns for [`taken_over`](Self::taken_over). From left
    /// to right: each may be about to take the next over, and ends when it has.
    pub(crate) async fn displace(
        &self,
        me: ReplicaId,
        snapshot: &RangeRow,
    ) -> io::Result<Vec<(RangeId, Span)>> {
        let mut displaced = Vec::new();
        while let Some(range) = self.first_displaced(me, snapshot) {
            let turn = self.turn(range).await;
            if self.first_displaced(me, snapshot) != Some(range) {
                // It was destroyed meanwhile, or brought back from this store under larger bounds than the snapshot's.
                continue;
            }
            if let Some(running) = self.replica(range) {
                self.stop(&turn, &running).await;
            }
            let (replica, span) = subsume::give_way(&self.site.engine, &self.ledger, range).await?;
            tracing::info!(%range, %replica, "a replica of a range that was merged away gives way to a snapshot");
            self.ended.insert(range, Ended { replica, turn });
            displaced.push((range, span));
        }
        Ok(displaced)
    }

    fn first_displaced(&self, me: ReplicaId, snapshot: &RangeRow) -> Option<RangeId> {
        let displaced = self.displaced(me, snapshot);
        let running = displaced.filter(|held| !self.ended.contains_key(&held.id));
        let first = running.min_by(|a, b| a.span.start().cmp(b.span.start()));
        first.map(|held| held.id)
    }

    /// Destroys the replica that begins where a snapshot of `me` does, if its range was merged away. The snapshot's range was split off there
    /// since, so nothing is here of it yet, and its log will not ask for what was before. Not while another replica of this store ends there
    /// and may have to take the dead one over. One whose bounds are as large as the snapshot's has done with that, for the bounds that
    /// come of a merge are larger than both ranges' before; and so has one that has missed no change of its bounds until now.
    /// What makes way may lead what is left of its group, if that is only itself.
    pub(super) fn make_way(&self, me: ReplicaId, snapshot: &Header) {
        let (row, by) = (&snapshot.row, snapshot.range);
        let dead = self
            .site
            .ranges
            .overlapping(me, &row.span)
            .find(|held| was_merged_away(held, row) && begins_with(held, row));
        let Some(replica) = dead.and_then(|dead| self.replica(dead.id)) else {
            return;
        };
        let Some(host) = self.me.upgrade() else { return };
        let (start, bounds) = (row.span.start().clone(), row.bounds);
        self.burials.spawn(async move {
            let mut done = Vec::new();
            for left in host.ending_at(&start, bounds, by) {
                if left.bounds_are_current(PATIENCE).await != Some(true) {
                    return;
                }
                done.push(left.id);
            }
            // Another may have come meanwhile.
            let came = host.ending_at(&start, bounds, by);
            if came.iter().any(|left| !done.contains(&left.id)) {
                return;
            }
            let dead = replica.range;
            tracing::info!(range = %dead, replica = %replica.id, %by, "a replica of a range that was merged away makes way");
            if let Err(error) = host.fence(dead, replica.id).await {
                tracing::warn!(range = %dead, %error, "a dead replica could not be destroyed");
            }
        });
    }

    /// The replicas of this store, but for one of `except`, that end at `key` under bounds below `bounds`.
    fn ending_at(&self, key: &Bytes, bounds: u64, except: RangeId) -> Vec<Arc<Replica>> {
        let replicas = self.replicas();
        let others = replicas.iter().filter(|other| other.range != except);
        let ends_there = |other: &Replica| {
            let held = other.descriptor();
            held.is_some_and(|held| !key.is_empty() && held.span.end() == key && held.epoch.bounds < bounds)
        };
        others.filter(|other| ends_there(other)).cloned().collect()
    }

    /// Wakes a replica whose range is in the middle of a merge.
    pub(super) fn look_at_merge(&self, range: RangeId) {
        if let Some(replica) = self.replica(range) {
            replica.merging.notify_one();
        }
    }
}

/// Whether a snapshot tells that a range is no more: it has the range's first key under larger bounds, which only a merge brings about.
fn was_merged_away(held: &Descriptor, snapshot: &RangeRow) -> bool {
    snapshot.span.contains(held.span.start()) && snapshot.bounds > held.epoch.bounds
}

fn begins_with(held: &Descriptor, snapshot: &RangeRow) -> bool {
    held.span.start() == snapshot.span.start()
}
