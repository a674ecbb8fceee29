//! Map from range ID to running replica, with a cached list of all replicas.

use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::one::Ref;
use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;

use crate::replica::Replica;

/// The replicas that run on a store.
#[derive(Default)]
pub(super) struct ReplicaMap {
    by_range: DashMap<RangeId, Arc<Replica>, IdHash>,
    /// Cached list, invalidated by every insert and removal. It is requested about a dozen times
    /// per second, and rebuilding it touches each of thousands of replicas twice, which would cost
    /// a tenth of an idle store's CPU time.
    all: Mutex<Option<Arc<[Arc<Replica>]>>>,
}

impl ReplicaMap {
    /// Returns the replica of `range`. The guard blocks inserts and removals, so never hold it
    /// across an await or while calling [`all`](Self::all): a blocked insert or removal holds the
    /// list's lock.
    pub(super) fn get(&self, range: &RangeId) -> Option<Ref<'_, RangeId, Arc<Replica>>> {
        self.by_range.get(range)
    }

    /// Returns all replicas, in no particular order.
    pub(super) fn all(&self) -> Arc<[Arc<Replica>]> {
        let list = || {
            self.by_range
                .iter()
                .map(|replica| replica.clone())
                .collect()
        };
        self.all.lock().get_or_insert_with(list).clone()
    }

    /// Adds a running replica.
    pub(super) fn insert(&self, replica: Arc<Replica>) {
        let mut all = self.all.lock();
        self.by_range.insert(replica.range, replica);
        *all = None;
    }

    /// Removes `replica`. A different replica of the same range is left in place.
    pub(super) fn remove(&self, replica: &Replica) {
        let mut all = self.all.lock();
        self.by_range
            .remove_if(&replica.range, |_, running| running.id == replica.id);
        *all = None;
    }
}
