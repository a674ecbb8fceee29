//! What a start finds on disk: the replicas to run, after unfinished work is finished and the two databases are found to
//! fit together.
//!
//! The data is not synced as it is written, so after a power cut it may be older than the log; the log is replayed. Two
//! things can't be: data older than what the log still holds ([`Error::Rewound`]), and two ranges over one key.

use holdfast_common::raft::log::{LogBounds, LogEngine};
use holdfast_common::raft::types::LogId;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;

use super::local_state::Ledger;
use super::{destroy, local_state, subsume};
use crate::fsm::range_row::RangeRow;
use crate::fsm::state_machine::birth_log_id;
use crate::storage::corruption::Damage;
use crate::storage::engine::Engine;
use crate::storage::{engine, keys};

/// Why a store must not start on what it found.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data misses entries that the log has dropped.
    #[error(
        "the data of range {range} (replica {replica}) ends at entry {applied}, but its log begins behind entry {purged}: \
         the data database has lost synced writes. Move the store's directory aside and start with an empty one; the \
         store rejoins as a new one and its replicas are rebuilt from their peers"
    )]
    Rewound {
        /// The range.
        range: RangeId,
        /// The replica.
        replica: ReplicaId,
        /// The last entry that the data holds; 0 for none.
        applied: u64,
        /// The last entry that the log has dropped.
        purged: u64,
    },
    /// Two ranges claim the same keys.
    #[error(
        "ranges {0} and {1} overlap in the data database: move the store's directory aside and start with an empty one"
    )]
    Overlap(RangeId, RangeId),
    /// A row does not decode.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The data database failed.
    #[error(transparent)]
    Engine(#[from] engine::Error),
    /// The log's database failed.
    #[error(transparent)]
    Log(#[from] holdfast_common::raft::log::Error),
    /// The store's records failed.
    #[error(transparent)]
    Ledger(#[from] local_state::Error),
    /// An unfinished destruction could not be finished.
    #[error(transparent)]
    Destroy(#[from] destroy::Error),
}

impl Error {
    /// Whether it says that what is on disk is not what was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Rewound { .. } | Self::Overlap(..) | Self::Damaged(_) => true,
            Self::Engine(error) => error.is_damage(),
            Self::Log(error) => error.is_damage(),
            Self::Ledger(error) => error.is_damage(),
            Self::Destroy(error) => error.is_damage(),
        }
    }
}

/// A replica with data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The range.
    pub range: RangeId,
    /// The replica.
    pub replica: ReplicaId,
    /// The last entry that the data holds; none when nothing was applied.
    pub applied: Option<LogId>,
    /// What it holds.
    pub span: Span,
}

/// What a start finds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Replicas to run, in the order of their ranges.
    pub stored: Vec<Stored>,
    /// Replicas to run that have a vote or a log, and wait for their first snapshot.
    pub empty: Vec<(RangeId, ReplicaId)>,
    /// Replicas born of a split that the data has lost with a power cut. They must not run: the parent will apply the
    /// split again and bring them back, with the log and the vote that they have.
    pub unborn: Vec<(RangeId, ReplicaId)>,
}

/// Finishes what a crash interrupted, and finds the replicas.
pub async fn recover(engine: &Engine, log: &LogEngine, ledger: &Ledger) -> Result<Found, Error> {
    destroy::resume(engine, log, ledger).await?;
    subsume::resume(engine, log, ledger).await?;
    let mut found = Found {
        stored: stored(engine).await?,
        ..Found::default()
    };
    for index in (0..found.stored.len()).rev() {
        let Stored { range, replica, .. } = found.stored[index];
        if ledger.buried(replica) {
            // Its rows were gone, and a damaged journal brought them back.
            destroy::destroy(engine, log, ledger, range, replica).await?;
            found.stored.remove(index);
        }
    }
    no_overlap(&found.stored)?;
    for Stored {
        range,
        replica,
        applied,
        ..
    } in &found.stored
    {
        fits(*range, *replica, *applied, log.log_bounds(*range, *replica)?)?;
    }
    for (range, replica) in log.groups()? {
        if ledger.buried(replica) || found.stored.iter().any(|stored| stored.replica == replica) {
            continue;
        }
        match log.log_bounds(range, replica)?.purged {
            None => found.empty.push((range, replica)),
            Some(purged) if purged == birth_log_id() => found.unborn.push((range, replica)),
            Some(purged) => {
                return Err(Error::Rewound {
                    range,
                    replica,
                    applied: 0,
                    purged: purged.index,
                });
            }
        }
    }
    Ok(found)
}

