//! Replica lifecycle: the set of replicas that run on this store, from creation to destruction.
//!
//! At most one replica per range runs at a time. A replica starts in one of five ways:
//!
//! - loaded from disk at startup;
//! - created for the cluster's first range;
//! - created uninitialized by the placement driver, to wait for a snapshot;
//! - created by a split;
//! - created by unsafe recovery, to replace a survivor.
//!
//! A replica is destroyed by the placement driver or by a merge into its left neighbor, and leaves
//! a tombstone. Starting or stopping a replica requires the *range lock*, so applying a split never
//! races with an operator step.
//!
//! Other terms:
//!
//! * An *uninitialized* replica has no data yet.
//! * In a merge, the left range *subsumes* the right one: it takes over the rows, and the right
//!   replica is destroyed.
//! * A follower that acknowledges a leader makes a *lease promise* not to vote for another
//!   candidate during the lease. A restart loses that promise, so the replica then stays out of
//!   elections for that long. This is its *vote embargo*.

mod create_replica;
mod groups;
mod id_check;
mod range_host;
mod range_locks;
mod replica_map;
mod subsume;
mod unsafe_recovery;
pub(crate) mod vote_embargo;

use std::sync::{Arc, Weak};

use dashmap::DashMap;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::kv;
use holdfast_common::proto::placement::StepError;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::network::{Outbound, RaftTimings};
use holdfast_raft::rollback::RollbackDetector;
use holdfast_raft::types::Raft;
use openraft::{Config, ConfigError};
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use self::range_locks::{RangeGuard, RangeLocks};
use self::replica_map::ReplicaMap;
use self::subsume::SubsumedReplica;
use crate::context::StoreContext;
use crate::fsm::command;
use crate::fsm::state::ReplicaIdentity;
use crate::fsm::state_machine::{RangeStateMachine, initial_log_id};
use crate::lifecycle::created_replicas::CreatedReplicas;
use crate::lifecycle::databases::Databases;
use crate::lifecycle::destroy;
use crate::lifecycle::error::Error;
use crate::lifecycle::startup::LocalReplicas;
use crate::replica::read::lease::VoterStatus;
use crate::replica::read::stale::FollowerReads;
use crate::replica::{RaftGroup, Replica, log_retention};

/// Maximum number of Raft groups that are opened or shut down concurrently.
const MAX_CONCURRENT_GROUP_OPS: usize = 16;

/// The set of replicas on this store.
pub(crate) struct Host {
    weak_self: Weak<Self>,
    pub ctx: Arc<StoreContext>,
    pub db: Databases,
    pub rollback_detector: Arc<RollbackDetector>,
    /// The durable record of the replicas that were created uninitialized.
    created: CreatedReplicas,
    pub outbound: Outbound,
    replicas: ReplicaMap,
    /// Notified whenever a replica is registered.
    replica_added: Arc<Notify>,
    range_locks: RangeLocks,
    /// Range locks of split children, held from before the split is applied until the child runs.
    splitting: DashMap<RangeId, RangeGuard>,
    /// Replicas that are being subsumed, from before the merge is applied until their destruction
    /// starts.
    subsumed: DashMap<RangeId, SubsumedReplica>,
    cleanup_tasks: TaskTracker,
    /// Initial Raft configuration of every group.
    config: Arc<Config>,
    /// End of the vote embargo for the replicas that were loaded at startup.
    embargo_ends: Instant,
}

impl Host {
    /// Creates a host with no replicas.
    ///
    /// # Errors
    /// Fails if the Raft timings are inconsistent.
    pub(crate) fn new(
        ctx: Arc<StoreContext>,
        db: Databases,
        rollback_detector: Arc<RollbackDetector>,
        outbound: Outbound,
        timings: &RaftTimings,
    ) -> Result<Arc<Self>, ConfigError> {
        let config = Config {
            // Replicas control these themselves, because they may be hibernated or under a vote
            // embargo.
            enable_elect: false,
            enable_tick: false,
            quorum_loss_probe_interval: None,
            ..log_retention::with_manual_truncation(timings.config()?)
        };

        let embargo_ends = ctx.started + ctx.vote_embargo;
        let created = CreatedReplicas::new(db.log.clone());
        Ok(Arc::new_cyclic(|weak_self| Self {
            weak_self: weak_self.clone(),
            ctx,
            db,
            rollback_detector,
            created,
            outbound,
            replicas: ReplicaMap::default(),
            replica_added: Arc::default(),
            range_locks: RangeLocks::default(),
            splitting: DashMap::new(),
            subsumed: DashMap::new(),
            cleanup_tasks: TaskTracker::new(),
            config: Arc::new(config),
            embargo_ends,
        }))
    }

