//! Rebuilds a corrupt or rolled-back store as a new, empty store.
//!
//! A store that finds its data corrupt, or restored from an older copy, writes a
//! [quarantine](crate::server::quarantine) *marker* to its directory, which blocks later starts. To
//! rebuild, it asks the placement driver to *give up* (retire) its store ID permanently. It then
//! moves the data aside, and joins under a new ID. A directory's *nonce* is the random ID by which
//! the placement driver recognizes a retry of its first registration.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::placement_client::{Error as CallError, PlacementClient};
use holdfast_common::proto::recovery::CorruptionReport;
use holdfast_common::proto::{method, placement};
use holdfast_common::rpc::{Client, ClientConfig, ClusterIdCell, PeerInfo};
use holdfast_common::security::tls::Tls;
use holdfast_common::types::ids::StoreId;
use holdfast_common::types::role::Role;
use holdfast_common::types::version::VersionCell;
use tokio_util::sync::CancellationToken;

use super::Error;
use super::config::Config;
use super::identity::DataDir;
use super::quarantine::{DATABASES, QuarantineMarker};

/// Time that an exiting store spends trying to report corruption to the placement driver.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before retrying after a rejection that may be temporary.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Timeout of one call. A timeout is logged and the call is retried.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for the databases to close after a failed start.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until a failed start has closed the databases in `dir`. Returns false if one stays open,
/// because a replica is already running. The process must then exit: that database would write and
/// delete files at the same paths as its replacement.
pub(super) async fn wait_until_closed(dir: &Path) -> bool {
    let is_open = |database| {
        let lock = File::open(dir.join(database).join("lock"));
        lock.is_ok_and(|lock| lock.try_lock().is_err())
    };
    let closed = async {
        while DATABASES.into_iter().any(is_open) {
            clock::sleep(CLOSE_TIMEOUT / 100).await;
        }
    };
    clock::timeout(CLOSE_TIMEOUT, closed).await.is_ok()
}

/// Locks the data directory. Resets it first if it was rolled back, or if it is corrupt and
/// `rebuild_corrupt` is set. Returns `None` if shutdown was requested in the meantime.
///
/// # Errors
/// Fails if the directory cannot be used or the placement driver rejects the rebuild.
pub(crate) async fn acquire_data_dir(
    config: &Config,
    tls: Option<&Tls>,
    shutdown: &CancellationToken,
) -> Result<Option<DataDir>, Error> {
    let acquire = || DataDir::acquire(&config.data_dir, &config.name, config.versions);
    let error = match acquire() {
        Ok(dir) => return Ok(Some(dir)),
        Err(error) => error,
    };

    let Some(marker) = error.marker().cloned() else {
        return Err(error.into());
    };
    // The operator has chosen to keep the older data, at the risk of losing acknowledged writes.
    if marker.rolled_back && config.accept_rollback {
        DataDir::lift_quarantine(&config.data_dir, &marker, config.versions)?;
        return Ok(Some(acquire()?));
    }

    let placement = placement_client(config, tls, &marker);
    // Corruption may mean a faulty disk, so that rebuild needs `rebuild_corrupt`. A rollback does
    // not.
    if !(config.rebuild_corrupt || marker.rolled_back) {
        notify_corruption(&placement, &marker).await;
        return Err(error.into());
    }

    // The data may be the last copy of a range, so it stays in place until the placement driver has
    // given up the store.
    let nonce = clock::random_id();
    tokio::select! {
        biased;
        () = shutdown.cancelled() => return Ok(None),
        error = placement.versions().refused() => return Err(error.into()),
        result = retire_store(config, &placement, &marker, nonce) => result?,
    }
    let quarantine_dir = DataDir::move_to_quarantine(&config.data_dir, &marker, config.versions)?;
    tracing::warn!(
        quarantine_dir = %quarantine_dir.display(), reason = marker.reason,
        "moved quarantined data aside; joining as a new store"
    );
    let mut dir = acquire()?;
    dir.set_nonce(nonce)?;
    Ok(Some(dir))
}

fn placement_client(
    config: &Config,
    tls: Option<&Tls>,
    marker: &QuarantineMarker,
) -> PlacementClient {
    let cluster = ClusterIdCell::default();
    if let Some((id, _)) = marker.store {
        // Setting a new cell cannot fail.
        let _ = cluster.set(id);
    }
    let node = marker.store.map_or(StoreId::NONE, |(_, store)| store);
    let peer_info = PeerInfo::new(Role::Store, node.0, config.name.clone())
        .with_versions(VersionCell::new(config.versions));
    let client = ClientConfig {
        tls: tls.cloned(),
        ..ClientConfig::default()
    };
    PlacementClient::new(
        config.placement.clone(),
        Client::new(client, cluster, peer_info),
    )
}

/// Makes a brief, best-effort attempt to report the corruption, so that the placement driver need
/// not wait until the store counts as down.
pub(crate) async fn notify_corruption(placement: &PlacementClient, marker: &QuarantineMarker) {
    if let Err(error) = report_store_lost(placement, marker, NOTIFY_TIMEOUT).await {
        tracing::warn!(%error, "failed to report the corrupt store as lost; the placement driver \
            will wait until it counts as down");
    }
}

/// Asks the placement driver to give up this store, retrying until its leader agrees. `nonce` is
/// that of the directory that replaces it.
async fn retire_store(
    config: &Config,
    placement: &PlacementClient,
    marker: &QuarantineMarker,
    nonce: u64,
) -> Result<(), Error> {
    if marker.store.is_none() {
        // The marker has no store ID, so only the name is known. Register as a new store with that
        // name. It replaces the old one, provided that every range keeps a quorum without it.
        let registration = config.register_request(None, nonce);
        let registered = crate::placement::client::register(placement, &registration).await;
        return registered.map(drop).map_err(Error::Rejected);
    }
    if marker.rolled_back {
        // The disk may be a clone of a running store, which must not be retired. Registration waits
        // while that store sends heartbeats. Ignore a rejection here: the call below gets it too
        // and handles it.
        let registration = config.register_request(marker.store, marker.directory);
        let _ = crate::placement::client::register(placement, &registration).await;
    }

    loop {
        match report_store_lost(placement, marker, CALL_TIMEOUT).await {
            Ok(()) => return Ok(()),
            Err(CallError::DeadlineExceeded { last_error: last }) => {
                tracing::warn!(last, "waiting for the placement driver")
            }
            // Other replicas may be coming back, or the placement driver's state may be restored.
            // Leave the data untouched until then.
            Err(CallError::Rejected(
                error @ (placement::Error::WouldLoseQuorum { .. } | placement::Error::StateLost(_)),
            )) => {
                tracing::warn!(%error, "cannot move quarantined data aside yet; retrying, see \
                    docs/operations/runbook.md");
                clock::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(Error::Rejected(error)),
        }
    }
}

async fn report_store_lost(
    placement: &PlacementClient,
    marker: &QuarantineMarker,
    timeout: Duration,
) -> Result<(), CallError> {
    let Some((cluster, store)) = marker.store else {
        return Ok(());
    };
    let request = CorruptionReport {
        cluster,
        store,
        directory_id: marker.directory,
        reason: marker.reason.clone(),
    };
    let deadline = clock::now() + timeout;
    match placement
        .call::<_, ()>(method::PLACEMENT_REPORT_CORRUPTION, &request, deadline)
        .await
    {
        // The store was already removed.
        Err(CallError::Rejected(placement::Error::UnknownStore(_))) => Ok(()),
        result => result,
    }
}
