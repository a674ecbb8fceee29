//! Sends a snapshot in acknowledged chunks, which are produced as the receiver takes them. The
//! sender writes nothing to its disk, so a full store can still give its ranges away.
//!
//! A transfer has three steps. The sender *offers* the snapshot, sends its content in chunks, and
//! asks the receiver to install it. Each transfer has an ID. If the connection breaks, the sender
//! repeats the offer with that ID and the receiver returns the offset to resume from. The transfer
//! fails after several consecutive attempts without progress, or if the receiver rejects the offer.
//! openraft then retries later with a fresh snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::env::{blocking, clock};
use holdfast_common::proto::raft::{
    MAX_CHUNK_BYTES, RaftRejection, Route, SnapshotAck, SnapshotChunk, SnapshotHeader,
    SnapshotMessage,
};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::{Call, Lane, Peer};
use holdfast_common::types::ids::StoreId;
use openraft::errors::StreamingError;
use xxhash_rust::xxh3::Xxh3;

use super::OutboundShared;
use super::failure::{SendFailure, decode_response};
use crate::metrics::{Direction, DiskIoKind, MessageType, SnapshotPhase, TransferResult};
use crate::network::convert;
use crate::types::{Snapshot, SnapshotData, SnapshotParts, TypeConfig, Vote};

/// Chunk size in bytes.
const CHUNK_BYTES: usize = 256 * 1024;

// The receiver rejects a larger chunk, so no snapshot could be sent.
const _: () = assert!(CHUNK_BYTES <= MAX_CHUNK_BYTES);

/// Maximum number of unacknowledged chunks.
pub(crate) const MAX_CHUNKS_IN_FLIGHT: usize = 4;

/// Number of consecutive attempts without progress after which a transfer fails.
const MAX_STALLED_ATTEMPTS: u32 = 8;

/// Delay before the next attempt. Jitter adds up to the same amount again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum time to wait for an outgoing transfer slot. It is short because a waiting snapshot pins
/// old state on the sender, so it is better to release it and take a new one.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a follower that cannot take a snapshot is checked again.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// An error from sending a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotSendError {
    #[error("too many outgoing snapshots")]
    Busy,
    #[error("cannot read the snapshot: {0}")]
    Read(io::Error),
    #[error("cannot send a snapshot that was received from another replica")]
    NotLocal,
    #[error("offset mismatch: the receiver has {received} bytes, expected {expected}")]
    OffsetMismatch { received: u64, expected: u64 },
    #[error(transparent)]
    Failed(#[from] SendFailure),
    #[error("rejected by the receiver: {0}")]
    Rejected(RaftRejection),
}

impl SnapshotSendError {
    /// Returns true if the only cause is the concurrent transfer limit, on either side.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self, Self::Busy | Self::Rejected(RaftRejection::Busy))
    }

    /// Maps every error to `Unreachable` so that openraft backs off, because each attempt costs a
    /// full scan of the range.
    pub(super) fn into_streaming_error(self) -> StreamingError<TypeConfig> {
        openraft::errors::Unreachable::new(&self).into()
    }
}

