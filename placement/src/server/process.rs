//! Startup, main task and shutdown of a placement member process.
//!
//! A member that votes with a directory that is not current could elect a second leader, or help to
//! overwrite committed entries. It therefore starts Raft last, after these steps:
//!
//! 1. Lock the data directory, and quarantine it if it is corrupt.
//! 2. Listen, so that other members can probe this one while it starts.
//! 3. Found a cluster or join one, unless the directory already belongs to one.
//! 4. Ask the other members whether they have seen a newer state of this directory. If so, return
//!    to step 3, and join under a new member ID.
//!
//! It then runs Raft and its background tasks until shutdown, or until one of them fails.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::env::{blocking, clock, data_dir};
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::placement_client::revocations::{RevocationSync, apply_copy};
use holdfast_common::process::Process;
use holdfast_common::proto::is_permitted;
use holdfast_common::proto::placement::{CatchUpRequest, Error as Rejection};
use holdfast_common::proto::relay::REPORT_INTERVAL;
use holdfast_common::proto::store_status::Fitness;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo, Server, ServerConfig};
use holdfast_common::security::acl::hash_token;
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{SupportedVersions, VersionCell, VersionError};
use holdfast_raft::log::{LogEngine, LogOptions, OpenError};
use holdfast_raft::network::{Inbound, Outbound, SnapshotStaging};
use holdfast_raft::rollback::{DetectorConfig, DiskRollback, RollbackDetector};
use holdfast_raft::types::{Node, Raft};
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::fencing;
use super::service::PlacementService;
use super::{links, scraper};
use crate::api::AdminState;
use crate::config::{Config, ConfigError, ConfiguredMembers};
use crate::coordinator::event_loop;
use crate::coordinator::member::Member;
use crate::coordinator::observe;
use crate::coordinator::reconcile::transfer_leadership;
use crate::fsm::command::Command;
use crate::fsm::snapshot::SnapshotStore;
use crate::fsm::state_machine::PlacementStateMachine;
use crate::fsm::{settings, snapshot, state};
use crate::membership::bootstrap::{Bootstrapper, SharedStatus, announce};
use crate::membership::identity::{ADMIN_TOKEN_FILE, DataDir, JoinPhase, STATE_DIR};
use crate::membership::raft_group::{
    GroupSlot, MemberResolver, PLACEMENT_GROUP_ID, PlacementGroup, replica_id, scan_log,
};
use crate::membership::{bootstrap, identity};
use crate::{api, metrics};

/// Minimum time between two leadership transfers by one member while it stays behind relays. The
/// other members may have the same problem.
const MIN_RESIGNATION_INTERVAL_MS: u64 = 600_000;

/// Time after which a new leader has heard from the stores that need relays to reach it.
const LINK_REPORT_DELAY_MS: u64 = 15_000;

/// Time allowed for in-flight requests at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Interval between updates of the Raft log's metrics.
const LOG_METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before retrying the bootstrap command.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Interval at which a server checks whether it must announce itself again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// A fatal error of a placement member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The TLS files cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The member cannot bootstrap or join its cluster.
    #[error(transparent)]
    Bootstrap(#[from] bootstrap::Error),
    /// This binary does not support the cluster's version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The snapshot cannot be loaded.
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    /// A listen address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// An I/O operation on a directory failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Another member has seen a newer state of the data directory.
    #[error("{0}; restart the member, which then rejoins the group as a new member")]
    RolledBack(DiskRollback),
    /// The parts of the data directory disagree on the cluster.
    #[error(
        "the data directory has parts of different clusters: if `holdfast server recover` was \
         interrupted, run it again"
    )]
    MixedClusters,
    /// The Raft group or its log failed at run time.
    #[error("the placement group failed: {0}")]
    Group(String),
}

impl Error {
    /// Returns true if the data is corrupt, so the member must be rebuilt rather than restarted.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Identity(identity::Error::Quarantined { .. }))
    }

    /// Returns true if the whole server must stop serving at once.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Bootstrap(bootstrap::Error::Fenced(_)))
    }

    /// Returns true if the member joins under a new ID when it runs again.
    pub fn can_rejoin(&self) -> bool {
        use bootstrap::Error::Rejected;
        matches!(
            self,
            Self::RolledBack(_) | Self::Bootstrap(Rejected(Rejection::MustRejoin))
        )
    }
}

