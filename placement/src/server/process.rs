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
//! It then runs Raft and its [tasks](super::tasks) until shutdown, or until one of them fails.
//!
//! A *disk rollback* is a restart on an older copy of the directory, such as a restored volume
//! snapshot (`docs/internals/disk-rollback.md`). An *adoption* (`--adopt`) founds a new placement
//! driver for the surviving stores after the old one is lost. *Seeds* are addresses of other
//! members that this one knows without its Raft log.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::env::clock;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::placement_client::revocations::{RevocationSync, apply_copy};
use holdfast_common::process::Process;
use holdfast_common::proto::is_permitted;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo, Server, ServerConfig};
use holdfast_common::security::acl::hash_token;
use holdfast_common::security::tls::Tls;
use holdfast_common::types::ids::{ClusterId, MemberId, StoreId};
use holdfast_common::types::role::Role;
use holdfast_common::types::version::{SupportedVersions, VersionCell};
use holdfast_raft::log::LogEngine;
use holdfast_raft::network::{Inbound, Outbound, SnapshotStaging};
use holdfast_raft::rollback::{DetectorConfig, RollbackDetector};
use holdfast_raft::types::{Node, Raft};
use tokio_util::sync::CancellationToken;

use super::error::{Error, group_error};
use super::fencing;
use super::service::PlacementService;
use super::storage::{Storage, open_data_dir};
use super::tasks::{TaskContext, wait_for_failure};
use crate::api::AdminState;
use crate::config::{Config, ConfiguredMembers};
use crate::coordinator::member::Member;
use crate::coordinator::observe;
use crate::coordinator::reconcile::transfer_leadership;
use crate::fsm::command::Command;
use crate::fsm::{settings, state};
use crate::membership::bootstrap::{self, Bootstrapper, SharedStatus};
use crate::membership::identity::{ADMIN_TOKEN_FILE, DataDir, JoinPhase};
use crate::membership::raft_group::{
    GroupSlot, MemberResolver, PLACEMENT_GROUP_ID, PlacementGroup, replica_id, scan_log,
};
use crate::{api, metrics};

