//! The store: a storage node that hosts many ranges, each a Raft group, over one shared Raft log
//! engine and one data engine.
//!
//! The crate has three layers, each built on the previous one:
//!
//! - **State machine**: the effect of a committed entry as a pure function ([`fsm::apply`],
//!   [`fsm::sessions`], [`fsm::idempotency`], [`fsm::transactions`]), the on-disk formats
//!   ([`storage::keys`], [`fsm::range_row`], [`storage::record`], [`fsm::snapshot`]), the LSM
//!   engine ([`storage::engine`]), and the adapter that openraft drives ([`fsm::state_machine`]).
//! - **Replicas**: one per local range ([`replica`]), with the write and read paths around its Raft
//!   group, the change feed for watches ([`fsm::change_feed`]), and the host that creates and destroys
//!   replicas.
//! - **Process**: configuration, identity, RPC and HTTP servers, communication with the placement
//!   driver, and the startup and shutdown order ([`run`]).
//!
//! `docs/internals/write-path.md` traces a write and a read through all three layers.
#![forbid(unsafe_code)]

mod admin;
mod context;
mod failpoint;
mod feed;
pub mod fsm;
mod health;
mod hibernate;
mod host;
pub mod lifecycle;
pub mod metrics;
mod placement;
mod replica;
pub mod server;
pub mod storage;
#[cfg(test)]
mod tests;
mod worker;

use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_common::placement_client::{self, PlacementClient};
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo, Role};
use holdfast_common::security::tls;
use holdfast_common::security::tls::Tls;
use tokio_util::sync::CancellationToken;

pub use self::server::config::Config;
use self::server::http::HttpState;
pub use self::server::http::Render;
use self::server::identity::DataDir;
use self::server::node::Store;

/// Error that prevents a store from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] server::config::ConfigError),
    /// The data directory cannot be used by this store.
    #[error(transparent)]
    Identity(#[from] server::identity::Error),
    /// The HTTP address cannot be bound.
    #[error("cannot listen on http = {address:?}: {error}")]
    Http {
        /// The configured address.
        address: String,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The placement driver rejected the registration.
    #[error("the placement driver rejected this store: {0}")]
    Rejected(placement_client::Error),
    /// Startup failed.
    #[error(transparent)]
    Start(#[from] server::node::Error),
    /// The TLS files cannot be loaded.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The store hit a fatal error while running.
    #[error("fatal store error: {0}")]
    Failed(String),
    /// The data on disk is corrupt.
    #[error(
        "store data is corrupt: {0}; the data directory is quarantined and must not be used again: \
         restart with --rebuild-corrupt to move its contents aside and join as a new store"
    )]
    Corrupt(String),
}

impl Error {
    /// Returns true if the data is corrupt, so the store must be rebuilt rather than restarted.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Corrupt(_) => true,
            Self::Identity(error) => error.is_corruption(),
            _ => false,
        }
    }
}

/// Runs a store until `shutdown` is cancelled, then shuts it down gracefully: transfers leaders
/// away, stops accepting requests, completes those in flight, stops the Raft groups and closes the
/// databases.
///
/// `render` returns the process's metrics as text; install the metrics recorder before calling this
/// function. Works on both single-threaded and multi-threaded runtimes.
///
/// # Errors
/// Fails if the store cannot start or hits a fatal error. The process should then exit immediately
/// with a failure status. All acknowledged writes are on disk.
pub fn run(
    config: Config,
    render: Render,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), Error>> {
    // Boxing compiles the future once, in this crate, instead of in every crate that awaits it.
    Box::pin(serve(config, render, shutdown))
}

async fn serve(config: Config, render: Render, shutdown: CancellationToken) -> Result<(), Error> {
    config.validate()?;
    server::memory::configure_huge_pages(config.total_memory());
    metrics::init();
    let tls = Tls::load_for_process(config.tls_files()?, Role::Store, Some(&config.name))?;
    let Some(mut dir) = server::rebuild::acquire_data_dir(&config, tls.as_ref(), &shutdown).await?
    else {
        return Ok(());
    };
    let exit = CancellationToken::new();
    let _http_guard = exit.clone().drop_guard();
    let http_state = HttpState::new(render, shutdown.clone());
    let bind_result =
        server::http::serve(&config, tls.clone(), http_state.clone(), exit.clone()).await;
    bind_result.map_err(|error| Error::Http {
        address: config.http.clone(),
        error,
    })?;

    let cluster = ClusterIdCell::default();
    let node = dir.ids().map_or(0, |(_, store)| store.0);
    let peer_info = PeerInfo::new(Role::Store, node, config.name.clone());
    let client_config = ClientConfig {
        tls: tls.clone(),
        ..ClientConfig::default()
    };
    let client = Client::new(client_config, cluster.clone(), peer_info);
    let placement = PlacementClient::new(config.placement.clone(), client.clone());
    let is_new = dir.ids().is_none();
    if is_new {
        let registration = placement::client::register_request(&config, &dir);
        let registering = placement::client::register(&placement, &registration);
        let Some(registered) = shutdown.run_until_cancelled(registering).await else {
            return Ok(());
        };
        let (cluster, store) = registered.map_err(Error::Rejected)?;
        holdfast_common::testing::failpoint::reached(
            holdfast_common::testing::failpoint::Step::StoreIdAssigned,
        );
        dir.record_registration(cluster, store)?;
    }
    let Some((cluster_id, store_id)) = dir.ids() else {
        return Ok(());
    };
    // Setting a new cell cannot fail.
    let _ = cluster.set(cluster_id);
    tracing::info!(cluster = %cluster_id, store = %store_id, name = config.name, "store identity established");

    let store_client = client.with_node_id(store_id.0);
    let start_result =
        Store::start(&config, dir.path(), store_id, cluster, (store_client, tls)).await;
    let store = match start_result {
        Ok(store) => store,
        Err(error) => return Err(handle_start_error(&dir, &placement, error).await),
    };
    if let Err(error) = server::quarantine::clear_verification_request(dir.path()) {
        tracing::warn!(%error, "failed to remove the DOUBT file; the next start will verify all \
            SSTs again");
    }
    http_state.set_host(store.host.clone());
    tracing::info!(rpc = %store.rpc, http = config.http, "store started");
    let registration = placement::client::register_request(&config, &dir);
    let emergency_split_after = Duration::from_millis(config.emergency_split_after_ms);
    let exit = tokio::select! {
        reason = store.fatal_error() => return Err(handle_fatal_error(&dir, &store, reason)),
        exit = placement::client::run(&store, placement, (registration, is_new), emergency_split_after, shutdown) => exit,
    };
    store.stop().await;
    client.close();
    exit.map_err(Error::Rejected)
}

/// Handles a startup error. On corruption, quarantines the data directory and notifies the
/// placement driver. If the cause is unknown, requests a full verification at the next start.
async fn handle_start_error(
    dir: &DataDir,
    placement: &PlacementClient,
    error: server::node::Error,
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
        Ok(marker) => server::rebuild::notify_corruption(placement, &marker).await,
        Err(error) => tracing::error!(%error, "failed to quarantine the corrupt data directory"),
    }
    Error::Corrupt(reason)
}

/// Handles a fatal error. The store exits without a graceful shutdown because it may still hold
/// leaderships. Corruption quarantines the data directory; after any other error, the next start
/// verifies that no corruption was left behind.
fn handle_fatal_error(dir: &DataDir, store: &Store, reason: String) -> Error {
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
