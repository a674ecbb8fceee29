//! What a store tells the placement driver of its disk, beside its heartbeats.

use serde::{Deserialize, Serialize};

use crate::types::ids::StoreId;

/// Whether a store's disk keeps up with its log. Told when that changes, and every ten seconds while it doesn't.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskPace {
    /// The store.
    pub store: StoreId,
    /// It doesn't: the store is to be given no leaderships.
    pub is_slow: bool,
}
