//! Messages for export snapshots: point-in-time views of the whole key space
//! (`docs/operations/backup.md`). A router sends them to every store.
//!
//! First, each store [pauses writes](PauseWritesRequest) on the ranges it leads, while reads
//! continue. If the paused spans cover the key space, there is an instant at which every range was
//! paused. Each store then [takes an engine snapshot](TakeSnapshotRequest), provided that nothing
//! was written since, and resumes writes. Together the snapshots hold the state at that instant,
//! and the router can [scan](ExportScanRequest) them later.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::kv::Row;
use super::txn::{LockInfo, TxnId};
use crate::types::key::{Key, Span};

/// Maximum time for which a store pauses writes, regardless of which messages arrive.
pub const MAX_WRITE_PAUSE: Duration = Duration::from_secs(1);

/// A snapshot that has not been read for this long is released.
pub const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies an export snapshot. Chosen at random by the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ExportSnapshotId(pub u64);

/// Pauses writes on every range that the store leads, until a [`TakeSnapshotRequest`] or
/// [`ReleaseSnapshotRequest`] arrives or [`MAX_WRITE_PAUSE`] elapses. The store responds once its
/// in-flight writes are applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseWritesRequest {
    /// The export snapshot.
    pub snapshot_id: ExportSnapshotId,
}

/// The response to a [`PauseWritesRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseWritesResponse {
    /// The paused spans, sorted, with adjacent spans joined. No two stores have the same key paused
    /// at the same time.
    pub spans: Vec<Span>,
}

/// Takes the engine snapshot and resumes writes. Fails with [`ExportSnapshotError::Interrupted`] if
/// any paused range may have been written to in the meantime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeSnapshotRequest {
    /// The export snapshot.
    pub snapshot_id: ExportSnapshotId,
}

/// Resumes writes and releases the snapshot. Succeeds even if the snapshot does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseSnapshotRequest {
    /// The export snapshot.
    pub snapshot_id: ExportSnapshotId,
}

/// Reads one page of a snapshot, in key order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportScanRequest {
    /// The export snapshot.
    pub snapshot_id: ExportSnapshotId,
    /// The keys to read. Must lie within one of [`PauseWritesResponse::spans`].
    pub span: Span,
    /// As in [`super::kv::ScanRequest`].
    pub max_bytes: u32,
}

/// The response to an [`ExportScanRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportPage {
    /// The rows, excluding those that had expired when the snapshot was taken.
    pub rows: Vec<Row>,
    /// Write locks on keys of this page, in key order. If the owning transaction [had
    /// committed](ExportTxnStatusRequest), its pending action determines the key's value. Otherwise
    /// `rows` does.
    pub locks: Vec<LockInfo>,
    /// Start key of the next page, or `None` if this is the last page.
    pub resume_key: Option<Bytes>,
}

/// Asks the store that paused the anchor's range for a transaction's status as of the snapshot. The
/// response holds its pending actions if it had committed, and `None` otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportTxnStatusRequest {
    /// The export snapshot.
    pub snapshot_id: ExportSnapshotId,
    /// The transaction's anchor.
    pub anchor: Key,
    /// The transaction.
    pub txn: TxnId,
}

/// An error from taking or reading an export snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ExportSnapshotError {
    /// A range changed its leader or bounds, or the write pause timed out. The router should retry.
    #[error("export snapshot was interrupted: {0}")]
    Interrupted(String),
    /// The store is at its snapshot limit, is already taking a snapshot, or its disk is almost
    /// full.
    #[error("cannot take an export snapshot now: {0}")]
    Busy(String),
    /// The store does not have the snapshot, or has released it.
    #[error(
        "export snapshot not found: the store restarted or is low on disk space, or the snapshot \
         was idle for a minute"
    )]
    NotFound,
    /// The request is invalid, which indicates a bug in the sender.
    #[error("invalid request: {0}")]
    Invalid(String),
}
