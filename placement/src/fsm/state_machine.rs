//! The replicated state as openraft drives it: a thin shell around [`State::apply`].
//!
//! The state lives in memory, in [`Shared`], where the rest of the process reads it. A restart loads the last snapshot and
//! has the log replayed behind it. A command that does not decode, or a disk that fails, ends the group and with it the
//! process: going on would make this member's state another than its peers'.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use holdfast_common::proto;
use holdfast_common::raft::types::{
    Answer, Command as Encoded, LogId, Payload, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, Told,
    TypeConfig,
};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::{RwLock, RwLockReadGuard};

use super::command::{Changes, Command, Outcome};
use super::snapshot;
use super::snapshot::{Image, Snapshots};
use super::state::State;
use crate::membership::member_list::Addresses;
use crate::server::map_watch::Hub;

/// What this member has applied, for everyone in the process to read.
#[derive(Clone)]
pub struct Shared(Arc<Inner>);

struct Inner {
    applied: RwLock<Applied>,
    hub: Hub,
    addresses: Addresses,
}

#[derive(Default)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl Shared {
    /// The state now. Hold it briefly: entries are applied in between.
    pub fn state(&self) -> impl std::ops::Deref<Target = State> + '_ {
        RwLockReadGuard::map(self.0.applied.read(), |applied| &applied.state)
    }

    /// The last entry that is in the state.
    pub fn applied(&self) -> Option<LogId> {
        self.0.applied.read().last
    }

    /// The members that the group has agreed on: a change that it may yet lose with its leader is not in it.
    pub fn membership(&self) -> StoredMembership {
        self.0.applied.read().membership.clone()
    }

    /// What to dial for the members that it has told of.
    pub fn addresses(&self) -> &Addresses {
        &self.0.addresses
    }

    /// Where changes are told.
    pub fn hub(&self) -> &Hub {
        &self.0.hub
    }
}

/// The state machine.
pub struct Machine {
    shared: Shared,
    snapshots: Snapshots,
}

impl Machine {
    /// Loads the last snapshot.
    ///
    /// # Errors
    /// It can't be read, or is damaged.
    pub fn open(snapshots: Snapshots) -> Result<Self, snapshot::Error> {
        let mut applied = Applied::default();
        if let Some(image) = snapshots.load()? {
            let damaged = |reason| snapshot::Error::Damaged {
                path: snapshots.path(),
                reason,
            };
            let meta = image.meta().map_err(damaged)?;
            applied = Applied {
                state: image.state,
                last: meta.last_log_id,
                membership: meta.last_membership,
            };
        }
        let addresses = Addresses::default();
        addresses.learn(&applied.state.members);
        let shared = Shared(Arc::new(Inner {
            applied: RwLock::new(applied),
            hub: Hub::default(),
            addresses,
        }));
        Ok(Self { shared, snapshots })
    }

    /// What it has applied.
    pub fn shared(&self) -> Shared {
        self.shared.clone()
    }

