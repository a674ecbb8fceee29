//! Export snapshots: the store's side of a cluster-wide point-in-time snapshot for exports
//! (`docs/operations/backup.md`).
//!
//! A router first asks every store to [pause](PausedRanges::pause) the ranges that it leads: reads
//! continue, in-flight writes are applied, and new writes wait. If the paused spans cover the whole
//! key space, the router asks each store to [capture](PausedRanges::capture) an engine snapshot,
//! which resumes writes. It then reads the snapshots at its own pace.
//!
//! **Consistency.** Consider the instant at which the last store has responded to the pause and no
//! store has been asked to capture. Every range is paused: its leader has applied all acknowledged
//! writes and has none in flight. A capture succeeds only if, until its snapshot was open, no pause
//! had ended, no other leader had been elected and each range kept its bounds. So no range was
//! written between that instant and its snapshot, which therefore contains every write acknowledged
//! before the instant and none started after it. If all captures succeed, this holds for all keys.
//!
//! **Entries that bypass the write queue** change nothing that the snapshot's readers can observe.
//! Consistency checks and membership changes write no records. Records deleted by [TTL
//! GC](crate::worker::ttl_gc) have also expired at the snapshot's read time. A split or merge moves
//! no keys, but afterwards another range accepts writes without being paused. Before it can, the
//! split has raised its fence on the paused leader, or the merge has frozen the range there. Both,
//! like the new bounds, are detected once the snapshot is open.
//!
//! **Cost.** An export snapshot pins memtables and SSTs (see
//! [`EngineSnapshot`](crate::storage::engine::EngineSnapshot)). A store therefore allows only a
//! few, and releases one when it is idle or disk space is low.

mod pause;
mod reader;
mod registry;

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::{blocking, clock};
use holdfast_common::proto;
use holdfast_common::proto::export_snapshot::{
    ExportScanRequest, ExportSnapshotError, ExportSnapshotId, ExportTxnStatusRequest,
    PauseWritesResponse,
};
use holdfast_common::proto::placement::Capacity;
use holdfast_common::rpc::Reply;
use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::pause::PausedRanges;
use self::reader::CapturedSnapshot;
use self::registry::{ExportRegistry, ExportStage};
use crate::context::StoreContext;
use crate::host::Host;
use crate::replica::Replica;

/// Interval between checks for whether an export snapshot must be released.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Free space required for export snapshots, capped at 1/32 of the disk. An export snapshot must
/// not cause puts to be rejected.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// A store's export snapshots. Cheap to clone; clones share the state.
#[derive(Clone, Default)]
pub(crate) struct ExportSnapshots(Arc<Inner>);

#[derive(Default)]
struct Inner {
    registry: Mutex<ExportRegistry<PausedRanges, Arc<CapturedSnapshot>>>,
    tasks: TaskTracker,
}

impl ExportSnapshots {
    /// Releases all export snapshots. No engine snapshot is held once this returns.
    pub(crate) async fn stop(&self) {
        drop(self.with_registry(ExportRegistry::close));
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    /// Runs `action` under the registry lock. The caller drops the result after the lock is
    /// released.
    fn with_registry<T>(
        &self,
        action: impl FnOnce(&mut ExportRegistry<PausedRanges, Arc<CapturedSnapshot>>) -> T,
    ) -> T {
        let mut registry = self.0.registry.lock();
        action(&mut registry)
    }

    /// Reads from a captured snapshot on a blocking thread, once the connection to the router has
    /// send capacity.
    async fn read_blocking<T: Send + 'static>(
        &self,
        snapshot_id: ExportSnapshotId,
        reply: &Reply,
        read_fn: impl FnOnce(&CapturedSnapshot) -> Result<T, ExportSnapshotError> + Send + 'static,
    ) -> Result<T, ExportSnapshotError> {
        let acquire = || self.with_registry(|registry| registry.read(snapshot_id, clock::now()));
        // Do not hold the snapshot while waiting.
        let released = acquire().map(|(_, released)| released)?;
        released
            .run_until_cancelled(reply.wait_for_capacity())
            .await;
        let (export, released) = acquire()?;
        let result = blocking::run(move || read_fn(&export)).await;
        released
            .run_until_cancelled(reply.wait_for_capacity())
            .await;
        // The task fails only if the runtime is shutting down.
        result.unwrap_or(Err(ExportSnapshotError::NotFound))
    }
}

/// Handles a pause request. Registers the export snapshot synchronously, so that a release request
/// that follows immediately finds it.
pub(crate) fn start_pause(
    exports: &ExportSnapshots,
    host: &Host,
    snapshot_id: ExportSnapshotId,
    reply: Reply,
) {
    let registered = if has_free_space(host.ctx.disk.capacity()) {
        exports.with_registry(|registry| registry.register(snapshot_id))
    } else {
        Err(ExportSnapshotError::Busy(
            "the store is low on disk space".to_owned(),
        ))
    };
    match registered {
        Ok(released) => {
            let replicas = host.replicas().to_vec();
            let (tasks, exports) = (&exports.0.tasks, exports.clone());
            tasks.spawn(async move {
                pause_writes(&exports, snapshot_id, replicas, &released, reply).await
            });
        }
        Err(error) => respond::<PauseWritesResponse>(reply, Err(error)),
    }
}

