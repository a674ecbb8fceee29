//! What a range holds in a view: everything that its entries have made, and nothing that is one replica's own.
//!
//! The rows are those of a snapshot, in its order: the range's row, the records, the outcomes, the tokens, the locks, the decisions. Of
//! the range's row only the replica's id is not the same everywhere, so it counts as zero. Records that have expired count like others: they
//! go by entries alone.

use bytes::{BufMut, Bytes};
use holdfast_common::proto::consistency_check::Sum;
use holdfast_common::proto::raft::LogId;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use xxhash_rust::xxh3::Xxh3;

use crate::fsm::range_row::RangeRow;
use crate::storage::engine::{Error, View};
use crate::storage::keys;
use crate::storage::keys::Interval;

/// Why there is no sum.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failed {
    /// The rows can't be read.
    #[error(transparent)]
    Engine(#[from] Error),
    /// The range's row can't be used.
    #[error("{0}")]
    Row(String),
}

/// A sum that is being made, some rows at a time.
pub(super) struct Adder {
    view: View,
    sum: Sum,
    hash: Box<Xxh3>,
    /// What is left, the next last.
    left: Vec<Interval>,
}

impl Adder {
    /// Begins with the range's row.
    pub(super) fn new(view: View, range: RangeId) -> Result<Self, Failed> {
        let key = keys::range_row(range);
        let stored = view
            .get(&key)?
            .ok_or_else(|| Failed::Row("it has no data".to_owned()))?;
        let mut row = RangeRow::decode(stored).map_err(|damage| Failed::Row(damage.to_string()))?;
        let applied = row
            .applied
            .ok_or_else(|| Failed::Row("it has applied nothing".to_owned()))?;
        row.replica = ReplicaId::NONE;
        let mut adder = Self {
            view,
            sum: Sum {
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
            left: vec![
                keys::decisions(&row.span),
                keys::locks(&row.span),
                keys::tokens(&row.span),
                keys::all_outcomes(range),
                keys::records(&row.span),
            ],
        };
        adder.add(&key, &row.encode());
        Ok(adder)
    }

    /// Bytes so far.
    pub(super) fn bytes(&self) -> u64 {
        self.sum.bytes
    }

    /// Goes on for about `bytes`; the sum once everything is in it.
    pub(super) fn advance(&mut self, bytes: u64) -> Result<Option<Sum>, Failed> {
        let enough = self.sum.bytes.saturating_add(bytes);
        while let Some(interval) = self.left.pop() {
            let rows = self.view.rows(&interval);
            for row in rows {
                let (key, value) = row?;
                self.add(&key, &value);
                if self.sum.bytes >= enough {
                    self.left.push(behind(&key, interval));
                    return Ok(None);
                }
            }
        }
        self.sum.checksum = self.hash.digest128();
        Ok(Some(self.sum))
    }

    /// A row, with its lengths, so that no two sequences of rows look the same.
    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hash.update(&(key.len() as u64).to_le_bytes());
        self.hash.update(&(value.len() as u64).to_le_bytes());
        self.hash.update(key);
        self.hash.update(value);
        self.sum.rows += 1;
        self.sum.bytes += (key.len() + value.len()) as u64;
    }
}

