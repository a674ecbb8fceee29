//! The openraft state machine of the placement driver: a thin adapter around
//! [`ClusterState::apply`].
//!
//! The state is held in memory in [`SharedState`], where the rest of the process reads it. A
//! restart loads the latest snapshot and replays the log after it. An undecodable command or a disk
//! failure stops the group and the process, because continuing would make this member's state
//! diverge from its peers'.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use holdfast_common::env::blocking;
use holdfast_common::proto;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::types::{
    ApplyResult, Command as Encoded, LogId, Payload, Snapshot, SnapshotData, SnapshotMeta,
    StoredMembership, TimedApplyResult, TypeConfig,
};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::{RwLock, RwLockReadGuard};

use super::address_book::AddressBook;
use super::command::{Command, PlacementResult, StateChanges};
use super::map_watch::WatchHub;
use super::snapshot;
use super::snapshot::{SnapshotStore, StateSnapshot};
use super::state::ClusterState;

/// This member's applied state, readable by the whole process.
#[derive(Clone, Default)]
pub struct SharedState(Arc<SharedStateInner>);

#[derive(Default)]
struct SharedStateInner {
    applied: RwLock<AppliedData>,
    hub: WatchHub,
    addresses: AddressBook,
}

#[derive(Default)]
struct AppliedData {
    state: ClusterState,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

impl SharedState {
    /// Read-locks the state. Hold the guard briefly, because it blocks apply.
    pub fn state(&self) -> impl std::ops::Deref<Target = ClusterState> + '_ {
        RwLockReadGuard::map(self.0.applied.read(), |applied| &applied.state)
    }

    /// Returns the ID of the last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.0.applied.read().last_applied
    }

    /// Returns the applied membership. It excludes uncommitted changes, which a leader change could
    /// discard.
    pub fn membership(&self) -> StoredMembership {
        self.0.applied.read().membership.clone()
    }

    /// Returns the member addresses learned from the state and the log.
    pub fn addresses(&self) -> &AddressBook {
        &self.0.addresses
    }

    /// Returns the hub that notifies the watchers of this state, such as routers, of its changes.
    pub fn hub(&self) -> &WatchHub {
        &self.0.hub
    }
}

/// The Raft state machine of the placement group.
#[derive(Clone)]
pub struct PlacementStateMachine {
    shared: SharedState,
    snapshots: SnapshotStore,
}

impl PlacementStateMachine {
    /// Loads the latest snapshot, if there is one.
    ///
    /// # Errors
    /// Fails if the snapshot is unreadable or corrupt.
    pub fn open(snapshots: SnapshotStore) -> Result<Self, snapshot::Error> {
        let shared = SharedState::default();
        if let Some(state_snapshot) = snapshots.load()? {
            let to_error = |reason| snapshot::Error::Corrupt {
                path: snapshots.path(),
                reason,
            };
            let meta = state_snapshot.meta().map_err(to_error)?;
            shared.replace(state_snapshot.state, meta);
        }
        Ok(Self { shared, snapshots })
    }

    /// Returns a handle to the applied state.
    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    /// Applies one log entry.
    pub(crate) fn apply_entry(&self, id: LogId, payload: Payload) -> io::Result<PlacementResult> {
        let mut applied = self.shared.0.applied.write();
        let mut changes = StateChanges::default();

        let result = match payload {
            Payload::Blank => PlacementResult::Done,
            Payload::Normal(Encoded(bytes)) => {
                let command: Command = proto::LOG.decode(&bytes).map_err(|error| {
                    // The command may be intact, but from a cluster version that this binary does
                    // not support. In that case an earlier entry has raised the required version,
                    // so report that the binary is too old, and not corruption.
                    match applied.state.version.required {
                        required if required > SupportedVersions::BINARY.newest => {
                            io::Error::other(snapshot::too_old(required))
                        }
                        _ => corrupt(&format!("entry {id}: {error}")),
                    }
                })?;
                let result = applied.state.apply(&command, &mut changes);

                // The check visits every range, so it is less frequent in a large cluster.
                #[cfg(debug_assertions)]
                if id
                    .index
                    .is_multiple_of(1 + applied.state.map.len() as u64 / 32)
                {
                    debug_assert_eq!(applied.state.validate(), Ok(()), "after entry {id}");
                }

                // These commands record the addresses of members.
                if let Command::Bootstrap { .. }
                | Command::ReserveMembers(_)
                | Command::AdmitMember(_) = command
                {
                    let members = &applied.state.members;
                    self.shared.addresses().update_from_state(members);
                }
                result
            }
            Payload::Membership(membership) => {
                applied.membership = StoredMembership::new(Some(id), membership);
                PlacementResult::Done
            }
        };
        applied.last_applied = Some(id);

        // Watchers read the state when they wake, so release it first.
        drop(applied);
        self.shared.0.hub.publish(changes);
        Ok(result)
    }
}