    fn apply_entry(&self, id: LogId, payload: Payload) -> io::Result<Outcome> {
        let mut applied = self.shared.0.applied.write();
        let mut changes = Changes::default();
        let outcome = match payload {
            Payload::Blank => Outcome::Done,
            Payload::Normal(Encoded(bytes)) => {
                let command: Command =
                    proto::decode(&bytes).map_err(|error| corrupt(&format!("entry {id}: {error}")))?;
                let outcome = applied.state.apply(&command, &mut changes);
                if matches!(command, Command::Invite(_) | Command::AdmitMember(_)) {
                    self.shared.0.addresses.learn(&applied.state.members);
                }
                outcome
            }
            Payload::Membership(membership) => {
                applied.membership = StoredMembership::new(Some(id), membership);
                Outcome::Done
            }
        };
        applied.last = Some(id);
        drop(applied);
        self.shared.0.hub.publish(changes);
        Ok(outcome)
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.0.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let outcome = self.apply_entry(entry.log_id, entry.payload)?;
            failpoint::reached(Step::CommandApplied);
            if let Some(responder) = responder {
                responder.send(Answer(Told::Encoded(proto::encode(&outcome)), Duration::ZERO));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            shared: self.shared.clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Staged(path) = snapshot else {
            return Err(corrupt("a snapshot to install is a file"));
        };
        let snapshots = self.snapshots.clone();
        let announced = meta.clone();
        let image = blocking(move || {
            let image = Image::read(&path).map_err(io::Error::other)?;
            if image.meta().map_err(|error| corrupt(&error))? != announced {
                return Err(corrupt("the snapshot is not the one that was announced"));
            }
            snapshots.save(&image).map_err(io::Error::other)?;
            std::fs::remove_file(&path)?;
            Ok(image)
        })
        .await?;
        self.shared.0.addresses.learn(&image.state.members);
        *self.shared.0.applied.write() = Applied {
            state: image.state,
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.shared.0.hub.restart();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.shared.0.applied.read().last.is_none() {
            return Ok(None);
        }
        let shared = self.shared.clone();
        let image = blocking(move || Ok(shared.image())).await?;
        let meta = image.meta().map_err(|error| corrupt(&error))?;
        Ok(Some(as_snapshot(meta, image)))
    }
}

impl Shared {
    fn image(&self) -> Image {
        let applied = self.0.applied.read();
        let meta = SnapshotMeta {
            last_log_id: applied.last,
            last_membership: applied.membership.clone(),
        };
        Image::new(&meta, applied.state.clone())
    }
}

/// Saves snapshots.
pub struct Builder {
    shared: Shared,
    snapshots: Snapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    /// The log may be purged up to the snapshot that this returns, so it is on disk by then.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (shared, snapshots) = (self.shared.clone(), self.snapshots.clone());
        let (meta, image) = blocking(move || {
            let image = shared.image();
            let meta = image.meta().map_err(|error| corrupt(&error))?;
            snapshots.save(&image).map_err(io::Error::other)?;
            failpoint::reached(Step::DriverSaved);
            Ok((meta, image))
        })
        .await?;
        Ok(as_snapshot(meta, image))
    }
}

fn as_snapshot(meta: SnapshotMeta, image: Image) -> Snapshot {
    Snapshot {
        meta,
        snapshot: SnapshotData::Local(Arc::new(image)),
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    holdfast_common::env::blocking::run(work).await?
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests {
    //! The machine through its snapshots: saved, loaded, sent, installed.

    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    use holdfast_common::raft::types::{Membership, Node, Spool};
    use holdfast_common::types::ids::{ClusterId, MemberId, ReplicaId, StoreId};

    use super::*;
    use crate::fsm::state::Member;
    use crate::tests::mock_cluster::register;

    fn open(dir: &Path) -> Machine {
        Machine::open(Snapshots::open(dir).unwrap()).unwrap()
    }

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    /// A machine that has applied a founding, a membership and some stores.
    fn lived(dir: &Path) -> Machine {
        let machine = open(dir);
        let nodes = BTreeMap::from([(ReplicaId(1), Node { store: StoreId(1) })]);
        let membership = Membership::new(vec![BTreeSet::from([ReplicaId(1)])], nodes).unwrap();
        machine
            .apply_entry(log_id(1), Payload::Membership(membership))
            .unwrap();
        let founder = Member {
            name: "p".into(),
            directory: 1,
            rpc_address: "p:1".into(),
            http_address: "p:2".into(),
            is_running: true,
        };
        let found = Command::Found {
            cluster: ClusterId(7),
            number: MemberId(1),
            founder,
        };
        let stores = (1..=50).map(|number| Command::Register {
            store: register(number, "a"),
            now_ms: 0,
        });
        for (i, command) in [found].into_iter().chain(stores).enumerate() {
            machine
                .apply_entry(
                    log_id(2 + i as u64),
                    Payload::Normal(Encoded(proto::encode(&command))),
                )
                .unwrap();
        }
        machine
    }

    #[tokio::test]
    async fn a_restart_begins_at_the_last_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = lived(dir.path());
        let before = machine.applied_state().await.unwrap();
        assert!(
            open(dir.path()).shared().state().stores.is_empty(),
            "nothing was saved yet"
        );
        let built = machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        assert_eq!(built.meta.last_log_id, before.0);
        let mut again = open(dir.path());
        assert_eq!(again.applied_state().await.unwrap(), before);
        assert_eq!(*again.shared().state(), *machine.shared().state());
    }

    #[tokio::test]
    async fn a_follower_installs_what_the_leader_sends() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (mut leader, mut follower) = (lived(from.path()), open(to.path()));
        assert!(follower.get_current_snapshot().await.unwrap().is_none());
        let current = leader.get_current_snapshot().await.unwrap().unwrap();
        let SnapshotData::Local(spool) = current.snapshot else {
            panic!("a leader's own snapshot is local")
        };
        let file = to.path().join("received");
        let length = Spool::spool(&*spool, &file).unwrap();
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
            *open(to.path()).shared().state(),
            *leader.shared().state(),
            "it is durable"
        );
    }

    #[tokio::test]
    async fn a_snapshot_of_another_moment_or_damaged_is_refused_and_nothing_changes() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (mut leader, mut follower) = (lived(from.path()), open(to.path()));
        let current = leader.get_current_snapshot().await.unwrap().unwrap();
        let SnapshotData::Local(spool) = current.snapshot else {
            panic!("a leader's own snapshot is local")
        };
        let file = to.path().join("received");
        spool.spool(&file).unwrap();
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
        assert!(Snapshots::open(to.path()).unwrap().load().unwrap().is_none());
    }

    #[tokio::test]
    async fn a_command_that_does_not_decode_is_fatal() {
        let dir = tempfile::tempdir().unwrap();
        let machine = open(dir.path());
        assert!(
            machine
                .apply_entry(log_id(1), Payload::Normal(Encoded(vec![0xff; 9].into())))
                .is_err()
        );
    }
}
