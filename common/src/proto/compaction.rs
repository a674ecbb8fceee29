//! Manual compaction of a store, which the placement driver requests for an administrator
//! (`docs/internals/storage.md`).
//!
//! It rewrites the store's files without their dead values: those that are deleted or overwritten
//! and that the MVCC history no longer retains. This differs from etcd's `Compact`, which only
//! discards history.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum time that a store delays its response for [`CompactionRequest::wait`].
pub const MAX_WAIT: Duration = Duration::from_secs(45);

/// Requests a store's [`CompactionStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionRequest {
    /// Queues a manual compaction first, unless one is queued already.
    pub start: bool,
    /// Delays the response while a manual compaction is pending, for at most [`MAX_WAIT`].
    pub wait: bool,
}

/// The state of a store's latest manual compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompactionState {
    /// No manual compaction was requested since the store started.
    #[default]
    Idle,
    /// It has been requested and has not started yet.
    Queued,
    /// It is running.
    Running,
    /// It has finished, and no file holds a value that was already dead when it started.
    Succeeded,
    /// Some files were not rewritten, for example for lack of space.
    Failed,
}

impl CompactionState {
    /// Returns true if the compaction is queued or running.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Queued | Self::Running)
    }
}

/// A store's manual compaction and the space that its data takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionStatus {
    /// The state of the latest manual compaction.
    pub state: CompactionState,
    /// Size of the data engine's SSTs and blob files, in bytes.
    pub sst_bytes: u64,
    /// Estimate of the part that deleted and overwritten rows take, in bytes.
    pub dead_bytes: u64,
}
