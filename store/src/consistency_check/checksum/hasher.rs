//! Checksum of a range in an engine snapshot. It covers all replicated state and nothing that is
//! specific to one replica.
//!
//! The rows and their order are those of a Raft snapshot. The *range row*, with the descriptor and
//! the apply state, comes first. The records follow, then the outcomes and idempotency keys that
//! deduplicate writes, the locks and commit decisions of transactions, and the leases. The replica
//! ID is the only field of the range row that differs between replicas, so it is hashed as zero.
//! Expired records are included, because only log entries delete them.
//!
//! The history follows as *undo rows*, each of which holds the record that a change replaced
//! (`docs/internals/history.md`). Each store drops old history on its own schedule, so only the
//! rows from the revision that the check names are hashed. Index entries and size samples are
//! derived data and are not hashed. A large value is in a separate *value row*, which is hashed
//! after the record or undo row that refers to it.

use holdfast_common::proto::consistency_check::ReplicaChecksum;
use holdfast_common::proto::raft::LogId;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::revision::Revision;
use xxhash_rust::xxh3::Xxh3;

use crate::fsm::range_row::RangeRow;
use crate::storage::engine::{EngineSnapshot, Error};
use crate::storage::history::format::{self, DISCARDED};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// A failure to compute a checksum.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChecksumError {
    /// The rows could not be read or decoded.
    #[error(transparent)]
    Engine(#[from] Error),
    /// The range row is missing or has no applied index, so there is nothing to compare.
    #[error("{0}")]
    Row(String),
    /// The replica lacks history that the other replicas may have.
    #[error("the store has dropped part of the history that the check covers")]
    HistoryDropped,
    /// Hashing was cancelled.
    #[error("the store is stopping")]
    Shutdown,
}

/// Computes a range's checksum incrementally.
pub(super) struct RangeHasher {
    view: EngineSnapshot,
    history_from: Revision,
    sum: ReplicaChecksum,
    hash: Box<Xxh3>,
    /// Intervals still to hash, as a stack: the next one is last.
    remaining: Vec<Interval>,
}

impl RangeHasher {
    /// Starts a checksum by hashing the range row.
    pub(super) fn new(
        snapshot: EngineSnapshot,
        range: RangeId,
        history_from: Revision,
    ) -> Result<Self, ChecksumError> {
        if history_from < snapshot.gc_revision() {
            return Err(ChecksumError::HistoryDropped);
        }

        let key = keys::range_row(range);
        let stored = snapshot
            .get(&key)?
            .ok_or_else(|| ChecksumError::Row("the replica has no data".to_owned()))?;
        let mut row = RangeRow::decode(stored).map_err(Error::from)?;
        let applied = row
            .applied
            .ok_or_else(|| ChecksumError::Row("the replica has applied no entries".to_owned()))?;
        row.replica = ReplicaId::NONE;

        let mut hasher = Self {
            view: snapshot,
            history_from,
            sum: ReplicaChecksum {
                applied: LogId {
                    term: applied.leader_id.term,
                    index: applied.index,
                },
                epoch: row.descriptor(range).epoch,
                rows: 0,
                bytes: 0,
                checksum: 0,
            },
            hash: Box::new(Xxh3::new()),
            remaining: vec![
                keys::undo_rows(&row.span),
                keys::lease_rows(&row.span),
                keys::decisions(&row.span),
                keys::locks(&row.span),
                keys::idempotency_keys(&row.span),
                keys::all_outcomes(range),
                keys::records(&row.span),
            ],
        };
        hasher.hash_row(&key, &row.encode());
        Ok(hasher)
    }

    /// Returns the number of bytes hashed so far.
    pub(super) fn bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Hashes about `bytes` more. Returns the checksum once all rows are hashed.
    pub(super) fn advance(&mut self, bytes: u64) -> Result<Option<ReplicaChecksum>, ChecksumError> {
        let mut visited = 0;
        while let Some(interval) = self.remaining.pop() {
            let rows = self.view.rows(&interval);
            for row in rows {
                let (key, value) = row?;
                // Only an undo row has a revision in its key. `DISCARDED` replaces its record once
                // this store has dropped that, while other replicas may still have it.
                match format::revision_of(&key) {
                    Some(revision) if revision < self.history_from => {}
                    Some(_) if value == DISCARDED => return Err(ChecksumError::HistoryDropped),
                    _ => {
                        self.hash_row(&key, &value);
                        if let Some((key, _)) = format::owned_value(&key, &value)
                            && let Some(value) = self.view.get(&key)?
                        {
                            self.hash_row(&key, &value);
                            visited += value.len() as u64;
                        }
                    }
                }
                visited += (key.len() + value.len()) as u64;
                if visited >= bytes {
                    let start = keys::successor(&key);
                    self.remaining.push(Interval { start, ..interval });
                    return Ok(None);
                }
            }
        }
        self.sum.checksum = self.hash.digest128();
        Ok(Some(self.sum))
    }