async fn stored(engine: &Engine) -> Result<Vec<Stored>, Error> {
    let view = engine.view().await?;
    let rows = view.rows(&keys::all_range_rows()).map(|row| {
        let (key, value) = row?;
        let range = keys::range_of_row(&key).ok_or_else(|| Damage::new("range row", "its key is none"))?;
        let RangeRow {
            replica,
            applied,
            span,
            ..
        } = RangeRow::decode(value)?;
        Ok(Stored {
            range,
            replica,
            applied,
            span,
        })
    });
    rows.collect()
}

/// Whether a replica's log still holds what its data lacks.
pub(crate) fn fits(
    range: RangeId,
    replica: ReplicaId,
    applied: Option<LogId>,
    log: LogBounds,
) -> Result<(), Error> {
    let (applied, purged) = (
        applied.map_or(0, |id| id.index),
        log.purged.map_or(0, |id| id.index),
    );
    if applied < purged {
        Err(Error::Rewound {
            range,
            replica,
            applied,
            purged,
        })
    } else {
        Ok(())
    }
}

fn no_overlap(stored: &[Stored]) -> Result<(), Error> {
    let mut by_start: Vec<&Stored> = stored.iter().collect();
    by_start.sort_unstable_by(|a, b| a.span.start().cmp(b.span.start()));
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
    use holdfast_common::raft::log::Options as LogOptions;
    use holdfast_common::raft::types::{StoredMembership, Vote};
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::key::Key;
    use holdfast_common::types::range::{Descriptor, Epoch};
    use openraft::storage::RaftLogStorage;
    use tempfile::TempDir;

    use super::*;
    use crate::fsm::range_row;
    use crate::fsm::state::RangeState;
    use crate::storage::engine::{Batch, Options};
    use crate::tests::kill::left_behind;

    struct Disks {
        engine: Engine,
        log: LogEngine,
        ledger: Ledger,
        dir: TempDir,
    }

    impl Disks {
        fn new() -> Self {
            Self::open(TempDir::new().unwrap())
        }

        fn open(dir: TempDir) -> Self {
            let engine = Engine::open(&dir.path().join("data"), Options::default()).unwrap();
            let log = LogEngine::open(&dir.path().join("raft"), LogOptions::default()).unwrap();
            let ledger = Ledger::open(log.clone()).unwrap();
            Self {
                engine,
                log,
                ledger,
                dir,
            }
        }

        /// A restart after a kill.
        async fn killed(&self) -> Self {
            drop(self.engine.view().await.unwrap());
            Self::open(left_behind(self.dir.path()))
        }

        async fn recover(&self) -> Result<Found, Error> {
            recover(&self.engine, &self.log, &self.ledger).await
        }

        /// Writes a range's row and a record for every key.
        fn range(&self, range: u64, span: Span, applied: u64, keys: &[&str]) {
            let mut batch = Batch::default();
            let applied = LogId::new_term_index(1, applied);
            let row = range_row::encode(&state(range, span), Some(applied), &StoredMembership::default());
            batch.put(Bytes::copy_from_slice(&keys::range_row(RangeId(range))), row);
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
            self.engine.write(batch);
        }

        async fn vote(&self, range: u64, replica: u64, origin: Option<LogId>) {
            let mut group = self.log.group(RangeId(range), ReplicaId(replica), origin);
            group.save_vote(&Vote::new(3, ReplicaId(replica))).await.unwrap();
        }

        /// Destroys a replica of range 5.
        async fn destroy(&self, replica: ReplicaId) {
            let destroyed =
                destroy::destroy(&self.engine, &self.log, &self.ledger, RangeId(5), replica).await;
            destroyed.unwrap();
        }

        async fn rows(&self) -> usize {
            self.engine.view().await.unwrap().range(b"\x01", b"\xff").count()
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
        Span::everything().split_at(&Key::new("m").unwrap()).unwrap()
    }

    #[tokio::test]
    async fn a_start_finds_its_replicas() {
        let disks = Disks::new();
        let (left, right) = halves();
        disks.range(5, left.clone(), 7, &["a"]);
        disks.range(6, right.clone(), 9, &["x"]);
        disks.vote(5, 105, None).await;
        disks.vote(8, 108, None).await;
        disks.vote(9, 109, Some(birth_log_id())).await;
        let found = disks.killed().await.recover().await.unwrap();
        let stored = |range: u64, applied, span| Stored {
            range: RangeId(range),
            replica: replica_of(range),
            applied: Some(LogId::new_term_index(1, applied)),
            span,
        };
        assert_eq!(found.stored, [stored(5, 7, left), stored(6, 9, right)]);
        assert_eq!(found.empty, [(RangeId(8), ReplicaId(108))]);
        assert_eq!(found.unborn, [(RangeId(9), ReplicaId(109))]);
    }

    #[tokio::test]
    async fn data_older_than_the_log_is_not_started() {
        let disks = Disks::new();
        disks.range(5, Span::everything(), 7, &[]);
        let mut group = disks.log.group(RangeId(5), replica_of(5), None);
        group.purge(LogId::new_term_index(1, 7)).await.unwrap();
        disks.vote(5, 105, None).await;
        disks.recover().await.unwrap();
        group.purge(LogId::new_term_index(1, 8)).await.unwrap();
        disks.vote(5, 105, None).await;
        let refused = disks.recover().await.unwrap_err();
        assert!(
            matches!(
                refused,
                Error::Rewound {
                    applied: 7,
                    purged: 8,
                    ..
                }
            ),
            "{refused}"
        );
    }

    #[tokio::test]
    async fn a_log_without_its_data_is_not_started() {
        let disks = Disks::new();
        let mut group = disks.log.group(RangeId(5), replica_of(5), None);
        group.purge(LogId::new_term_index(1, 7)).await.unwrap();
        disks.vote(5, 105, None).await;
        assert!(matches!(
            disks.recover().await.unwrap_err(),
            Error::Rewound {
                applied: 0,
                purged: 7,
                ..
            }
        ));
    }

    #[tokio::test]
    async fn overlapping_ranges_are_not_started() {
        let disks = Disks::new();
        disks.range(5, halves().0, 7, &[]);
        disks.range(6, Span::everything(), 7, &[]);
        assert!(matches!(disks.recover().await.unwrap_err(), Error::Overlap(_, _)));
    }

    #[tokio::test]
    async fn a_destroyed_replica_leaves_its_tombstone() {
        let disks = Disks::new();
        let (left, right) = halves();
        let keys: Vec<String> = (0..10_000).map(|at| format!("a{at:05}")).collect();
        disks.range(
            5,
            left.clone(),
            7,
            &keys.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        disks.range(6, right, 7, &["x", "y"]);
        disks.vote(5, 105, None).await;
        disks.destroy(replica_of(5)).await;
        assert_eq!(disks.rows().await, 4, "the neighbour's are all that is left");
        assert!(disks.ledger.buried(replica_of(5)));
        assert_eq!(disks.ledger.destroying(), []);
        assert_eq!(disks.ledger.destroying_overlaps(&left), None);

        let again = disks.killed().await;
        assert!(again.ledger.buried(replica_of(5)) && !again.ledger.buried(replica_of(6)));
        let found = again.recover().await.unwrap();
        assert_eq!((found.stored.len(), found.empty), (1, vec![]));
    }

    #[tokio::test]
    async fn a_replica_that_never_was_is_buried_too() {
        let disks = Disks::new();
        disks.range(5, Span::everything(), 7, &["a"]);
        disks.destroy(ReplicaId(999)).await;
        assert_eq!(
            disks.rows().await,
            3,
            "the rows of the range's present replica are not touched"
        );
        assert!(disks.killed().await.ledger.buried(ReplicaId(999)));
    }

    /// Stops at every point of the destruction, restarts, and finds the rest done.
    #[tokio::test]
    async fn a_destruction_is_resumed_from_wherever_it_stopped() {
        for stop in 0..4 {
            let disks = Disks::new();
            let (left, right) = halves();
            disks.range(5, left.clone(), 7, &["a", "b"]);
            disks.range(6, right, 7, &["x"]);
            disks.vote(5, 105, None).await;
            disks
                .ledger
                .begin(RangeId(5), replica_of(5), Some(left.clone()))
                .await
                .unwrap();
            if stop >= 1 {
                let mut batch = Batch::default();
                batch.delete(Bytes::copy_from_slice(&keys::range_row(RangeId(5))));
                disks.engine.write(batch);
            }
            if stop >= 2 {
                let mut batch = Batch::default();
                batch.delete(Bytes::copy_from_slice(keys::RecordKey::new(b"a").as_ref()));
                disks.engine.write(batch);
            }
            if stop >= 3 {
                disks.log.drop_group(RangeId(5), replica_of(5)).await.unwrap();
            }
            let again = disks.killed().await;
            assert_eq!(
                again.ledger.destroying_overlaps(&left),
                Some(RangeId(5)),
                "stopped at {stop}"
            );
            let found = again.recover().await.unwrap();
            assert_eq!(
                found.stored.iter().map(|stored| stored.range).collect::<Vec<_>>(),
                [RangeId(6)]
            );
            assert_eq!((found.empty, found.unborn), (vec![], vec![]));
            assert_eq!(again.rows().await, 3, "stopped at {stop}");
            assert_eq!(again.ledger.destroying(), []);
            assert!(again.killed().await.ledger.buried(replica_of(5)));
        }
    }

    #[tokio::test]
    async fn rows_of_a_buried_replica_that_came_back_go_again() {
        let disks = Disks::new();
        disks.destroy(replica_of(5)).await;
        disks.range(5, Span::everything(), 7, &["a"]);
        assert_eq!(disks.killed().await.recover().await.unwrap(), Found::default());
    }

    /// The takeover of range 6 by range 5 was begun; `written` tells whether the batch that carries it out is there.
    async fn begun_takeover(written: bool, tombstone: bool) -> Disks {
        let disks = Disks::new();
        let (left, right) = halves();
        disks.range(5, left, 7, &["a"]);
        disks.range(6, right, 9, &["x"]);
        disks.vote(6, 106, Some(birth_log_id())).await;
        disks.engine.persist().await.unwrap();
        disks
            .ledger
            .begin_takeover(RangeId(6), replica_of(6))
            .await
            .unwrap();
        if written {
            let mut batch = Batch::default();
            for key in [&keys::range_row(RangeId(6))[..], &keys::outcomes(RangeId(6), 3)] {
                batch.delete(Bytes::copy_from_slice(key));
            }
            disks.engine.write(batch);
            disks.range(5, Span::everything(), 8, &[]);
        }
        if tombstone {
            let begun = disks.ledger.begin(RangeId(6), replica_of(6), None).await;
            begun.unwrap();
        }
        disks.killed().await
    }

    #[tokio::test]
    async fn a_takeover_whose_batch_is_lost_leaves_the_range_as_it_was() {
        let again = begun_takeover(false, false).await;
        let found = again.recover().await.unwrap();
        let ranges: Vec<_> = found.stored.iter().map(|stored| stored.range).collect();
        assert_eq!(ranges, [RangeId(5), RangeId(6)]);
        assert_eq!(again.ledger.takeovers(), []);
        assert!(!again.ledger.buried(replica_of(6)));
    }

    #[tokio::test]
    async fn a_takeover_whose_batch_is_there_is_finished() {
        for tombstone in [false, true] {
            let again = begun_takeover(true, tombstone).await;
            let found = again.recover().await.unwrap();
            let ranges: Vec<_> = found.stored.iter().map(|stored| stored.range).collect();
            assert_eq!(ranges, [RangeId(5)], "tombstone: {tombstone}");
            assert_eq!((found.empty, found.unborn), (vec![], vec![]));
            assert_eq!(again.ledger.takeovers(), []);
            assert!(again.killed().await.ledger.buried(replica_of(6)));
        }
    }
}
