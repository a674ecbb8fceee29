//! Takes Raft snapshots on request from openraft.

use std::io;
use std::sync::Arc;

use holdfast_common::raft::types::{Snapshot, SnapshotData, SnapshotMeta, TypeConfig};
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::Step;
use holdfast_common::types::ids::RangeId;
use openraft::storage::RaftSnapshotBuilder;

use super::spool::SnapshotSpooler;
use crate::fsm::range_row::RangeRow;
use crate::storage::engine::Engine;
use crate::storage::keys;

/// Builds the snapshots that allow openraft to purge the log.
pub struct RangeSnapshotBuilder {
    engine: Engine,
    range: RangeId,
}

impl RangeSnapshotBuilder {
    pub(crate) fn new(engine: Engine, range: RangeId) -> Self {
        Self { engine, range }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for RangeSnapshotBuilder {
    type SnapshotData = SnapshotData;

    /// Copies nothing: the engine's data is the snapshot. Syncs the engine, because the data must
    /// be durable before the log up to this point is purged.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshot = take(&self.engine, self.range).await?;
        failpoint::reached(Step::SnapshotTaken);
        self.engine.persist().await?;
        snapshot
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "nothing has been applied yet"))
    }
}

/// Takes a snapshot of the range, or returns `None` if it has applied nothing. The applied index
/// and the data come from one engine snapshot, so they are consistent.
pub(crate) async fn take(engine: &Engine, range: RangeId) -> io::Result<Option<Snapshot>> {
    let view = engine.snapshot().await?;
    let Some(stored) = view.get(&keys::range_row(range))? else {
        return Ok(None);
    };
    let row = RangeRow::decode(stored.clone())?;
    if row.applied.is_none() {
        return Ok(None);
    }
    let meta = SnapshotMeta {
        last_log_id: row.applied,
        last_membership: row.membership.clone(),
    };
    let spool = SnapshotSpooler::new(view, range, stored, row.span);
    Ok(Some(Snapshot {
        meta,
        snapshot: SnapshotData::Local(Arc::new(spool)),
    }))
}
