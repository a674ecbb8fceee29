//! The replicas that run on a store: each by its range, and all as a list.

use std::sync::Arc;

use dashmap::DashMap;
use dashmap::mapref::one::Ref;
use holdfast_common::types::ids::{IdHash, RangeId};
use parking_lot::Mutex;

use crate::replica::Replica;

/// See the module.
#[derive(Default)]
pub(super) struct Roster {
    by_range: DashMap<RangeId, Arc<Replica>, IdHash>,
    /// Kept until one comes or goes. It is asked for a dozen times a second, and to make it of thousands touches each of them twice: that was a
    /// tenth of what an idle store did.
    all: Mutex<Option<Arc<[Arc<Replica>]>>>,
}

impl Roster {
    /// The replica of `range`. Nobody comes or goes while this is held, so never hold it across an await, or while asking for
    /// [`all`](Self::all): who waits to come or go has that locked.
    pub(super) fn get(&self, range: &RangeId) -> Option<Ref<'_, RangeId, Arc<Replica>>> {
        self.by_range.get(range)
    }

    /// All of them, in no order.
    pub(super) fn all(&self) -> Arc<[Arc<Replica>]> {
        let list = || self.by_range.iter().map(|replica| replica.clone()).collect();
        self.all.lock().get_or_insert_with(list).clone()
    }

    /// `replica` runs from now on.
    pub(super) fn join(&self, replica: Arc<Replica>) {
        let mut all = self.all.lock();
        self.by_range.insert(replica.range, replica);
        *all = None;
    }

    /// `replica` does not any more. Another one of its range stays.
    pub(super) fn leave(&self, replica: &Replica) {
        let mut all = self.all.lock();
        self.by_range
            .remove_if(&replica.range, |_, running| running.id == replica.id);
        *all = None;
    }
}
