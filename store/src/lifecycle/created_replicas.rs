//! Durable record of the replicas that were created uninitialized.
//!
//! A replica is *uninitialized* from its creation by the placement driver until it has received a
//! Raft snapshot. Before its first message, it has neither data nor a log, so a restart would
//! forget it without this record.

use bytes::Bytes;
use holdfast_common::types::ids::{RangeId, ReplicaId};
use holdfast_raft::log;
use holdfast_raft::log::{LocalWrite, LogEngine};

/// Key prefix of the [`CreatedReplicas`] records.
const CREATED: &[u8] = b"created/";

/// The records, in the Raft log engine. Each maps a replica ID to its range ID.
pub(crate) struct CreatedReplicas(LogEngine);

impl CreatedReplicas {
    pub(crate) fn new(log: LogEngine) -> Self {
        Self(log)
    }

    /// Returns all recorded replicas. Skips undecodable records, because the placement driver
    /// recreates those replicas.
    pub(crate) fn all(&self) -> Result<Vec<(RangeId, ReplicaId)>, log::Error> {
        let id = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
        let read = |(key, value): (Bytes, Bytes)| {
            Some((RangeId(id(&value)?), ReplicaId(id(&key[CREATED.len()..])?)))
        };
        Ok(self
            .0
            .local_scan(CREATED)?
            .into_iter()
            .filter_map(read)
            .collect())
    }

    /// Returns true if this store created an uninitialized replica of `range` that is newer than
    /// `replica`.
    ///
    /// A lagging store can apply a split after the placement driver has given it another replica of
    /// the new range. The split's own `replica` must not replace that one. IDs increase, and a
    /// split's IDs were allocated before those of any replica added later, so the higher ID is the
    /// newer one.
    ///
    /// # Errors
    /// Fails if the Raft log engine fails.
    pub(crate) fn has_newer(&self, range: RangeId, replica: ReplicaId) -> Result<bool, log::Error> {
        let mut all = self.all()?.into_iter();
        Ok(all.any(|(created_range, created)| created_range == range && created > replica))
    }

    pub(crate) async fn record(
        &self,
        range: RangeId,
        replica: ReplicaId,
    ) -> Result<(), log::Error> {
        let value = Bytes::copy_from_slice(&range.0.to_be_bytes());
        self.0
            .local_commit(vec![LocalWrite::Put(key(replica), value)])
            .await
    }

    pub(crate) async fn remove(&self, replica: ReplicaId) -> Result<(), log::Error> {
        self.0
            .local_commit(vec![LocalWrite::Delete(key(replica))])
            .await
    }
}

fn key(replica: ReplicaId) -> Bytes {
    [CREATED, &replica.0.to_be_bytes()].concat().into()
}
