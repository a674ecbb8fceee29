//! Opens the data engine's database and verifies its WAL.

use std::path::Path;
use std::sync::Arc;

use holdfast_common::types::revision::Revision;
use holdfast_lsm::wal::{AckFile, MARKER_KEY, SequenceMarker};
use holdfast_lsm::{self as lsm, wal};

use super::committer::{Committer, EngineShared};
use super::error::OpenError;
use super::history::HistoryState;
use super::{DATA, Options};
use crate::storage::corruption::Corruption;
use crate::storage::history::format::decode_u64;
use crate::storage::keys;

/// Verifies the WAL, truncates an incomplete tail left by a crash, opens or creates the database
/// and starts the data thread, which commits all writes.
///
/// Losing the unsynced tail of the WAL is harmless, but losing synced batches is an error. To tell
/// the two apart, every batch has a *sequence marker*, a row with the batch's number, which reveals
/// gaps. A separate file (`AckFile`) has the number of the last durable batch, which reveals
/// missing batches at the end.
pub(super) fn open(
    dir: &Path,
    options: &Options,
) -> Result<(Arc<EngineShared>, Committer), OpenError> {
    wal::check(dir, super::KEYSPACES)?;

    let map_error = |error| OpenError::from(wal::OpenError::from_fjall(dir, error));

    // SST compactions drop the history below the *GC revision* from two keyspaces: `data`, and
    // `revisions`, which indexes the changes by revision. `values` holds the large values.
    let history = HistoryState::new();
    let rows = lsm::KeyspaceKind::Rows(Some(history.clone().garbage_filter()));
    let lsm_options = lsm::Options {
        keyspaces: vec![
            ("data", rows.clone()),
            ("values", lsm::KeyspaceKind::Blobs),
            ("revisions", rows),
        ],
        cache_bytes: options.cache_bytes,
        memtable_bytes: options.memtable_bytes.max(16 << 10),
        compression: true,
    };
    let db = lsm::open(dir, &lsm_options).map_err(map_error)?;

    let commits = match db.get(DATA, MARKER_KEY).map_err(map_error)? {
        None => 0,
        Some(row) => {
            SequenceMarker::decode(&row)
                .ok_or_else(|| Corruption::new("batch sequence marker", "invalid encoding"))?
                .batch_number
        }
    };
    let acknowledged = AckFile::open(dir, commits)?;

    // Compactions may already be running. The GC revision is zero until now, so they drop nothing.
    if let Some(stored) = db.get(DATA, keys::GC_REVISION).map_err(map_error)? {
        history.set_gc_revision(Revision(decode_u64(&stored, "GC revision")?));
    }

    let shared = Arc::new(EngineShared::new(db, history, options));
    let committer = Committer::start(shared.clone(), options, commits, acknowledged);
    Ok((shared, committer.map_err(OpenError::Thread)?))
}