/// Runs a placement member until `shutdown`, the removal of its server or a fatal error.
///
/// # Errors
/// Returns the error that stopped the member.
pub fn run(
    config: Config,
    process: Process,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxing compiles the future once, in this crate, instead of in every crate that awaits it.
    Box::pin(serve(config, process, shutdown))
}

async fn serve(config: Config, process: Process, shutdown: CancellationToken) -> Result<(), Error> {
    let peers = Arc::new(config.validate()?);
    metrics::init();
    process.set_catching_up(Role::Placement, config.server.is_some());
    observe::reset_leader_gauges();
    let tls = Tls::load_for_process(config.tls_files()?, Role::Placement, Some(&config.name))?;
    let (mut dir, mut storage) = open_data_dir(&config, &peers).await?;
    let versions = dir.versions().clone();

    let mut revocations = RevocationSync::open(tls.clone(), Some(&config.data_dir));
    // A member that has lost its data has also lost its list of revoked certificates, and would
    // admit them again. The store of the same server has another copy.
    let store_dir = config.server.as_ref().and_then(|it| it.store_dir.as_ref());
    if let (Some(tls), Some(store_dir)) = (&tls, store_dir) {
        apply_copy(tls, store_dir);
    }

    let ids = dir.phase().ids();
    let cluster = process.cluster.clone();
    if let Some(known) = ids.map(|(cluster, _)| cluster).or(config.store_cluster()) {
        // `bootstrap_or_join` reports a conflict.
        let _ = cluster.set(known);
    }
    let identity = PeerInfo::new(
        Role::Placement,
        ids.map_or(0, |(_, member_id)| member_id.0),
        config.name.clone(),
    )
    .with_versions(versions.clone());
    let client_config = ClientConfig {
        tls: tls.clone(),
        ..ClientConfig::default()
    };
    // Probes detect a second copy of this cluster, which has another ID and may have another
    // version. The ordinary handshake would refuse it, and both copies would keep serving.
    let prober = Client::new(
        client_config.clone(),
        ClusterIdCell::default(),
        identity
            .clone()
            .with_versions(VersionCell::new(SupportedVersions::ALL)),
    );
    let client = Client::new(client_config, cluster.clone(), identity.clone());

    let staging_dir = dir.join("staging");
    let staging = SnapshotStaging::open(&staging_dir, Role::Placement);
    let staging = staging.map_err(|source| Error::Io {
        path: staging_dir,
        source,
    })?;

    let group_slot = GroupSlot::default();
    let member = Arc::new(OnceLock::new());
    let status = Arc::new(SharedStatus::default());
    let inbound = Inbound::new(Arc::new(group_slot.clone()), staging.clone());
    let service = Arc::new(PlacementService::new(
        status.clone(),
        inbound,
        member.clone(),
        config.requires_auth(),
    ));

    let stop_servers = CancellationToken::new();
    let stop_serving = stop_servers.clone().drop_guard();
    let server_config = ServerConfig {
        accept_unknown_cluster: true,
        shutdown_grace: SHUTDOWN_GRACE,
        tls: tls.clone(),
        is_method_allowed: |caller, method| is_permitted(Role::Placement, caller, method),
        listen_on_relays: Some((client.clone(), config.rpc_address())),
        ..ServerConfig::new(identity, cluster.clone())
    };

    // Other members decide from a probe whether a cluster is being founded. The directory must
    // therefore record `--bootstrap` before this member responds to one.
    let bootstrapper = Bootstrapper {
        config: &config,
        peers: &peers,
        client: &client.with_node_id(0),
        status: &status,
        cluster: &cluster,
        cert_cluster: tls.as_ref().map(Tls::cluster),
    };
    bootstrapper.prepare(&mut dir)?;
    let listen_error = |address: &str, source| Error::Listen {
        address: address.to_owned(),
        source,
    };
    let server = Server::bind(&config.rpc, server_config, service)
        .await
        .map_err(|source| listen_error(&config.rpc, source))?;
    let serving = tokio::spawn(server.serve(stop_servers.child_token()));

    let admin = AdminState::new(
        member.clone(),
        config.clone(),
        tls.clone(),
        process.clone(),
        shutdown.clone(),
    );
    let http = api::serve(admin, stop_servers.child_token()).await;
    let http = http.map_err(|source| listen_error(&config.http, source))?;

    let parts = MemberParts {
        config: &config,
        peers: peers.clone(),
        prober,
        status: &status,
        client: client.clone(),
        staging,
        group_slot,
        member: &member,
        tls,
        process: &process,
        revocations: revocations.clone(),
    };
    let result = loop {
        // A store that has data can serve even while this member has no quorum to join.
        let is_joining = matches!(dir.phase(), JoinPhase::New | JoinPhase::RolledBack { .. });
        if is_joining && config.store_cluster().is_some() {
            process.set_other_members(dir.peers().iter().map(|peer| peer.as_str().into()));
            process.joined.cancel();
        }

        let (cluster, member_id) = tokio::select! {
            // If a member refuses this release, it seems to be down, and an adoption could go ahead
            // beside the running cluster. So check for a refusal first.
            biased;
            error = versions.refused() => break Err(error.into()),
            joined = bootstrapper.bootstrap_or_join(&mut dir) => joined?,
            () = shutdown.cancelled() => break Ok(()),
        };
        if is_joining
            && config.tls_ca.is_some()
            && matches!(dir.phase(), JoinPhase::Admitted { .. })
        {
            let others = bootstrapper.other_addresses(&dir);
            revocations
                .exchange(&PlacementClient::new(others, bootstrapper.client.clone()))
                .await;
        }
        let storage = match storage.take() {
            Some(storage) => storage,
            None => Storage::open(&dir, member_id).await?,
        };
        let log_failure = storage.log.failure();
        let result = parts
            .run_member(&mut dir, storage, cluster, member_id, shutdown.clone())
            .await;
        if let Some(error) = log_failure
            .borrow()
            .as_ref()
            .filter(|it| it.is_corruption())
        {
            break Err(dir.quarantine(&error.to_string()).into());
        }
        let Err(Error::RolledBack(rollback)) = &result else {
            break result;
        };
        // A process can start its Raft replica only once. If it has, it must exit to rejoin.
        if member.get().is_some() {
            break result;
        }
        tracing::error!(%rollback, "disk rollback detected; rejoining as a new member");
    };

    drop(stop_serving);
    // The servers exit once no request is in flight. A panic in either has already been logged.
    let drained = async { tokio::join!(serving, http) };
    if clock::timeout(SHUTDOWN_GRACE, drained).await.is_err() {
        tracing::info!("shutting down with requests still in flight");
    }
    result
}

