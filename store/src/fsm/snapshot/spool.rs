//! Writes a Raft snapshot file from an engine snapshot.

use std::io;
use std::path::Path;

use bytes::Bytes;
use holdfast_common::raft::types::Spool;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::key::Span;

use super::format::{Error, SnapshotWriter};
use crate::storage::engine::EngineSnapshot;
use crate::storage::keys;

/// A range's data in an engine snapshot, ready to be written to a file. It pins the engine's memory
/// as of that snapshot, so spool and drop it promptly. Only the file should wait for the network.
pub struct SnapshotSpooler {
    view: EngineSnapshot,
    range: RangeId,
    /// The encoded range row in that snapshot.
    row: Bytes,
    span: Span,
}

impl SnapshotSpooler {
    pub(crate) fn new(view: EngineSnapshot, range: RangeId, row: Bytes, span: Span) -> Self {
        Self {
            view,
            range,
            row,
            span,
        }
    }

    fn write(&self, path: &Path) -> Result<u64, Error> {
        let mut file = SnapshotWriter::create(path, self.range, &self.row)?;
        for interval in [
            keys::records(&self.span),
            keys::all_outcomes(self.range),
            keys::idempotency_keys(&self.span),
            keys::locks(&self.span),
            keys::decisions(&self.span),
        ] {
            for row in self.view.rows(&interval) {
                let (key, value) = row.map_err(io::Error::from)?;
                file.append_row(&key, &value)?;
            }
        }
        file.finish()
    }
}

impl Spool for SnapshotSpooler {
    fn spool(&self, path: &Path) -> io::Result<u64> {
        Ok(self.write(path)?)
    }
}
