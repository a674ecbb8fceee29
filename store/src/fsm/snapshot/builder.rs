//! Takes Raft snapshots on request from openraft, and writes their files from an engine snapshot.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;
use holdfast_raft::types::{Snapshot, SnapshotData, SnapshotMeta, Spool, TypeConfig};
use openraft::storage::RaftSnapshotBuilder;

use super::format::{Error, SnapshotWriter};
use crate::fsm::range_row::RangeRow;
use crate::storage::engine::{Engine, EngineSnapshot};
use crate::storage::history::{self, format};
use crate::storage::keys::{self, Interval};

/// Builds the snapshots that allow openraft to purge the log.
pub struct RangeSnapshotBuilder {
    pub(crate) engine: Engine,
    pub(crate) range: RangeId,
}

impl RaftSnapshotBuilder<TypeConfig> for RangeSnapshotBuilder {
    type SnapshotData = SnapshotData;

    /// Copies nothing: the engine's data is the snapshot. Syncs the engine, because the data must
    /// be durable before the log up to this point is purged.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshot = take(&self.engine, self.range).await?;
        failpoint::reached(CrashPoint::SnapshotTaken);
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
    let spool = SnapshotSpooler {
        view,
        range,
        row: stored,
        span: row.span,
    };
    Ok(Some(Snapshot {
        meta,
        snapshot: SnapshotData::Local(Arc::new(spool)),
    }))
}

/// A range's data in an engine snapshot, ready to be written to a file. It pins the engine's memory
/// as of that snapshot, so spool and drop it promptly. Only the file should wait for the network.
struct SnapshotSpooler {
    view: EngineSnapshot,
    range: RangeId,
    /// The encoded range row in that snapshot.
    row: Bytes,
    span: Span,
}

impl SnapshotSpooler {
    fn write(&self, path: &Path) -> Result<u64, Error> {
        let gc_revision = self.view.gc_revision();
        let mut file = SnapshotWriter::create(path, self.range, gc_revision, &self.row)?;

        // Every value row needs its owner and that row's index entry, even below the GC revision.
        let oldest = Cell::new(gc_revision);
        let mut append = |interval: &Interval| -> Result<(), Error> {
            for row in self.view.rows(interval) {
                let (key, value) = row.map_err(io::Error::from)?;
                if !format::is_garbage(&key, gc_revision) {
                    file.append_row(&key, &value)?;
                    let revision = format::revision_of(&key).unwrap_or(gc_revision);
                    oldest.set(oldest.get().min(revision));
                }
            }
            Ok(())
        };
        let mut intervals = vec![keys::all_outcomes(self.range)];
        intervals.extend(keys::SPAN_INTERVALS.map(|rows| rows(&self.span)));
        intervals.sort_by(|a, b| a.start.cmp(&b.start));
        intervals.iter().try_for_each(&mut append)?;

        let through = RangeRow::decode(self.row.clone())?.last_revision;
        let mut after = oldest.get().previous();
        while let Some(last) =
            history::next_bucket(&self.view, after, through).map_err(io::Error::from)?
        {
            for interval in history::bucket_intervals(&self.view, &self.span, last) {
                append(&interval.map_err(io::Error::from)?)?;
            }
            after = last;
        }
        file.finish()
    }
}

impl Spool for SnapshotSpooler {
    fn spool(&self, path: &Path) -> io::Result<u64> {
        Ok(self.write(path)?)
    }
}
