//! Placement state that stores retain, so that a placement driver can recover from a rollback of
//! its disk. See `docs/internals/disk-rollback.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::ids::{MemberId, StoreId};

/// Exclusive upper bounds of the IDs that are known to be allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdWatermarks {
    /// Bound of the store IDs.
    pub store: u64,
    /// Bound of the range and replica IDs.
    pub range_or_replica: u64,
}

/// Identifies a [`ConfigBackup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigVersion {
    /// The member that signed the backup. No other member can restore it.
    pub issuer: MemberId,
    /// Increases with every change to the contents.
    pub number: u64,
}

/// A copy of the live settings, the placement rules and the access rules. It is opaque to stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigBackup {
    /// The version of the contents.
    pub version: ConfigVersion,
    /// The encoded contents.
    pub payload: Bytes,
    /// HMAC-SHA256 of `payload`, which keeps a store from granting itself credentials.
    pub signature: Bytes,
}

/// A summary of the placement state that a store has seen. Part of every heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenState {
    /// The allocated IDs.
    pub ids: IdWatermarks,
    /// The version of the backup that the store has synced to disk, if it has one.
    pub config: Option<ConfigVersion>,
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
    /// The last backup that the store received.
    pub config: Option<ConfigBackup>,
}

/// Hashes the parts of a store's registration that can change at a restart.
pub fn registration_hash(
    rpc_address: &str,
    http_address: &str,
    labels: &BTreeMap<String, String>,
) -> u64 {
    xxh3_64(&super::encode(&(rpc_address, http_address, labels)))
}
