//! Crash recovery at startup: completes interrupted operations, checks that the data engine and the
//! Raft log are consistent, and lists the replicas to start.
//!
//! Data is not synced on each write, so after a power failure the data may be behind the log, which
//! is then replayed. Two conditions are fatal: data that is older than the start of the retained
//! log ([`Error::DataBehindLog`]), and two ranges that overlap.
//!
//! A replica with data has a *range row* in the data engine, with its span and applied index. A log
//! is *purged* up to the last entry that was removed from its start. To *subsume* a replica is to
//! remove it after its range was merged into its left neighbor.

use holdfast_common::proto;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_raft::log::LogBounds;
use holdfast_raft::types::LogId;

use super::databases::Databases;
use super::error::Error;
use super::{destroy, subsume};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state_machine::{OpenError, initial_log_id};
use crate::storage::corruption::Corruption;
use crate::storage::{codec, keys};

/// An initialized replica found on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredReplica {
    /// ID of the range.
    pub range: RangeId,
    /// ID of the replica.
    pub replica: ReplicaId,
    /// Last applied entry, or `None` if nothing was applied.
    pub applied: Option<LogId>,
    /// Key span of the replica.
    pub span: Span,
}

/// The replicas found on disk at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalReplicas {
    /// Replicas to start that have data, ordered by range ID.
    pub initialized: Vec<StoredReplica>,
    /// Replicas to start that have a vote or a log but are still waiting for their first snapshot.
    pub uninitialized: Vec<(RangeId, ReplicaId)>,
    /// Split children whose data was lost in a power failure. They must not be started: the parent
    /// will apply the split again and recreate them, with their existing log and vote.
    pub pending_split: Vec<(RangeId, ReplicaId)>,
}

/// Completes operations that a crash interrupted, and lists the local replicas.
pub(crate) async fn recover(db: &Databases) -> Result<LocalReplicas, Error> {
    // Finish deletions first: the checks below would take a partly deleted replica for corruption.
    destroy::resume(db).await?;
    subsume::resume(db).await?;

    let mut replicas = LocalReplicas {
        initialized: load_range_rows(db).await?,
        ..LocalReplicas::default()
    };
    for index in (0..replicas.initialized.len()).rev() {
        let StoredReplica { range, replica, .. } = replicas.initialized[index];
        if db.local_state.is_tombstoned(replica) {
            // Its rows had been deleted, but a corrupt WAL brought them back.
            destroy::destroy(db, range, replica).await?;
            replicas.initialized.remove(index);
        }
    }

    check_no_overlap(&replicas.initialized)?;
    for stored in &replicas.initialized {
        let bounds = db.log.log_bounds(stored.range, stored.replica)?;
        check_log_covers_data(stored.range, stored.replica, stored.applied, bounds)?;
    }

    // Classify the logs that have no range row. One that was never purged belongs to a replica that
    // waits for its first snapshot. A split creates its child's log as purged up to the initial log
    // ID, so such a log belongs to a child whose row was lost. Any other has purged entries that
    // the data lacks.
    for (range, replica) in db.log.groups()? {
        if db.local_state.is_tombstoned(replica)
            || replicas
                .initialized
                .iter()
                .any(|stored| stored.replica == replica)
        {
            continue;
        }
        match db.log.log_bounds(range, replica)?.purged {
            None => replicas.uninitialized.push((range, replica)),
            Some(purged) if purged == initial_log_id() => {
                replicas.pending_split.push((range, replica))
            }
            Some(purged) => {
                return Err(Error::DataBehindLog {
                    range,
                    replica,
                    applied: 0,
                    purged: purged.index,
                });
            }
        }
    }
    Ok(replicas)
}

async fn load_range_rows(db: &Databases) -> Result<Vec<StoredReplica>, Error> {
    let view = db.engine.snapshot().await?;
    let rows = view.rows(&keys::all_range_rows()).map(|row| {
        let (key, value) = row?;
        let range = keys::decode_range_row_key(&key)
            .ok_or_else(|| Corruption::new("range row", "invalid key"))?;
        // Check the row's cluster version first, so that a later release's row is not taken for
        // corruption.
        codec::check_stamp(proto::ROW, &value, db.supported).map_err(OpenError::from)?;
        let row = RangeRow::decode(value)?;
        Ok(StoredReplica {
            range,
            replica: row.replica,
            applied: row.applied,
            span: row.span,
        })
    });
    rows.collect()
}

/// Checks that the replica's log still contains every entry that its data lacks.
pub(crate) fn check_log_covers_data(
    range: RangeId,
    replica: ReplicaId,
    applied: Option<LogId>,
    log: LogBounds,
) -> Result<(), Error> {
    let applied = applied.map_or(0, |id| id.index);
    let purged = log.purged.map_or(0, |id| id.index);
    if applied < purged {
        Err(Error::DataBehindLog {
            range,
            replica,
            applied,
            purged,
        })
    } else {
        Ok(())
    }
}

