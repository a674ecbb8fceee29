//! The store's entry point: acquires the data directory, registers with the placement driver, and
//! runs the store until shutdown or a fatal error.
//!
//! A store never serves data that is corrupt, or that was *rolled back* to an older copy of its
//! disk. It *quarantines* such a directory, with a marker that blocks later starts. A *rebuild*
//! sets the contents aside and joins as a new, empty store. After a failure with an unknown cause,
//! the store leaves a *verification request*, the `DOUBT` file, so that the next start checks the
//! newest files.

use futures::future::BoxFuture;
use holdfast_common::placement_client::PlacementClient;
use holdfast_common::placement_client::revocations::RevocationSync;
use holdfast_common::process::Process;
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::security::tls::Tls;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::VersionCell;
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::http::HttpState;
use super::identity::DataDir;
use super::node::Store;
use super::{Error, http, memory, node, quarantine, rebuild};
use crate::placement::client::track_catch_up;
use crate::{metrics, placement};

/// Runs a store until `shutdown` is cancelled, then shuts it down gracefully: transfers leaders
/// away, stops accepting requests, completes those in flight, stops the Raft groups and closes the
/// databases.
///
/// Install the metrics recorder first. Works on single-threaded and multi-threaded runtimes.
///
/// # Errors
/// Fails if the store cannot start or hits a fatal error. The process should then exit immediately
/// with a failure status. All acknowledged writes are on disk.
pub fn run(
    config: Config,
    process: Process,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxing compiles the future once, in this crate, instead of in every crate that awaits it.
    Box::pin(serve(config, process, shutdown))
}

async fn serve(config: Config, process: Process, shutdown: CancellationToken) -> Result<(), Error> {
    config.validate()?;
    process.set_catching_up(Role::Store, true);
    memory::configure_huge_pages(config.total_memory());
    metrics::init();
    let tls = Tls::load_for_process(config.tls_files()?, Role::Store, Some(&config.name))?;
    let Some(dir) = rebuild::acquire_data_dir(&config, tls.as_ref(), &shutdown).await? else {
        return Ok(());
    };

    // The HTTP server has its own token, so that it keeps serving during a graceful shutdown.
    let exit = CancellationToken::new();
    let _http_guard = exit.clone().drop_guard();
    let http_state = HttpState::new(process, shutdown.clone());
    let bind_result = http::serve(&config, tls.clone(), http_state.clone(), exit.clone()).await;
    bind_result.map_err(|error| Error::Http {
        address: config.http.clone(),
        error,
    })?;

    // Run the store. If its start finds a rollback or corruption, rebuild it once in this process.
    let run_on = |dir| run_store(&config, dir, tls.clone(), &http_state, shutdown.clone());
    match run_on(dir).await {
        // No replica has run yet, so the rebuild needs no new process.
        Err(Error::Start(node::Error::RolledBack(rollback))) => {
            tracing::error!(%rollback, "disk rollback detected; rebuilding the store");
        }
        Err(Error::Corrupt(reason)) if config.rebuild_corrupt && !http_state.has_started() => {
            // A database that is still open would write to the same paths as its replacement.
            if !rebuild::wait_until_closed(&config.data_dir).await {
                return Err(Error::Corrupt(reason));
            }
            tracing::error!(reason, "store data is corrupt; rebuilding the store");
        }
        result => return result,
    }
    match rebuild::acquire_data_dir(&config, tls.as_ref(), &shutdown).await? {
        Some(dir) => run_on(dir).await,
        None => Ok(()),
    }
}

