//! One incoming snapshot transfer: writes the chunks to a file, then verifies and installs it.
//!
//! The leader sends an `Offer`, the `Chunk`s in order, and then `Install`. Any message may be
//! repeated, and each response reports how far the transfer has come. Along the way, the process
//! can reject the snapshot through [`RaftGroups`], for example because its disk is full.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::raft::{
    MAX_CHUNK_BYTES, RaftRejection, SnapshotAck, SnapshotHeader, SnapshotMessage, Vote,
};
use holdfast_common::rpc::Reply;
use holdfast_lsm::file::hash_file;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::{RaftGroups, respond};
use crate::metrics::{Direction, DiskIoKind, RaftMetrics, SnapshotPhase, TransferResult};
use crate::network::convert;
use crate::network::staging::TempFile;
use crate::types::{Raft, Snapshot, SnapshotData, StateMachine};

/// A transfer that receives no message for this long is abandoned and its file removed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// An incoming transfer. It ends when it times out, is replaced by another transfer, or fails.
pub(super) struct IncomingTransfer<SM: StateMachine> {
    groups: Arc<dyn RaftGroups<SM>>,
    raft: Arc<Raft<SM>>,
    header: SnapshotHeader,
    phase: TransferPhase,
    started_at: Instant,
    metrics: &'static RaftMetrics,
}

enum TransferPhase {
    /// The first `received` bytes have been written to the file.
    Receiving { staged: StagedFile, received: u64 },
    /// Installation finished with this vote, which is kept in case the sender missed the response.
    Installed(Vote),
}

/// The file being received, and the slot that permits it.
struct StagedFile {
    /// Opened by the first chunk. Declared before `temp_file` so that it is closed before the file
    /// is unlinked: whichever of the two happens last blocks on the disk.
    file: Option<Arc<File>>,
    temp_file: TempFile,
    _slot: Arc<ReceiveSlot>,
}

/// One of the process's slots for concurrent incoming snapshots. It is released on drop, unless
/// another transfer has taken its permit.
pub(super) type ReceiveSlot = Mutex<Option<OwnedSemaphorePermit>>;

impl<SM: StateMachine> IncomingTransfer<SM> {
    pub(super) fn new(
        groups: Arc<dyn RaftGroups<SM>>,
        raft: Arc<Raft<SM>>,
        header: SnapshotHeader,
        temp_file: TempFile,
        slot: Arc<ReceiveSlot>,
        metrics: &'static RaftMetrics,
    ) -> Self {
        let staged = StagedFile {
            temp_file,
            file: None,
            _slot: slot,
        };
        Self {
            groups,
            raft,
            header,
            phase: TransferPhase::Receiving {
                staged,
                received: 0,
            },
            started_at: clock::now(),
            metrics,
        }
    }

    /// Handles the sender's requests in order until the transfer ends. Any error ends it.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<(SnapshotMessage, Reply)>) {
        let failure = loop {
            let Ok(Some((message, reply))) = clock::timeout(IDLE_TIMEOUT, requests.recv()).await
            else {
                break None;
            };
            let result = match message {
                SnapshotMessage::Offer(_) => Ok(()),
                SnapshotMessage::Chunk(chunk) => self.write_chunk(chunk.offset, chunk.data).await,
                SnapshotMessage::Install { len, checksum, .. } => self.install(len, checksum).await,
            };
            respond(reply, &result.clone().map(|()| self.ack()));
            if let Err(failure) = result {
                break Some(failure);
            }
        };

