//! The Raft transport: openraft's network implemented over [`holdfast_common::rpc`] with the
//! messages of [`holdfast_common::proto::raft`].
//!
//! [`Outbound`] sends the messages of all Raft groups in this process, and gives each group a
//! [`GroupNetwork`] for openraft. [`Inbound`] receives messages and dispatches them to the group
//! that it finds through [`RaftGroups`]. The process's [`Service`](holdfast_common::rpc::Service)
//! forwards the methods for which [`is_raft`] returns true. Stores (many groups) and placement
//! members (one group) use the same code.
//!
//! - **Appends** are pipelined. A stream keeps several in flight, bounded by count and bytes, and
//!   yields their responses in order. Calls are queued in order on one connection, so the follower
//!   receives them in order. If the connection breaks, Raft's log matching check detects any gap.
//!   The transport coalesces frames from several groups into one socket write. There is no batch
//!   message for appends, because the per-frame overhead is small and batching would add latency.
//! - **Heartbeats** of all groups that two processes share are batched into one message (see
//!   [`outbound`]).
//! - **Snapshots** are produced as they are sent, in acknowledged, rate-limited chunks, and resume
//!   if the connection breaks. They use the *bulk lane*, a separate connection for large messages.
//!   The receiver writes a file, verifies it and installs from it. Neither side holds more than a
//!   few chunks in memory (see [`staging`]).
//!
//! Every message names its range, sender and receiver. A message for a replica that does not exist
//! here never gets a response that openraft could take for a vote or an acknowledgement: the sender
//! sees `Unreachable` and backs off. Only vote requests wait briefly for a replica that has not
//! been created yet.

pub mod convert;
mod inbound;
mod outbound;
mod rate_limiter;
mod staging;
#[cfg(feature = "testing")]
pub mod testing;
mod timings;

#[cfg(test)]
mod tests;

pub use self::inbound::{Inbound, InstallGuard, MessageLeader, RaftGroups, is_raft};
pub use self::outbound::{
    AddressResolver, GroupNetwork, HeartbeatGate, Outbound, PausedFollowers, PeerReplica,
    PurgeWatermark,
};
pub use self::staging::SnapshotStaging;
pub use self::timings::RaftTimings;
