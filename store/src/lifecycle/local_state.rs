//! Durable store-local state: replica tombstones, and intents for replicas that are being
//! destroyed, subsumed by a merge or replaced by unsafe recovery.
//!
//! A *tombstone* keeps a destroyed replica from being created again. An *intent* is written before
//! an operation with several steps and deleted after it, so that startup can finish what a crash
//! interrupted. Both are stored in the Raft log engine, which syncs every write.
//!
//! In a merge, the left replica *subsumes* the right one: it takes over its rows. The key of that
//! intent starts with `takeover/`.
//!
//! IDs in keys are 8 bytes, big endian. Values are in the [`proto::ROW`] format.
//!
//! | key | value |
//! |---|---|
//! | `tombstone/` replica ID | its number, in the order of writing |
//! | `destroying/` range ID, replica ID | the replica's span, if it has data |
//! | `takeover/` range ID, replica ID | `()` |
//! | `recovering/` range ID | [`RecoveryIntent`] |

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Epoch;
use holdfast_raft::log::{LocalWrite, LogEngine};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::error::Error;
use crate::storage::codec::{self, Reader};
use crate::storage::corruption::Corruption;

const TOMBSTONE: &[u8] = b"tombstone/";
const DESTROYING: &[u8] = b"destroying/";
const SUBSUMING: &[u8] = b"takeover/";
const RECOVERING: &[u8] = b"recovering/";

/// Number of tombstones that are kept. A tombstone stops a delayed operator step or split from
/// creating its replica again. The limit assumes that neither is delayed for as long as this store
/// takes to destroy this many other replicas.
const MAX_TOMBSTONES: usize = 65_536;

/// Intent to replace a surviving replica with a new sole voter that inherits its data; see [unsafe
/// recovery](crate::lifecycle::unsafe_recovery).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecoveryIntent {
    /// The surviving replica, which is tombstoned.
    pub from: ReplicaId,
    /// The replica that replaces it.
    pub to: ReplicaId,
    /// Epoch of the range after recovery.
    pub epoch: Epoch,
    /// Largest span to keep, based on what the placement driver knew when it issued the order.
    pub span: Span,
}

/// The store's tombstones and intents. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LocalState {
    log: LogEngine,
    records: Arc<RwLock<LocalRecords>>,
}

/// In-memory copy of the records, kept because applying a split consults them.
#[derive(Default)]
struct LocalRecords {
    tombstones: HashSet<ReplicaId>,
    tombstones_by_age: BTreeMap<u64, ReplicaId>,
    destroying: BTreeMap<(RangeId, ReplicaId), Option<Span>>,
    subsuming: BTreeMap<ReplicaId, RangeId>,
    recovering: BTreeMap<RangeId, RecoveryIntent>,
}

impl LocalState {
    /// Loads the records from the Raft log engine.
    pub(crate) fn open(log: LogEngine) -> Result<Self, Error> {
        let mut records = LocalRecords::default();
        for (key, value) in log.local_scan(TOMBSTONE)? {
            let [replica] = decode_key(&key, TOMBSTONE, "tombstone")?;
            records.tombstones.insert(ReplicaId(replica));
            records
                .tombstones_by_age
                .insert(codec::decode(&value, "tombstone")?, ReplicaId(replica));
        }

        for (key, value) in log.local_scan(DESTROYING)? {
            let [range, replica] = decode_key(&key, DESTROYING, "destroy intent")?;
            let id = (RangeId(range), ReplicaId(replica));
            let span = codec::decode(&value, "destroy intent")?;
            records.destroying.insert(id, span);
        }

        for (key, _) in log.local_scan(SUBSUMING)? {
            let [range, replica] = decode_key(&key, SUBSUMING, "subsume intent")?;
            records.subsuming.insert(ReplicaId(replica), RangeId(range));
        }

        for (key, value) in log.local_scan(RECOVERING)? {
            let [range] = decode_key(&key, RECOVERING, "recovery intent")?;
            let intent = codec::decode(&value, "recovery intent")?;
            records.recovering.insert(RangeId(range), intent);
        }

        let records = Arc::new(RwLock::new(records));
        Ok(Self { log, records })
    }

    /// Returns true if the replica was destroyed on this store and must never be recreated.
    pub(crate) fn is_tombstoned(&self, replica: ReplicaId) -> bool {
        self.records.read().tombstones.contains(&replica)
    }

    /// Returns a range whose unfinished destruction or unsafe recovery overlaps `span`, if any.
    pub(crate) fn overlapping_intent(&self, span: &Span) -> Option<RangeId> {
        let records = self.records.read();
        let mut destroying = records.destroying.iter();
        let destroyed = destroying
            .find(|(_, held)| held.as_ref().is_some_and(|held| held.overlaps(span)))
            .map(|((range, _), _)| *range);
        let mut recovering = records.recovering.iter();
        destroyed.or_else(|| {
            recovering
                .find(|(_, intent)| intent.span.overlaps(span))
                .map(|(range, _)| *range)
        })
    }

    /// Returns the replicas whose destruction is unfinished, with the spans they held.
    pub(crate) fn destroy_intents(&self) -> Vec<(RangeId, ReplicaId, Option<Span>)> {
        let records = self.records.read();
        records
            .destroying
            .iter()
            .map(|((range, replica), span)| (*range, *replica, span.clone()))
            .collect()
    }

    /// Returns true if the replica is being subsumed on this store. Its Raft group has stopped.
    pub(crate) fn is_subsumed(&self, replica: ReplicaId) -> bool {
        self.records.read().subsuming.contains_key(&replica)
    }

