//! Placement state that stores retain, so that a placement driver can recover from a rollback of
//! its disk. See `docs/internals/disk-rollback.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::ids::StoreId;

/// Counters of the placement driver that decrease only if it loses state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdWatermarks {
    /// Exclusive upper bound of the store IDs.
    pub store: u64,
    /// Exclusive upper bound of the range and replica IDs.
    pub range_or_replica: u64,
    /// Version of the access rules.
    pub access_version: u64,
}

/// A summary of the placement state that a store has seen. Part of every heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenState {
    /// The allocated IDs.
    pub ids: IdWatermarks,
    /// The store's [`registration_hash`]. `None` skips the comparison.
    pub registration: Option<u64>,
    /// True if authentication was on, or `None` if the store has not learned that yet.
    pub auth_required: Option<bool>,
}

/// Returns a store's retained state to a placement driver that has lost it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStateRequest {
    /// The store.
    pub store: StoreId,
    /// The allocated IDs.
    pub ids: IdWatermarks,
    /// True if authentication was on at [`IdWatermarks::access_version`].
    pub auth_required: bool,
}

/// Hashes the parts of a store's registration that can change at a restart.
pub fn registration_hash(
    rpc_address: &str,
    http_address: &str,
    labels: &BTreeMap<String, String>,
) -> u64 {
    xxh3_64(&super::HASH.encode(&(rpc_address, http_address, labels)))
}
