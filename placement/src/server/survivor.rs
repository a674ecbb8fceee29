//! Recovery of a cluster from one stopped server, like etcd's `--force-new-cluster`
//! (`docs/operations/unsafe-recovery.md`).
//!
//! The server's placement state becomes the first snapshot of a new Raft group with a new bootstrap
//! ID, so its handshakes reject the old servers. After its next start, the member recovers the
//! ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use holdfast_common::env::clock;
use holdfast_common::types::ids::{ClusterId, StoreId};
use holdfast_raft::types::{LogId, Node, SnapshotMeta, StoredMembership, checked_membership};

use super::storage::open_log;
use crate::fsm::snapshot::{SnapshotStore, StateSnapshot};
use crate::fsm::state::{ClusterState, MemberRecord};
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::identity::{DataDir, JoinPhase, STATE_DIR};
use crate::membership::raft_group::{replay_log, replica_id};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The locked placement directory of a stopped server.
pub struct Survivor {
    /// The state after the whole log. Any of its entries may have been acknowledged.
    pub state: ClusterState,
    member: MemberRecord,
    store: StoreId,
    dir: DataDir,
}

impl Survivor {
    /// Reads the member's directory `path`, on the server that has `store`. Changes no data.
    ///
    /// # Errors
    /// Fails if the directory is in use or unreadable, or if the server lacks a range.
    pub async fn open(path: &Path, store: StoreId) -> Result<Self, Error> {
        let dir = DataDir::reopen(path)?;
        if let Some(reason) = dir.fence() {
            return Err(format!("this server was stopped because {reason}").into());
        }
        let (cluster, id) = dir
            .phase()
            .ids()
            .ok_or("this server has not joined a cluster")?;
        let machine = PlacementStateMachine::open(SnapshotStore::open(&dir.join(STATE_DIR))?)?;
        let shared = machine.shared();

        // An interrupted recovery has already put the log into the snapshot.
        if shared.state().cluster.is_none_or(|it| it == cluster) {
            let log = open_log(dir.raft_dir()).await?;
            replay_log(&log, replica_id(&id), &machine)?;
            log.close().await;
        }

        let state = shared.state().clone();
        let member = state
            .members
            .values()
            .find(|it| it.directory_id == dir.nonce());
        let member =
            member.filter(|it| state.store_named(&it.name).is_some_and(|it| it.id == store));
        let member = member
            .cloned()
            .ok_or("this server was removed, or had not finished joining")?;

        let missing = state
            .map
            .iter()
            .filter(|range| range.voters().all(|voter| voter.store != store))
            .count();
        if missing > 0 {
            return Err(format!(
                "this server has no copy of {missing} ranges: restore a backup, or recover the \
                 placement driver with all surviving stores; see docs/operations/unsafe-recovery.md"
            )
            .into());
        }
        Ok(Self {
            state,
            member,
            store,
            dir,
        })
    }

    /// Returns the names and RPC addresses of the members and stores that a recovery gives up.
    pub fn others(&self) -> BTreeSet<(&String, &String)> {
        let members = self
            .state
            .members
            .values()
            .map(|it| (&it.name, &it.rpc_address));
        let stores = self
            .state
            .live_stores()
            .map(|it| (&it.name, &it.rpc_address));
        members
            .chain(stores)
            .filter(|(name, _)| **name != self.member.name)
            .collect()
    }

    /// Returns the addresses of peers that have shown this directory to be out of date.
    pub fn later_peers(&self) -> &[String] {
        self.dir.peers()
    }

    /// Makes this the only server of a new cluster, and returns that cluster's ID. The caller must
    /// record it in the store. Until then the server refuses to start, and this can be repeated.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn recover(mut self) -> Result<ClusterId, Error> {
        let cluster = self
            .state
            .cluster
            .unwrap_or_default()
            .with_bootstrap_id(clock::random_id());
        let member = self
            .state
            .keep_only(self.member, self.store, cluster, clock::wall_ms());
        let member = member.ok_or("no member ID is available")?;

        let id = replica_id(&member);
        let nodes = BTreeMap::from([(
            id,
            Node {
                store: StoreId(member.0),
            },
        )]);
        let origin = Some(LogId::new_term_index(0, 1));
        let meta = SnapshotMeta {
            last_log_id: origin,
            last_membership: StoredMembership::new(
                origin,
                checked_membership(vec![[id].into()], nodes)?,
            ),
        };
        SnapshotStore::open(&self.dir.join(STATE_DIR))?
            .save(&StateSnapshot::new(&meta, self.state))?;
        self.dir
            .set_phase(JoinPhase::Admitted { cluster, member })?;
        Ok(cluster)
    }
}
