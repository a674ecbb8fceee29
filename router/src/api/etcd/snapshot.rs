//! `Maintenance/Snapshot`: streams a full backup as one file (`docs/operations/backup.md`).
//!
//! The router reads the next page only when the client has taken the output so far. The checksum
//! comes last, so a stream that fails cannot pass for a complete one.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use holdfast_backup::format::{Position, SavedLease};
use holdfast_backup::snapshot::SnapshotWriter;
use holdfast_common::env::clock;
use holdfast_common::proto::method;
use holdfast_common::proto::sequencer::{Mark, Request};
use holdfast_common::types::ids::LeaseId;
use holdfast_common::types::key::Span;
use holdfast_common::types::limits::MAX_DEADLINE;
use holdfast_common::types::principal::PrincipalId;
use holdfast_common::types::revision::Revision;
use holdfast_grpc::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::call::Call;
use super::status;
use crate::api::memory::SMALL_BYTES;
use crate::api::request::page_size::LARGE_PAGE_BYTES;
use crate::cluster::dispatch::hold::HistoryHold;
use crate::cluster::dispatch::sender::RequestError;
use crate::cluster::membership::ETCD_VERSION;
use crate::data::kv::point::ReadConsistency;
use crate::data::kv::scan::{ScanOptions, Scanner};
use crate::problem::Problem;

/// Maximum bytes of the file in one message. With its other fields, the message stays within
/// `SMALL_BYTES`. A larger one would need a reservation, and compete with watches for memory.
const BLOB_BYTES: usize = SMALL_BYTES - 128;

const LEASES_PER_PAGE: u32 = 1_000;

/// Time for which a complete snapshot waits for the placement driver to record it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a snapshot at the current revision. Only a limited number run at once, so it may first
/// wait for another to end.
pub(super) async fn start(
    call: Call,
    _: SnapshotRequest,
) -> Result<BoxStream<'static, Result<SnapshotResponse, Status>>, Status> {
    call.authorize_admin()?;
    tracing::info!(
        target: "audit",
        principal = call.principal.to_string(),
        method = call.method.path,
        action = "snapshot",
        decision = "allowed",
        from = %call.remote_addr,
        request_id = call.id.as_str(),
        "snapshot"
    );

    let snapshot = Snapshot::begin(call).await?;
    let messages = stream::try_unfold(Some(snapshot), |snapshot| async move {
        let Some(mut snapshot) = snapshot else {
            return Ok(None);
        };
        let header = snapshot.call.header(snapshot.revision);
        let (blob, rest) = match snapshot.next_blob().await? {
            Some(blob) => (blob, Some(snapshot)),
            None => (snapshot.finish().await?, None),
        };
        let message = SnapshotResponse {
            header,
            // The size is not known in advance, but some clients stop reading at 0. So this is 1 in
            // every message but the last.
            remaining_bytes: rest.is_some().into(),
            blob,
            version: ETCD_VERSION.to_owned(),
        };
        Ok(Some((message, rest)))
    });
    Ok(messages.boxed())
}

/// A running snapshot.
struct Snapshot {
    call: Call,
    revision: Revision,
    time_ms: u64,
    /// A position in the sequencer's log from before the first read. If the log no longer has it at
    /// the end, the cluster was rolled back meanwhile (`docs/internals/disk-rollback.md`).
    mark: Mark,
    /// The lease after which the listing continues, until it ends.
    lease_cursor: Option<LeaseId>,
    scanner: Scanner,
    writer: SnapshotWriter,
    _hold: ReleaseOnDrop,
    _slot: OwnedSemaphorePermit,
}

/// Releases the hold that keeps the snapshot's revision from being compacted. A hold that is only
/// dropped lasts a while longer, so that an export can resume, but a snapshot cannot be resumed.
struct ReleaseOnDrop(Option<HistoryHold>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        if let Some(hold) = self.0.take() {
            hold.release();
        }
    }
}

