//! A replica's applied state, published for concurrent readers.
//!
//! The host checks epochs and spans against it, and heartbeats report it. The state machine updates
//! it after an entry's rows are visible and before it sends any response.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::env::clock::{self, Instant};
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;
use holdfast_common::types::version::ClusterVersion;
use holdfast_raft::types::LogId;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::key_counts::KeyCounts;
use super::sequencer::SequencerState;
use super::state::{Extension, MergeState, RangeState};
use super::transactions::LockTable;

/// Shared handle to a replica's [`AppliedState`]. Cheap to clone; all clones see the same state.
#[derive(Clone, Debug, Default)]
pub struct SharedAppliedState(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    state: RwLock<AppliedState>,
    key_counts: Mutex<KeyCounts>,
    log_bytes: AtomicU64,
    /// The version of the bounds for which the history was measured, and its bytes.
    history: RwLock<(u64, u64)>,
    snapshot_sent: AtomicU64,
    snapshot_accepted: AtomicU64,
    unpublished_revision: AtomicU64,
}

/// A replica's state as of its last applied entry.
#[derive(Clone, Debug, Default)]
pub struct AppliedState {
    /// The range descriptor, or `None` while the replica is uninitialized (before its first
    /// snapshot).
    pub descriptor: Option<Arc<Descriptor>>,
    /// See [`RangeState::version`]. Each entry is stamped with its leader's cluster version. The
    /// next entry applies at this version or at its stamp, whichever is higher.
    pub version: Option<ClusterVersion>,
    /// The last applied log entry.
    pub applied: Option<LogId>,
    /// The highest revision of any applied entry.
    pub last_revision: Revision,
    /// Approximate size of keys and records, in bytes.
    pub size_bytes: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// The fields that version 0.5 has added.
    pub extension: Extension,
    /// Progress of a merge into the left neighbor. A merging range serves no requests.
    pub merge: MergeState,
    /// True if any key is locked. Lets readers skip [`locks`](Self::locks), which are in a separate
    /// allocation.
    pub has_locks: bool,
    /// Transaction locks. A lock appears here before it is acknowledged, and stays until the write
    /// that releases it is readable.
    pub locks: LockTable,
    /// Latest expiry of an idempotency key, in milliseconds on the sequencer clock, or `None` if
    /// there are no keys.
    pub idempotency_expiry_ms: Option<u64>,
    /// For the system range, the sequencer's state and the time at which it was applied or loaded.
    pub sequencer: Option<(Arc<SequencerState>, Instant)>,
}

impl AppliedState {
    /// Builds the published form of `state` as of the entry `applied`.
    pub(crate) fn new(state: &RangeState, applied: Option<LogId>) -> Self {
        Self {
            descriptor: Some(state.descriptor.clone()),
            version: Some(state.version),
            applied,
            last_revision: state.last_revision,
            size_bytes: state.size_bytes,
            keys: state.keys,
            extension: state.extension,
            merge: state.merge,
            sequencer: state.sequencer.clone().map(|state| (state, clock::now())),
            has_locks: !state.transactions.locks().is_empty(),
            locks: state.transactions.locks().clone(),
            idempotency_expiry_ms: state.idempotency.last_expiry_ms(),
        }
    }

    /// Updates `self` in place to equal [`new`](Self::new), skipping unchanged fields.
    ///
    /// Returns the old lock table if it was replaced. Freeing it can be slow, so the caller drops
    /// it after releasing the write lock.
    #[must_use]
    pub(crate) fn refresh(&mut self, state: &RangeState, applied: LogId) -> Option<LockTable> {
        if !self
            .descriptor
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, &state.descriptor))
        {
            self.descriptor = Some(state.descriptor.clone());
        }
        self.version = Some(state.version);
        self.applied = Some(applied);
        self.last_revision = state.last_revision;
        self.size_bytes = state.size_bytes;
        self.keys = state.keys;
        self.extension = state.extension;
        self.merge = state.merge;
        if let (Some(published), Some(new)) = (&mut self.sequencer, &state.sequencer)
            && !Arc::ptr_eq(&published.0, new)
        {
            *published = (new.clone(), clock::now());
        }
        self.idempotency_expiry_ms = state.idempotency.last_expiry_ms();
        let locks = state.transactions.locks();
        if self.locks.ptr_eq(locks) {
            return None;
        }
        self.has_locks = !locks.is_empty();
        Some(std::mem::replace(&mut self.locks, locks.clone()))
    }
}

impl SharedAppliedState {
    /// Locks the state for a quick check. The guard blocks apply, so never hold it across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, AppliedState> {
        self.0.state.read()
    }

    /// Locks the exact key counts. The guard blocks apply.
    pub(crate) fn key_counts(&self) -> MutexGuard<'_, KeyCounts> {
        self.0.key_counts.lock()
    }

    /// Returns a copy of the current state.
    pub fn get(&self) -> AppliedState {
        self.0.state.read().clone()
    }

    /// Returns the range descriptor, or `None` while the replica is uninitialized.
    pub fn descriptor(&self) -> Option<Arc<Descriptor>> {
        self.0.state.read().descriptor.clone()
    }

    /// Returns the progress of a merge into the left neighbor.
    pub(crate) fn merge_state(&self) -> MergeState {
        self.0.state.read().merge
    }

    /// Returns the total size of the entries applied since the process started, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.0.log_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_log_bytes(&self, bytes: usize) {
        self.0.log_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the size of the range's history as last estimated by history GC, in bytes. It is 0
    /// after the bounds have changed, because the old size would make a range split again.
    pub(crate) fn history_bytes(&self, range: &Descriptor) -> u64 {
        let (bounds, bytes) = *self.0.history.read();
        if bounds == range.epoch.bounds {
            bytes
        } else {
            0
        }
    }

    pub(crate) fn set_history_bytes(&self, range: &Descriptor, bytes: u64) {
        *self.0.history.write() = (range.epoch.bounds, bytes);
    }

    /// Returns the log index of the newest snapshot taken for another replica, or 0 if there is
    /// none.
    pub(crate) fn snapshot_sent(&self) -> u64 {
        self.0.snapshot_sent.load(Ordering::Acquire)
    }

    /// Returns the log index of the newest snapshot that a receiver has accepted, or 0.
    pub(crate) fn snapshot_accepted(&self) -> u64 {
        self.0.snapshot_accepted.load(Ordering::Acquire)
    }

    pub(crate) fn record_snapshot_accepted(&self, index: u64) {
        self.0.snapshot_accepted.fetch_max(index, Ordering::AcqRel);
    }

    pub(crate) fn record_snapshot_sent(&self, index: u64) {
        self.0.snapshot_sent.fetch_max(index, Ordering::AcqRel);
    }

    /// Returns an upper bound on the revisions of the changes that this replica holds but has not
    /// published to [subscriptions](super::change_feed).
    pub(crate) fn unpublished_revision(&self) -> Revision {
        Revision(self.0.unpublished_revision.load(Ordering::Acquire))
    }

    /// Raises the bound that `unpublished_revision` returns. Call it before the applied state
    /// includes those changes.
    pub(crate) fn record_unpublished(&self, revision: Revision) {
        self.0
            .unpublished_revision
            .fetch_max(revision.0, Ordering::AcqRel);
    }

    /// Replaces the state after loading it from disk.
    pub(crate) fn set(&self, state: AppliedState) {
        self.record_unpublished(state.last_revision);
        self.key_counts().reset(state.last_revision);
        *self.0.state.write() = state;
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut AppliedState) -> T) -> T {
        change(&mut self.0.state.write())
    }
}