    /// Hashes a row with its key and value lengths, so that different row sequences never form the
    /// same input.
    fn hash_row(&mut self, key: &[u8], value: &[u8]) {
        self.hash.update(&(key.len() as u64).to_le_bytes());
        self.hash.update(&(value.len() as u64).to_le_bytes());
        self.hash.update(key);
        self.hash.update(value);
        self.sum.rows += 1;
        self.sum.bytes += (key.len() + value.len()) as u64;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_common::proto::txn::{TxnId, TxnTimestamp};
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::version::ClusterVersion;
    use holdfast_raft::types::{LogId as RaftLogId, Membership, Node, StoredMembership};

    use super::*;
    use crate::fsm::state::MergeState;
    use crate::fsm::transactions::TxnWatermarks;
    use crate::storage::engine::{Engine, Options, WriteBatch};
    use crate::storage::record::StoredRecord;

    const RANGE: RangeId = RangeId(3);

    fn row(replica: u64) -> RangeRow {
        let voters = [ReplicaId(1), ReplicaId(2)].into();
        let node = |store| Node {
            store: StoreId(store),
        };
        let nodes = [(ReplicaId(1), node(1)), (ReplicaId(2), node(2))];
        let membership =
            Membership::new(vec![voters], std::collections::BTreeMap::from(nodes)).unwrap();
        RangeRow {
            version: ClusterVersion::V0_3,
            replica: ReplicaId(replica),
            applied: Some(RaftLogId::new_term_index(4, 90)),
            membership: StoredMembership::new(Some(RaftLogId::new_term_index(1, 6)), membership),
            bounds: 2,
            span: Span::new("b", "m").unwrap(),
            last_revision: Revision(77),
            size_bytes: 5,
            extension: Default::default(),
            keys: 5,
            session_floors: Vec::new(),
            evicted_revision: Revision::ZERO,
            merge: MergeState::Normal,
            txn_watermarks: Default::default(),
            sequencer: None,
        }
    }

    const TXN: TxnId = TxnId {
        started_at: TxnTimestamp(70),
        router: 8,
    };

    fn record(key: &str) -> Bytes {
        [&[keys::RECORD], key.as_bytes()].concat().into()
    }

    fn undo(key: &[u8], revision: u64) -> Bytes {
        format::undo_key(key, Revision(revision), 0, format::UndoKind::Delete, None)
    }

    fn rows_of(replica: u64) -> Vec<(Bytes, Bytes)> {
        let value = Bytes::from_static(b"value");
        vec![
            (
                keys::range_row(RANGE).to_vec().into(),
                row(replica).encode(),
            ),
            (record("b"), value.clone()),
            (record("c"), value.clone()),
            (record("lzz"), value.clone()),
            (keys::outcomes(RANGE, 90).to_vec().into(), value.clone()),
            (keys::idempotency_key(b"c", b"name"), value.clone()),
            (keys::lock(b"d"), value.clone()),
            (keys::decision(b"e", TXN), value),
        ]
    }

    /// Returns the checksum of a database with these rows, hashed in chunks of `chunk_bytes`, and
    /// the number of chunks.
    async fn checksum(rows: &[(Bytes, Bytes)], chunk_bytes: u64) -> (ReplicaChecksum, u32) {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        for (key, value) in rows {
            batch.put(key.clone(), value.clone());
        }
        engine.write(batch);
        let mut hasher =
            RangeHasher::new(engine.snapshot().await.unwrap(), RANGE, Revision(50)).unwrap();
        let mut chunks = 1;
        let sum = loop {
            match hasher.advance(chunk_bytes).unwrap() {
                Some(sum) => break sum,
                None => chunks += 1,
            }
        };
        drop(hasher);
        engine.close().await;
        (sum, chunks)
    }

    #[tokio::test]
    async fn checksum_is_independent_of_replica_and_chunk_size() {
        let (first, _) = checksum(&rows_of(1), u64::MAX).await;
        assert_eq!(
            (first.rows, first.applied.index, first.epoch.bounds),
            (8, 90, 2)
        );
        let (second, chunks) = checksum(&rows_of(2), 1).await;
        assert_eq!(first, second);
        assert!(chunks > 4, "{chunks}");
    }

    #[tokio::test]
    async fn old_history_and_rows_of_other_ranges_are_ignored() {
        let (baseline, _) = checksum(&rows_of(1), u64::MAX).await;
        let mut rows = rows_of(1);
        let value = Bytes::from_static(b"other");
        rows.extend([
            (record("a"), value.clone()),
            (undo(b"m", 60), value.clone()),
            (undo(b"c", 49), value.clone()),
            (record("m"), value.clone()),
            (
                keys::outcomes(RangeId(2), 90).to_vec().into(),
                value.clone(),
            ),
            (keys::idempotency_key(b"m", b"name"), value.clone()),
            (keys::lock(b"m"), value.clone()),
            (keys::decision(b"a", TXN), value),
        ]);
        assert_eq!(checksum(&rows, u64::MAX).await.0, baseline);
    }

    #[tokio::test]
    async fn value_rows_count_only_while_their_owners_do() {
        let large = StoredRecord::created_at(9, &[0; 2_000]);
        let owner = |revision| {
            format::undo_key(
                b"f",
                Revision(revision),
                0,
                format::UndoKind::Put,
                Some(&large),
            )
        };
        for (owner, is_hashed) in [(record("f"), true), (owner(50), true), (owner(49), false)] {
            let mut sums = Vec::new();
            for value in [vec![1; 2_000], vec![2; 2_000]] {
                let mut rows = rows_of(1);
                rows.push((
                    owner.clone(),
                    StoredRecord::created_at(9, &value).disk_form(),
                ));
                rows.push((keys::value_row(b"f", Revision(9)), value.into()));
                sums.push(checksum(&rows, u64::MAX).await.0);
            }
            assert_eq!(sums[0] != sums[1], is_hashed);
        }
    }

    #[tokio::test]
    async fn any_difference_changes_the_checksum() {
        let (baseline, _) = checksum(&rows_of(1), u64::MAX).await;
        let put = |key: Bytes, value: &'static [u8]| {
            let mut rows = rows_of(1);
            rows.retain(|(existing, _)| *existing != key);
            rows.push((key, Bytes::from_static(value)));
            rows
        };
        let changed = [
            put(record("c"), b"walue"),
            put(record("d"), b""),
            put(undo(b"c", 50), b""),
            put(keys::outcomes(RANGE, 90).to_vec().into(), b"walue"),
            put(keys::idempotency_key(b"c", b"name"), b"walue"),
            put(keys::idempotency_key(b"c", b"mane"), b"value"),
            put(keys::lock(b"d"), b"walue"),
            put(keys::decision(b"e", TXN), b"walue"),
            rows_of(1)
                .into_iter()
                .filter(|(key, _)| *key != record("lzz"))
                .collect(),
        ];
        for rows in changed {
            assert_ne!(
                checksum(&rows, u64::MAX).await.0.checksum,
                baseline.checksum,
                "{rows:?}"
            );
        }
        let other_rows = [
            RangeRow {
                last_revision: Revision(78),
                ..row(1)
            },
            RangeRow {
                merge: MergeState::Frozen { freeze_index: 7 },
                ..row(1)
            },
            RangeRow { keys: 6, ..row(1) },
            RangeRow {
                version: ClusterVersion(0, 4),
                ..row(1)
            },
            RangeRow {
                txn_watermarks: TxnWatermarks {
                    abort_floor: TxnTimestamp(1),
                    ..TxnWatermarks::default()
                },
                ..row(1)
            },
        ];
        for row in other_rows {
            let mut rows = rows_of(1);
            rows[0].1 = row.encode();
            assert_ne!(checksum(&rows, u64::MAX).await.0, baseline, "{row:?}");
        }
    }

    #[tokio::test]
    async fn key_value_boundary_affects_the_checksum() {
        let with = |key: &str, value: &'static [u8]| {
            let mut rows = rows_of(1);
            rows.push((record(key), Bytes::from_static(value)));
            rows
        };
        let (one, _) = checksum(&with("dx", b"y"), u64::MAX).await;
        let (other, _) = checksum(&with("d", b"xy"), u64::MAX).await;
        assert_eq!((one.rows, one.bytes), (other.rows, other.bytes));
        assert_ne!(one.checksum, other.checksum);
    }
}