fn check_no_overlap(stored: &[StoredReplica]) -> Result<(), Error> {
    let mut by_start: Vec<&StoredReplica> = stored.iter().collect();
    by_start.sort_unstable_by_key(|stored| (stored.span.is_system(), stored.span.start()));
    match by_start
        .windows(2)
        .find(|pair| pair[0].span.overlaps(&pair[1].span))
    {
        Some(pair) => Err(Error::Overlap(pair[0].range, pair[1].range)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::range::{Descriptor, Epoch};
    use holdfast_common::types::version::{ClusterVersion, SupportedVersions};
    use holdfast_raft::log::{LogEngine, LogOptions};
    use holdfast_raft::types::{StoredMembership, Vote};
    use openraft::storage::RaftLogStorage;
    use tempfile::TempDir;

    use super::*;
    use crate::fsm::range_row;
    use crate::fsm::state::RangeState;
    use crate::storage::engine::{Engine, Options, WriteBatch};
    use crate::tests::kill::crash_image;

    struct TestStorage {
        db: Databases,
        dir: TempDir,
    }

    impl TestStorage {
        fn new() -> Self {
            Self::open(TempDir::new().unwrap())
        }

        fn open(dir: TempDir) -> Self {
            let engine = Engine::open(&dir.path().join("data"), Options::default()).unwrap();
            let log = LogEngine::open(&dir.path().join("raft"), LogOptions::default()).unwrap();
            let db = Databases::load(StoreId(1), SupportedVersions::BINARY, engine, log).unwrap();
            Self { db, dir }
        }

        /// Reopens a copy of the directory, as if the process had been killed.
        async fn restart_after_kill(&self) -> Self {
            drop(self.db.engine.snapshot().await.unwrap());
            Self::open(crash_image(self.dir.path()))
        }

        async fn recover(&self) -> Result<LocalReplicas, Error> {
            recover(&self.db).await
        }

        /// Writes a range row and one record per key.
        fn write_range(&self, range: u64, span: Span, applied: u64, keys: &[&str]) {
            let mut batch = WriteBatch::default();
            let applied = LogId::new_term_index(1, applied);
            let row = range_row::encode(
                &state(range, span),
                Some(applied),
                &StoredMembership::default(),
            );
            batch.put(
                Bytes::copy_from_slice(&keys::range_row(RangeId(range))),
                row,
            );
            batch.put(
                Bytes::copy_from_slice(&keys::outcomes(RangeId(range), 3)),
                Bytes::from_static(&[1]),
            );
            for key in keys {
                batch.put(
                    Bytes::copy_from_slice(keys::RecordKey::new(key.as_bytes()).as_ref()),
                    Bytes::from_static(b"v"),
                );
            }
            self.db.engine.write(batch);
        }

        async fn save_vote(&self, range: u64, replica: u64, origin: Option<LogId>) {
            let mut group = self
                .db
                .log
                .group(RangeId(range), ReplicaId(replica), origin);
            group
                .save_vote(&Vote::new(3, ReplicaId(replica)))
                .await
                .unwrap();
        }

        /// Destroys a replica of range 5.
        async fn destroy(&self, replica: ReplicaId) {
            let result = destroy::destroy(&self.db, RangeId(5), replica).await;
            result.unwrap();
        }

        async fn row_count(&self) -> usize {
            self.db
                .engine
                .snapshot()
                .await
                .unwrap()
                .range(b"\x01", b"\xff")
                .count()
        }
    }

    fn replica_of(range: u64) -> ReplicaId {
        ReplicaId(range + 100)
    }

    fn state(range: u64, span: Span) -> RangeState {
        let epoch = Epoch {
            bounds: 1,
            membership: 0,
        };
        let descriptor = Descriptor {
            id: RangeId(range),
            span,
            epoch,
            replicas: Vec::new(),
        };
        RangeState::empty(descriptor, replica_of(range), StoreId(1))
    }

    fn halves() -> (Span, Span) {
        Span::everything()
            .split_at(&Key::new("m").unwrap())
            .unwrap()
    }

    #[tokio::test]
    async fn startup_lists_local_replicas() {
        let storage = TestStorage::new();
        let (left, right) = halves();
        storage.write_range(5, left.clone(), 7, &["a"]);
        storage.write_range(6, right.clone(), 9, &["x"]);
        storage.save_vote(5, 105, None).await;
        storage.save_vote(8, 108, None).await;
        storage.save_vote(9, 109, Some(initial_log_id())).await;
        let replicas = storage.restart_after_kill().await.recover().await.unwrap();
        let stored = |range: u64, applied, span| StoredReplica {
            range: RangeId(range),
            replica: replica_of(range),
            applied: Some(LogId::new_term_index(1, applied)),
            span,
        };
        assert_eq!(
            replicas.initialized,
            [stored(5, 7, left), stored(6, 9, right)]
        );
        assert_eq!(replicas.uninitialized, [(RangeId(8), ReplicaId(108))]);
        assert_eq!(replicas.pending_split, [(RangeId(9), ReplicaId(109))]);
    }

    #[tokio::test]
    async fn range_row_of_a_later_release_is_not_corruption() {
        let storage = TestStorage::new();
        let row = proto::ROW.encode(&(ClusterVersion(9, 0), "another layout"));
        let mut batch = WriteBatch::default();
        batch.put(keys::range_row(RangeId(5)), row);
        storage.db.engine.write(batch);
        let error = recover(&storage.db).await.unwrap_err();
        assert!(matches!(error, Error::Machine(OpenError::Version(_))));
        assert!(!error.is_corruption());
    }

    #[tokio::test]
    async fn data_behind_purged_log_is_rejected() {
        let storage = TestStorage::new();
        storage.write_range(5, Span::everything(), 7, &[]);
        let mut group = storage.db.log.group(RangeId(5), replica_of(5), None);
        group.purge(LogId::new_term_index(1, 7)).await.unwrap();
        storage.save_vote(5, 105, None).await;
        storage.recover().await.unwrap();
        group.purge(LogId::new_term_index(1, 8)).await.unwrap();
        storage.save_vote(5, 105, None).await;
        let error = storage.recover().await.unwrap_err();
        assert!(
            matches!(
                error,
                Error::DataBehindLog {
                    applied: 7,
                    purged: 8,
                    ..
                }
            ),
            "{error}"
        );
    }

    #[tokio::test]
    async fn purged_log_without_data_is_rejected() {
        let storage = TestStorage::new();
        let mut group = storage.db.log.group(RangeId(5), replica_of(5), None);
        group.purge(LogId::new_term_index(1, 7)).await.unwrap();
        storage.save_vote(5, 105, None).await;
        assert!(matches!(
            storage.recover().await.unwrap_err(),
            Error::DataBehindLog {
                applied: 0,
                purged: 7,
                ..
            }
        ));
    }

    #[tokio::test]
    async fn overlapping_ranges_are_rejected() {
        let storage = TestStorage::new();
        storage.write_range(5, halves().0, 7, &[]);
        storage.write_range(6, Span::everything(), 7, &[]);
        assert!(matches!(
            storage.recover().await.unwrap_err(),
            Error::Overlap(_, _)
        ));
    }

    #[tokio::test]
    async fn destroyed_replica_leaves_tombstone() {
        let storage = TestStorage::new();
        let (left, right) = halves();
        let keys: Vec<String> = (0..10_000).map(|at| format!("a{at:05}")).collect();
        storage.write_range(
            5,
            left.clone(),
            7,
            &keys.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        storage.write_range(6, right, 7, &["x", "y"]);
        storage.save_vote(5, 105, None).await;
        storage.destroy(replica_of(5)).await;
        assert_eq!(
            storage.row_count().await,
            4,
            "only the neighbor's rows remain"
        );
        assert!(storage.db.local_state.is_tombstoned(replica_of(5)));
        assert_eq!(storage.db.local_state.destroy_intents(), []);
        assert_eq!(storage.db.local_state.overlapping_intent(&left), None);

        let restarted = storage.restart_after_kill().await;
        assert!(
            restarted.db.local_state.is_tombstoned(replica_of(5))
                && !restarted.db.local_state.is_tombstoned(replica_of(6))
        );
        let replicas = restarted.recover().await.unwrap();
        assert_eq!(
            (replicas.initialized.len(), replicas.uninitialized),
            (1, vec![])
        );
    }

    #[tokio::test]
    async fn destroying_absent_replica_writes_tombstone() {
        let storage = TestStorage::new();
        storage.write_range(5, Span::everything(), 7, &["a"]);
        storage.destroy(ReplicaId(999)).await;
        assert_eq!(
            storage.row_count().await,
            3,
            "the rows of the range's current replica must remain"
        );
        assert!(
            storage
                .restart_after_kill()
                .await
                .db
                .local_state
                .is_tombstoned(ReplicaId(999))
        );
    }

    /// Crashes after each step of a destruction and checks that the restart completes it.
    #[tokio::test]
    async fn destroy_resumes_from_every_crash_point() {
        for crash_point in 0..4 {
            let storage = TestStorage::new();
            let (left, right) = halves();
            storage.write_range(5, left.clone(), 7, &["a", "b"]);
            storage.write_range(6, right, 7, &["x"]);
            storage.save_vote(5, 105, None).await;
            storage
                .db
                .local_state
                .begin_destroy(RangeId(5), replica_of(5), Some(left.clone()))
                .await
                .unwrap();
            if crash_point >= 1 {
                let mut batch = WriteBatch::default();
                batch.delete(Bytes::copy_from_slice(&keys::range_row(RangeId(5))));
                storage.db.engine.write(batch);
            }
            if crash_point >= 2 {
                let mut batch = WriteBatch::default();
                batch.delete(Bytes::copy_from_slice(keys::RecordKey::new(b"a").as_ref()));
                storage.db.engine.write(batch);
            }
            if crash_point >= 3 {
                storage
                    .db
                    .log
                    .drop_group(RangeId(5), replica_of(5))
                    .await
                    .unwrap();
            }
            let restarted = storage.restart_after_kill().await;
            assert_eq!(
                restarted.db.local_state.overlapping_intent(&left),
                Some(RangeId(5)),
                "crash point {crash_point}"
            );
            let replicas = restarted.recover().await.unwrap();
            assert_eq!(
                replicas
                    .initialized
                    .iter()
                    .map(|stored| stored.range)
                    .collect::<Vec<_>>(),
                [RangeId(6)]
            );
            assert_eq!(
                (replicas.uninitialized, replicas.pending_split),
                (vec![], vec![])
            );
            assert_eq!(restarted.row_count().await, 3, "crash point {crash_point}");
            assert_eq!(restarted.db.local_state.destroy_intents(), []);
            assert!(
                restarted
                    .restart_after_kill()
                    .await
                    .db
                    .local_state
                    .is_tombstoned(replica_of(5))
            );
        }
    }

    #[tokio::test]
    async fn resurrected_rows_of_tombstoned_replica_are_deleted() {
        let storage = TestStorage::new();
        storage.destroy(replica_of(5)).await;
        storage.write_range(5, Span::everything(), 7, &["a"]);
        assert_eq!(
            storage.restart_after_kill().await.recover().await.unwrap(),
            LocalReplicas::default()
        );
    }

    /// Crashes while range 5 subsumes range 6. `written` selects whether the merge batch was
    /// written, and `tombstone` whether the source replica was already tombstoned.
    async fn crash_during_subsume(written: bool, tombstone: bool) -> TestStorage {
        let storage = TestStorage::new();
        let (left, right) = halves();
        storage.write_range(5, left, 7, &["a"]);
        storage.write_range(6, right, 9, &["x"]);
        storage.save_vote(6, 106, Some(initial_log_id())).await;
        storage.db.engine.persist().await.unwrap();
        storage
            .db
            .local_state
            .begin_subsume(RangeId(6), replica_of(6))
            .await
            .unwrap();
        if written {
            let mut batch = WriteBatch::default();
            for key in [
                &keys::range_row(RangeId(6))[..],
                &keys::outcomes(RangeId(6), 3),
            ] {
                batch.delete(Bytes::copy_from_slice(key));
            }
            storage.db.engine.write(batch);
            storage.write_range(5, Span::everything(), 8, &[]);
        }
        if tombstone {
            let result = storage
                .db
                .local_state
                .begin_destroy(RangeId(6), replica_of(6), None)
                .await;
            result.unwrap();
        }
        storage.restart_after_kill().await
    }

    #[tokio::test]
    async fn subsume_with_lost_batch_keeps_source_range() {
        let restarted = crash_during_subsume(false, false).await;
        let replicas = restarted.recover().await.unwrap();
        let ranges: Vec<_> = replicas
            .initialized
            .iter()
            .map(|stored| stored.range)
            .collect();
        assert_eq!(ranges, [RangeId(5), RangeId(6)]);
        assert_eq!(restarted.db.local_state.subsume_intents(), []);
        assert!(!restarted.db.local_state.is_tombstoned(replica_of(6)));
    }

    #[tokio::test]
    async fn subsume_with_durable_batch_is_completed() {
        for tombstone in [false, true] {
            let restarted = crash_during_subsume(true, tombstone).await;
            let replicas = restarted.recover().await.unwrap();
            let ranges: Vec<_> = replicas
                .initialized
                .iter()
                .map(|stored| stored.range)
                .collect();
            assert_eq!(ranges, [RangeId(5)], "tombstone: {tombstone}");
            assert_eq!(
                (replicas.uninitialized, replicas.pending_split),
                (vec![], vec![])
            );
            assert_eq!(restarted.db.local_state.subsume_intents(), []);
            assert!(
                restarted
                    .restart_after_kill()
                    .await
                    .db
                    .local_state
                    .is_tombstoned(replica_of(6))
            );
        }
    }
}