/// Locks the data directory, and opens the data of a member that belongs to a cluster. If that is
/// corrupt and the configuration allows it, moves it aside instead.
async fn open_data_dir(
    config: &Config,
    peers: &ConfiguredMembers,
) -> Result<(DataDir, Option<Storage>), Error> {
    let open = async || {
        let dir = DataDir::claim(
            &config.data_dir,
            &config.name,
            &peers.names(),
            config.versions,
        )?;
        let storage = match dir.phase() {
            JoinPhase::Admitted { member, .. } => Some(Storage::open(&dir, member).await?),
            _ => None,
        };
        Ok::<_, Error>((dir, storage))
    };

    // The data of a sole member is the last copy, so it stays in place.
    let has_others = config.seeds().iter().any(|it| *it != config.rpc_address());
    match open().await {
        Err(error) if error.is_corruption() && config.rebuild_corrupt && has_others => {
            tracing::error!(%error, "placement data is corrupt; rejoining as a new member");
            DataDir::rebuild(&config.data_dir, config.versions)?;
            open().await
        }
        result => result,
    }
}

/// The Raft log and the state machine of a member.
struct Storage {
    log: LogEngine,
    snapshots: SnapshotStore,
    machine: PlacementStateMachine,
}

impl Storage {
    /// Opens both. If either is corrupt, quarantines the directory and leaves nothing open.
    async fn open(dir: &DataDir, member: MemberId) -> Result<Self, Error> {
        let corrupt = |reason: &str| Error::from(dir.quarantine(reason));
        let classify = |error| match error {
            Error::Log(OpenError::Corrupt { file, reason, .. })
            | Error::Snapshot(snapshot::Error::Corrupt { path: file, reason }) => {
                corrupt(&format!("{} is corrupt: {reason}", file.display()))
            }
            error => error,
        };
        let snapshots = SnapshotStore::open(&dir.join(STATE_DIR));
        let snapshots = snapshots.map_err(|error| classify(error.into()))?;
        let machine = PlacementStateMachine::open(snapshots.clone());
        let machine = machine.map_err(|error| classify(error.into()))?;

        // A snapshot is taken from the log, so one without a log means that the log was lost. The
        // exception is the snapshot that `server recover` writes, which has the term 0.
        let applied = machine.shared().applied();
        if applied.is_some_and(|id| id.leader_id.term > 0)
            && data_dir::is_missing_or_empty(&dir.raft_dir())
        {
            return Err(corrupt("the Raft log is missing"));
        }
        let log = open_log(dir.raft_dir()).await.map_err(classify)?;

        // The log is purged only after a snapshot was saved. A gap between the two therefore means
        // that the newest snapshot was lost.
        let bounds = log.log_bounds(PLACEMENT_GROUP_ID, replica_id(&member));
        let purged = bounds.map_err(group_error)?.purged.map(|id| id.index);
        if purged > applied.map(|id| id.index) {
            log.close().await;
            return Err(corrupt(
                "the snapshot is missing or older than the start of the Raft log",
            ));
        }
        Ok(Self {
            log,
            snapshots,
            machine,
        })
    }
}

