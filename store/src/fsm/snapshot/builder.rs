//! Takes Raft snapshots on request from openraft, and produces their content from an engine
//! snapshot.
//!
//! A snapshot includes the range's history (`docs/internals/history.md`). An *undo row* holds the
//! record that a change replaced. Each change also has an entry in the *revision index*, which is
//! divided into *buckets* of consecutive revisions. A large value is in a separate *value row*,
//! which an undo row *owns* once the value is replaced. The store may drop history below its *GC
//! revision*.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use holdfast_common::testing::failpoint;
use holdfast_common::testing::failpoint::CrashPoint;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::revision::Revision;
use holdfast_raft::types::{
    Snapshot, SnapshotData, SnapshotMeta, SnapshotParts, SnapshotSource, TypeConfig,
};
use openraft::storage::RaftSnapshotBuilder;

use super::format::{SnapshotHeader, SnapshotRow, encode};
use crate::fsm::applied_state::SharedAppliedState;
use crate::fsm::range_row::RangeRow;
use crate::storage::engine::{Engine, EngineSnapshot, RowIter};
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
        let snapshot = take(&self.engine, self.range, SharedAppliedState::default()).await?;
        failpoint::reached(CrashPoint::SnapshotTaken);
        self.engine.persist().await?;
        snapshot
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "nothing has been applied yet"))
    }
}

/// Takes a snapshot of the range, or returns `None` if it has applied nothing. The applied index
/// and the data come from one engine snapshot, so they are consistent.
///
/// `sender` is the state of the replica that will send the snapshot. When a receiver accepts the
/// snapshot, its log index is recorded there, for the decision of how much log to retain.
pub(crate) async fn take(
    engine: &Engine,
    range: RangeId,
    sender: SharedAppliedState,
) -> io::Result<Option<Snapshot>> {
    let view = engine.snapshot().await?;
    let Some(stored) = view.get(&keys::range_row(range))? else {
        return Ok(None);
    };
    let row = RangeRow::decode(stored)?;
    if row.applied.is_none() {
        return Ok(None);
    }
    let meta = SnapshotMeta {
        last_log_id: row.applied,
        last_membership: row.membership.clone(),
    };
    let gc_revision = view.gc_revision();
    let header = SnapshotHeader {
        range,
        gc_revision,
        row,
    };
    let content = RangeSnapshot {
        view,
        header,
        sender,
    };
    Ok(Some(Snapshot {
        meta,
        snapshot: SnapshotData::Local(Arc::new(content)),
    }))
}

/// A range's data in an engine snapshot. It pins memtables and files until it has been sent.
struct RangeSnapshot {
    view: EngineSnapshot,
    header: SnapshotHeader,
    sender: SharedAppliedState,
}

impl SnapshotSource for RangeSnapshot {
    fn parts(self: Arc<Self>) -> SnapshotParts {
        let applied = self.header.row.applied;
        self.sender
            .record_snapshot_accepted(applied.map_or(0, |id| id.index));

        // The recorded outcomes of writes are stored by range ID, and the other rows by user key.
        let mut intervals = vec![keys::all_outcomes(self.header.range)];
        intervals.extend(keys::SPAN_INTERVALS.map(|rows| rows(&self.header.row.span)));
        intervals.sort_by(|a, b| a.start.cmp(&b.start));
        let mut rows = SnapshotRows {
            snapshot: self.clone(),
            rows: None,
            intervals: intervals.into(),
            indexed_after: self.header.gc_revision.previous(),
        };
        encode(
            &self.header,
            std::iter::from_fn(move || rows.next().transpose()),
        )
    }
}

/// Reads the rows of a range, and then its entries in each bucket of the revision index.
struct SnapshotRows {
    snapshot: Arc<RangeSnapshot>,
    rows: Option<RowIter>,
    intervals: VecDeque<Interval>,
    /// The index entries after this revision remain to be read.
    indexed_after: Revision,
}

impl SnapshotRows {
    fn next(&mut self) -> io::Result<Option<SnapshotRow>> {
        let RangeSnapshot { view, header, .. } = &*self.snapshot;
        loop {
            if let Some((key, value)) = self.rows.as_mut().and_then(Iterator::next).transpose()? {
                if format::is_garbage(&key, header.gc_revision) {
                    continue;
                }
                // An undo row below the GC revision is still sent if it owns a value row. The
                // receiver's GC finds such rows through the revision index, and without the index
                // entry would never delete them. So send the index from the oldest undo row on.
                if key[0] == keys::UNDO
                    && let Some(revision) = format::revision_of(&key)
                {
                    self.indexed_after = self.indexed_after.min(revision.previous());
                }
                return Ok(Some((key, value)));
            }

            // All queued intervals are read. Queue those of the next bucket of the revision index.
            if self.intervals.is_empty() {
                let through = header.row.last_revision;
                let Some(last) = history::next_bucket(view, self.indexed_after, through)? else {
                    return Ok(None);
                };
                self.intervals = history::bucket_intervals(view, &header.row.span, last)
                    .collect::<Result<_, _>>()?;
                self.indexed_after = last;
            }
            self.rows = self
                .intervals
                .pop_front()
                .map(|interval| view.rows(&interval));
        }
    }
}