/// What of an interval lies behind a key.
fn behind(key: &Bytes, interval: Interval) -> Interval {
    let mut start = Vec::with_capacity(key.len() + 1);
    start.put_slice(key);
    start.put_u8(0);
    Interval {
        start: start.into(),
        end: interval.end,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::txn::TxnId;
    use holdfast_common::raft::types::{LogId as RaftLogId, Membership, Node, StoredMembership};
    use holdfast_common::types::ids::StoreId;
    use holdfast_common::types::key::Span;
    use holdfast_common::types::revision::Revision;

    use super::*;
    use crate::fsm::state::Merge;
    use crate::fsm::transactions::Mark;
    use crate::storage::engine::{Batch, Engine, Options};

    const RANGE: RangeId = RangeId(3);

    fn row(replica: u64) -> RangeRow {
        let voters = [ReplicaId(1), ReplicaId(2)].into();
        let node = |store| Node {
            store: StoreId(store),
        };
        let nodes = [(ReplicaId(1), node(1)), (ReplicaId(2), node(2))];
        let membership = Membership::new(vec![voters], std::collections::BTreeMap::from(nodes)).unwrap();
        RangeRow {
            replica: ReplicaId(replica),
            applied: Some(RaftLogId::new_term_index(4, 90)),
            membership: StoredMembership::new(Some(RaftLogId::new_term_index(1, 6)), membership),
            bounds: 2,
            span: Span::new("b", "m").unwrap(),
            last_revision: Revision(77),
            size_bytes: 5,
            keys: 5,
            floors: Vec::new(),
            merge: Merge::No,
            given_up: Default::default(),
        }
    }

    const TXN: TxnId = TxnId {
        begun: Revision(70),
        router: 8,
    };

    fn record(key: &str) -> Bytes {
        [&[keys::RECORD], key.as_bytes()].concat().into()
    }

    fn rows_of(replica: u64) -> Vec<(Bytes, Bytes)> {
        let value = Bytes::from_static(b"value");
        vec![
            (keys::range_row(RANGE).to_vec().into(), row(replica).encode()),
            (record("b"), value.clone()),
            (record("c"), value.clone()),
            (record("lzz"), value.clone()),
            (keys::outcomes(RANGE, 90).to_vec().into(), value.clone()),
            (keys::token(b"c", b"name"), value.clone()),
            (keys::lock(b"d"), value.clone()),
            (keys::decision(b"e", TXN), value),
        ]
    }

    /// The sum of a database with these rows, made in pieces of so many bytes.
    async fn sum(rows: &[(Bytes, Bytes)], piece: u64) -> (Sum, u32) {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), Options::default()).unwrap();
        let mut batch = Batch::default();
        for (key, value) in rows {
            batch.put(key.clone(), value.clone());
        }
        engine.write(batch);
        let mut adder = Adder::new(engine.view().await.unwrap(), RANGE).unwrap();
        let mut pieces = 1;
        let sum = loop {
            match adder.advance(piece).unwrap() {
                Some(sum) => break sum,
                None => pieces += 1,
            }
        };
        drop(adder);
        engine.close().await;
        (sum, pieces)
    }

    #[tokio::test]
    async fn it_is_the_same_for_every_replica_and_in_any_pieces() {
        let (first, _) = sum(&rows_of(1), u64::MAX).await;
        assert_eq!((first.rows, first.applied.index, first.epoch.bounds), (8, 90, 2));
        let (second, pieces) = sum(&rows_of(2), 1).await;
        assert_eq!(first, second);
        assert!(pieces > 4, "{pieces}");
    }

    #[tokio::test]
    async fn what_is_not_the_ranges_own_does_not_count() {
        let (alone, _) = sum(&rows_of(1), u64::MAX).await;
        let mut rows = rows_of(1);
        let value = Bytes::from_static(b"other");
        rows.extend([
            (record("a"), value.clone()),
            (record("m"), value.clone()),
            (keys::outcomes(RangeId(2), 90).to_vec().into(), value.clone()),
            (keys::token(b"m", b"name"), value.clone()),
            (keys::lock(b"m"), value.clone()),
            (keys::decision(b"a", TXN), value),
        ]);
        assert_eq!(sum(&rows, u64::MAX).await.0, alone);
    }

    #[tokio::test]
    async fn whatever_else_differs_shows() {
        let (sound, _) = sum(&rows_of(1), u64::MAX).await;
        let put = |key: Bytes, value: &'static [u8]| {
            let mut rows = rows_of(1);
            rows.retain(|(known, _)| *known != key);
            rows.push((key, Bytes::from_static(value)));
            rows
        };
        let changed = [
            put(record("c"), b"walue"),
            put(record("d"), b""),
            put(keys::outcomes(RANGE, 90).to_vec().into(), b"walue"),
            put(keys::token(b"c", b"name"), b"walue"),
            put(keys::token(b"c", b"mane"), b"value"),
            put(keys::lock(b"d"), b"walue"),
            put(keys::decision(b"e", TXN), b"walue"),
            rows_of(1)
                .into_iter()
                .filter(|(key, _)| *key != record("lzz"))
                .collect(),
        ];
        for rows in changed {
            assert_ne!(sum(&rows, u64::MAX).await.0.checksum, sound.checksum, "{rows:?}");
        }
        let other_rows = [
            RangeRow {
                last_revision: Revision(78),
                ..row(1)
            },
            RangeRow {
                merge: Merge::Frozen { at: 7 },
                ..row(1)
            },
            RangeRow { keys: 6, ..row(1) },
            RangeRow {
                given_up: Mark {
                    floor: Revision(1),
                    ..Mark::default()
                },
                ..row(1)
            },
        ];
        for row in other_rows {
            let mut rows = rows_of(1);
            rows[0].1 = row.encode();
            assert_ne!(sum(&rows, u64::MAX).await.0, sound, "{row:?}");
        }
    }

    #[tokio::test]
    async fn the_same_bytes_cut_elsewhere_are_other_rows() {
        let with = |key: &str, value: &'static [u8]| {
            let mut rows = rows_of(1);
            rows.push((record(key), Bytes::from_static(value)));
            rows
        };
        let (one, _) = sum(&with("dx", b"y"), u64::MAX).await;
        let (other, _) = sum(&with("d", b"xy"), u64::MAX).await;
        assert_eq!((one.rows, one.bytes), (other.rows, other.bytes));
        assert_ne!(one.checksum, other.checksum);
    }
}