/// The components from which a [`Member`] is built after it has joined.
struct MemberParts<'a> {
    config: &'a Config,
    peers: Arc<ConfiguredMembers>,
    /// A client without a cluster ID that claims every version.
    prober: Client,
    status: &'a SharedStatus,
    client: Client,
    staging: Arc<SnapshotStaging>,
    group_slot: GroupSlot,
    member: &'a OnceLock<Arc<Member>>,
    tls: Option<Tls>,
    process: &'a Process,
    revocations: RevocationSync,
}

impl MemberParts<'_> {
    /// Starts Raft and runs the member until `shutdown`.
    async fn run_member(
        &self,
        dir: &mut DataDir,
        Storage {
            log,
            snapshots,
            machine,
        }: Storage,
        cluster: ClusterId,
        member_id: MemberId,
        shutdown: CancellationToken,
    ) -> Result<(), Error> {
        let shared = machine.shared();
        let recorded = [shared.state().cluster, self.config.store_cluster()];
        if recorded.into_iter().flatten().any(|it| it != cluster) {
            return Err(Error::MixedClusters);
        }

        let me = replica_id(&member_id);
        let timings = self.config.timings();
        let raft_config = timings.config().map_err(group_error)?;

        let is_sole_voter = scan_log(&log, me, &shared).await;
        let added = shared.addresses().addresses_after(self.peers.names().len());
        if !added.is_empty() && self.config.server.is_none() {
            tracing::info!(members = ?added, "found members that were added later and are not \
                listed in --members; they remain members");
        }
        let resolver = MemberResolver::new(self.peers.clone(), shared.clone());

        // Check for a rollback before Raft starts, because a member that has lost votes must not
        // vote.
        let detector_config = DetectorConfig {
            node: me.0,
            member_address: Some(self.config.rpc_address()),
            extra_peers: Vec::new(),
            process: Process::default(),
            accept_rollback: self.config.accept_rollback,
        };
        let detector =
            RollbackDetector::open(log.clone(), self.client.clone(), detector_config).await;
        let detector = detector.map_err(group_error)?;
        let peers = || resolver.peers_of(member_id);
        let rejoin = JoinPhase::RolledBack {
            cluster,
            member: member_id,
        };
        let mut seeds = self.config.seeds();
        seeds.retain(|seed| *seed != self.config.rpc_address());

        // A founder's disk may be restored to the time when it was the only member. Its log then
        // names no peer that could reveal this, so it asks those in its configuration.
        let must_ask = is_sole_voter
            && self.config.server.is_some()
            && matches!(dir.phase(), JoinPhase::Admitted { .. });
        let removed = if must_ask && !seeds.is_empty() {
            let found = fencing::find_removed(seeds.clone(), snapshots, log.clone(), me);
            found.await.map_err(group_error)?
        } else {
            Vec::new()
        };
        let check = async {
            if must_ask {
                fencing::ask_seeds(
                    &self.prober,
                    &detector,
                    seeds.clone(),
                    (cluster, member_id),
                    &removed,
                )
                .await?;
            }
            detector.check(peers()).await
        };
        let checked = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            // A peer that refuses this release never completes the check.
            error = self.client.versions().refused() => {
                log.close().await;
                return Err(error.into());
            }
            checked = check => checked,
        };
        if let Err(rollback) = checked {
            log.close().await;
            let known = peers().into_iter().chain(seeds.into_iter().map(Arc::from));
            dir.set_phase_and_peers(rejoin, detector.all_peers(known.collect()))?;
            return Err(Error::RolledBack(rollback));
        }

        // From here on, the server's store checks itself against the same members.
        let peers = || {
            let peers = peers();
            self.process.set_other_members(peers.clone());
            peers
        };
        if self.config.store_cluster().is_some() {
            self.process.set_other_members(resolver.peers_of(member_id));
            self.process.joined.cancel();
        }

        let resolve = Arc::new(resolver.clone());
        let outbound = Outbound::new(self.client.clone(), resolve, self.staging.clone(), timings);

        // `server recover` starts a new group from a snapshot and an empty log. It gives the
        // snapshot the term 0, which no leader uses, and the log must continue after its index.
        let origin = shared
            .applied()
            .filter(|applied| applied.leader_id.term == 0);
        let entries = log.group(PLACEMENT_GROUP_ID, me, origin);
        if let Some(applied) = shared.applied() {
            entries
                .reset_if_conflicting(applied)
                .await
                .map_err(group_error)?;
        }
        // Never delay commit notifications: a request on another member may be waiting for any
        // command.
        let network = outbound.group(PLACEMENT_GROUP_ID, me, |_| false, entries.activity());
        let raft = Raft::new(me, Arc::new(raft_config), network, entries, machine)
            .await
            .map_err(group_error)?;
        let group = PlacementGroup::new(raft.clone(), resolver.clone());
        self.group_slot.set(me, raft.clone(), detector.clone());

        let running = async {
            if let JoinPhase::Founding { .. } = dir.phase() {
                self.bootstrap(&group, member_id, cluster, dir).await?;
                dir.set_phase(JoinPhase::Admitted {
                    cluster,
                    member: member_id,
                })?;
            }

            let member = Arc::new(Member::new(
                member_id,
                self.config.name.clone(),
                cluster,
                group.clone(),
                self.client.clone(),
            ));
            // Set only once: a process has one member.
            let _ = self.member.set(member.clone());
            let stop_tasks = shutdown.child_token();
            let _stop_when_dropped = stop_tasks.clone().drop_guard();
            let scraper = scraper::run(member.clone(), self.tls.clone());
            let scraper = tokio::spawn(stop_tasks.clone().run_until_cancelled_owned(scraper));
            let coordinator = tokio::spawn(event_loop::run(member.clone(), stop_tasks.clone()));
            let syncing = tokio::spawn(dir.sync_versions(stop_tasks.clone()));

            // A founder's configuration names no peers. If it has rejoined, its log is empty too
            // until it has announced itself, so it also needs the peers that its directory saved.
            let nonce = dir.nonce();
            let seeds = [&self.config.seeds(), dir.peers()].concat();
            let probes = group.probe_addresses(&self.client, seeds.clone(), || member.is_cut_off());
            let fence = fencing::run(&member, &self.prober, self.status, self.config);
            let exit = tokio::select! {
                exit = self.announce_self(&member, nonce, &seeds, peers) => exit,
                error = wait_for_failure(&log, &raft) => Err(error),
                rollback = detector.run(peers) => Err(Error::RolledBack(rollback)),
                never = member.track_leader_contact() => match never {},
                never = member.follow_cluster_version() => match never {},
                never = update_log_metrics(&log) => match never {},
                never = links::report(&member, self.config.rpc_address()) => match never {},
                never = resign_when_unfit(&member) => match never {},
                error = self.client.versions().refused() => Err(error.into()),
                reason = fence, if self.config.server.is_some() => {
                    Err(bootstrap::Error::Fenced(reason).into())
                }
                never = api::recover_ranges_of_survivor(&member) => match never {},
                never = probes => match never {},
                never = self.sync_revocations() => match never {},
                () = shutdown.cancelled() => Ok(()),
            };

            if exit.is_ok() {
                transfer_leadership(&member, None).await;
            }
            stop_tasks.cancel();
            // A panic in a task has already been logged.
            let _ = tokio::join!(coordinator, scraper, syncing);
            if let Err(Error::Bootstrap(bootstrap::Error::Fenced(reason))) = &exit {
                dir.set_fence(Some(reason.clone()))?;
            }
            exit
        };
        let result = tokio::select! {
            result = running => result,
            error = wait_for_failure(&log, &raft) => Err(error),
        };

        // The only possible error is that the core has already stopped.
        let _ = raft.shutdown().await;
        log.close().await;
        if result.as_ref().is_err_and(Error::can_rejoin) {
            dir.set_phase_and_peers(rejoin, detector.all_peers(peers()))?;
        }
        result
    }

    /// Exchanges revoked certificates with the leader, to which this member redirects the requests.
    async fn sync_revocations(&self) -> Infallible {
        if self.tls.is_none() {
            return std::future::pending().await;
        }
        let placement = PlacementClient::new(vec![self.config.rpc_address()], self.client.clone());
        self.revocations.clone().run(&placement).await
    }

    /// Initializes a single-member Raft group and commits the cluster's first command. Steps
    /// completed before a crash are skipped.
    async fn bootstrap(
        &self,
        group: &PlacementGroup,
        member_id: MemberId,
        cluster: ClusterId,
        dir: &DataDir,
    ) -> Result<(), Error> {
        let raft = group.raft();
        if !raft.is_initialized().await.map_err(group_error)? {
            let store = StoreId(member_id.0);
            let members = BTreeMap::from([(replica_id(&member_id), Node { store })]);
            raft.initialize(members).await.map_err(group_error)?;
        }

        let member = state::MemberRecord {
            name: self.config.name.clone(),
            directory_id: dir.nonce(),
            rpc_address: self.config.rpc_address(),
            http_address: self.config.http_address(),
            is_running: true,
            is_server: self.config.server.is_some(),
            is_leaving: false,
        };
        let command = Command::Bootstrap {
            version: dir.versions().active(),
            cluster,
            member_id,
            member,
            settings: settings::initial(member_id),
        };

        // Proposals fail until this member has elected itself.
        while group.shared().state().cluster.is_none() {
            if let Err(error) = group.propose(&command).await {
                tracing::debug!(%error, "bootstrap command not committed yet");
                clock::sleep(clock::jittered(BOOTSTRAP_RETRY_DELAY)).await;
            }
        }
        if let Ok(token) = std::fs::read_to_string(self.config.data_dir.join(ADMIN_TOKEN_FILE)) {
            let command = Command::SetAdoptionToken(hash_token(&token));
            while group.propose(&command).await.is_err() {
                clock::sleep(BOOTSTRAP_RETRY_DELAY).await;
            }
        }
        tracing::info!(%cluster, "cluster bootstrapped");
        Ok(())
    }

    /// Announces this member's addresses. Returns only if the cluster rejects the member, and `Ok`
    /// if its server was removed while it ran.
    async fn announce_self(
        &self,
        member: &Member,
        nonce: u64,
        seeds: &[String],
        peers: impl Fn() -> Vec<Arc<str>>,
    ) -> Result<(), Error> {
        let connect = || {
            let known = peers().into_iter().map(|peer| peer.to_string());
            let all = [self.config.rpc_address()].into_iter().chain(known);
            let all = all.chain(seeds.iter().cloned()).collect();
            PlacementClient::new(all, self.client.clone())
        };
        let placement = connect();
        self.announce_once(&placement, member, nonce).await?;
        if self.config.server.is_none() {
            return std::future::pending().await;
        }
        self.process.joined.cancel();

        let catch_up = async {
            let request = || CatchUpRequest::Member(member.id);
            placement.wait_until_caught_up(request, drop).await;
            self.process.set_catching_up(Role::Placement, false);
            if member.state().members.len() == 1 && self.config.seeds().is_empty() {
                tracing::warn!("a single server has no redundancy: start two more with --join");
            }

            // Only the leader's warning appears in the cluster status, so each server logs its own.
            loop {
                let warning = self
                    .config
                    .missing_peers_warning(member.state().members.len());
                if let Some(warning) = warning {
                    tracing::warn!("{warning}");
                    break;
                }
                clock::sleep(ANNOUNCE_INTERVAL).await;
            }
            std::future::pending().await
        };

        // Raft does not tell a member that it was removed, so ask whenever the leader is silent.
        let removal = async {
            loop {
                clock::sleep(ANNOUNCE_INTERVAL).await;
                if member.is_cut_off()
                    && let Err(error) = self.announce_once(&connect(), member, nonce).await
                {
                    return error;
                }
            }
        };
        match tokio::select! { biased; error = removal => error, never = catch_up => never } {
            bootstrap::Error::Rejected(reason @ Rejection::ServerRemoved(_)) => {
                tracing::warn!(%reason, "stopping");
                Ok(())
            }
            error => Err(error.into()),
        }
    }

    async fn announce_once(
        &self,
        placement: &PlacementClient,
        member: &Member,
        nonce: u64,
    ) -> Result<(), bootstrap::Error> {
        let local = (member.cluster, member.id);
        let joined = announce(self.config, &self.peers, placement, nonce, Some(local)).await?;
        let actual = (joined.cluster, joined.member);
        if local != actual {
            return Err(bootstrap::Error::IdentityMismatch { local, actual });
        }
        Ok(())
    }
}