    /// Returns the replicas whose subsumption is unfinished.
    pub(crate) fn subsume_intents(&self) -> Vec<(RangeId, ReplicaId)> {
        let records = self.records.read();
        let intents = records.subsuming.iter();
        intents.map(|(replica, range)| (*range, *replica)).collect()
    }

    /// Durably records that the replica's rows are about to pass to its left neighbor.
    pub(crate) async fn begin_subsume(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        self.records.write().subsuming.insert(replica, range);
        let intent = LocalWrite::Put(
            replica_key(SUBSUMING, range, replica),
            proto::ROW.encode(&()),
        );
        Ok(self.log.local_commit(vec![intent]).await?)
    }

    /// Durably deletes the subsume intent, after the replica was tombstoned or the merge turned out
    /// not to have been applied.
    pub(crate) async fn finish_subsume(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        let key = replica_key(SUBSUMING, range, replica);
        self.log.local_commit(vec![LocalWrite::Delete(key)]).await?;
        self.records.write().subsuming.remove(&replica);
        Ok(())
    }

    /// Durably tombstones a replica and records the intent to delete its rows and log.
    pub(crate) async fn begin_destroy(
        &self,
        range: RangeId,
        replica: ReplicaId,
        span: Option<Span>,
    ) -> Result<(), Error> {
        let mut writes = vec![LocalWrite::Put(
            replica_key(DESTROYING, range, replica),
            proto::ROW.encode(&span),
        )];
        // Update memory before the disk, never after, so that the replica cannot be recreated while
        // its tombstone is being written.
        {
            let mut records = self.records.write();
            records.add_tombstone(replica, &mut writes);
            records.destroying.insert((range, replica), span);
        }
        Ok(self.log.local_commit(writes).await?)
    }

    /// Durably deletes the destroy intent. Only the replica's tombstone remains.
    pub(crate) async fn finish_destroy(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), Error> {
        let key = replica_key(DESTROYING, range, replica);
        self.log.local_commit(vec![LocalWrite::Delete(key)]).await?;
        self.records.write().destroying.remove(&(range, replica));
        Ok(())
    }

    /// Returns the ranges whose unsafe recovery may be unfinished.
    pub(crate) fn recovery_intents(&self) -> Vec<(RangeId, RecoveryIntent)> {
        let records = self.records.read();
        records
            .recovering
            .iter()
            .map(|(range, intent)| (*range, intent.clone()))
            .collect()
    }

    /// Durably tombstones the surviving replica and records the intent to replace it.
    pub(crate) async fn begin_recovery(
        &self,
        range: RangeId,
        intent: RecoveryIntent,
    ) -> Result<(), Error> {
        let mut writes = vec![LocalWrite::Put(
            recovering_key(range),
            proto::ROW.encode(&intent),
        )];
        {
            let mut records = self.records.write();
            records.add_tombstone(intent.from, &mut writes);
            records.recovering.insert(range, intent);
        }
        Ok(self.log.local_commit(writes).await?)
    }

    /// Durably deletes the recovery intent, after the replica has been replaced.
    pub(crate) async fn finish_recovery(&self, range: RangeId) -> Result<(), Error> {
        self.log
            .local_commit(vec![LocalWrite::Delete(recovering_key(range))])
            .await?;
        self.records.write().recovering.remove(&range);
        Ok(())
    }
}

impl LocalRecords {
    /// Adds a tombstone, drops the oldest if there are too many, and adds both changes to `writes`.
    fn add_tombstone(&mut self, replica: ReplicaId, writes: &mut Vec<LocalWrite>) {
        let key = |replica: ReplicaId| [TOMBSTONE, &replica.0.to_be_bytes()].concat().into();
        let by_age = &mut self.tombstones_by_age;
        let number = by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        if !self.tombstones.insert(replica) {
            by_age.retain(|_, other| *other != replica);
        }
        by_age.insert(number, replica);
        writes.push(LocalWrite::Put(key(replica), proto::ROW.encode(&number)));

        if by_age.len() > MAX_TOMBSTONES
            && let Some((_, oldest)) = by_age.pop_first()
        {
            self.tombstones.remove(&oldest);
            writes.push(LocalWrite::Delete(key(oldest)));
        }
    }
}

fn recovering_key(range: RangeId) -> Bytes {
    [RECOVERING, &range.0.to_be_bytes()].concat().into()
}

fn replica_key(prefix: &[u8], range: RangeId, replica: ReplicaId) -> Bytes {
    [prefix, &range.0.to_be_bytes(), &replica.0.to_be_bytes()]
        .concat()
        .into()
}

/// Returns the big-endian IDs that follow `prefix` in the key of an `object`.
fn decode_key<const N: usize>(
    key: &Bytes,
    prefix: &[u8],
    object: &'static str,
) -> Result<[u64; N], Corruption> {
    let mut reader = Reader::new(key.slice(prefix.len()..), object);
    let mut ids = [0; N];
    for id in &mut ids {
        // The reader decodes little-endian integers.
        *id = reader.u64()?.swap_bytes();
    }
    reader.finish()?;
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tombstone_that_was_written_first_is_dropped_whatever_its_id() {
        let mut records = LocalRecords::default();
        let mut writes = Vec::new();
        let first = MAX_TOMBSTONES as u64;
        for id in (0..=first).rev() {
            records.add_tombstone(ReplicaId(id), &mut writes);
        }
        assert_eq!(records.tombstones.len(), MAX_TOMBSTONES);
        assert!(!records.tombstones.contains(&ReplicaId(first)));
        assert!(matches!(writes.last(), Some(LocalWrite::Delete(_))));
    }
}
