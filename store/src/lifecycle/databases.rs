//! The databases that hold a store's replicas.

use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_common::types::version::SupportedVersions;
use holdfast_raft::log::LogEngine;

use super::error::Error;
use super::local_state::LocalState;
use crate::fsm::range_row::RangeRow;
use crate::storage::engine::Engine;
use crate::storage::keys;

/// Handles to everything that a store keeps on disk for its replicas. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Databases {
    pub store: StoreId,
    /// The cluster versions that this binary supports.
    pub supported: SupportedVersions,
    /// The data engine (`data/`), with the rows of all ranges.
    pub engine: Engine,
    /// The Raft logs (`raft/`).
    pub log: LogEngine,
    /// The tombstones of destroyed replicas, and the *intents*: records of operations with several
    /// steps, from which a restart finishes them. Both are stored in `log`.
    pub local_state: LocalState,
}

impl Databases {
    /// Loads the local state from `log`.
    pub(crate) fn load(
        store: StoreId,
        supported: SupportedVersions,
        engine: Engine,
        log: LogEngine,
    ) -> Result<Self, Error> {
        Ok(Self {
            store,
            supported,
            engine,
            local_state: LocalState::open(log.clone())?,
            log,
        })
    }

    /// Returns the stored metadata of `range`, or `None` if the store has no data for it.
    pub(super) async fn range_row(&self, range: RangeId) -> Result<Option<RangeRow>, Error> {
        let encoded = self.engine.snapshot().await?.get(&keys::range_row(range))?;
        Ok(encoded.map(RangeRow::decode).transpose()?)
    }
}
