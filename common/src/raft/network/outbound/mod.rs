//! The sending side: openraft's network factory and clients.
//!
//! One [`Outbound`] serves the process. A group has a [`GroupNetwork`], which makes a [`PeerReplica`] for every use that
//! openraft has for a peer: replication, heartbeats, votes, a snapshot.

mod answer;
mod by_store;
mod catch_up;
mod direct;
mod failure;
mod heartbeats;
mod horizon;
mod hush;
mod news;
mod pace;
mod peer;
mod pipeline;
mod snapshot;
mod spares;

use std::sync::Arc;

use openraft::network::{DirectAppend, RaftNetworkFactory};
use tokio::sync::Semaphore;

use self::by_store::ByStore;
use self::direct::DirectLine;
pub use self::horizon::Horizon;
pub use self::hush::Hush;
pub use self::news::{COMMIT_TOLD_WITHIN, Patience};
pub use self::peer::PeerReplica;
pub use self::spares::Spares;
use super::metrics::Sent;
use super::{RaftTimings, Staging};
use crate::ids::{RangeId, ReplicaId, StoreId};
use crate::net;
use crate::proto::raft::Route;
use crate::raft::types::{Node, TypeConfig};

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
    client: net::Client,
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
        client: net::Client,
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

    /// The network of one group's replica here. `may_wait` says which commands' commits followers may hear of late.
    pub fn group(&self, range: RangeId, replica: ReplicaId, may_wait: Patience) -> GroupNetwork {
        GroupNetwork {
            shared: self.0.clone(),
            range,
            replica,
            may_wait,
            hush: Hush::default(),
            spares: Spares::default(),
            horizon: Horizon::default(),
        }
    }
}

/// The network of one replica: what openraft takes.
pub struct GroupNetwork {
    shared: Arc<Shared>,
    range: RangeId,
    replica: ReplicaId,
    may_wait: Patience,
    hush: Hush,
    spares: Spares,
    horizon: Horizon,
}

impl GroupNetwork {
    /// The hold on this replica's heartbeats.
    pub fn hush(&self) -> Hush {
        self.hush.clone()
    }

    /// The followers that it need not send entries to at once: none until it is told.
    pub fn spares(&self) -> Spares {
        self.spares.clone()
    }

    /// Up to where this replica's log is kept for no follower: nowhere until it is told.
    pub fn horizon(&self) -> Horizon {
        self.horizon.clone()
    }

    fn peer(&self, target: ReplicaId, node: &Node) -> PeerReplica {
        PeerReplica::new(
            self.shared.clone(),
            self.route(target),
            node.store,
            self.may_wait,
            self.spares.clone(),
            self.horizon.clone(),
        )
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
        self.peer(target, node)
    }

    fn direct_append(&mut self, to: ReplicaId, node: &Node) -> Option<Arc<dyn DirectAppend<TypeConfig>>> {
        let peer = self.peer(to, node);
        let line = DirectLine::new(peer, to, self.may_wait, self.spares.clone());
        Some(Arc::new(line))
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &Node) -> PeerReplica {
        PeerReplica::for_heartbeats(
            self.shared.clone(),
            self.route(target),
            node.store,
            self.hush.clone(),
        )
    }
}
