//! Tracks stores that claim to belong to the cluster but are unknown to the placement driver, which
//! means that it has lost its state. Performs no I/O.
//!
//! Removed stores stay in the state and get `Error::UnknownStore`. If an ID was never allocated,
//! or belongs to another store, the placement driver has no record of what happened, and the store
//! may hold the only copy of some data. Such a store gets `Error::StateLost` and keeps serving.
//!
//! No new store may join while an unknown store is active. It could get an ID that is already in
//! use, and could be assigned to create the first range a second time.

use std::collections::BTreeMap;

use holdfast_common::types::ids::StoreId;

use super::view::Millis;

/// Time after its last contact for which an unknown store counts as active. The heartbeat interval
/// can be up to a minute.
const EXPIRY_MS: Millis = 120_000;

/// Maximum number of tracked stores. A few are enough to detect the condition.
const MAX_UNKNOWN_STORES: usize = 1_000;

/// Recently seen unknown stores, with their names and the time of last contact.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnknownStores(BTreeMap<StoreId, (String, Millis)>);

impl UnknownStores {
    /// Records contact from an unknown store. Returns true if it is newly tracked.
    pub(crate) fn record(&mut self, id: StoreId, name: &str, now: Millis) -> bool {
        self.0
            .retain(|_, (_, last_seen)| now.saturating_sub(*last_seen) < EXPIRY_MS);
        let is_tracked = self.0.contains_key(&id);
        let is_new = !is_tracked && self.0.len() < MAX_UNKNOWN_STORES;
        if is_tracked || is_new {
            self.0.insert(id, (name.to_owned(), now));
        }
        is_new
    }

    /// Stops tracking a store that is no longer unknown.
    pub(crate) fn remove(&mut self, id: StoreId) {
        self.0.remove(&id);
    }

    /// Returns the ID and name of each unknown store that has not expired.
    pub(crate) fn active(&self, now: Millis) -> impl Iterator<Item = (StoreId, &str)> {
        let active = self
            .0
            .iter()
            .filter(move |(_, (_, last_seen))| now.saturating_sub(*last_seen) < EXPIRY_MS);
        active.map(|(id, (name, _))| (*id, name.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::proto::placement::Error;

    use super::*;
    use crate::fsm::command::{Command, PlacementResult};
    use crate::tests::mock_cluster::{MockCluster, register};

    fn active(unknown: &UnknownStores, now: Millis) -> Vec<(u64, &str)> {
        unknown.active(now).map(|(id, name)| (id.0, name)).collect()
    }

    #[test]
    fn unknown_store_is_reported_once_and_expires() {
        let mut unknown = UnknownStores::default();
        assert!(unknown.record(StoreId(2), "b", 0));
        assert!(unknown.record(StoreId(1), "a", 1_000));
        assert!(!unknown.record(StoreId(2), "b", 60_000));
        assert_eq!(active(&unknown, 120_999), [(1, "a"), (2, "b")]);
        assert_eq!(active(&unknown, 121_000), [(2, "b")]);
        assert!(
            unknown.record(StoreId(1), "a", 121_000),
            "the entry had expired"
        );
        unknown.remove(StoreId(2));
        assert_eq!(active(&unknown, 121_000), [(1, "a")]);
        assert!(active(&unknown, 300_000).is_empty());
    }

    #[test]
    fn removed_and_unknown_stores_get_different_errors() {
        let mut cluster = MockCluster::new(&["a", "b"]);
        let store = StoreId(2);
        let directory = register(2, "b").directory_id;
        let lost = cluster.apply(Command::MarkStoreLost {
            store,
            directory_id: directory,
        });
        assert_eq!(lost, PlacementResult::Applied(true));
        let error_for = |id, name: &str| {
            cluster
                .state
                .unregistered_store_error(id, |store| store.name == name)
        };
        assert_eq!(error_for(store, "store-2"), Error::UnknownStore(store));
        assert_eq!(
            error_for(store, "store-7"),
            Error::StateLost(store),
            "a different store with the same ID"
        );
        assert_eq!(
            error_for(StoreId(7), "store-7"),
            Error::StateLost(StoreId(7))
        );
    }

    #[test]
    fn number_of_tracked_stores_is_bounded() {
        let mut unknown = UnknownStores::default();
        for id in 1..=MAX_UNKNOWN_STORES as u64 + 5 {
            unknown.record(StoreId(id), "s", 0);
        }
        assert_eq!(unknown.active(0).count(), MAX_UNKNOWN_STORES);
    }
}