impl RaftStateMachine<TypeConfig> for PlacementStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.0.applied.read();
        Ok((applied.last_applied, applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let result = self.apply_entry(entry.log_id, entry.payload)?;
            failpoint::reached(CrashPoint::CommandApplied);
            if let Some(responder) = responder {
                responder.send(TimedApplyResult(
                    ApplyResult::Encoded(proto::encode(&result)),
                    Duration::ZERO,
                ));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let SnapshotData::Staged(path) = snapshot else {
            return Err(corrupt("snapshot to install must be a staged file"));
        };

        // Persist the snapshot before using it, because Raft then purges the log that it covers.
        let snapshots = self.snapshots.clone();
        let expected_meta = meta.clone();
        let state_snapshot = blocking::run(move || {
            let state_snapshot = StateSnapshot::read(&path).map_err(io::Error::other)?;
            if state_snapshot.meta().map_err(|error| corrupt(&error))? != expected_meta {
                return Err(corrupt("snapshot does not match its announced metadata"));
            }
            snapshots.save(&state_snapshot).map_err(io::Error::other)?;
            std::fs::remove_file(&path)?;
            Ok(state_snapshot)
        })
        .await??;

        self.shared.replace(state_snapshot.state, meta.clone());

        // The changes that the snapshot includes are unknown, so watchers must start over.
        self.shared.0.hub.restart();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.shared.0.applied.read().last_applied.is_none() {
            return Ok(None);
        }
        let shared = self.shared.clone();
        let (meta, state) = blocking::run(move || shared.to_snapshot()).await?;
        let snapshot = SnapshotData::Local(state);
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

impl SharedState {
    fn replace(&self, state: ClusterState, meta: SnapshotMeta) {
        self.0.addresses.update_from_state(&state.members);
        *self.0.applied.write() = AppliedData {
            state,
            last_applied: meta.last_log_id,
            membership: meta.last_membership,
        };
    }

    fn to_snapshot(&self) -> (SnapshotMeta, Arc<StateSnapshot>) {
        let applied = self.0.applied.read();
        let meta = SnapshotMeta {
            last_log_id: applied.last_applied,
            last_membership: applied.membership.clone(),
        };
        let snapshot = StateSnapshot::new(&meta, applied.state.clone());
        (meta, Arc::new(snapshot))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for PlacementStateMachine {
    type SnapshotData = SnapshotData;

    /// Persists the snapshot before returning, because the log may then be purged up to it.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let Self { shared, snapshots } = self.clone();
        blocking::run(move || {
            let (meta, state) = shared.to_snapshot();
            snapshots.save(&state).map_err(io::Error::other)?;
            failpoint::reached(CrashPoint::PlacementSnapshotSaved);
            let snapshot = SnapshotData::Local(state);
            Ok(Snapshot { meta, snapshot })
        })
        .await?
    }
}

fn corrupt(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}

#[cfg(test)]
mod tests {
    //! Tests of saving, loading, sending and installing state machine snapshots.

    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId, StoreId};
    use holdfast_common::types::version::ClusterVersion;
    use holdfast_raft::types::{Membership, Node};

    use super::*;
    use crate::fsm::state::MemberRecord;
    use crate::tests::mock_cluster::register;

    fn open(dir: &Path) -> PlacementStateMachine {
        PlacementStateMachine::open(SnapshotStore::open(dir).unwrap()).unwrap()
    }

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    /// Returns a state machine that has applied a membership, a bootstrap and 50 store
    /// registrations.
    fn populated(dir: &Path) -> PlacementStateMachine {
        let machine = open(dir);
        let nodes = BTreeMap::from([(ReplicaId(1), Node { store: StoreId(1) })]);
        let membership = Membership::new(vec![BTreeSet::from([ReplicaId(1)])], nodes).unwrap();
        machine
            .apply_entry(log_id(1), Payload::Membership(membership))
            .unwrap();
        let bootstrap_member = MemberRecord {
            name: "p".into(),
            directory_id: 1,
            rpc_address: "p:1".into(),
            http_address: "p:2".into(),
            is_running: true,
            is_leaving: false,
            is_server: false,
        };
        let bootstrap = Command::Bootstrap {
            version: ClusterVersion::V0_3,
            cluster: ClusterId(7),
            member_id: MemberId(1),
            member: bootstrap_member,
            settings: BTreeMap::new(),
        };
        let stores = (1..=50).map(|store_number| Command::RegisterStore {
            store: register(store_number, "a"),
            now_ms: 0,
        });
        for (i, command) in [bootstrap].into_iter().chain(stores).enumerate() {
            machine
                .apply_entry(
                    log_id(2 + i as u64),
                    Payload::Normal(Encoded(proto::LOG.encode(&command))),
                )
                .unwrap();
        }
        machine
    }

    #[tokio::test]
    async fn restart_loads_the_latest_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = populated(dir.path());
        let before = machine.applied_state().await.unwrap();
        assert!(
            open(dir.path()).shared().state().stores.is_empty(),
            "no snapshot was saved yet"
        );
        let built = machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        assert_eq!(built.meta.last_log_id, before.0);
        let mut reopened = open(dir.path());
        assert_eq!(reopened.applied_state().await.unwrap(), before);
        assert_eq!(*reopened.shared().state(), *machine.shared().state());
    }

    #[tokio::test]
    async fn follower_installs_the_leaders_snapshot() {
        let leader_dir = tempfile::tempdir().unwrap();
        let follower_dir = tempfile::tempdir().unwrap();
        let mut leader = populated(leader_dir.path());
        let mut follower = open(follower_dir.path());
        assert!(follower.get_current_snapshot().await.unwrap().is_none());
        let current = leader.get_current_snapshot().await.unwrap().unwrap();
        let SnapshotData::Local(content) = current.snapshot else {
            panic!("expected a local snapshot")
        };
        let file = follower_dir.path().join("received");
        let content = content.parts().next().unwrap().unwrap();
        std::fs::write(&file, &content).unwrap();
        let length = content.len() as u64;
        assert_eq!(std::fs::metadata(&file).unwrap().len(), length);

        follower
            .install_snapshot(&current.meta, SnapshotData::Staged(file.clone()))
            .await
            .unwrap();
        assert!(!file.exists());
        assert_eq!(*follower.shared().state(), *leader.shared().state());
        assert_eq!(
            follower.applied_state().await.unwrap(),
            leader.applied_state().await.unwrap()
        );
        drop(follower);
        assert_eq!(
            *open(follower_dir.path()).shared().state(),
            *leader.shared().state(),
            "the installed snapshot is durable"
        );
    }

    #[tokio::test]
    async fn mismatched_or_corrupt_snapshot_is_rejected() {
        let leader_dir = tempfile::tempdir().unwrap();
        let follower_dir = tempfile::tempdir().unwrap();
        let mut leader = populated(leader_dir.path());
        let mut follower = open(follower_dir.path());
        let current = leader.get_current_snapshot().await.unwrap().unwrap();
        let SnapshotData::Local(content) = current.snapshot else {
            panic!("expected a local snapshot")
        };
        let file = follower_dir.path().join("received");
        std::fs::write(&file, content.parts().next().unwrap().unwrap()).unwrap();
        let other = SnapshotMeta {
            last_log_id: Some(log_id(9)),
            ..current.meta.clone()
        };
        assert!(
            follower
                .install_snapshot(&other, SnapshotData::Staged(file.clone()))
                .await
                .is_err()
        );
        let mut content = std::fs::read(&file).unwrap();
        content.truncate(content.len() - 1);
        std::fs::write(&file, content).unwrap();
        assert!(
            follower
                .install_snapshot(&current.meta, SnapshotData::Staged(file))
                .await
                .is_err()
        );
        assert_eq!(follower.applied_state().await.unwrap().0, None);
        assert!(
            SnapshotStore::open(follower_dir.path())
                .unwrap()
                .load()
                .unwrap()
                .is_none()
        );
    }

    #[test]
    fn command_of_a_later_version_is_not_reported_as_corrupt() {
        use holdfast_common::types::version::VersionError;

        let dir = tempfile::tempdir().unwrap();
        let machine = open(dir.path());
        machine.shared.0.applied.write().state.version.required = ClusterVersion(9, 0);
        let unknown = Payload::Normal(Encoded(vec![0xff; 9].into()));
        let error = machine.apply_entry(log_id(1), unknown).unwrap_err();
        assert!(error.downcast::<VersionError>().is_ok());
    }

    #[tokio::test]
    async fn undecodable_command_is_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let machine = open(dir.path());
        assert!(
            machine
                .apply_entry(log_id(1), Payload::Normal(Encoded(vec![0xff; 9].into())))
                .is_err()
        );
    }
}
