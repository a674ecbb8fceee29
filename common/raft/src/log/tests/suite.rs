//! Runs openraft's storage test suite with a minimal state machine.

use std::io;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;

use super::{GroupLog, group, open, temp_dir};
use crate::types::{LogId, Membership, Payload, SnapshotMeta, StoredMembership, TypeConfig};

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, ()>;

#[derive(Debug, Clone, Default)]
struct MinimalStateMachine {
    applied: Option<LogId>,
    membership: StoredMembership,
    has_snapshot: bool,
}

impl MinimalStateMachine {
    fn snapshot(&self) -> Snapshot {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        };
        Snapshot { meta, snapshot: () }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for MinimalStateMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(self.snapshot())
    }
}

impl RaftStateMachine<TypeConfig> for MinimalStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, _)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            if let Payload::Membership(membership) = entry.payload {
                let membership: Membership = membership;
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.has_snapshot = true;
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> Result<(), io::Error> {
        *self = Self {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            has_snapshot: true,
        };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.has_snapshot.then(|| self.snapshot()))
    }
}

struct SuiteStoreBuilder;

impl StoreBuilder<TypeConfig, GroupLog, MinimalStateMachine, TempDir> for SuiteStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, GroupLog, MinimalStateMachine), StorageError<TypeConfig>> {
        let dir = temp_dir();
        let log = group(&open(dir.path()), 1);
        Ok((dir, log, MinimalStateMachine::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_openraft_storage_suite() {
    Suite::test_all(SuiteStoreBuilder)
        .await
        .expect("every case passes");
}
