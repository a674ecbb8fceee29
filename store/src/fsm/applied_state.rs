//! What others may know about a replica while it applies: the host checks epochs and spans against it, heartbeats report
//! it. Updated after an entry's rows are visible and before anyone is answered.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_common::raft::types::LogId;
use holdfast_common::types::range::Descriptor;
use holdfast_common::types::revision::Revision;
use parking_lot::{RwLock, RwLockReadGuard};

use super::state::{Merge, RangeState};
use super::transactions::Locks;
use crate::feed::Feed;
use crate::worker::ttl_gc::{FirstExpiry, UNKNOWN};

/// A replica as of the last entry that it applied. Cheap to clone; all clones see the same.
#[derive(Clone, Default)]
pub struct SharedRange(Arc<Inner>);

#[derive(Default)]
struct Inner {
    view: RwLock<RangeView>,
    log_bytes: AtomicU64,
    snapshot_sent: AtomicU64,
    first_expiry: FirstExpiry,
    feed: Feed,
}

/// See [`SharedRange`].
#[derive(Clone, Debug, Default)]
pub struct RangeView {
    /// The range; none until the replica has had its first snapshot.
    pub descriptor: Option<Arc<Descriptor>>,
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The largest revision that the range has given. Nothing expires before its milliseconds, whatever the clock says.
    pub last_revision: Revision,
    /// Bytes of keys and records, about.
    pub size_bytes: u64,
    /// Rows, about.
    pub keys: u64,
    /// Whether it is about to go into its left neighbour: then it serves nothing.
    pub merge: Merge,
    /// Whether transactions hold any of its keys: nobody else need look at [`locks`](Self::locks), which are elsewhere in memory.
    pub is_locked: bool,
    /// Which, and who they are. A lock is here before anybody is told of it, and until what was written under it can be read.
    pub locks: Locks,
    /// When the first of clients' names for writes may be forgotten, milliseconds since the Unix epoch; none if there are none.
    pub names_end_ms: Option<u64>,
}

impl RangeView {
    /// A replica in this state, which has applied that much.
    pub(crate) fn of(state: &RangeState, applied: Option<LogId>) -> Self {
        Self {
            descriptor: Some(state.descriptor.clone()),
            applied,
            last_revision: state.last_revision,
            size_bytes: state.size_bytes,
            keys: state.keys,
            merge: state.merge,
            is_locked: !state.transactions.locks().is_empty(),
            locks: state.transactions.locks().clone(),
            names_end_ms: state.tokens.first_end_ms(),
        }
    }

    /// Becomes what [`of`](Self::of) would give, without touching what has not changed. The locks that it had come back if those have: there
    /// may be much to free, for which no reader should wait.
    #[must_use]
    pub(crate) fn refresh(&mut self, state: &RangeState, applied: LogId) -> Option<Locks> {
        if !self
            .descriptor
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(known, &state.descriptor))
        {
            self.descriptor = Some(state.descriptor.clone());
        }
        self.applied = Some(applied);
        self.last_revision = state.last_revision;
        self.size_bytes = state.size_bytes;
        self.keys = state.keys;
        self.merge = state.merge;
        self.names_end_ms = state.tokens.first_end_ms();
        let locks = state.transactions.locks();
        if self.locks.is_same(locks) {
            return None;
        }
        self.is_locked = !locks.is_empty();
        Some(std::mem::replace(&mut self.locks, locks.clone()))
    }
}

impl SharedRange {
    /// The present state, for a check that takes no time: applying waits while the guard is held, so never hold it across
    /// an await.
    pub fn read(&self) -> RwLockReadGuard<'_, RangeView> {
        self.0.view.read()
    }

    /// A copy of the present state.
    pub fn get(&self) -> RangeView {
        self.0.view.read().clone()
    }

    /// The range; none until the replica has had its first snapshot.
    pub fn descriptor(&self) -> Option<Arc<Descriptor>> {
        self.0.view.read().descriptor.clone()
    }

    /// Whether the range is about to go into its left neighbour.
    pub(crate) fn merge(&self) -> Merge {
        self.0.view.read().merge
    }

    /// Bytes of the entries applied since the process began.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.0.log_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn count_log_bytes(&self, bytes: usize) {
        self.0.log_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Position of the newest snapshot taken for another replica, 0 for none.
    pub(crate) fn snapshot_sent(&self) -> u64 {
        self.0.snapshot_sent.load(Ordering::Acquire)
    }

    pub(crate) fn snapshot_taken(&self, position: u64) {
        self.0.snapshot_sent.fetch_max(position, Ordering::AcqRel);
    }

    /// When the first of its records expires, as far as is known.
    pub(crate) fn first_expiry(&self) -> &FirstExpiry {
        &self.0.first_expiry
    }

    /// What has changed in it lately, while somebody wants to know.
    pub(crate) fn feed(&self) -> &Feed {
        &self.0.feed
    }

    /// What it is once its rows were loaded: nobody has looked through them yet, or knows what has changed in them.
    pub(crate) fn set(&self, view: RangeView) {
        // First: nobody may look for what changed in these bounds among what changed in others.
        self.0.feed.forget();
        *self.0.view.write() = view;
        self.0.first_expiry.note(UNKNOWN);
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut RangeView) -> T) -> T {
        change(&mut self.0.view.write())
    }
}

impl fmt::Debug for SharedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.view.read().fmt(f)
    }
}