/// Time allowed for in-flight requests at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Delay before retrying the bootstrap command.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(20);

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

    // Step 1: open the data directory.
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

    // Step 2: listen. Until the member runs, both ports serve only its status.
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

    // Steps 3 and 4, which are repeated after a disk rollback.
    let result = loop {
        // A store that has data can serve even while this member has no quorum to join.
        let is_joining = matches!(dir.phase(), JoinPhase::New | JoinPhase::RolledBack { .. });
        if is_joining && config.store_cluster().is_some() {
            process.set_other_members(dir.peers().iter().map(|peer| peer.as_str().into()));
            process.set_joined();
        }

        let (cluster, member_id) = tokio::select! {
            // A member that refuses the handshake because of this binary's version looks as if it
            // were down. An adoption could then start a second placement driver beside the running
            // one. So check for a refusal first.
            biased;
            error = versions.refused() => break Err(error.into()),
            joined = bootstrapper.bootstrap_or_join(&mut dir) => joined?,
            () = shutdown.cancelled() => break Ok(()),
        };
        // A member that has just joined asks for the cluster's revoked certificates before it
        // starts Raft, so that it does not admit their holders.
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
        // If the log turned out to be corrupt while the member ran, the next start must not use it.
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

/// The components from which a [`Member`] is built after it has joined.
struct MemberParts<'a> {
    config: &'a Config,
    peers: Arc<ConfiguredMembers>,
    /// The client for probes. A peer of another cluster or release would reject the usual
    /// handshake, so this one has no cluster ID and claims to support every cluster version.
    prober: Client,
    status: &'a Arc<SharedStatus>,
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
        storage: Storage,
        cluster: ClusterId,
        id: MemberId,
        shutdown: CancellationToken,
    ) -> Result<(), Error> {
        let log = storage.log.clone();
        let shared = storage.machine.shared();
        let recorded = [shared.state().cluster, self.config.store_cluster()];
        if recorded.into_iter().flatten().any(|it| it != cluster) {
            return Err(Error::MixedClusters);
        }
        let resolver = MemberResolver::new(self.peers.clone(), shared);

        // Check for a rollback before Raft starts, because a member that has lost votes must not
        // vote.
        let checked = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            // A peer that refuses this release never completes the check.
            error = self.client.versions().refused() => Err(error.into()),
            checked = self.check_for_rollback(dir, &storage, &resolver, cluster, id) => checked,
        };
        let detector = match checked {
            Ok(detector) => detector,
            Err(error) => {
                log.close().await;
                return Err(error);
            }
        };

        // A store that has data can serve now, even if this member never reaches a leader.
        if self.config.store_cluster().is_some() {
            self.process.set_other_members(resolver.peers_of(id));
            self.process.set_joined();
        }

        let group = self.start_raft(storage, resolver, id, &detector).await?;
        let name = self.config.name.clone();
        let member = Member::new(id, name, cluster, group.clone(), self.client.clone());
        let running = self.run_tasks(dir, Arc::new(member), &log, &detector, shutdown);
        let result = tokio::select! {
            result = running => result,
            error = wait_for_failure(&log, group.raft()) => Err(error),
        };

        // The only possible error is that the core has already stopped.
        let _ = group.raft().shutdown().await;
        log.close().await;

        // Record what the next start must know: that the cluster continues without this server,
        // which must then not serve, or that the member must rejoin under a new ID.
        match &result {
            Err(Error::Bootstrap(bootstrap::Error::Fenced(reason))) => {
                dir.set_fence(Some(reason.clone()))?;
            }
            Err(error) if error.can_rejoin() => {
                let rejoin = JoinPhase::RolledBack {
                    cluster,
                    member: id,
                };
                dir.set_phase_and_peers(rejoin, detector.all_peers(group.peers_of(id)))?;
            }
            _ => {}
        }
        result
    }

    /// Asks the other members whether they have seen a newer state of `dir`. If so, marks it to
    /// rejoin. Otherwise returns the detector that keeps asking while the member runs.
    async fn check_for_rollback(
        &self,
        dir: &mut DataDir,
        storage: &Storage,
        resolver: &MemberResolver,
        cluster: ClusterId,
        id: MemberId,
    ) -> Result<Arc<RollbackDetector>, Error> {
        // The log may name members that the snapshot lacks.
        let (log, shared) = (&storage.log, storage.machine.shared());
        let is_sole_voter = scan_log(log, replica_id(&id), &shared).await;
        let added = shared.addresses().addresses_after(self.peers.names().len());
        if !added.is_empty() && self.config.server.is_none() {
            tracing::info!(members = ?added, "found members that were added later and are not \
                listed in --members; they remain members");
        }

        let config = DetectorConfig {
            node: id.0,
            member_address: Some(self.config.rpc_address()),
            extra_peers: Vec::new(),
            process: Process::default(),
            accept_rollback: self.config.accept_rollback,
        };
        let detector = RollbackDetector::open(log.clone(), self.client.clone(), config).await;
        let detector = detector.map_err(group_error)?;

        // A founder's disk may be restored to the time when it was the only member. Its log then
        // names no peer that could reveal this, so it asks those in its configuration.
        let mut seeds = self.config.seeds();
        seeds.retain(|seed| *seed != self.config.rpc_address());
        let must_ask_seeds = is_sole_voter
            && !seeds.is_empty()
            && self.config.server.is_some()
            && matches!(dir.phase(), JoinPhase::Admitted { .. });
        let mut checked = Ok(());
        if must_ask_seeds {
            let snapshots = storage.snapshots.clone();
            let found =
                fencing::find_removed(seeds.clone(), snapshots, log.clone(), replica_id(&id));
            let removed = found.await.map_err(group_error)?;
            checked = fencing::ask_seeds(
                &self.prober,
                &detector,
                seeds.clone(),
                (cluster, id),
                &removed,
            )
            .await;
        }
        if checked.is_ok() {
            checked = detector.check(resolver.peers_of(id)).await;
        }

        let Err(rollback) = checked else {
            return Ok(detector);
        };
        let mut known = resolver.peers_of(id);
        known.extend(seeds.into_iter().map(Arc::from));
        let rejoin = JoinPhase::RolledBack {
            cluster,
            member: id,
        };
        dir.set_phase_and_peers(rejoin, detector.all_peers(known))?;
        Err(Error::RolledBack(rollback))
    }

    /// Starts the member's Raft replica, which then receives messages and votes.
    async fn start_raft(
        &self,
        Storage { log, machine, .. }: Storage,
        resolver: MemberResolver,
        id: MemberId,
        detector: &Arc<RollbackDetector>,
    ) -> Result<PlacementGroup, Error> {
        let me = replica_id(&id);
        let timings = self.config.timings();
        let config = Arc::new(timings.config().map_err(group_error)?);

        // `server recover` starts a new group from a snapshot and an empty log. It gives the
        // snapshot the term 0, which no leader uses, and the log must continue after its index.
        let applied = machine.shared().applied();
        let origin = applied.filter(|applied| applied.leader_id.term == 0);
        let entries = log.group(PLACEMENT_GROUP_ID, me, origin);
        if let Some(applied) = applied {
            let reset = entries.reset_if_conflicting(applied).await;
            reset.map_err(group_error)?;
        }

        // Never delay commit notifications: a request on another member may be waiting for any
        // command.
        let resolve = Arc::new(resolver.clone());
        let outbound = Outbound::new(self.client.clone(), resolve, self.staging.clone(), timings);
        let network = outbound.group(PLACEMENT_GROUP_ID, me, |_| false, entries.activity());
        let raft = Raft::new(me, config, network, entries, machine).await;
        let raft = raft.map_err(group_error)?;
        self.group_slot.set(me, raft.clone(), detector.clone());
        Ok(PlacementGroup::new(raft, resolver))
    }

    /// Serves requests and runs the background tasks, until `shutdown` or until a task ends that.
    async fn run_tasks(
        &self,
        dir: &mut DataDir,
        member: Arc<Member>,
        log: &LogEngine,
        detector: &Arc<RollbackDetector>,
        shutdown: CancellationToken,
    ) -> Result<(), Error> {
        if let JoinPhase::Founding {
            cluster,
            member: id,
        } = dir.phase()
        {
            self.bootstrap(&member.group, id, cluster, dir).await?;
            dir.set_phase(JoinPhase::Admitted {
                cluster,
                member: id,
            })?;
        }

        // Set only once: a process has one member.
        let _ = self.member.set(member.clone());
        let context = Arc::new(TaskContext {
            member: member.clone(),
            config: self.config.clone(),
            configured: self.peers.clone(),
            // The server that founded the cluster has no peers in its configuration. If it has just
            // rejoined, its log is empty too, and stays so until it has announced itself. So it
            // also needs the peers that its directory has saved.
            seeds: [&self.config.seeds(), dir.peers()].concat(),
            prober: self.prober.clone(),
            status: self.status.clone(),
            process: self.process.clone(),
            tls: self.tls.clone(),
            revocations: self.revocations.clone(),
            log: log.clone(),
            detector: detector.clone(),
        });
        let mut tasks = context.start(dir);

        let exit = shutdown.run_until_cancelled(tasks.exit()).await;
        let exit = exit.unwrap_or(Ok(()));
        if exit.is_ok() {
            transfer_leadership(&member, None).await;
        }
        tasks.stop().await;
        exit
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
        // An adoption has lost all users, so it writes a token for the administrator to this file.
        // Replicate its hash, so that every member accepts the token.
        if let Ok(token) = std::fs::read_to_string(self.config.data_dir.join(ADMIN_TOKEN_FILE)) {
            let command = Command::SetAdoptionToken(hash_token(&token));
            while group.propose(&command).await.is_err() {
                clock::sleep(BOOTSTRAP_RETRY_DELAY).await;
            }
        }
        tracing::info!(%cluster, "cluster bootstrapped");
        Ok(())
    }
}
