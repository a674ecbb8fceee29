//! The host: which replicas run on this store, from birth to destruction.
//!
//! At most one replica of a range runs at a time. A replica comes to be in five ways: found on disk at the start, created
//! as the first of the cluster, created empty on the driver's order to wait for a snapshot, born of a split, or put in the
//! place of a survivor whose group is lost. It ends by an order of the driver or by going into its left neighbour, and
//! leaves a tombstone. Whoever changes what runs of a range holds that range's *turn*, so a
//! split that is applied and an order that arrives never cross.

mod create_replica;
mod groups;
mod range_host;
mod replica_map;
mod subsume;
mod unsafe_recovery;
pub(crate) mod vote_embargo;

use std::sync::{Arc, Weak};

use dashmap::DashMap;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::placement::StepError;
use holdfast_common::raft::log::LogEngine;
use holdfast_common::raft::network::{CanDelayCommit, Outbound, RaftTimings};
use holdfast_common::raft::types::{Raft, TypeConfig};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use openraft::errors::RaftError;
use openraft::{Config, ConfigError};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};
use tokio_util::task::TaskTracker;

pub(crate) use self::create_replica::Births;
use self::range_host::Effects;
use self::replica_map::Roster;
use self::subsume::Ended;
use crate::fsm::command;
use crate::fsm::state::Identity;
use crate::fsm::state_machine::{OpenError, RangeHost, RangeMachine, birth_log_id};
use crate::lifecycle::destroy;
use crate::lifecycle::local_state::Ledger;
use crate::lifecycle::startup::Found;
use crate::replica::context::Site;
use crate::replica::read::lease::Voting;
use crate::replica::{Group, Replica, log_retention};

/// Groups that are opened, or shut down, at a time.
const AT_A_TIME: usize = 16;

/// Why a replica does not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Its state machine does not open.
    #[error(transparent)]
    Machine(#[from] OpenError),
    /// Its log fails.
    #[error(transparent)]
    Log(#[from] holdfast_common::raft::log::Error),
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] crate::storage::engine::Error),
    /// Its group does not start.
    #[error("the Raft group of range {range} does not start: {error}")]
    Group {
        /// The range.
        range: RangeId,
        /// Why.
        error: RaftError<TypeConfig, ConfigError>,
    },
}

impl Error {
    /// Whether it says that what is on disk is not what was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Machine(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Engine(error) => error.is_damage(),
            Self::Group { .. } => false,
        }
    }
}

/// The right to change what runs of a range.
type Turn = OwnedMutexGuard<()>;

/// See the module.
pub(crate) struct Host {
    me: Weak<Self>,
    pub site: Arc<Site>,
    pub log: LogEngine,
    ledger: Ledger,
    births: Births,
    outbound: Outbound,
    replicas: Roster,
    /// Tells that a replica has joined them.
    born: Arc<Notify>,
    turns: DashMap<RangeId, Arc<Mutex<()>>>,
    /// Turns held from before a split is applied until its child runs.
    splitting: DashMap<RangeId, Turn>,
    /// Replicas that are being taken over, from before that is applied until their burial.
    ended: DashMap<RangeId, Ended>,
    burials: TaskTracker,
    /// What each group begins with.
    config: Arc<Config>,
    /// Until when the replicas that the process began with are kept from elections.
    grace_ends: Instant,
}

