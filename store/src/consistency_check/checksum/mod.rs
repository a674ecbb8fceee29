//! The replica's side of a [consistency check](crate::consistency_check): takes an engine
//! snapshot at the check entry and hashes it.
//!
//! The *check entry* is the Raft log entry that starts a check, so all replicas hash the same
//! state. It carries the check's ID (`check`), and the oldest revision whose MVCC history is
//! included (`history_from`).

mod hasher;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::blocking;
use holdfast_common::env::clock;
use holdfast_common::proto::consistency_check::{ChecksumStatus, ReplicaChecksum};
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::revision::Revision;
use tokio::sync::OwnedSemaphorePermit;

use self::hasher::{ChecksumError, RangeHasher};
use crate::consistency_check::state::{ConsistencyChecker, stopping_reason};
use crate::context::StoreContext;
use crate::fsm::state::ReplicaIdentity;
use crate::metrics::METRICS;
use crate::storage::engine::EngineSnapshot;

/// Maximum time that the apply loop waits for an engine snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes hashed per blocking task.
const CHUNK_BYTES: u64 = 1 << 20;

/// Marks a check as in progress. Must be called before the applied index reaches the check entry,
/// so that the replica can report that it has seen the check.
pub(crate) fn mark_pending(ctx: &StoreContext, identity: ReplicaIdentity, check: u64) {
    ctx.consistency_checks
        .results
        .lock()
        .insert(identity.replica, check, ChecksumStatus::Pending);
}

/// Takes an engine snapshot and hashes it in the background. Must be called after applying the
/// check entry and before applying any later one. A failure affects only the status that this
/// replica reports; applying continues identically on all replicas.
pub(crate) async fn start_checksum(
    ctx: &Arc<StoreContext>,
    identity: ReplicaIdentity,
    check: u64,
    history_from: Revision,
) {
    let checker = &ctx.consistency_checks;
    let finish = |status| {
        checker
            .results
            .lock()
            .finish(identity.replica, check, status)
    };

    if checker.stopped.is_cancelled() {
        return finish(ChecksumStatus::Unavailable(stopping_reason()));
    }
    let Ok(permit) = checker.snapshot_slots.clone().try_acquire_owned() else {
        return finish(unavailable("the store has too many checksums queued"));
    };
    let snapshot = match clock::timeout(SNAPSHOT_TIMEOUT, ctx.engine.snapshot()).await {
        Ok(Ok(snapshot)) => snapshot,
        // The engine reports its own failure.
        Ok(Err(error)) => return finish(ChecksumStatus::Unavailable(error.to_string())),
        Err(_) => return finish(unavailable("timed out waiting for an engine snapshot")),
    };

    // The snapshot fixes the state, so apply can continue while it is hashed.
    let ctx = ctx.clone();
    checker.tasks.spawn(async move {
        let checker = &ctx.consistency_checks;
        let status = match checker
            .compute_checksum(identity.range, history_from, snapshot, permit)
            .await
        {
            Ok(sum) => ChecksumStatus::Ready(sum),
            Err(ChecksumError::Shutdown) => ChecksumStatus::Unavailable(stopping_reason()),
            Err(error) => {
                let reason = format!(
                    "failed to compute the checksum of range {}: {error}",
                    identity.range
                );
                if let ChecksumError::Engine(error) = error {
                    // Data that cannot be read cannot be served either.
                    ctx.engine.report_failure(error);
                }
                ChecksumStatus::Unavailable(reason)
            }
        };
        checker
            .results
            .lock()
            .finish(identity.replica, check, status);
    });
}

impl ConsistencyChecker {
    /// Waits until the store is hashing no other snapshot, then hashes this one under the rate
    /// limit. `_permit` counts it toward the limit on held snapshots. Cancellation is checked only
    /// between chunks, so no blocking thread holds the snapshot once this returns.
    async fn compute_checksum(
        &self,
        range: RangeId,
        history_from: Revision,
        snapshot: EngineSnapshot,
        _permit: OwnedSemaphorePermit,
    ) -> Result<ReplicaChecksum, ChecksumError> {
        let stopped = &self.stopped;
        let Some(Ok(_hash_permit)) = stopped.run_until_cancelled(self.hash_slot.acquire()).await
        else {
            return Err(ChecksumError::Shutdown);
        };

        let started = clock::now();
        let start = blocking::run(move || RangeHasher::new(snapshot, range, history_from));
        let mut hasher = start.await.map_err(|_| ChecksumError::Shutdown)??;
        loop {
            let before = hasher.bytes();
            let chunk = blocking::run(move || (hasher.advance(CHUNK_BYTES), hasher));
            let (sum, returned) = chunk.await.map_err(|_| ChecksumError::Shutdown)?;
            hasher = returned;
            METRICS.check_bytes.increment(hasher.bytes() - before);
            if let Some(sum) = sum? {
                return Ok(sum);
            }

            let seconds = hasher.bytes() as f64 / self.config.bytes_per_second.max(1) as f64;
            let throttle = clock::sleep_until(started + Duration::from_secs_f64(seconds));
            if stopped.run_until_cancelled(throttle).await.is_none() {
                return Err(ChecksumError::Shutdown);
            }
        }
    }
}

fn unavailable(reason: &str) -> ChecksumStatus {
    ChecksumStatus::Unavailable(reason.to_owned())
}