    /// Updates the size and activity metrics of the Raft log engine and the data engine.
    pub(crate) fn observe_storage(&self) {
        self.db.log.update_metrics();
        self.ctx.engine.record_metrics();
    }

    /// Starts the replicas that were found on disk.
    ///
    /// # Errors
    /// Fails if any replica cannot be started. The store must not run without it.
    pub(crate) async fn start_all(self: &Arc<Self>, local: LocalReplicas) -> Result<(), Error> {
        let stored = local
            .initialized
            .into_iter()
            .map(|stored| (stored.range, stored.replica));
        let mut all: Vec<_> = stored.chain(local.uninitialized.iter().copied()).collect();

        // A replica that was created but has received no message has neither data nor a log, and so
        // appears only in `created`. Start it too, unless it was destroyed, another entry covers
        // its range, or a split is about to create it again.
        for (range, replica) in self.created.all()? {
            if local.uninitialized.contains(&(range, replica)) {
                // The replica is still uninitialized. Keep its record so that the child of an
                // earlier split cannot replace it.
                continue;
            }
            let superseded = all.iter().any(|(other, _)| *other == range)
                || local.pending_split.contains(&(range, replica));
            if superseded || self.db.local_state.is_tombstoned(replica) {
                self.created.remove(replica).await?;
            } else {
                all.push((range, replica));
            }
        }

        let count = all.len();
        let started = stream::iter(all).map(|(range, replica)| async move {
            let guard = self.lock_range(range).await;
            if self.db.local_state.is_subsumed(replica)
                || self.db.local_state.is_tombstoned(replica)
            {
                // Its left neighbor started earlier and has already subsumed it.
                return Ok(());
            }
            // Any lease promise that still binds it was made before this process started.
            self.start(&guard, range, replica, Some(self.embargo_ends))
                .await
                .map(drop)
        });
        started
            .buffer_unordered(MAX_CONCURRENT_GROUP_OPS)
            .try_for_each(|()| async { Ok(()) })
            .await?;
        tracing::info!(replicas = count, "replicas started");
        Ok(())
    }

    /// Returns the running replica of `range`, if any.
    pub(crate) fn replica(&self, range: RangeId) -> Option<Arc<Replica>> {
        self.replicas.get(&range).map(|replica| replica.clone())
    }

    /// Returns the running replica of `range` only if it has the ID `replica`.
    pub(crate) fn find(&self, range: RangeId, replica: ReplicaId) -> Option<Arc<Replica>> {
        self.replica(range).filter(|running| running.id == replica)
    }

    /// Returns the error for a range that is not on this store. If the range was merged into a
    /// local range that now contains `key`, the error includes that range's descriptor, because the
    /// placement driver may be unavailable to update the router.
    #[cold]
    pub(crate) fn range_not_found(&self, target: kv::TargetRange, key: &[u8]) -> kv::Error {
        let current = self.ctx.ranges.descriptors_for(target.range, key);
        if current.is_empty() {
            kv::Error::NoSuchRange
        } else {
            kv::Error::StaleEpoch { current }
        }
    }

    /// Returns all running replicas.
    pub(crate) fn replicas(&self) -> Arc<[Arc<Replica>]> {
        self.replicas.all()
    }

    /// Destroys a replica, which need not exist on this store, and leaves a tombstone.
    ///
    /// Always rejects destroying a leader that has a quorum. A stale leader, which only considers
    /// itself leader because its peers are gone, is destroyed.
    pub(crate) async fn destroy(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), StepError> {
        // A ReadIndex round shows whether the leader still has a quorum. A leader that is no longer
        // a voter may be destroyed in any case.
        if let Some(running) = self.find(range, replica)
            && running.is_leader()
            && running.leader_status().voter_status != VoterStatus::NonVoter
            && let Ok(Ok(())) =
                clock::timeout(self.ctx.lease_config.duration, running.read_index()).await
        {
            return Err(StepError::Rejected(format!(
                "replica {replica} is the leader of range {range}"
            )));
        }
        self.force_destroy(range, replica).await
    }

    /// Destroys a replica even if it is the leader. For ranges that are known to no longer exist,
    /// and for groups that were abandoned.
    pub(crate) async fn force_destroy(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), StepError> {
        if self.db.local_state.is_tombstoned(replica) && self.find(range, replica).is_none() {
            return Ok(());
        }

        // Stop the replica first, so that apply cannot write rows behind the deletion.
        let lock = self.lock_range(range).await;
        let running = self.find(range, replica);
        if let Some(running) = &running {
            self.stop(&lock, running).await;
        }
        if let Err(error) = destroy::destroy(&self.db, range, replica).await {
            return Err(self.fail(format!(
                "failed to destroy replica {replica} of range {range}: {error}"
            )));
        }

        // Release the span only after the deletion. Otherwise another replica could install a
        // snapshot there first, and the deletion would remove its rows.
        if running.is_some() {
            self.ctx.ranges.remove(range);
        }
        self.created
            .remove(replica)
            .await
            .map_err(|error| self.log_failed(&error))?;

        tracing::info!(%range, %replica, "replica destroyed");
        self.ctx.dirty_ranges.mark_all();
        Ok(())
    }

