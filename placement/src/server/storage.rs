//! Opens a placement member's Raft log and snapshot, and detects their corruption.

use std::path::PathBuf;

use holdfast_common::env::{blocking, data_dir};
use holdfast_common::types::ids::MemberId;
use holdfast_common::types::role::Role;
use holdfast_raft::log::{LogEngine, LogOptions, OpenError};

use super::error::{Error, group_error};
use crate::config::{Config, ConfiguredMembers};
use crate::fsm::snapshot::{self, SnapshotStore};
use crate::fsm::state_machine::PlacementStateMachine;
use crate::membership::identity::{DataDir, JoinPhase, STATE_DIR};
use crate::membership::raft_group::{PLACEMENT_GROUP_ID, replica_id};

/// Locks the data directory, and opens the data of a member that belongs to a cluster. If that is
/// corrupt and the configuration allows it, moves it aside instead.
pub(super) async fn open_data_dir(
    config: &Config,
    peers: &ConfiguredMembers,
) -> Result<(DataDir, Option<Storage>), Error> {
    let open = async || {
        let dir = DataDir::claim(
            &config.data_dir,
            &config.name,
            &peers.names(),
            config.versions,
        )?;
        let storage = match dir.phase() {
            JoinPhase::Admitted { member, .. } => Some(Storage::open(&dir, member).await?),
            _ => None,
        };
        Ok::<_, Error>((dir, storage))
    };

    // The data of a sole member is the last copy, so it stays in place.
    let has_others = config.seeds().iter().any(|it| *it != config.rpc_address());
    match open().await {
        Err(error) if error.is_corruption() && config.rebuild_corrupt && has_others => {
            tracing::error!(%error, "placement data is corrupt; rejoining as a new member");
            DataDir::rebuild(&config.data_dir, config.versions)?;
            open().await
        }
        result => result,
    }
}

/// The Raft log and the state machine of a member.
pub(super) struct Storage {
    pub log: LogEngine,
    pub snapshots: SnapshotStore,
    pub machine: PlacementStateMachine,
}

impl Storage {
    /// Opens both. If either is corrupt, quarantines the directory and leaves nothing open.
    pub(super) async fn open(dir: &DataDir, member: MemberId) -> Result<Self, Error> {
        let corrupt = |reason: &str| Error::from(dir.quarantine(reason));
        let classify = |error| match error {
            Error::Log(OpenError::Corrupt { file, reason, .. })
            | Error::Snapshot(snapshot::Error::Corrupt { path: file, reason }) => {
                corrupt(&format!("{} is corrupt: {reason}", file.display()))
            }
            error => error,
        };
        let snapshots = SnapshotStore::open(&dir.join(STATE_DIR));
        let snapshots = snapshots.map_err(|error| classify(error.into()))?;
        let machine = PlacementStateMachine::open(snapshots.clone());
        let machine = machine.map_err(|error| classify(error.into()))?;

        // A snapshot is taken from the log, so one without a log means that the log was lost. The
        // exception is the snapshot that `server recover` writes, which has the term 0.
        let applied = machine.shared().applied();
        if applied.is_some_and(|id| id.leader_id.term > 0)
            && data_dir::is_missing_or_empty(&dir.raft_dir())
        {
            return Err(corrupt("the Raft log is missing"));
        }
        let log = open_log(dir.raft_dir()).await.map_err(classify)?;

        // The log is purged only after a snapshot was saved. A gap between the two therefore means
        // that the newest snapshot was lost.
        let bounds = log.log_bounds(PLACEMENT_GROUP_ID, replica_id(&member));
        let purged = bounds.map_err(group_error)?.purged.map(|id| id.index);
        if purged > applied.map(|id| id.index) {
            log.close().await;
            return Err(corrupt(
                "the snapshot is missing or older than the start of the Raft log",
            ));
        }
        Ok(Self {
            log,
            snapshots,
            machine,
        })
    }
}

/// Opens the Raft log in `dir`.
pub(super) async fn open_log(dir: PathBuf) -> Result<LogEngine, Error> {
    let options = LogOptions {
        role: Role::Placement,
        block_cache_bytes: 4 << 20,
        // Stores keep reporting the positions of their WALs, which reveal a disk rollback. Those
        // are small rows, and would take hours to fill a memtable of the default size.
        memtable_bytes: 4 << 20,
        group_cache_bytes: 8 << 20,
        total_cache_bytes: 16 << 20,
    };
    let runtime = tokio::runtime::Handle::current();
    let opened = blocking::run(move || {
        let _in_runtime = runtime.enter();
        LogEngine::open(&dir, options)
    });
    Ok(opened.await.map_err(group_error)??)
}
