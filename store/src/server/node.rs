//! A running store: its databases, replicas, background tasks and RPC server. Communication with
//! the placement driver is separate.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use holdfast_common::env::{blocking, clock, data_dir};
use holdfast_common::process::Process;
use holdfast_common::proto::is_permitted;
use holdfast_common::proto::sequencer::{Request, skip_revisions};
use holdfast_common::rpc::{Client, ClusterIdCell, PeerInfo, Server, ServerConfig};
use holdfast_common::security::tls::Tls;
use holdfast_common::sequencer_client::SequencerClient;
use holdfast_common::tasks::Tasks;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::role::Role;
use holdfast_lsm::wal;
use holdfast_raft::log;
use holdfast_raft::log::LogEngine;
use holdfast_raft::network::{Inbound, Outbound, RaftTimings, SnapshotStaging};
use holdfast_raft::rollback::{DetectorConfig, DiskRollback, RollbackDetector};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::config::Config;
use super::memory::MemoryBudget;
use super::quarantine::CorruptionReport;
use super::service::StoreService;
use super::{graceful_shutdown, quarantine};
use crate::consistency_check::scheduler as check_scheduler;
use crate::consistency_check::state::ConsistencyChecker;
use crate::context::addresses::StoreAddresses;
use crate::context::dirty_set::DirtySet;
use crate::context::disk_guard::{DiskGuard, DiskLimits};
use crate::context::flow::FlowControl;
use crate::context::lease_config::LeaseConfig;
use crate::context::range_index::RangeIndex;
use crate::context::write_limits::QueueLimits;
use crate::context::{
    FatalSignal, MAX_HISTORY_READS, SCAN_CURSORS_PER_WORKER, StoreContext, disk_guard,
};
use crate::fsm::change_feed::Subscriptions;
use crate::hibernation::loops as hibernation_loops;
use crate::hibernation::state::HibernateContext;
use crate::hibernation::state::liveness::StoreLiveness;
use crate::hibernation::state::overload::ActiveReplicas;
use crate::hibernation::state::store_support::StoreSupport;
use crate::hibernation::state::suspend::SuspendDetector;
use crate::host::{Host, vote_embargo};
use crate::lifecycle;
use crate::lifecycle::databases::Databases;
use crate::lifecycle::{startup, unsafe_recovery};
use crate::sequencer::Sequencer;
use crate::storage::engine;
use crate::storage::engine::Engine;
use crate::worker::{
    early_purge, expiry, history_gc, lost_leases, reclaim, recount, tick, upgrade,
};