    /// Shuts down all Raft groups.
    pub(crate) async fn stop_all(&self) {
        let replicas = self.replicas().to_vec();
        stream::iter(replicas)
            .for_each_concurrent(MAX_CONCURRENT_GROUP_OPS, |replica| async move {
                let guard = self.lock_range(replica.range).await;
                self.stop(&guard, &replica).await;
            })
            .await;
        self.cleanup_tasks.close();
        self.cleanup_tasks.wait().await;
    }

    /// Acquires the range lock.
    async fn lock_range(&self, range: RangeId) -> RangeGuard {
        self.range_locks.lock(range).await
    }

    /// Starts a replica under its range lock. `embargo_until` is the time until which it may be
    /// bound by a lease promise from an earlier run, or `None` if it never ran.
    async fn start(
        &self,
        guard: &RangeGuard,
        range: RangeId,
        replica: ReplicaId,
        embargo_until: Option<Instant>,
    ) -> Result<Arc<Replica>, Error> {
        let replica = self.open(guard, range, replica, embargo_until).await?;
        self.register(&replica, embargo_until);
        Ok(replica)
    }

    /// First half of [`start`](Self::start). The replica runs, but receives no messages until
    /// [`register`](Self::register) is called.
    async fn open(
        &self,
        _guard: &RangeGuard,
        range: RangeId,
        replica: ReplicaId,
        embargo_until: Option<Instant>,
    ) -> Result<Arc<Replica>, Error> {
        // Open the state machine and the log.
        let identity = ReplicaIdentity {
            range,
            replica,
            store: self.ctx.store,
        };
        let machines = TaskTracker::new();
        let host = self.range_host(&machines);
        let machine = RangeStateMachine::open(identity, self.ctx.engine.clone(), host).await?;
        let shared = machine.shared();

        // A range that was just created, for example by a split, starts with an applied log ID of
        // term 0. No leader wrote that entry, so the log must be given it as its starting point.
        let origin = shared
            .get()
            .applied
            .filter(|applied| applied.leader_id.term == initial_log_id().leader_id.term);
        let log = self.db.log.group(range, replica, origin);
        let fortification = log.fortification();
        if let Some(applied) = shared.get().applied {
            log.reset_if_conflicting(applied).await?;
        }

        // Connect the group to the network, and start Raft.
        let follower_reads = FollowerReads::default();
        let reads = follower_reads.clone();
        let network = self.outbound.group(
            range,
            replica,
            move |command| command::is_writes(&command.0) && !reads.are_recent(),
            log.activity(),
        );
        let heartbeat_gate = network.heartbeat_gate();
        let paused = network.paused();
        let purge_watermark = network.purge_watermark();
        let raft = Raft::new(replica, self.config.clone(), network, log, machine).await;
        let raft = raft.map_err(|error| Error::Group { range, error })?;

        self.ctx.ranges.insert(range, replica, shared.clone());
        let group = RaftGroup {
            raft,
            shared,
            machine_tracker: machines,
            heartbeat_gate,
            paused_followers: paused,
            follower_reads,
            purge_watermark,
            fortification,
        };
        Ok(Replica::start(
            self.ctx.clone(),
            (range, replica),
            group,
            embargo_until,
        ))
    }

    /// Makes a replica reachable by its peers.
    fn register(&self, replica: &Arc<Replica>, embargo_until: Option<Instant>) {
        self.schedule_embargo_end(replica, embargo_until);
        self.replicas.insert(replica.clone());
        self.replica_added.notify_waiters();
        self.ctx.dirty_ranges.mark(replica.range);
    }

    /// Stops a replica under its range lock. When this returns, its state machine no longer writes.
    /// Its rows remain and its span stays reserved: the caller that deletes or reassigns the rows
    /// removes it from [`StoreContext::ranges`].
    async fn stop(&self, _guard: &RangeGuard, replica: &Replica) {
        self.replicas.remove(replica);
        replica.stop().await;
        self.ctx.ranges.release(replica.range);
        self.ctx.dirty_ranges.mark_all();
    }

    fn log_failed(&self, error: &holdfast_raft::log::Error) -> StepError {
        self.fail(format!("Raft log engine failed: {error}"))
    }

    /// Stops the store, and returns the error for the step that was running.
    fn fail(&self, reason: String) -> StepError {
        self.ctx.fatal.raise(reason);
        StepError::Busy("the store has hit a fatal error".to_owned())
    }
}