        let route = self.header.route;
        match (failure, &self.phase) {
            (Some(failure), _) => {
                self.metrics.snapshots[Direction::Receive][TransferResult::Failed].increment(1);
                tracing::warn!(?route, %failure, "failed to receive snapshot");
            }
            (None, TransferPhase::Receiving { received, .. }) => {
                self.metrics.snapshots[Direction::Receive][TransferResult::Cancelled].increment(1);
                tracing::info!(
                    ?route,
                    received,
                    "snapshot transfer abandoned by the sender"
                );
            }
            (None, TransferPhase::Installed(_)) => {}
        }
    }

    fn ack(&self) -> SnapshotAck {
        match self.phase {
            TransferPhase::Receiving { received, .. } => SnapshotAck::Received(received),
            TransferPhase::Installed(vote) => SnapshotAck::Installed(vote),
        }
    }

    /// Writes the chunk if it is the next one. Any other chunk is ignored, and the response tells
    /// the sender where to resume.
    async fn write_chunk(&mut self, offset: u64, data: Bytes) -> Result<(), RaftRejection> {
        let TransferPhase::Receiving { staged, received } = &mut self.phase else {
            return Ok(());
        };
        if offset != *received {
            return Ok(());
        }

        let len = data.len() as u64;
        if data.len() > MAX_CHUNK_BYTES {
            return Err(RaftRejection::Snapshot(
                "chunk exceeds the maximum size".to_owned(),
            ));
        }
        let route = self.header.route;
        self.groups
            .accept_snapshot(route.range, route.to, offset + len)
            .map_err(RaftRejection::Snapshot)?;

        self.groups.admit_chunk(data.len()).await;
        staged
            .write(offset, data)
            .await
            .map_err(|error| file_error("cannot be written", &error))?;
        // The first chunk has the file's header. Let the process reject a snapshot that it cannot
        // install before the rest is sent.
        if offset == 0 {
            let groups = self.groups.clone();
            let path = staged.temp_file.path().to_owned();
            blocking(move || Ok(groups.accept_first_chunk(route.to, &path)))
                .await
                .map_err(|error| file_error("cannot be validated", &error))?
                .map_err(RaftRejection::Snapshot)?;
        }

        *received += len;
        self.metrics.snapshot_bytes[Direction::Receive].increment(len);
        self.metrics.record_write(DiskIoKind::Snapshot, len);
        Ok(())
    }

    /// Verifies and installs the snapshot. Does nothing if it is incomplete.
    async fn install(&mut self, len: u64, expected_checksum: u64) -> Result<(), RaftRejection> {
        let TransferPhase::Receiving { staged, received } = &mut self.phase else {
            return Ok(());
        };
        if *received != len {
            return Ok(());
        }

        // Check everything before installing, because a failed installation stops the group.
        let checksum = staged
            .checksum()
            .await
            .map_err(|error| file_error("cannot be verified", &error))?;
        if checksum != expected_checksum {
            return Err(RaftRejection::Snapshot("checksum mismatch".to_owned()));
        }
        // The file is read three times: for the checksum, by `accept_file`, and to install it.
        self.metrics.record_read(DiskIoKind::Snapshot, 3 * len);
        self.metrics.snapshot_duration[SnapshotPhase::Receive].record(self.started_at.elapsed());
        let verified_at = clock::now();

        // The replica may have been destroyed, or the disk filled, since the offer was accepted.
        let route = self.header.route;
        self.groups
            .accept_snapshot(route.range, route.to, len)
            .map_err(RaftRejection::Snapshot)?;
        let groups = self.groups.clone();
        let path = staged.temp_file.path().to_owned();
        let accepted = blocking(move || Ok(groups.accept_file(route.range, route.to, &path))).await;
        // The guard holds what the process has set aside for the installation, such as disk space.
        let _guard = accepted
            .map_err(|error| file_error("cannot be validated", &error))?
            .map_err(RaftRejection::Snapshot)?;

        let meta = convert::from_snapshot_header(self.header.clone())
            .map_err(|error| RaftRejection::Snapshot(error.to_string()))?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Staged(staged.temp_file.path().to_owned()),
        };
        let vote = convert::leader_vote(route, self.header.term);
        let installed = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|_| RaftRejection::Stopped)?;

        self.metrics.snapshot_duration[SnapshotPhase::Install].record(verified_at.elapsed());
        self.metrics.snapshots[Direction::Receive][TransferResult::Ok].increment(1);
        tracing::info!(
            ?route,
            bytes = len,
            last = ?self.header.last,
            "received snapshot"
        );
        self.phase = TransferPhase::Installed(convert::vote(installed.vote));
        Ok(())
    }
}

impl StagedFile {
    async fn write(&mut self, offset: u64, data: Bytes) -> io::Result<()> {
        let file = self.open().await?;
        blocking(move || file.write_all_at(&data, offset)).await
    }

    /// Closes the file and reads it back to compute its checksum. Must be called only once.
    ///
    /// The file is not synced, because a restart would delete it anyway. If it is installed and
    /// removed soon, the kernel may never have to write it to the disk.
    async fn checksum(&mut self) -> io::Result<u64> {
        let file = self.open().await?;
        // Close the handle, because the state machine removes the file when it installs it.
        self.file = None;
        let path = self.temp_file.path().to_owned();
        blocking(move || {
            drop(file);
            Ok(hash_file(&path)?.digest())
        })
        .await
    }

    async fn open(&mut self) -> io::Result<Arc<File>> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let path = self.temp_file.path().to_owned();
        let file =
            blocking(move || OpenOptions::new().write(true).create_new(true).open(path)).await?;
        Ok(self.file.insert(Arc::new(file)).clone())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    holdfast_common::env::blocking::run(work).await?
}

fn file_error(problem: &str, error: &io::Error) -> RaftRejection {
    RaftRejection::Snapshot(format!("the received file {problem}: {error}"))
}