impl Snapshot {
    async fn begin(call: Call) -> Result<Self, Status> {
        let slot = call.service.snapshots.clone().acquire_owned().await;
        let _slot = slot.map_err(|_| status::stopped())?;

        let sender = call.sender();
        let time_ms = clock::wall_ms();
        let marked = sender.sequencer.call(Request::Mark, call.deadline()).await;
        let bounds = marked.map_err(RequestError::from)?;
        let revision = bounds.current;

        // Keep the revision readable. That fails if another client has just compacted past it. A
        // retry gets a newer revision, so return `Unavailable`, which etcd clients retry.
        let hold =
            HistoryHold::acquire(sender, call.principal.id(), revision, call.deadline()).await;
        let hold = hold.map_err(|error| Status::unavailable(Problem::from(error).detail))?;
        let _hold = ReleaseOnDrop(Some(hold));

        // The placement client has already retried until the deadline. So a failure gets a code
        // that etcd clients report at once instead of retrying.
        let placement = &call.service.membership.placement;
        let config = placement.call(method::PLACEMENT_BACKUP_CONFIG, &(), call.deadline());
        let config = config.await.map_err(|error| {
            Status::failed_precondition(format!("cannot read the settings and users: {error}"))
        })?;
        let cluster = placement.cluster_id().to_string();
        let position = Position {
            revision: revision.0,
            time_ms,
        };
        let writer = SnapshotWriter::new(&cluster, position, config).await;
        let consistency = ReadConsistency::snapshot(revision);
        let scanner = call
            .reads()
            .scan(ScanOptions::all(Some(Span::everything()), consistency))?;

        Ok(Self {
            call,
            revision,
            time_ms,
            mark: bounds.mark,
            lease_cursor: Some(LeaseId::NONE),
            scanner,
            writer: writer.map_err(unwritable)?,
            _hold,
            _slot,
        })
    }

    /// Returns the next bytes of the file, or `None` if only the trailer is left. Leases have no
    /// history and cannot be read at the revision, so they are read first, as close to it as
    /// possible.
    async fn next_blob(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let blob = self.writer.read(BLOB_BYTES);
            if blob.is_some() || self.scanner.is_finished() {
                return Ok(blob);
            }

            // A failure loses the whole transfer, so each page gets the longest timeout.
            let sender = self.call.sender();
            let deadline = clock::now() + MAX_DEADLINE;
            if let Some(after) = self.lease_cursor {
                let listing = self.call.leases(deadline).list(after, LEASES_PER_PAGE);
                let (page, next) = listing.await?;
                let leases = Vec::from_iter(page.iter().map(|lease| SavedLease {
                    id: lease.id.to_string(),
                    owner: match lease.owner {
                        PrincipalId::Tenant(owner) => Some(owner),
                        _ => None,
                    },
                    ttl: lease.ttl_seconds,
                }));
                self.writer.push_leases(&leases).await.map_err(unwritable)?;
                self.lease_cursor = next;
                continue;
            }

            let rows = self
                .scanner
                .next_page(sender, LARGE_PAGE_BYTES, deadline)
                .await?;
            self.writer.push_rows(rows).await.map_err(unwritable)?;
            if self.scanner.is_finished() {
                self.writer.commit().await.map_err(unwritable)?;
            }
        }
    }

    /// Updates the cluster's backup age and returns the trailer. Fails if a rollback or a restore
    /// may have changed the rows at the revision between two pages.
    async fn finish(self) -> Result<Bytes, Status> {
        let sequencer = &self.call.sender().sequencer;
        let deadline = clock::now() + MAX_DEADLINE;
        let checked = sequencer
            .call(Request::CheckMark(self.mark), deadline)
            .await;
        checked
            .and_then(|bounds| bounds.check(self.revision))
            .map_err(RequestError::from)?;

        let placement = &self.call.service.membership.placement;
        let report = (self.revision, self.time_ms);
        let deadline = clock::now() + REPORT_TIMEOUT;
        let reported = placement.call::<_, ()>(method::PLACEMENT_REPORT_BACKUP, &report, deadline);
        if let Err(error) = reported.await {
            tracing::warn!(%error, "cannot update the backup age after a snapshot");
        }
        Ok(self.writer.trailer())
    }
}

fn unwritable(error: holdfast_backup::Error) -> Status {
    Status::internal(format!("cannot write the snapshot: {error}"))
}
