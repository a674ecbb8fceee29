//! Address book: RPC addresses of the other stores.
//!
//! Addresses come from the placement driver's routing map. They are persisted so that a store can
//! find its peers when it starts while the placement driver is down.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_common::proto::placement::StoreRoute;
use holdfast_common::types::ids::StoreId;
use holdfast_raft::log::{self, LocalWrite, LogEngine};
use holdfast_raft::network::AddressResolver;
use parking_lot::RwLock;

/// Key prefix in the Raft log database: store ID (8 bytes, big endian) → address.
const ADDRESS_PREFIX: &[u8] = b"address/";

/// Map from store ID to RPC address and name.
#[derive(Debug, Default)]
pub(crate) struct StoreAddresses {
    addresses: RwLock<BTreeMap<StoreId, Arc<str>>>,
    /// The name of each store in the routing map, or `None` if it is lost or removed. Not
    /// persisted.
    names: RwLock<BTreeMap<StoreId, Option<String>>>,
}

impl StoreAddresses {
    /// Loads the persisted addresses. Skips records that fail to decode, because the next routing
    /// map restores them.
    pub(crate) fn load(log: &LogEngine) -> Result<Self, log::Error> {
        let decode = |(key, value): (Bytes, Bytes)| {
            let store = StoreId(u64::from_be_bytes(
                key[ADDRESS_PREFIX.len()..].try_into().ok()?,
            ));
            Some((store, std::str::from_utf8(&value).ok()?.into()))
        };
        let addresses = log
            .local_scan(ADDRESS_PREFIX)?
            .into_iter()
            .filter_map(decode)
            .collect();
        Ok(Self {
            addresses: RwLock::new(addresses),
            names: RwLock::default(),
        })
    }

    /// Returns the address of `store`, if known.
    pub(crate) fn get(&self, store: StoreId) -> Option<Arc<str>> {
        self.addresses.read().get(&store).cloned()
    }

    /// Returns the name of `store`, unless it is lost or removed, or no routing map has arrived.
    pub(crate) fn name(&self, store: StoreId) -> Option<String> {
        self.names.read().get(&store)?.clone()
    }

    /// Returns the name of `store` for messages, or else its ID.
    pub(crate) fn label(&self, store: StoreId) -> String {
        self.name(store).unwrap_or_else(|| store.to_string())
    }

    /// Returns the addresses of all stores but `local` and those that are known to have left.
    pub(crate) fn peers_of(&self, local: StoreId) -> Vec<Arc<str>> {
        let addresses = self.addresses.read();
        let names = self.names.read();
        let is_peer = |store: &StoreId| *store != local && names.get(store) != Some(&None);
        let peers = addresses.iter().filter(|(store, _)| is_peer(store));
        peers.map(|(_, address)| address.clone()).collect()
    }

    /// Updates the addresses and persists those that changed. Changes take effect immediately and
    /// are durable once this returns.
    pub(crate) async fn update(
        &self,
        log: &LogEngine,
        stores: Vec<StoreRoute>,
    ) -> Result<(), log::Error> {
        let mut writes = Vec::new();
        for StoreRoute {
            id,
            name,
            rpc_address,
        } in stores
        {
            self.names.write().insert(id, name);
            if self.addresses.read().get(&id).map(|current| &**current) != Some(&*rpc_address) {
                let key = [ADDRESS_PREFIX, &id.0.to_be_bytes()].concat().into();
                writes.push(LocalWrite::Put(
                    key,
                    Bytes::copy_from_slice(rpc_address.as_bytes()),
                ));
                self.addresses.write().insert(id, rpc_address.into());
            }
        }
        if writes.is_empty() {
            Ok(())
        } else {
            log.local_commit(writes).await
        }
    }
}

impl AddressResolver for StoreAddresses {
    fn address(&self, store: StoreId) -> Option<Arc<str>> {
        self.get(store)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_raft::log::LogOptions;

    use super::*;

    fn route(id: u64, address: &str) -> StoreRoute {
        StoreRoute {
            id: StoreId(id),
            name: (id != 2).then(|| id.to_string()),
            rpc_address: address.to_owned(),
        }
    }

    #[tokio::test]
    async fn addresses_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogEngine::open(dir.path(), LogOptions::default()).unwrap();
        let addresses = StoreAddresses::load(&log).unwrap();
        addresses
            .update(&log, vec![route(1, "a:1"), route(2, "b:1")])
            .await
            .unwrap();
        addresses.update(&log, vec![route(2, "b:2")]).await.unwrap();
        assert_eq!(addresses.peers_of(StoreId(3)), ["a:1".into()]);
        log.close().await;

        let log = LogEngine::open(dir.path(), LogOptions::default()).unwrap();
        let addresses = StoreAddresses::load(&log).unwrap();
        assert_eq!(addresses.get(StoreId(1)).as_deref(), Some("a:1"));
        assert_eq!(addresses.get(StoreId(2)).as_deref(), Some("b:2"));
        assert_eq!(addresses.get(StoreId(3)), None);
        log.close().await;
    }
}
