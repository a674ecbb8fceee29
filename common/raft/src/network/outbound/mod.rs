//! Sending side of the Raft transport: openraft's network factory and clients.
//!
//! A process has one [`Outbound`], and each Raft group has a [`GroupNetwork`]. That creates a
//! [`PeerReplica`] client for each of openraft's uses of a peer: replication, heartbeats, votes and
//! snapshots.

mod catch_up;
mod commit_delay;
mod failure;
mod heartbeat_gate;
mod heartbeats;
mod paused;
mod peer;
mod per_store;
mod pipeline;
mod purge_watermark;
mod snapshot;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::network::RaftNetworkFactory;
use tokio::sync::{Mutex, Semaphore};

use self::commit_delay::CanDelayCommit;
use self::failure::SendFailure;
pub use self::heartbeat_gate::HeartbeatGate;
pub use self::paused::PausedFollowers;
pub use self::peer::PeerReplica;
use self::per_store::PerStore;
pub use self::purge_watermark::PurgeWatermark;
pub(super) use self::snapshot::MAX_CHUNKS_IN_FLIGHT;
use crate::log::LogActivity;
use holdfast_common::proto::raft::Route;
use holdfast_common::rpc;
use holdfast_common::types::ids::{RangeId, ReplicaId, StoreId};

use super::{RaftTimings, SnapshotStaging};
use crate::metrics::{self, RaftMetrics};
use crate::types::{Node, TypeConfig};

/// Resolves store IDs to their current RPC addresses.
pub trait AddressResolver: Send + Sync + 'static {
    /// Returns the address of a store or placement member, or `None` while it is unknown. Called
    /// for every message, so it must be cheap.
    fn address(&self, store: StoreId) -> Option<Arc<str>>;
}

/// Sends the Raft messages of all groups in a process. Clones share their state.
#[derive(Clone)]
pub struct Outbound(Arc<OutboundShared>);

/// State shared by all Raft senders in a process.
struct OutboundShared {
    metrics: &'static RaftMetrics,
    client: rpc::Client,
    resolver: Arc<dyn AddressResolver>,
    staging: Arc<SnapshotStaging>,
    timings: RaftTimings,
    heartbeat_batchers: heartbeats::HeartbeatBatchers,
    /// Flow control windows for [lagging followers](catch_up), one per store.
    catch_up_windows: PerStore<Semaphore>,
    /// One lock per store. Groups that have a snapshot for an unreachable store take turns to hold
    /// it, so that only one of them probes the store at a time.
    snapshot_probes: PerStore<Mutex<()>>,
    /// See [`Outbound::set_campaigns_last`].
    campaigns_last: AtomicBool,
}

impl OutboundShared {
    fn address(&self, store: StoreId) -> Result<Arc<str>, SendFailure> {
        let address = self.resolver.address(store);
        address.ok_or(SendFailure::NoAddress(store))
    }
}

impl Outbound {
    /// Creates the sender. Must be called within a tokio runtime.
    pub fn new(
        client: rpc::Client,
        resolver: Arc<dyn AddressResolver>,
        staging: Arc<SnapshotStaging>,
        timings: RaftTimings,
    ) -> Self {
        Self(Arc::new(OutboundShared {
            metrics: metrics::of(staging.role),
            client,
            resolver,
            staging,
            timings,
            heartbeat_batchers: PerStore::new(),
            catch_up_windows: PerStore::new(),
            snapshot_probes: PerStore::new(),
            campaigns_last: AtomicBool::new(false),
        }))
    }

    /// Sets whether the replicas of this process delay their campaigns, so that others are elected.
    /// A store does that while it is unfit to lead, for example because its disk is slow.
    pub fn set_campaigns_last(&self, is_last: bool) {
        self.0.campaigns_last.store(is_last, Ordering::Relaxed);
    }

    /// Creates the network for one local replica.
    ///
    /// To save messages, a leader can delay the news of a commit until its next append.
    /// `can_delay_commit` returns true for the commands that allow this. `log` shows the network
    /// what the replica's log is doing, such as waiting for the disk.
    pub fn group(
        &self,
        range: RangeId,
        replica: ReplicaId,
        can_delay_commit: impl Fn(&crate::types::Command) -> bool + Send + Sync + 'static,
        log: LogActivity,
    ) -> GroupNetwork {
        GroupNetwork {
            shared: self.0.clone(),
            range,
            replica,
            can_delay_commit: Arc::new(can_delay_commit),
            log,
            heartbeat_gate: HeartbeatGate::default(),
            paused: PausedFollowers::default(),
            purge_watermark: PurgeWatermark::default(),
        }
    }
}

/// The network of one replica, which openraft uses to create a client for each peer.
#[derive(Clone)]
pub struct GroupNetwork {
    shared: Arc<OutboundShared>,
    range: RangeId,
    replica: ReplicaId,
    can_delay_commit: CanDelayCommit,
    log: LogActivity,
    heartbeat_gate: HeartbeatGate,
    paused: PausedFollowers,
    purge_watermark: PurgeWatermark,
}

impl GroupNetwork {
    /// Returns the switch that suppresses this replica's heartbeats. A leader that has lost its
    /// quorum uses it, so that followers that still hear it can elect another.
    pub fn heartbeat_gate(&self) -> HeartbeatGate {
        self.heartbeat_gate.clone()
    }

    /// Returns the set of followers that are sent neither entries nor snapshots, for example
    /// because their store is low on disk space. It is initially empty.
    pub fn paused(&self) -> PausedFollowers {
        self.paused.clone()
    }

    /// Returns the index up to which this replica may purge its log even if a lagging follower
    /// still needs the entries. It is initially zero.
    pub fn purge_watermark(&self) -> PurgeWatermark {
        self.purge_watermark.clone()
    }

    fn route(&self, to: ReplicaId) -> Route {
        Route {
            range: self.range,
            from: self.replica,
            to,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = PeerReplica;

    async fn new_client(&mut self, target: ReplicaId, node: &Node) -> PeerReplica {
        PeerReplica::new(self.clone(), target, node.store)
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &Node) -> PeerReplica {
        PeerReplica::new(self.clone(), target, node.store).for_heartbeats()
    }
}
