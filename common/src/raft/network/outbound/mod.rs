//! The sending side: openraft's network factory and clients.
//!
//! One [`Outbound`] serves the process. A group has a [`GroupNetwork`], which makes a [`PeerReplica`] for every use that
//! openraft has for a peer: replication, heartbeats, votes, a snapshot.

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

use openraft::network::RaftNetworkFactory;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

pub use self::commit_delay::CanDelayCommit;
pub use self::heartbeat_gate::Hush;
pub use self::paused::PausedFollowers;
pub use self::peer::PeerReplica;
use self::per_store::ByStore;
pub use self::purge_watermark::Horizon;
use super::metrics::Sent;
use super::{RaftTimings, Staging};
use crate::proto::raft::Route;
use crate::raft::types::{Node, TypeConfig};
use crate::rpc;
use crate::types::ids::{RangeId, ReplicaId, StoreId};

/// Knows where processes can be reached at this moment.
pub trait Resolve: Send + Sync + 'static {
    /// What to dial for a store (or member); `None` while that is not known. Asked for every message, so it must be cheap.
    fn address(&self, store: StoreId) -> Option<Arc<str>>;
}

/// Sends the Raft messages of all groups of a process. Clones share everything.
#[derive(Clone)]
pub struct Outbound(Arc<Shared>);

/// What all senders of a process share.
struct Shared {
    client: rpc::Client,
    resolve: Arc<dyn Resolve>,
    staging: Arc<Staging>,
    timings: RaftTimings,
    sent: Sent,
    heartbeats: heartbeats::Links,
    /// Of followers that [lack much](catch_up).
    windows: ByStore<Semaphore>,
}

impl Outbound {
    /// Call it in a tokio runtime, after the metrics recorder is installed.
    pub fn new(
        client: rpc::Client,
        resolve: Arc<dyn Resolve>,
        staging: Arc<Staging>,
        timings: RaftTimings,
    ) -> Self {
        Self(Arc::new(Shared {
            client,
            resolve,
            staging,
            timings,
            sent: Sent::new(),
            heartbeats: ByStore::new(),
            windows: ByStore::new(),
        }))
    }

    /// Creates the network for one local replica.
    ///
    /// `can_delay_commit` selects the commands whose commit followers may learn late. `disk_reads`
    /// comes from the replica's log: see [`GroupLog::disk_reads`](crate::raft::log::GroupLog::disk_reads).
    pub fn group(
        &self,
        range: RangeId,
        replica: ReplicaId,
        can_delay_commit: CanDelayCommit,
        disk_reads: TaskTracker,
    ) -> GroupNetwork {
        GroupNetwork {
            shared: self.0.clone(),
            range,
            replica,
            can_delay_commit,
            disk_reads,
            hush: Hush::default(),
            paused: PausedFollowers::default(),
            horizon: Horizon::default(),
        }
    }
}

/// The network of one replica, which openraft uses to create a client for each peer.
#[derive(Clone)]
pub struct GroupNetwork {
    shared: Arc<Shared>,
    range: RangeId,
    replica: ReplicaId,
    can_delay_commit: CanDelayCommit,
    disk_reads: TaskTracker,
    hush: Hush,
    paused: PausedFollowers,
    horizon: Horizon,
}

impl GroupNetwork {
    /// Returns the switch that suppresses this replica's heartbeats.
    pub fn hush(&self) -> Hush {
        self.hush.clone()
    }

    /// Returns the set of followers to which replication is paused, initially empty.
    pub fn paused(&self) -> PausedFollowers {
        self.paused.clone()
    }

    /// Returns the purge watermark of this replica's log, initially zero.
    pub fn horizon(&self) -> Horizon {
        self.horizon.clone()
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