/// Registers the store if `dir` is new, then runs it until shutdown or an error.
async fn run_store(
    config: &Config,
    mut dir: DataDir,
    tls: Option<Tls>,
    http_state: &HttpState,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    // Create the RPC client. A new store has no ID yet, and identifies itself as 0.
    let known = dir.ids().map(|(cluster, _)| cluster);
    let cluster = ClusterIdCell::known(known.unwrap_or(http_state.process.cluster.get()));
    let node = dir.ids().map_or(0, |(_, store)| store.0);
    let versions = VersionCell::new(config.versions);
    let peer_info =
        PeerInfo::new(Role::Store, node, config.name.clone()).with_versions(versions.clone());
    let client_config = ClientConfig {
        tls: tls.clone(),
        ..ClientConfig::default()
    };
    let client = Client::new(client_config, cluster.clone(), peer_info);
    let placement = PlacementClient::new(config.placement.clone(), client.clone());

    // A new store gets its IDs from the placement driver. An existing one starts without it.
    let is_new = dir.ids().is_none();
    if is_new {
        let registration = config.register_request(dir.ids(), dir.nonce());
        let registering = placement::client::register(&placement, &registration);
        let registered = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            error = versions.refused() => return Err(error.into()),
            registered = registering => registered.map_err(Error::Rejected)?,
        };
        config.versions.check(registered.version)?;
        holdfast_common::testing::failpoint::reached(
            holdfast_common::testing::failpoint::CrashPoint::StoreIdAssigned,
        );
        dir.record_registration(registered.cluster, registered.store, registered.version)?;
    }
    if let Some(version) = dir.version() {
        versions.raise(version);
    }

    let Some((cluster_id, store_id)) = dir.ids() else {
        return Ok(());
    };
    // The cell is empty or has this ID, because handshakes with other clusters fail.
    let _ = cluster.set(cluster_id);
    tracing::info!(
        cluster = %cluster_id,
        store = %store_id,
        name = config.name,
        "store identity established"
    );

    // A new store has no saved list of revoked certificates, so it asks for one before it serves.
    let mut revocations = RevocationSync::open(tls.clone(), Some(dir.path()));
    if is_new {
        revocations.exchange(&placement).await;
    }

    let store_client = client.with_node_id(store_id.0);
    let start_result = Store::start(
        config,
        dir.path(),
        store_id,
        cluster,
        (store_client, tls),
        http_state.process.clone(),
    )
    .await;
    let store = match start_result {
        Ok(store) => store,
        Err(node::Error::RolledBack(rollback)) => {
            dir.quarantine_rollback(&rollback)?;
            client.close();
            return Err(Error::Start(rollback.into()));
        }
        Err(error) => {
            let error = handle_start_error(&dir, &placement, error).await;
            client.close();
            return Err(error);
        }
    };

    if let Err(error) = quarantine::clear_verification_request(dir.path()) {
        tracing::warn!(%error, "failed to remove the DOUBT file; the next start will verify the \
            newest SSTs again");
    }
    http_state.set_host(store.host.clone());
    tracing::info!(rpc = %store.rpc, http = config.http, "store started");

    // Run the background work until shutdown or an error. `sync_versions` saves each new cluster
    // version, and `refused` returns if this binary does not support one.
    let registration = config.register_request(dir.ids(), dir.nonce());
    let stop_syncing = CancellationToken::new();
    let _stop_when_dropped = stop_syncing.clone().drop_guard();
    let syncing = tokio::spawn(dir.sync_versions(versions.clone(), stop_syncing.clone()));
    let exit = tokio::select! {
        reason = store.fatal_error() => return Err(handle_fatal_error(&dir, &store, reason)),
        error = versions.refused() => Err(error.into()),
        never = revocations.run_or_use_copy(&placement) => match never {},
        never = placement.report_stats(&http_state.process, None) => match never {},
        never = track_catch_up(&store.host, &placement, &http_state.process) => match never {},
        exit = placement::client::run(
            &store.host,
            placement.clone(),
            (registration, is_new),
            placement::utilization::UtilizationMeter::new(config.modeled_capacity),
            shutdown,
        ) => exit.map_err(Error::Rejected),
    };
    store.stop().await;
    client.close();
    stop_syncing.cancel();
    // A panic has already been logged.
    let _ = syncing.await;
    exit
}

/// Handles a startup error. On corruption, quarantines the data directory and notifies the
/// placement driver. If the cause is unknown, requests a verification at the next start.
async fn handle_start_error(
    dir: &DataDir,
    placement: &PlacementClient,
    error: node::Error,
) -> Error {
    let Some(corruption) = error.corruption() else {
        if error.needs_verification()
            && let Err(error) = dir.request_verification(&error.to_string())
        {
            tracing::error!(%error, "failed to mark the data directory for verification");
        }
        return error.into();
    };
    let reason = corruption.reason.clone();
    match dir.quarantine(corruption) {
        Ok(marker) => rebuild::notify_corruption(placement, &marker).await,
        Err(error) => tracing::error!(%error, "failed to quarantine the corrupt data directory"),
    }
    Error::Corrupt(reason)
}

/// Handles a fatal error. The store exits without a graceful shutdown because it may still hold
/// leaderships. Corruption or a rollback quarantines the data directory; after any other error, the
/// next start verifies that no corruption was left behind.
fn handle_fatal_error(dir: &DataDir, store: &Store, reason: String) -> Error {
    if let Some(rollback) = store.host.rollback_detector.rollback() {
        let marked = dir.quarantine_rollback(&rollback);
        return marked.map_or_else(Error::from, |()| Error::RolledBack(rollback));
    }
    let marked = match store.corruption() {
        Some(corruption) => dir.quarantine(corruption).map(|_| true),
        None => dir.request_verification(&reason).map(|()| false),
    };
    match marked {
        Ok(true) => Error::Corrupt(reason),
        Ok(false) => Error::Failed(reason),
        Err(error) => {
            tracing::error!(%error, "failed to mark the data directory for quarantine or \
                verification");
            Error::Failed(reason)
        }
    }
}