/// Sends a snapshot and waits until it is installed. Returns the receiver's vote.
pub(super) async fn send(
    shared: &Arc<OutboundShared>,
    route: Route,
    store: StoreId,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<Vote, SnapshotSendError> {
    let term = convert::leader_term(route, &vote).map_err(SendFailure::from)?;
    let SnapshotData::Local(source) = snapshot.snapshot else {
        return Err(SnapshotSendError::NotLocal);
    };

    let acquire = shared.staging.outgoing.clone().acquire_owned();
    let Ok(Ok(_permit)) = clock::timeout(QUEUE_TIMEOUT, acquire).await else {
        return Err(SnapshotSendError::Busy);
    };

    let started = clock::now();
    let mut transfer = OutgoingTransfer {
        shared,
        store,
        header: convert::snapshot_header(route, term, clock::random_id(), &snapshot.meta),
        acknowledged: 0,
    };

    // Produce no content until the receiver has accepted the offer. `run` repeats the offer, which
    // then only returns the offset.
    transfer.offer(&transfer.peer()?).await?;
    let mut content = Content {
        parts: Some(source.parts()),
        ..Content::default()
    };
    let vote = transfer.run(&mut content).await?;
    shared.metrics.snapshot_duration[SnapshotPhase::Send].record(started.elapsed());
    shared.metrics.snapshots[Direction::Send][TransferResult::Ok].increment(1);
    tracing::info!(
        ?route,
        %store,
        bytes = content.len,
        elapsed = ?started.elapsed(),
        "sent snapshot"
    );
    Ok(vote)
}

/// The content of a snapshot, as far as it has been produced. The state machine supplies it in
/// *parts* of any size, which are regrouped into chunks.
#[derive(Default)]
struct Content {
    /// `None` after the last part, which releases the state that the parts came from.
    parts: Option<SnapshotParts>,
    /// The chunks that the receiver has not acknowledged, by their offsets.
    chunks: BTreeMap<u64, Bytes>,
    len: u64,
    hash: Box<Xxh3>,
}

impl Content {
    /// Returns the chunk at `offset`, or `None` at the end.
    async fn chunk(&mut self, offset: u64) -> io::Result<Option<Bytes>> {
        // If all chunks so far have been sent, produce more.
        if offset == self.len
            && let Some(mut parts) = self.parts.take()
        {
            let read = blocking::run(move || {
                let mut data = Vec::with_capacity(CHUNK_BYTES);

                // Stop before the chunk is full, to leave room for the last part.
                while data.len() < CHUNK_BYTES / 4 * 3 {
                    let Some(part) = parts.next() else {
                        return io::Result::Ok((data, None));
                    };
                    data.extend_from_slice(&part?);
                }
                Ok((data, Some(parts)))
            });
            let (data, rest) = read.await??;
            self.parts = rest;
            self.hash.update(&data);
            let data = Bytes::from(data);
            for chunk in data.chunks(CHUNK_BYTES) {
                self.chunks.insert(self.len, data.slice_ref(chunk));
                self.len += chunk.len() as u64;
            }
        }
        match self.chunks.get(&offset) {
            // The receiver asks for bytes that it had acknowledged, and they were dropped.
            None if offset != self.len => Err(io::Error::other("the receiver has lost its part")),
            chunk => Ok(chunk.cloned()),
        }
    }
}

/// An outgoing snapshot transfer.
struct OutgoingTransfer<'s> {
    shared: &'s OutboundShared,
    store: StoreId,
    header: SnapshotHeader,
    /// Number of bytes that the receiver has acknowledged.
    acknowledged: u64,
}

