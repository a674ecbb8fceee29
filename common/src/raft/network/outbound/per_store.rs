//! What the groups of a process share on their way to the same peer.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::types::ids::StoreId;

/// One `T` for each store, for as long as anybody holds it.
pub(super) struct ByStore<T>(Mutex<HashMap<StoreId, Weak<T>>>);

impl<T> ByStore<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// The one that is held for `store`, or else one that is made now.
    pub(super) fn share(&self, store: StoreId, make: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.0.lock();
        all.get(&store).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, one| one.strong_count() > 0);
            let one = Arc::new(make());
            all.insert(store, Arc::downgrade(&one));
            one
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_is_shared_and_the_rest_forgotten() {
        let all = ByStore::new();
        let held = all.share(StoreId(1), || "first");
        assert_eq!(*all.share(StoreId(1), || "second"), "first");
        assert_eq!(*all.share(StoreId(2), || "another's"), "another's");
        drop(held);
        assert_eq!(*all.share(StoreId(1), || "third"), "third");
        assert_eq!(all.0.lock().len(), 1);
    }
}