fn group_error(error: impl ToString) -> Error {
    Error::Group(error.to_string())
}

pub(super) async fn open_log(dir: PathBuf) -> Result<LogEngine, Error> {
    let options = LogOptions {
        role: Role::Placement,
        block_cache_bytes: 4 << 20,
        // The stores' WAL positions are small rows, which would fill the default size for hours.
        memtable_bytes: 4 << 20,
        group_cache_bytes: 8 << 20,
        total_cache_bytes: 16 << 20,
    };
    let runtime = tokio::runtime::Handle::current();
    let opened = blocking::run(move || {
        let _in_runtime = runtime.enter();
        LogEngine::open(&dir, options)
    });
    Ok(opened.await.map_err(group_error)??)
}

/// Periodically updates the Raft log's metrics.
async fn update_log_metrics(log: &LogEngine) -> Infallible {
    let mut ticks = clock::every(LOG_METRICS_INTERVAL);
    loop {
        ticks.tick().await;
        log.update_metrics();
    }
}

/// Waits until the Raft log or the group fails.
async fn wait_for_failure(log: &LogEngine, raft: &Raft<PlacementStateMachine>) -> Error {
    let mut failed = log.failure();
    let mut metrics = raft.metrics();
    loop {
        if let Some(error) = failed.borrow_and_update().clone() {
            return Error::Group(error.to_string());
        }
        if let Err(error) = &metrics.borrow_watched().running_state {
            return Error::Group(error.to_string());
        }
        tokio::select! {
            changed = failed.changed() => if changed.is_err() {
                return group_error("Raft log closed");
            },
            changed = metrics.changed() => if changed.is_err() {
                return group_error("Raft group stopped");
            },
        }
    }
}

/// Transfers leadership if most stores cannot reach this member directly, because relays do not
/// carry its admin API, or if another voter is on a fitter server.
async fn resign_when_unfit(member: &Member) -> Infallible {
    let me = crate::cluster::links::Process::Member(member.id);
    let mut next_resignation = 0;
    loop {
        clock::sleep(REPORT_INTERVAL).await;
        let Ok(leader) = member.leader_state() else {
            continue;
        };
        let fitness = member.fitness_of(member.id);
        let is_behind_relays = member.with_view(&leader, |view| view.is_behind_relays(&me));
        let now = member.now();

        // The earlier fault has ended, so it must not delay the response to the next one.
        if !is_behind_relays && now >= leader.since + LINK_REPORT_DELAY_MS {
            next_resignation = now;
        }
        if is_behind_relays && now >= next_resignation {
            if transfer_leadership(member, None).await {
                next_resignation = now + MIN_RESIGNATION_INTERVAL_MS;
            }
        } else if fitness != Fitness::Fit {
            transfer_leadership(member, Some(fitness)).await;
        }
    }
}
