//! Communication with the placement driver: registration, heartbeats and the cluster map stream. A
//! registered store keeps working while the placement driver is unavailable.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use holdfast_common::env::clock;
use holdfast_common::placement_client::{Error, PlacementClient};
use holdfast_common::process::Process;
use holdfast_common::proto::method;
use holdfast_common::proto::placement::{
    CatchUpRequest, RegisterRequest, RegisterResponse, StoreStopping,
};
use holdfast_common::types::role::Role;
use tokio_util::sync::CancellationToken;

use super::heartbeat::Heartbeater;
use super::utilization::UtilizationMeter;
use crate::host::Host;
use crate::metrics::METRICS;

/// Timeout of one registration call. A timeout is logged and the call is retried.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time by which an unavailable placement driver delays a shutdown.
const STOPPING_TIMEOUT: Duration = Duration::from_millis(500);

/// Registers the store, retrying until the placement leader responds. A store that already belongs
/// to the cluster also retries while the placement driver does not recognize it.
///
/// # Errors
/// Fails if the placement driver rejects the store.
pub(crate) async fn register(
    placement: &PlacementClient,
    registration: &RegisterRequest,
) -> Result<RegisterResponse, Error> {
    loop {
        let deadline = clock::now() + CALL_TIMEOUT;
        match placement
            .call::<_, RegisterResponse>(method::PLACEMENT_REGISTER, registration, deadline)
            .await
        {
            Ok(registered) => return Ok(registered),
            Err(Error::DeadlineExceeded { last_error: last }) => {
                tracing::warn!(last, "waiting for the placement driver");
                placement.discover_members().await;
            }
            // The placement driver's state may yet be restored. Keep serving in the meantime.
            Err(error) if error.is_state_lost() => {
                METRICS.unknown_to_placement.increment(1);
                tracing::error!(%error, "the placement driver does not recognize this store; \
                    continuing to serve");
                clock::sleep(CALL_TIMEOUT).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Sends heartbeats and watches the cluster map until `shutdown` is cancelled. Unless
/// `is_registered` is set, registers first, which reports the current addresses of a restarted
/// store.
///
/// # Errors
/// Fails if the placement driver rejects the store.
pub(crate) async fn run(
    host: &Arc<Host>,
    placement: PlacementClient,
    (registration, is_registered): (RegisterRequest, bool),
    utilization: UtilizationMeter,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let heartbeater = Heartbeater::new(
        host.clone(),
        placement.clone(),
        registration.clone(),
        utilization,
    );
    let heartbeats = async {
        if !is_registered {
            register(&placement, &registration).await?;
        }
        heartbeater.run().await;
        Ok(())
    };

    tokio::select! {
        biased;
        () = shutdown.cancelled() => {
            report_stopping(host, &placement).await;
            Ok(())
        }
        result = heartbeats => result,
        () = watch_store_addresses(host, &placement) => Ok(()),
        never = placement.report_broken_links(&registration.rpc_address) => match never {},
    }
}

/// Marks the store as caught up in `process`, which affects its readiness, once the replicas can
/// vote and the placement leader confirms that they have caught up. Never returns.
pub(crate) async fn track_catch_up(
    host: &Host,
    placement: &PlacementClient,
    process: &Process,
) -> Infallible {
    let started = clock::now();
    // After a restart, replicas do not vote until the leases that the previous process granted have
    // expired.
    if !host.replicas().is_empty() {
        clock::sleep(host.ctx.vote_embargo).await;
    }
    let request = || CatchUpRequest::Store(host.ctx.store, started.elapsed().as_millis() as u64);
    placement
        .wait_until_caught_up(request, |has_leader| record_wait(process, has_leader))
        .await;
    process.set_catching_up(Role::Store, false);
    std::future::pending().await
}

/// Records that the leader has not confirmed the store yet.
///
/// `has_leader` is true if the placement driver has a leader. A store in a process of its own
/// serves without the placement driver, so it counts as ready while there is no leader to ask. A
/// server does not, or a placement election would let a rolling restart continue before the
/// server's replicas have caught up.
fn record_wait(process: &Process, has_leader: bool) {
    process.set_catching_up(Role::Store, has_leader || process.is_server());
}

/// Reports the shutdown before the store transfers its leaders away. Otherwise the schedulers would
/// see a healthy store without leaders, and transfer them back.
async fn report_stopping(host: &Host, placement: &PlacementClient) {
    let request = StoreStopping {
        store: host.ctx.store,
        incarnation: host.ctx.hibernation.incarnation,
    };
    let deadline = clock::now() + STOPPING_TIMEOUT;
    let call = placement.call::<_, ()>(method::PLACEMENT_STORE_STOPPING, &request, deadline);
    if let Err(error) = call.await {
        tracing::debug!(%error, "failed to report the shutdown to the placement driver");
    }
}

/// Updates the addresses of other stores from the cluster map. Never returns.
async fn watch_store_addresses(host: &Host, placement: &PlacementClient) {
    let mut map = placement.watch_map();
    while let Some(event) = map.next().await {
        if let Err(error) = host.ctx.addresses.update(&host.db.log, event.stores).await {
            host.ctx.fatal.raise(format!("Raft log engine: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_separate_store_is_ready_without_a_placement_leader() {
        let process = Process::default();
        record_wait(&process, false);
        assert!(!process.is_catching_up());
        let process = process.into_server();
        record_wait(&process, false);
        assert!(process.is_catching_up());
    }
}
