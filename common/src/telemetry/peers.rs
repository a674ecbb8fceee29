//! Limits the cardinality of the `peer_store` label. Stores are replaced over time and their series
//! are never removed, so only the first peers that a process sees get their own label value.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::types::ids::StoreId;

/// Maximum number of peers with their own label value.
const MAX_PEERS: usize = 64;

static PEERS: Mutex<BTreeSet<StoreId>> = Mutex::new(BTreeSet::new());

/// Returns the `peer_store` label value: the store's ID, or `other` once the limit is reached.
pub fn peer_label(store: StoreId) -> String {
    label(&mut PEERS.lock(), store)
}

fn label(labeled: &mut BTreeSet<StoreId>, store: StoreId) -> String {
    if labeled.contains(&store) || (labeled.len() < MAX_PEERS && labeled.insert(store)) {
        store.to_string()
    } else {
        "other".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_over_the_limit_share_a_label() {
        let mut labeled = BTreeSet::new();
        for store in 1..=MAX_PEERS as u64 {
            assert_eq!(label(&mut labeled, StoreId(store)), store.to_string());
        }
        assert_eq!(label(&mut labeled, StoreId(1_000)), "other");
        assert_eq!(label(&mut labeled, StoreId(1)), "1");
        assert_eq!(labeled.len(), MAX_PEERS);
    }
}
