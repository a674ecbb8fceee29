//! Send failures and their mapping to metrics and openraft errors.

use std::time::Duration;

use holdfast_common::proto::raft::{RaftRejection, Route};
use holdfast_common::proto::{self, DecodeError};
use holdfast_common::rpc;
use holdfast_common::types::ids::StoreId;
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use serde::de::DeserializeOwned;

use crate::metrics::{DropReason, RaftMetrics};
use crate::network::convert::{InvalidInbound, InvalidOutbound};
use crate::types::TypeConfig;

/// The reason why a message failed or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum SendFailure {
    #[error("address of store {0} is unknown")]
    NoAddress(StoreId),
    #[error(transparent)]
    Net(#[from] rpc::Error),
    #[error("rejected by peer: {0}")]
    Rejected(#[from] RaftRejection),
    #[error("malformed response from peer: {0}")]
    MalformedResponse(#[from] DecodeError),
    #[error("invalid response from peer: {0}")]
    InvalidResponse(#[from] InvalidInbound),
    #[error("invalid outgoing message: {0}")]
    InvalidRequest(#[from] InvalidOutbound),
    #[error("heartbeat queue for this peer is full")]
    HeartbeatQueueFull,
    #[error("heartbeats are suppressed because the leader has lost its quorum")]
    HeartbeatsSuppressed,
    #[error("follower is behind the log purge watermark and needs a snapshot")]
    BehindPurgeWatermark,
    #[error(
        "replication is paused: the follower's disk is almost full and the quorum does not need it"
    )]
    ReplicationPaused,
    #[error("the follower has lost entries that it acknowledged")]
    LogReverted,
    #[error("the previous election may still be waiting for a slow disk")]
    ElectionRunning,
    #[error("the connection that carries the log is stalled")]
    Stalled,
    #[error("the sender has stopped")]
    Stopped,
}

/// Decodes the response to any Raft message.
pub(super) fn decode_response<T: DeserializeOwned>(body: &[u8]) -> Result<T, SendFailure> {
    Ok(proto::decode::<Result<T, RaftRejection>>(body)??)
}

impl SendFailure {
    /// Counts the message as dropped, unless it was withheld on purpose.
    pub(super) fn record(&self, metrics: &RaftMetrics) {
        let reason = match self {
            Self::HeartbeatsSuppressed | Self::BehindPurgeWatermark | Self::ReplicationPaused => {
                return;
            }
            Self::Net(rpc::Error::DeadlineExceeded { sent: true }) => DropReason::Timeout,
            Self::Net(error) if !error.certainly_not_delivered() => DropReason::Lost,
            Self::Rejected(_) => DropReason::Rejected,
            Self::MalformedResponse(_) | Self::InvalidResponse(_) | Self::LogReverted => {
                DropReason::BadResponse
            }
            _ => DropReason::Unreachable,
        };
        metrics.dropped[reason].increment(1);
    }

    /// Converts the failure for openraft. It retries immediately after a timeout or a lost
    /// connection, because the next attempt may well succeed, and backs off after any other
    /// failure.
    pub(super) fn into_rpc_error(
        self,
        action: RPCTypes,
        route: Route,
        timeout: Duration,
    ) -> RPCError<TypeConfig> {
        match self {
            Self::Net(rpc::Error::DeadlineExceeded { sent: true }) => Timeout {
                action,
                id: route.from,
                target: route.to,
                timeout,
            }
            .into(),
            Self::Net(error @ rpc::Error::ConnectionLost { .. }) => {
                NetworkError::new(&error).into()
            }
            other => Unreachable::new(&other).into(),
        }
    }
}