impl Host {
    /// A host without replicas.
    ///
    /// # Errors
    /// The timings contradict each other.
    pub(crate) fn new(
        site: Arc<Site>,
        log: LogEngine,
        ledger: Ledger,
        outbound: Outbound,
        timings: &RaftTimings,
    ) -> Result<Arc<Self>, ConfigError> {
        let config = Config {
            // Replicas see to these themselves: they sleep, and may be bound.
            enable_elect: false,
            enable_tick: false,
            quorum_loss_probe_interval: None,
            ..log_retention::by_owner(timings.config()?)
        };
        let grace_ends = site.started + site.grace;
        let births = Births::new(log.clone());
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            site,
            log,
            ledger,
            births,
            outbound,
            replicas: Roster::default(),
            born: Arc::default(),
            turns: DashMap::new(),
            splitting: DashMap::new(),
            ended: DashMap::new(),
            burials: TaskTracker::new(),
            config: Arc::new(config),
            grace_ends,
        }))
    }

    /// Measures what the log and the engine take, and did since the last call.
    pub(crate) fn observe_storage(&self) {
        self.log.observe();
        self.site.engine.observe();
    }

    /// Starts what a start found on disk.
    ///
    /// # Errors
    /// A replica does not start: the store must not run without it.
    pub(crate) async fn start_all(self: &Arc<Self>, found: Found) -> Result<(), Error> {
        let stored = found
            .stored
            .into_iter()
            .map(|stored| (stored.range, stored.replica));
        let mut all: Vec<_> = stored.chain(found.empty.iter().copied()).collect();
        for (range, replica) in self.births.all()? {
            if found.empty.contains(&(range, replica)) {
                // It waits yet, and the child of an earlier split is not to take its place.
                continue;
            }
            let superseded =
                all.iter().any(|(known, _)| *known == range) || found.unborn.contains(&(range, replica));
            if superseded || self.ledger.buried(replica) {
                self.births.forget(replica).await?;
            } else {
                all.push((range, replica));
            }
        }
        let count = all.len();
        let started = stream::iter(all).map(|(range, replica)| async move {
            let turn = self.turn(range).await;
            if self.ledger.is_taken_over(replica) || self.ledger.buried(replica) {
                // Its left neighbour was started before it, and has taken it over by now.
                return Ok(());
            }
            // What it may be bound by, it promised before the process started.
            self.start(&turn, range, replica, Some(self.grace_ends))
                .await
                .map(drop)
        });
        started
            .buffer_unordered(AT_A_TIME)
            .try_for_each(|()| async { Ok(()) })
            .await?;
        tracing::info!(replicas = count, "the replicas run");
        Ok(())
    }

    /// The replica of a range that runs here.
    pub(crate) fn replica(&self, range: RangeId) -> Option<Arc<Replica>> {
        self.replicas.get(&range).map(|replica| replica.clone())
    }

    /// All replicas that run here.
    pub(crate) fn replicas(&self) -> Arc<[Arc<Replica>]> {
        self.replicas.all()
    }

    /// Destroys a replica, which need not be here, and leaves its tombstone. Not one that a majority follows, whoever asks:
    /// but one that only believes that it leads, because those who could tell it are gone, has nothing to lead.
    pub(crate) async fn destroy(&self, range: RangeId, replica: ReplicaId) -> Result<(), StepError> {
        if let Some(running) = self.replica(range).filter(|running| running.id == replica)
            && running.leads()
            && running.standing().voting != Voting::No
            && let Ok(Ok(())) = clock::timeout(self.site.terms.lease, running.confirm()).await
        {
            return Err(StepError::Refused(format!(
                "replica {replica} leads range {range}"
            )));
        }
        self.fence(range, replica).await
    }

    /// Destroys a replica whose range is known to be no more, or whose group was given up, even if it leads it.
    pub(crate) async fn fence(&self, range: RangeId, replica: ReplicaId) -> Result<(), StepError> {
        if self.ledger.buried(replica) && self.replica(range).is_none_or(|running| running.id != replica) {
            return Ok(());
        }
        let turn = self.turn(range).await;
        let running = self.replica(range).filter(|running| running.id == replica);
        if let Some(running) = &running {
            self.stop(&turn, running).await;
        }
        let destroyed = destroy::destroy(&self.site.engine, &self.log, &self.ledger, range, replica).await;
        if let Err(error) = destroyed {
            self.site
                .alarm
                .raise(format!("destroying replica {replica} of range {range}: {error}"));
            return Err(StepError::Busy("the store has failed".to_owned()));
        }
        if running.is_some() {
            self.site.ranges.remove(range);
        }
        self.births
            .forget(replica)
            .await
            .map_err(|error| self.log_failed(&error))?;
        tracing::info!(%range, %replica, "a replica was destroyed");
        // Nobody else waits for the turn: the map and this hold it.
        self.turns
            .remove_if(&range, |_, turn| Arc::strong_count(turn) <= 2);
        self.site.news.of_all();
        Ok(())
    }

    /// Shuts every group down.
    pub(crate) async fn stop_all(&self) {
        let replicas = self.replicas().to_vec();
        stream::iter(replicas)
            .for_each_concurrent(AT_A_TIME, |replica| async move {
                let turn = self.turn(replica.range).await;
                self.stop(&turn, &replica).await;
            })
            .await;
        self.burials.close();
        self.burials.wait().await;
    }

    /// Waits for the turn of a range.
    async fn turn(&self, range: RangeId) -> Turn {
        let turn = self.turns.entry(range).or_default().clone();
        turn.lock_owned().await
    }

    /// Starts a replica whose turn is held. `bound_until`: until when it may be bound by what it promised before and does not remember; none if
    /// it never ran.
    async fn start(
        &self,
        turn: &Turn,
        range: RangeId,
        replica: ReplicaId,
        bound_until: Option<Instant>,
    ) -> Result<Arc<Replica>, Error> {
        let replica = self.open(turn, range, replica, bound_until).await?;
        self.join(&replica, bound_until);
        Ok(replica)
    }

    /// The first half of [`start`](Self::start): the replica runs, and hears from nobody until it is let [`join`](Self::join) the others.
    async fn open(
        &self,
        _turn: &Turn,
        range: RangeId,
        replica: ReplicaId,
        bound_until: Option<Instant>,
    ) -> Result<Arc<Replica>, Error> {
        let identity = Identity {
            range,
            replica,
            store: self.site.store,
        };
        let machines = TaskTracker::new();
        let host: Arc<dyn RangeHost> = Arc::new(Effects::new(self.me.clone(), &machines));
        let machine = RangeMachine::open(identity, self.site.engine.clone(), host).await?;
        let shared = machine.shared();
        // What no leader wrote is a birth, and there is no log of it.
        let origin = shared
            .get()
            .applied
            .filter(|applied| applied.leader_id.term == birth_log_id().leader_id.term);
        let log = self.log.group(range, replica, origin);
        let pledge = log.pledge();
        if let Some(applied) = shared.get().applied {
            log.give_way(applied).await?;
        }
        let is_write: CanDelayCommit = |command| command::is_writes(&command.0);
        let network = self.outbound.group(range, replica, is_write, log.disk_reads());
        let (hush, paused, horizon) = (network.hush(), network.paused(), network.horizon());
        let raft = Raft::new(replica, self.config.clone(), network, log, machine).await;
        let raft = raft.map_err(|error| Error::Group { range, error })?;
        self.site.ranges.insert(range, replica, shared.clone());
        let group = Group {
            raft,
            shared,
            machines,
            hush,
            paused,
            horizon,
            pledge,
        };
        Ok(Replica::start(
            self.site.clone(),
            (range, replica),
            group,
            bound_until,
        ))
    }

    /// From now on the others of its group reach a replica.
    fn join(&self, replica: &Arc<Replica>, bound_until: Option<Instant>) {
        self.free_in_time(replica, bound_until);
        self.replicas.join(replica.clone());
        self.born.notify_waiters();
        self.site.news.of(replica.range);
    }

    /// Stops a replica whose turn is held. When this returns, its state machine writes no more. Its rows are still there, and nobody else's may come
    /// into their place: whoever has them go, or makes them another's, removes it from [`Site::ranges`].
    async fn stop(&self, _turn: &Turn, replica: &Replica) {
        self.replicas.leave(replica);
        replica.stop().await;
        self.site.ranges.release(replica.range);
        self.site.news.of_all();
    }

    fn log_failed(&self, error: &holdfast_common::raft::log::Error) -> StepError {
        self.site.alarm.raise(format!("the log failed: {error}"));
        StepError::Busy("the store has failed".to_owned())
    }
}
