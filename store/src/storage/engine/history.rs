//! The engine's part in [MVCC history](crate::storage::history): it indexes undo rows when it
//! commits them, and drops those below the GC revision when it compacts.
//!
//! An *undo row* holds the record that one change to a key replaced. Its *index entry* lists the
//! change by revision, for watches. A few undo rows also have a *size sample*, from which the size
//! of the history is estimated. A *value row* holds a large value outside its record. The *GC
//! revision* is the one below which this store may drop history. See `docs/internals/history.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_common::types::revision::Revision;
use holdfast_lsm::{GarbageFilter, KeyspaceWrite};
use parking_lot::{Mutex, MutexGuard};

use super::value_gc::ValueGc;
use super::{Engine, Error, Row, WriteBatch};
use crate::metrics::METRICS;
use crate::storage::history::format::{self, DISCARDED, UndoKey};
use crate::storage::history::recent_deletes::RecentDeletes;
use crate::storage::keys;

/// On an almost full disk, undo rows omit the previous record (see `Engine::set_discards_records`).
/// Records up to this size are kept anyway, because omitting them would save little. This includes
/// all records whose value is in a value row.
const SMALL_RECORD_BYTES: usize = 64;

/// History state that is shared by the engine's handles, the thread that commits their writes, and
/// the compaction filter.
pub(super) struct HistoryState {
    /// Never above the durable GC revision.
    gc_revision: AtomicU64,
    /// Held while the GC revision is written, so that a lower one cannot replace it.
    advancing: tokio::sync::Mutex<()>,
    /// See [`Engine::set_discards_records`].
    discards_records: AtomicBool,
    /// The keys that were deleted last, so that a scan at a recent revision need not search the
    /// history for them.
    recent_deletes: Mutex<RecentDeletes>,
    /// Deletes the value rows of old history, which the compaction filter cannot recognize.
    pub(super) value_gc: ValueGc,
}

impl HistoryState {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            gc_revision: AtomicU64::new(0),
            advancing: tokio::sync::Mutex::default(),
            discards_records: AtomicBool::new(false),
            recent_deletes: Mutex::default(),
            value_gc: ValueGc::default(),
        })
    }

    pub(super) fn gc_revision(&self) -> Revision {
        Revision(self.gc_revision.load(Ordering::SeqCst))
    }

    /// Publishes a GC revision that is durable.
    pub(super) fn set_gc_revision(&self, revision: Revision) {
        self.gc_revision.store(revision.0, Ordering::SeqCst);
    }

    pub(super) fn garbage_filter(self: Arc<Self>) -> GarbageFilter {
        Arc::new(move |key| format::is_garbage(key, self.gc_revision()))
    }

    /// Prepares the put or delete of an undo row for its commit, and adds its index entry and any
    /// size sample to `derived`. Creating those only now keeps them out of the commit queue and its
    /// sort.
    pub(super) fn prepare_undo_row(&self, row: &mut Row, derived: &mut Vec<KeyspaceWrite>) {
        let Some(revision) = format::revision_of(&row.key) else {
            return;
        };

        let mut add = |key: Bytes, value| {
            derived.push(KeyspaceWrite {
                keyspace: super::keyspace_of(&key),
                key,
                value,
            })
        };
        add(
            format::index_key(&row.key, revision),
            row.value.is_some().then(Bytes::new),
        );

        // A delete of an undo row needs nothing more. For a put, discard the previous record if the
        // disk is almost full. The row itself stays, so that a read that needs the record fails
        // instead of missing the change.
        let Some(value) = &mut row.value else { return };
        if value.len() > SMALL_RECORD_BYTES && self.discards_records.load(Ordering::Relaxed) {
            *value = Bytes::from_static(DISCARDED);
            METRICS.discarded_values.increment(1);
        }
        self.value_gc.record_put(&row.key);
        if let Some((key, weight)) = format::size_sample(&row.key, value) {
            add(key, Some(weight));
        }

        if format::is_delete(&row.key)
            && let Ok(undo) = UndoKey::decode(&row.key)
        {
            self.recent_deletes
                .lock()
                .push(undo.key.into_bytes(), revision);
        }
    }
}

impl Engine {
    /// Returns the revision below which history rows may be missing.
    pub(crate) fn gc_revision(&self) -> Revision {
        self.0.shared.history.gc_revision()
    }

    /// Raises the GC revision durably, and only then lets compactions drop the rows below it.
    /// `revision` must not exceed the cluster's compact revision.
    pub(crate) async fn advance_gc_revision(&self, revision: Revision) -> Result<(), Error> {
        let history = &self.0.shared.history;
        let _advancing = history.advancing.lock().await;
        if revision <= history.gc_revision() {
            return Ok(());
        }
        let mut batch = WriteBatch::with_capacity(1);
        batch.put(keys::GC_REVISION, format::encode_u64(revision.0));
        self.write(batch);
        self.persist().await?;
        history.set_gc_revision(revision);
        // A simulated disk has no compactions, so delete the rows that they would drop.
        #[cfg(feature = "simulation")]
        if holdfast_common::testing::simulation::is_active() {
            let mut garbage = WriteBatch::default();
            let view = self.snapshot().await?;
            // The delete of an undo row also deletes its index entry, and a batch may not do so
            // twice. So take from the index only the entries for the creation of a key, which have
            // no undo row.
            let creations = view
                .rows(&keys::Interval::of_tag(keys::REVISION_INDEX))
                .filter(|row| row.as_ref().is_ok_and(|row| format::is_creation(&row.0)));
            for row in view
                .range(&[keys::UNDO], keys::GC_REVISION)
                .chain(creations)
            {
                let (key, _) = row?;
                if format::is_garbage(&key, revision) {
                    garbage.delete(key);
                }
            }
            self.write(garbage);
        }
        Ok(())
    }

    /// While this is set, a new undo row is marked as [`DISCARDED`] and does not copy the previous
    /// record. The store sets it when its disk is almost full. Deleting a small value then takes
    /// less space than it frees.
    pub(crate) fn set_discards_records(&self, discards: bool) {
        let history = &self.0.shared.history;
        history.discards_records.store(discards, Ordering::Relaxed);
    }

    /// Locks the list of recent deletes. The list is at least as recent as every open snapshot.
    pub(crate) fn recent_deletes(&self) -> MutexGuard<'_, RecentDeletes> {
        self.0.shared.history.recent_deletes.lock()
    }
}