async fn pause_writes(
    exports: &ExportSnapshots,
    snapshot_id: ExportSnapshotId,
    replicas: Vec<Arc<Replica>>,
    released: &CancellationToken,
    reply: Reply,
) {
    let paused = released
        .run_until_cancelled(PausedRanges::pause(replicas))
        .await;
    let paused = match paused.unwrap_or(Err(ExportSnapshotError::NotFound)) {
        Ok(paused) => paused,
        Err(error) => {
            drop(exports.with_registry(|registry| registry.release(snapshot_id)));
            return respond::<PauseWritesResponse>(reply, Err(error));
        }
    };
    let (spans, deadline) = (paused.spans(), paused.deadline);
    drop(
        exports
            .with_registry(|registry| registry.set_stage(snapshot_id, ExportStage::Paused(paused))),
    );
    respond(reply, Ok(PauseWritesResponse { spans }));
    let end = released.run_until_cancelled(clock::sleep_until(deadline));
    if end.await.is_some() {
        drop(exports.with_registry(|registry| registry.expire_pause(snapshot_id)));
    }
}

/// Handles a capture request: opens the engine snapshot and resumes writes.
pub(crate) fn start_capture(
    exports: &ExportSnapshots,
    ctx: &Arc<StoreContext>,
    snapshot_id: ExportSnapshotId,
    reply: Reply,
) {
    let (paused, released) =
        match exports.with_registry(|registry| registry.take_paused(snapshot_id)) {
            Ok(paused) => paused,
            Err(error) => return respond::<()>(reply, Err(error)),
        };
    let (tasks, exports, ctx) = (&exports.0.tasks, exports.clone(), ctx.clone());
    tasks.spawn(async move {
        let export = released
            .run_until_cancelled(paused.capture(&ctx.engine))
            .await;
        let export = match export.unwrap_or(Err(ExportSnapshotError::NotFound)) {
            Ok(export) => Arc::new(export),
            Err(error) => {
                drop(exports.with_registry(|registry| registry.release(snapshot_id)));
                return respond::<()>(reply, Err(error));
            }
        };
        let last_read = clock::now();
        let stage = ExportStage::Captured {
            snapshot: export,
            last_read,
        };
        drop(exports.with_registry(|registry| registry.set_stage(snapshot_id, stage)));
        respond(reply, Ok(()));
        monitor(&exports, &ctx, snapshot_id, &released).await;
    });
}

/// Releases an export snapshot when it is idle or disk space is low.
async fn monitor(
    exports: &ExportSnapshots,
    ctx: &StoreContext,
    snapshot_id: ExportSnapshotId,
    released: &CancellationToken,
) {
    let mut ticks = clock::every(CHECK_INTERVAL);
    while released.run_until_cancelled(ticks.tick()).await.is_some() {
        let is_idle = exports.with_registry(|registry| registry.is_idle(snapshot_id, clock::now()));
        let has_free_space = has_free_space(ctx.disk.capacity());
        if is_idle || !has_free_space {
            tracing::warn!(
                snapshot_id = snapshot_id.0,
                is_idle,
                has_free_space,
                "released an export snapshot: it is idle or disk space is low"
            );
            drop(exports.with_registry(|registry| registry.release(snapshot_id)));
        }
    }
}

/// Handles a release request.
pub(crate) fn release(exports: &ExportSnapshots, snapshot_id: ExportSnapshotId, reply: Reply) {
    drop(exports.with_registry(|registry| registry.release(snapshot_id)));
    reply.send(proto::encode(&()));
}

/// Handles a request for one page of a captured snapshot.
pub(crate) fn scan(exports: &ExportSnapshots, scan: ExportScanRequest, reply: Reply) {
    let page = move |export: &CapturedSnapshot| export.scan_page(&scan.span, scan.max_bytes);
    spawn_read(exports, scan.snapshot_id, reply, page);
}

/// Handles a request for the status of a transaction in a captured snapshot.
pub(crate) fn txn_status(exports: &ExportSnapshots, request: ExportTxnStatusRequest, reply: Reply) {
    let lookup =
        move |export: &CapturedSnapshot| export.remaining_writes(&request.anchor, request.txn);
    spawn_read(exports, request.snapshot_id, reply, lookup);
}

fn spawn_read<T: Serialize + Send + 'static>(
    exports: &ExportSnapshots,
    snapshot_id: ExportSnapshotId,
    reply: Reply,
    read_fn: impl FnOnce(&CapturedSnapshot) -> Result<T, ExportSnapshotError> + Send + 'static,
) {
    let (tasks, exports) = (&exports.0.tasks, exports.clone());
    tasks.spawn(async move {
        let result = exports.read_blocking(snapshot_id, &reply, read_fn).await;
        respond(reply, result);
    });
}

fn respond<T: Serialize>(reply: Reply, result: Result<T, ExportSnapshotError>) {
    reply.send(proto::encode(&result));
}

/// Returns true if the disk can afford the SSTs that an export snapshot pins.
fn has_free_space(capacity: Capacity) -> bool {
    capacity.available > MIN_FREE_BYTES.min(capacity.total / 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_snapshots_need_free_disk_space() {
        let capacity = |total, available| Capacity {
            total,
            used: 0,
            available,
        };
        assert!(has_free_space(capacity(3_200, 101)));
        assert!(!has_free_space(capacity(3_200, 100)));
        assert!(has_free_space(capacity(1 << 50, MIN_FREE_BYTES + 1)));
        assert!(!has_free_space(capacity(1 << 50, MIN_FREE_BYTES)));
        assert!(!has_free_space(capacity(1, 0)), "puts are rejected");
    }
}