/// Failure to start a store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file, directory or listen address cannot be used.
    #[error("{target}: {error}")]
    Io {
        /// The path or address.
        target: String,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The Raft log engine cannot be opened.
    #[error(transparent)]
    OpenLog(#[from] wal::OpenError),
    /// The Raft log engine failed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The data engine cannot be opened.
    #[error(transparent)]
    OpenData(#[from] engine::OpenError),
    /// Crash recovery failed, or a replica cannot be started.
    #[error(transparent)]
    Replica(#[from] lifecycle::error::Error),
    /// A peer has seen a newer state of the data directory.
    #[error(transparent)]
    RolledBack(#[from] DiskRollback),
    /// A database has reported corruption to a replica that was starting.
    #[error("{}", .0.reason)]
    Corrupt(CorruptionReport),
    /// The Raft timings are inconsistent.
    #[error("invalid Raft timings: {0}")]
    Timings(#[from] openraft::ConfigError),
    /// The thread that opens the databases panicked.
    #[error("opening the databases was interrupted")]
    Interrupted,
}

impl Error {
    /// Returns true if the next start should verify the database files. That is so if the error
    /// occurred after the databases were opened, because their contents may then be the cause.
    pub(crate) fn needs_verification(&self) -> bool {
        !matches!(
            self,
            Self::Io { .. } | Self::Timings(_) | Self::OpenLog(_) | Self::OpenData(_)
        )
    }

    /// Returns a corruption report if the error indicates on-disk corruption.
    pub(crate) fn corruption(&self) -> Option<CorruptionReport> {
        let is_corruption = match self {
            Self::OpenLog(error) => matches!(error, wal::OpenError::Corrupt { .. }),
            Self::Corrupt(report) => return Some(report.clone()),
            Self::Log(error) => error.is_corruption(),
            Self::OpenData(error) => error.is_corruption(),
            Self::Replica(error) => error.is_corruption(),
            Self::Io { .. } | Self::RolledBack(_) | Self::Timings(_) | Self::Interrupted => false,
        };
        let file = match self {
            Self::OpenLog(wal::OpenError::Corrupt { file, .. })
            | Self::OpenData(engine::OpenError::Wal(wal::OpenError::Corrupt { file, .. })) => {
                Some(file.clone())
            }
            _ => None,
        };
        let reason = self.to_string();
        is_corruption.then_some(CorruptionReport { file, reason })
    }
}

/// A running store.
pub(crate) struct Store {
    pub host: Arc<Host>,
    pub log: LogEngine,
    /// Address of the RPC listener.
    pub rpc: SocketAddr,
    engine: Engine,
    /// Stops the RPC server.
    stop_rpc: CancellationToken,
    service: TaskTracker,
    tasks: Tasks,
    shutdown_grace: Duration,
}

impl Store {
    /// Opens the databases in `dir`, starts their replicas and begins serving RPC.
    ///
    /// # Errors
    /// See [`Error`]. On failure, nothing is left running.
    pub(crate) async fn start(
        config: &Config,
        dir: &Path,
        store: StoreId,
        cluster: ClusterIdCell,
        (client, tls): (Client, Option<Tls>),
        process: Process,
    ) -> Result<Self, Error> {
        let timings = config.timings();
        let MemoryBudget {
            engine,
            log,
            pending_write_bytes: pending_writes,
            feed_bytes,
        } = config.memory_budget();
        let (log, engine, disk) = open_storage(dir, config, log, engine).await?;

        // The data directory may have been *rolled back*: replaced by an older copy, such as a
        // volume snapshot. Its replicas would have lost votes or entries, and must not take part in
        // Raft. Only peers that saw the newer state can tell, so ask them before any replica runs.
        let addresses = Arc::new(StoreAddresses::load(&log)?);
        client.set_stores(addresses.peers_of(store).iter().map(|peer| (&**peer, None)));
        let detector_config = DetectorConfig {
            node: store.0,
            member_address: None,
            // The placement members reveal a rollback even while all stores that saw the newer
            // state are down.
            extra_peers: config.placement.clone(),
            process,
            accept_rollback: config.accept_rollback,
        };
        let detector = RollbackDetector::open(log.clone(), client.clone(), detector_config).await?;
        if let Err(rollback) = detector.check(addresses.peers_of(store)).await {
            engine.close().await;
            log.close().await;
            return Err(rollback.into());
        }

        // Complete any interrupted unsafe recovery before the ordinary crash recovery. It replaces
        // a range's surviving replica with a new one that keeps the data. The old replica already
        // has a tombstone, so crash recovery would delete that data.
        let supported = client.versions().supported();
        let db = Databases::load(store, supported, engine.clone(), log.clone())?;
        // openraft keeps only the text of a database's error, so ask the databases themselves
        // whether the cause was corruption.
        let classify =
            |error| corruption(&engine, &log).map_or(Error::Replica(error), Error::Corrupt);
        let recovery = async {
            unsafe_recovery::resume(&db).await.map_err(classify)?;
            Ok::<_, Error>(startup::recover(&db).await?)
        };
        // Recovery may wait for disk space, and the task that frees space has not started yet.
        let replicas = reclaim::during(recovery, &disk, &db).await?;
        let staging = dir.join("snapshots");
        let staging =
            SnapshotStaging::open(&staging, Role::Store).map_err(io_error(staging.display()))?;

        let sequencer = Sequencer::new();
        // Limits scale with the runtime's worker threads. The number of CPUs would make a
        // simulation depend on its host.
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let ctx = Arc::new(StoreContext {
            store,
            versions: client.versions().clone(),
            engine: engine.clone(),
            lease_config: LeaseConfig::for_election_timeout(timings.election_max),
            peer_leases: client.leases(),
            vote_embargo: vote_embargo::startup_duration(&log, timings.election_max).await?,
            client: client.clone(),
            sequencer: SequencerClient::with_locator(client.clone(), sequencer.clone()),
            received_retention_seconds: Default::default(),
            retention_bytes: u64::MAX.into(),
            addresses,
            ranges: RangeIndex::default(),
            staging: staging.clone(),
            disk,
            statuses: Default::default(),
            dirty_ranges: DirtySet::default(),
            queue_limits: QueueLimits::PER_RANGE,
            is_saturated: AtomicBool::new(false),
            fatal: FatalSignal::default(),
            removed: CancellationToken::new(),
            flow: FlowControl::new(workers, pending_writes, engine.memtable_bytes()),
            history_reads: Arc::new(tokio::sync::Semaphore::new(MAX_HISTORY_READS)),
            count_reads: tokio::sync::Semaphore::new(MAX_HISTORY_READS / 2),
            du_mutex: Default::default(),
            locks_blocking_expiry: Default::default(),
            uncommitted_since: Default::default(),
            long_scan_mutex: Default::default(),
            scan_cursors: tokio::sync::Semaphore::new(SCAN_CURSORS_PER_WORKER * workers),
            manual_compaction: Default::default(),
            hibernation: hibernate_context(config, &timings, log.stall_monitor()),
            consistency_checks: ConsistencyChecker::new(config.consistency_check_config()),
            subscriptions: Arc::new(Subscriptions::new(feed_bytes).into()),
            started: clock::now(),
        });

        let outbound = Outbound::new(
            client,
            ctx.addresses.clone(),
            staging.clone(),
            timings.clone(),
        );
        let host = Host::new(ctx, db, detector, outbound, &timings)?;
        sequencer.attach(&host);
        let inbound = Inbound::new(host.clone(), staging);
        let service = Arc::new(StoreService::new(host.clone(), sequencer.clone(), inbound));

        let peer_info = PeerInfo::new(Role::Store, store.0, config.name.clone())
            .with_lease(timings.election_max)
            .with_versions(host.ctx.versions.clone());
        let server = ServerConfig {
            shutdown_grace: config.shutdown_grace(),
            tls,
            is_method_allowed: |caller, method| is_permitted(Role::Store, caller, method),
            listen_on_relays: Some((host.ctx.client.clone(), config.rpc_address())),
            ..ServerConfig::new(peer_info, cluster)
        };

        // Listen last. Until then, peers are refused at once and turn to other stores.
        host.start_all(replicas).await.map_err(classify)?;
        let server = Server::bind(&config.rpc, server, service).await;
        if server.is_err() {
            host.stop_all().await;
        }
        let server = server.map_err(io_error(&config.rpc))?;
        let rpc = server.local_addr().map_err(io_error(&config.rpc))?;

        let service = TaskTracker::new();
        let stop_rpc = CancellationToken::new();
        service.spawn(server.serve(stop_rpc.clone()));
        let tasks = start_background_tasks(&host, sequencer, config);
        Ok(Self {
            host,
            log,
            rpc,
            engine,
            stop_rpc,
            service,
            tasks,
            shutdown_grace: config.shutdown_grace(),
        })
    }

    /// Returns a corruption report if either database has detected corruption.
    pub(crate) fn corruption(&self) -> Option<CorruptionReport> {
        corruption(&self.engine, &self.log)
    }

    /// Waits for a fatal error and returns its description.
    pub(crate) async fn fatal_error(&self) -> String {
        self.host.ctx.fatal.wait().await
    }

    /// Shuts down gracefully: transfers leaders away, stops accepting requests,
    /// completes those in flight, stops the Raft groups and closes the databases.
    pub(crate) async fn stop(self) {
        graceful_shutdown::begin(&self.host).await;
        self.stop_rpc.cancel();
        self.service.close();
        // Raft keeps running during this wait, so in-flight requests can complete.
        if clock::timeout(self.shutdown_grace, self.service.wait())
            .await
            .is_err()
        {
            tracing::warn!("in-flight requests did not complete before shutdown");
        }
        graceful_shutdown::end(&self.host).await;

        // Close the databases last, when no replica or task uses them.
        self.tasks.cancel();
        self.host.stop_all().await;
        self.host.ctx.consistency_checks.stop().await;
        self.tasks.stop().await;
        self.engine.close().await;
        self.log.close().await;
    }
}

/// Starts the jobs that run for as long as the store does.
fn start_background_tasks(host: &Arc<Host>, sequencer: Arc<Sequencer>, config: &Config) -> Tasks {
    let mut tasks = Tasks::default();
    tasks.spawn_graceful(|stop| sequencer.run(stop));
    tasks.spawn_graceful(|stop| tick::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| early_purge::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| hibernation_loops::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| check_scheduler::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| expiry::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| history_gc::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| lost_leases::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| reclaim::run(host.clone(), stop));
    tasks.spawn_graceful(|stop| recount::run(host.clone(), stop));
    tasks.spawn(upgrade::run(host.clone()));

    let (ctx, engine, log) = (&host.ctx, &host.db.engine, &host.db.log);
    tasks.spawn(ctx.disk.clone().run(engine.clone(), log.clone()));
    let starting = host.clone();
    tasks.spawn(async move { starting.end_startup_embargo().await });

    // With `accept_rollback`, the store may run without writes that clients have seen. Discard the
    // MVCC history even if this start has detected no rollback, because an earlier start with that
    // setting may have erased the evidence.
    if config.accept_rollback {
        tasks.spawn(discard_history(ctx.clone()));
    }

    // These tasks raise a fatal error, which stops the store.
    tasks.spawn(detect_rollback(host.clone()));
    tasks.spawn(watch_failure(ctx.clone(), "data engine", engine.failure()));
    tasks.spawn(watch_failure(ctx.clone(), "Raft log engine", log.failure()));
    tasks
}

/// Raises a fatal error when a peer shows that the data directory was rolled back.
async fn detect_rollback(host: Arc<Host>) {
    let peers = || host.ctx.addresses.peers_of(host.ctx.store);
    let rollback = host.rollback_detector.run(peers).await;
    host.ctx.fatal.raise(rollback.to_string());
}

/// Raises a fatal error when a database fails, because its contents cannot be trusted until it is
/// reopened.
async fn watch_failure<E: std::fmt::Display>(
    ctx: Arc<StoreContext>,
    component: &'static str,
    mut failure: watch::Receiver<Option<E>>,
) {
    if let Ok(failure) = failure.wait_for(Option::is_some).await
        && let Some(error) = failure.as_ref()
    {
        ctx.fatal.raise(format!("{component}: {error}"));
    }
}

/// Returns a corruption report if either database has detected corruption.
fn corruption(engine: &Engine, log: &LogEngine) -> Option<CorruptionReport> {
    let data = engine.failure().borrow().clone();
    let log = log.failure().borrow().clone();
    let data = data
        .filter(engine::Error::is_corruption)
        .map(|error| error.to_string());
    let log = log
        .filter(log::Error::is_corruption)
        .map(|error| error.to_string());
    data.or(log)
        .map(|reason| CorruptionReport { file: None, reason })
}

/// Discards the cluster's history as soon as the sequencer is available, so that no watch or backup
/// continues across the writes that this store has lost.
async fn discard_history(ctx: Arc<StoreContext>) {
    let sequencer = &ctx.sequencer;
    let interval = Duration::from_secs(5);
    loop {
        let deadline = clock::now() + interval;
        let attempt = async {
            // A target must be in the first half of a generation (a block of 2^50 revisions).
            // Skipping 0 maps a revision in the second half into the next generation.
            let target = skip_revisions(sequencer.current(deadline).await?.current, 0);
            sequencer
                .call(Request::DiscardHistory(target), deadline)
                .await
        };
        match attempt.await {
            Ok(_) => return tracing::warn!("discarded the history because accept_rollback is set"),
            Err(error) => tracing::warn!(%error, "cannot discard the history yet"),
        }
        clock::sleep_until(deadline).await;
    }
}

fn hibernate_context(
    config: &Config,
    timings: &RaftTimings,
    log: log::DiskStallMonitor,
) -> HibernateContext {
    let after = Duration::from_millis(config.hibernate_after_ms);
    HibernateContext {
        incarnation: clock::random_id(),
        hibernate_after: (!after.is_zero()).then_some(after),
        renewed_leases: config.hibernate_renewed_leases,
        recent_leases: config.hibernate_recent_leases,
        heartbeat_interval: timings.heartbeat,
        election_min: timings.election_min,
        // The active-replica limit has no use when hibernation is disabled.
        active_replicas: ActiveReplicas::with_limit(if after.is_zero() {
            usize::MAX
        } else {
            config.hibernate_max_active_replicas
        }),
        liveness: StoreLiveness::new(timings.election_max),
        suspend: SuspendDetector::start(),
        support: StoreSupport::default(),
        log_progress: log,
        log_stalled: AtomicBool::new(false),
    }
}

/// Opens both databases and takes the first disk usage measurement, on a blocking thread.
async fn open_storage(
    dir: &Path,
    config: &Config,
    mut log_options: log::LogOptions,
    mut engine_options: engine::Options,
) -> Result<(LogEngine, Engine, Arc<DiskGuard>), Error> {
    let dir = dir.to_owned();
    let reserve = config.disk_reserve_bytes;
    let soft_limit = config.disk_soft_limit_bytes;
    if config.memtable_bytes > 0 {
        engine_options.memtable_bytes = config.memtable_bytes;
        log_options.memtable_bytes = config.memtable_bytes.max(1 << 20);
    }
    let open_all = move || {
        disk_guard::release_reserve_if_full(&dir).map_err(io_error(dir.display()))?;
        if let Some(reason) = quarantine::verification_reason(&dir) {
            tracing::warn!(
                reason,
                "the previous run failed; verifying the newest files before startup"
            );
            quarantine::verify_files(&dir)?;
        }

        // The *reserve* is the free space below which the store rejects puts. Flushes of all
        // memtables must fit in it, so it limits their size.
        let default_reserve = disk_guard::measure_reserve(&dir).map_err(io_error(dir.display()))?;
        let max_memtable_bytes =
            disk_guard::max_memtable_bytes(default_reserve, reserve, soft_limit);
        super::memory::limit_memtables(&mut engine_options, max_memtable_bytes);
        log_options.memtable_bytes = log_options.memtable_bytes.min(max_memtable_bytes);

        let memtable_bytes = engine_options.memtable_bytes;
        let is_data_new = data_dir::is_missing_or_empty(&dir.join("data"));
        let (engine, log) = blocking::join(
            || Engine::open(&dir.join("data"), engine_options),
            || LogEngine::open(&dir.join("raft"), log_options),
        );
        let log = log?;
        let engine = engine?;
        // Raft logs without a data database mean that the database was lost.
        if is_data_new && !log.groups()?.is_empty() {
            return Err(
                wal::OpenError::corrupt(&dir.join("data"), "the database is missing").into(),
            );
        }

        let reserve = match reserve {
            0 => default_reserve,
            bytes => bytes,
        };
        let limits = DiskLimits::new(reserve, soft_limit);
        let budget = engine.disk_budget().clone();
        let disk = DiskGuard::new(&dir, limits, budget, memtable_bytes)
            .and_then(|disk| disk.refresh(&engine, &log).map(|()| disk))
            .map_err(io_error(dir.display()))?;
        Ok((log, engine, Arc::new(disk)))
    };
    blocking::run(open_all)
        .await
        .map_err(|_| Error::Interrupted)?
}

fn io_error(target: impl ToString) -> impl FnOnce(std::io::Error) -> Error {
    move |error| Error::Io {
        target: target.to_string(),
        error,
    }
}
