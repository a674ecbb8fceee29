//! Dispatches a batch of heartbeats to its Raft groups and returns all responses in one message.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::raft::{
    AppendResponse, GroupHeartbeat, HeartbeatBatch, HeartbeatBatchResponse,
    MAX_HEARTBEATS_PER_BATCH, RaftRejection,
};
use holdfast_common::proto::{self, DecodeError};
use holdfast_common::rpc::Reply;

use super::ReplicaLookup;
use crate::network::{RaftTimings, convert};
use crate::rollback::RollbackDetector;
use crate::types::StateMachine;

/// Decodes a heartbeat batch and checks its length.
pub(super) fn decode_batch(body: &[u8]) -> Result<HeartbeatBatch, DecodeError> {
    let message: HeartbeatBatch = proto::decode(body)?;
    if message.heartbeats.len() > MAX_HEARTBEATS_PER_BATCH {
        return Err(DecodeError::Malformed(
            postcard::Error::DeserializeBadEncoding,
        ));
    }
    Ok(message)
}

/// Delivers the heartbeats and responds when all groups have, or after a tenth of the sender's
/// timeout. One slow group must not cost the others their leases.
pub(super) async fn handle_batch<SM: StateMachine>(
    heartbeats: Vec<(GroupHeartbeat, ReplicaLookup<SM>)>,
    detector: Option<&RollbackDetector>,
    deadline: Option<Instant>,
    reply: Reply,
) {
    let now = clock::now();
    let timeout = deadline.map_or(RaftTimings::default().election_max, |deadline| {
        deadline - now
    }) / 10;
    let mut responses = vec![Err(RaftRejection::TimedOut); heartbeats.len()];
    let mut pending: FuturesUnordered<_> = heartbeats
        .into_iter()
        .enumerate()
        .map(|(index, (heartbeat, raft))| async move {
            (index, deliver(raft, heartbeat, detector).await)
        })
        .collect();
    let collect_responses = async {
        while let Some((index, response)) = pending.next().await {
            responses[index] = response;
        }
    };
    // Groups that miss the deadline keep their initial `TimedOut` result.
    let _ = clock::timeout_at(now + timeout, collect_responses).await;
    super::respond(reply, &Ok(HeartbeatBatchResponse { responses }));
}

/// Delivers one heartbeat. If it shows that the replica has lost an acknowledged entry, this
/// process's disk was rolled back to an older copy, and `detector` is notified.
async fn deliver<SM: StateMachine>(
    raft: ReplicaLookup<SM>,
    heartbeat: GroupHeartbeat,
    detector: Option<&RollbackDetector>,
) -> Result<AppendResponse, RaftRejection> {
    let response = raft?
        .append_entries(convert::from_heartbeat(heartbeat))
        .await;
    let response = convert::append_response(response.map_err(|_| RaftRejection::Stopped)?);
    // A heartbeat names the last entry that this replica acknowledged, so it conflicts only if the
    // replica has lost that entry.
    if let (AppendResponse::Conflict(_), Some(lost), Some(detector)) =
        (response, heartbeat.prev, detector)
    {
        let range = heartbeat.route.range;
        let index = lost.index;
        detector.raise(format!(
            "the log of range {range} lacks acknowledged entry {index}"
        ));
        return Err(RaftRejection::Stopped);
    }
    Ok(response)
}