impl OutgoingTransfer<'_> {
    /// Repeats attempts until the snapshot is installed, and returns the receiver's vote.
    async fn run(&mut self, content: &mut Content) -> Result<Vote, SnapshotSendError> {
        let mut stalled_attempts = 0;
        loop {
            let acknowledged_before = self.acknowledged;
            let error = match self.attempt(content).await {
                Ok(vote) => return Ok(vote),
                Err(error) => error,
            };

            stalled_attempts = if self.acknowledged > acknowledged_before {
                0
            } else {
                stalled_attempts + 1
            };
            let is_permanent = matches!(
                error,
                SnapshotSendError::Rejected(_) | SnapshotSendError::Read(_)
            );
            if is_permanent || stalled_attempts == MAX_STALLED_ATTEMPTS {
                return Err(error);
            }

            tracing::debug!(
                route = ?self.header.route,
                %error,
                received = self.acknowledged,
                "snapshot transfer interrupted, retrying"
            );
            clock::sleep(clock::jittered(RETRY_DELAY)).await;
        }
    }

    /// Offers the snapshot, sends the missing chunks and requests installation.
    async fn attempt(&mut self, content: &mut Content) -> Result<Vote, SnapshotSendError> {
        let peer = self.peer()?;
        match self.offer(&peer).await? {
            SnapshotAck::Installed(vote) => return Ok(convert::from_vote(vote)),
            SnapshotAck::Received(received) => self.acknowledged = received,
        }
        self.send_chunks(content, &peer).await?;

        let route = self.header.route;
        let transfer_id = self.header.transfer_id;
        let install = proto::encode(&SnapshotMessage::Install {
            route,
            transfer_id,
            len: content.len,
            checksum: content.hash.digest(),
        });
        let deadline = clock::now() + self.shared.timings.response_timeout;
        match self
            .await_response(peer.call(method::RAFT_SNAPSHOT, install, deadline))
            .await?
        {
            SnapshotAck::Installed(vote) => Ok(convert::from_vote(vote)),
            SnapshotAck::Received(received) => Err(SnapshotSendError::OffsetMismatch {
                received,
                expected: content.len,
            }),
        }
    }

    /// Sends the content from the acknowledged offset on, with up to [`MAX_CHUNKS_IN_FLIGHT`]
    /// chunks in flight.
    async fn send_chunks(
        &mut self,
        content: &mut Content,
        peer: &Peer,
    ) -> Result<(), SnapshotSendError> {
        let mut window: VecDeque<(u64, Call)> = VecDeque::with_capacity(MAX_CHUNKS_IN_FLIGHT);
        let mut offset = self.acknowledged;
        while self.acknowledged < content.len || content.parts.is_some() {
            // Drop the acknowledged chunks. Then send another chunk if the window has room, and
            // otherwise wait for the oldest response.
            content.chunks = content.chunks.split_off(&self.acknowledged);
            if window.len() < MAX_CHUNKS_IN_FLIGHT
                && let Some(data) = content
                    .chunk(offset)
                    .await
                    .map_err(SnapshotSendError::Read)?
            {
                let metrics = self.shared.metrics;
                metrics.record_read(DiskIoKind::Snapshot, data.len() as u64);
                self.shared.staging.rate_limiter.acquire(data.len()).await;
                metrics.snapshot_bytes[Direction::Send].increment(data.len() as u64);

                let route = self.header.route;
                let transfer_id = self.header.transfer_id;
                let end = offset + data.len() as u64;
                let chunk = SnapshotMessage::Chunk(SnapshotChunk {
                    route,
                    transfer_id,
                    offset,
                    data,
                });
                window.push_back((end, self.call(peer, &chunk)));
                offset = end;
            } else if let Some((expected, call)) = window.pop_front() {
                // The receiver ignores a chunk that is out of order. The next attempt resumes at
                // the offset that it reports.
                match self.await_response(call).await? {
                    SnapshotAck::Received(received) if received == expected => {
                        self.acknowledged = received
                    }
                    SnapshotAck::Received(received) => {
                        return Err(SnapshotSendError::OffsetMismatch { received, expected });
                    }
                    SnapshotAck::Installed(_) => return Ok(()),
                }
            }
        }
        Ok(())
    }

    /// Returns the connection for large messages to the store's current address.
    fn peer(&self) -> Result<Peer, SendFailure> {
        let address = self.shared.address(self.store)?;
        Ok(self.shared.client.peer(&address, Lane::Bulk))
    }

    /// Starts a transfer, replacing any earlier one to the same replica, or queries its progress.
    async fn offer(&self, peer: &Peer) -> Result<SnapshotAck, SnapshotSendError> {
        let offer = SnapshotMessage::Offer(self.header.clone());
        match self.await_response(self.call(peer, &offer)).await {
            // The receiver did not start the transfer, so another attempt would not help.
            Err(SnapshotSendError::Failed(SendFailure::Rejected(rejection))) => {
                Err(SnapshotSendError::Rejected(rejection))
            }
            other => other,
        }
    }

    fn call(&self, peer: &Peer, message: &SnapshotMessage) -> Call {
        self.shared.metrics.sent[MessageType::Snapshot].increment(1);
        peer.call(
            method::RAFT_SNAPSHOT,
            proto::encode(message),
            clock::now() + self.shared.timings.response_timeout,
        )
    }

    async fn await_response(&self, call: Call) -> Result<SnapshotAck, SnapshotSendError> {
        let result = async { decode_response(&call.await?) };
        result.await.map_err(|failure: SendFailure| {
            failure.record(self.shared.metrics);
            SnapshotSendError::Failed(failure)
        })
    }
}
