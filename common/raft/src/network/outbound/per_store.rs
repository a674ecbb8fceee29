//! Per-store state shared by all Raft groups that send to the same store.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use holdfast_common::types::ids::StoreId;
use parking_lot::Mutex;

/// A map with one `T` per store. An entry lives as long as any caller holds a reference to it.
pub(super) struct PerStore<T>(Mutex<HashMap<StoreId, Weak<T>>>);

impl<T> PerStore<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the live value for `store`, or creates one.
    pub(super) fn get_or_create(&self, store: StoreId, create: impl FnOnce() -> T) -> Arc<T> {
        let mut map = self.0.lock();
        map.get(&store).and_then(Weak::upgrade).unwrap_or_else(|| {
            map.retain(|_, value| value.strong_count() > 0);
            let value = Arc::new(create());
            map.insert(store, Arc::downgrade(&value));
            value
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_values_are_shared_and_dropped_ones_removed() {
        let map = PerStore::new();
        let first = map.get_or_create(StoreId(1), || "first");
        assert_eq!(*map.get_or_create(StoreId(1), || "second"), "first");
        assert_eq!(*map.get_or_create(StoreId(2), || "another's"), "another's");
        drop(first);
        assert_eq!(*map.get_or_create(StoreId(1), || "third"), "third");
        assert_eq!(map.0.lock().len(), 1);
    }
}
