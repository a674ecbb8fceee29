//! Durable store-local state: replica tombstones, and intents for replicas that are being
//! destroyed, subsumed by a merge or replaced by unsafe recovery. The records are stored in the
//! Raft log engine, which syncs every write.
//!
//! | key | value |
//! |---|---|
//! | `tombstone/` replica ID (8 bytes, big endian) | version u8 = 1, range u64 |
//! | `destroying/` range ID, replica ID (8 + 8 bytes, big endian) | version u8 = 1, has span u8, start and end (u16 + bytes) |
//! | `takeover/` range ID, replica ID (8 + 8 bytes, big endian) | version u8 = 1 |
//! | `recovering/` range ID (8 bytes, big endian) | version u8 = 1, from and to u64, epoch u64 + u64, start and end (u16 + bytes) |

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_common::types::key::Span;
use holdfast_common::types::range::Epoch;
use holdfast_raft::log::{LocalWrite, LogEngine};
use parking_lot::RwLock;

use super::error::Error;
use crate::storage::codec::{Reader, put_bytes_u16, stored_bounds};
use crate::storage::corruption::Corruption;

const TOMBSTONE: &[u8] = b"tombstone/";
const DESTROYING: &[u8] = b"destroying/";
const SUBSUMING: &[u8] = b"takeover/";
const RECOVERING: &[u8] = b"recovering/";
const VERSION: u8 = 1;

/// Intent to replace a surviving replica with a new sole voter that inherits its data; see [unsafe
/// recovery](crate::lifecycle::unsafe_recovery).
#[derive(Clone, Debug, PartialEq, Eq)]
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
    destroying: BTreeMap<(RangeId, ReplicaId), Option<Span>>,
    subsuming: BTreeMap<ReplicaId, RangeId>,
    recovering: BTreeMap<RangeId, RecoveryIntent>,
}

impl LocalState {
    /// Loads the records from the Raft log engine.
    pub(crate) fn open(log: LogEngine) -> Result<Self, Error> {
        let mut records = LocalRecords::default();
        for (key, _) in log.local_scan(TOMBSTONE)? {
            let [replica] = decode_key(&key, TOMBSTONE, "tombstone")?;
            records.tombstones.insert(ReplicaId(replica));
        }

        for (key, value) in log.local_scan(DESTROYING)? {
            let [range, replica] = decode_key(&key, DESTROYING, "destroy intent")?;
            let id = (RangeId(range), ReplicaId(replica));
            records.destroying.insert(id, decode_destroy_intent(value)?);
        }

        for (key, _) in log.local_scan(SUBSUMING)? {
            let [range, replica] = decode_key(&key, SUBSUMING, "subsume intent")?;
            records.subsuming.insert(ReplicaId(replica), RangeId(range));
        }

        for (key, value) in log.local_scan(RECOVERING)? {
            let [range] = decode_key(&key, RECOVERING, "recovery intent")?;
            let intent = decode_recovery_intent(value)?;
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
            Bytes::from_static(&[VERSION]),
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
        let mut intent = BytesMut::with_capacity(16);
        intent.put_u8(VERSION);
        intent.put_u8(u8::from(span.is_some()));
        if let Some(span) = &span {
            let (start, end) = stored_bounds(span);
            put_bytes_u16(&mut intent, start);
            put_bytes_u16(&mut intent, end);
        }
        let writes = vec![
            LocalWrite::Put(tombstone_key(replica), tombstone(range)),
            LocalWrite::Put(replica_key(DESTROYING, range, replica), intent.freeze()),
        ];
        // Update memory before the disk, never after, so that the replica cannot be recreated while
        // its tombstone is being written.
        {
            let mut records = self.records.write();
            records.tombstones.insert(replica);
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
        self.log
            .local_commit(vec![LocalWrite::Delete(replica_key(
                DESTROYING, range, replica,
            ))])
            .await?;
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
        let span = &intent.span;
        let mut value = BytesMut::with_capacity(64);
        value.put_u8(VERSION);
        value.put_u64_le(intent.from.0);
        value.put_u64_le(intent.to.0);
        value.put_u64_le(intent.epoch.bounds);
        value.put_u64_le(intent.epoch.membership);
        let (start, end) = stored_bounds(span);
        put_bytes_u16(&mut value, start);
        put_bytes_u16(&mut value, end);
        let writes = vec![
            LocalWrite::Put(tombstone_key(intent.from), tombstone(range)),
            LocalWrite::Put(recovering_key(range), value.freeze()),
        ];
        {
            let mut records = self.records.write();
            records.tombstones.insert(intent.from);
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

fn tombstone(range: RangeId) -> Bytes {
    let mut tombstone = BytesMut::with_capacity(9);
    tombstone.put_u8(VERSION);
    tombstone.put_u64_le(range.0);
    tombstone.freeze()
}

fn recovering_key(range: RangeId) -> Bytes {
    [RECOVERING, &range.0.to_be_bytes()].concat().into()
}

fn tombstone_key(replica: ReplicaId) -> Bytes {
    [TOMBSTONE, &replica.0.to_be_bytes()].concat().into()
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
    let (mut reader, mut ids) = (Reader::new(key.slice(prefix.len()..), object), [0; N]);
    for id in &mut ids {
        *id = reader.u64()?.swap_bytes();
    }
    reader.finish()?;
    Ok(ids)
}

pub(crate) fn decode_destroy_intent(value: Bytes) -> Result<Option<Span>, Corruption> {
    let mut reader = Reader::new(value, "destroy intent");
    let (version, has_span) = (reader.u8()?, reader.u8()?);
    if version != VERSION || has_span > 1 {
        return Err(reader.corruption(format!(
            "unsupported version {version} or span flag {has_span}"
        )));
    }
    let span = (has_span == 1).then(|| reader.span()).transpose()?;
    reader.finish()?;
    Ok(span)
}

pub(crate) fn decode_recovery_intent(value: Bytes) -> Result<RecoveryIntent, Corruption> {
    let mut reader = Reader::new(value, "recovery intent");
    let version = reader.u8()?;
    if version != VERSION {
        return Err(reader.corruption(format!("unsupported version {version}")));
    }
    let (from, to) = (ReplicaId(reader.u64()?), ReplicaId(reader.u64()?));
    let (bounds, membership) = (reader.u64()?, reader.u64()?);
    let span = reader.span()?;
    reader.finish()?;
    Ok(RecoveryIntent {
        from,
        to,
        epoch: Epoch { bounds, membership },
        span,
    })
}
