//! Placement state that the store retains, and returns to a placement driver whose disk was rolled
//! back.
//!
//! After a rollback, the placement driver could allocate an ID twice, or turn authentication off.
//! So each heartbeat carries the highest IDs and the authentication setting that this store has
//! seen, from which the placement driver detects the loss (`docs/internals/disk-rollback.md`).

use holdfast_common::proto::placement::{RegisterRequest, ReplicaReport};
use holdfast_common::proto::rollback::{
    IdWatermarks, RestoreStateRequest, SeenState, registration_hash,
};
use holdfast_common::types::ids::StoreId;
use holdfast_raft::log::LogEngine;

/// Keys under which the state is saved in the Raft log engine, outside any Raft group.
const IDS_KEY: &[u8] = b"placement/ids";
const AUTH_KEY: &[u8] = b"placement/auth";

/// The newest placement state that this store has seen.
pub(super) struct RetainedState {
    log: LogEngine,
    ids: IdWatermarks,
    auth_required: Option<bool>,
    /// Hash of this store's addresses and labels. It shows whether the placement driver's record of
    /// the store is outdated.
    registration: u64,
}

impl RetainedState {
    /// Loads the state. A read error is ignored here, because it stops the store.
    pub(super) fn load(log: LogEngine, store: &RegisterRequest) -> Self {
        Self {
            ids: log.local_decode(IDS_KEY).ok().flatten().unwrap_or_default(),
            auth_required: log.local_decode(AUTH_KEY).ok().flatten(),
            registration: registration_hash(&store.rpc_address, &store.http_address, &store.labels),
            log,
        }
    }

    /// Returns the summary for a heartbeat with these reports, and first records the IDs in them.
    /// The placement driver also sends operator steps directly, so a replica can have an ID above
    /// the counters in the last heartbeat response.
    pub(super) fn summary(&mut self, reports: &[ReplicaReport]) -> SeenState {
        let ids = reports.iter().flat_map(|report| {
            let members = report.descriptor.replicas.iter().map(|member| member.id.0);
            members.chain([report.replica.0, report.descriptor.id.0])
        });
        self.record_id(ids.max().unwrap_or(0));
        SeenState {
            ids: self.ids,
            registration: Some(self.registration),
            auth_required: self.auth_required,
        }
    }

    /// Records that a range or replica ID is allocated.
    fn record_id(&mut self, id: u64) {
        let range_or_replica = self.ids.range_or_replica.max(id.saturating_add(1));
        self.update_ids(IdWatermarks {
            range_or_replica,
            ..self.ids
        });
    }

    /// Retains the IDs from a heartbeat response.
    pub(super) fn update_ids(&mut self, ids: IdWatermarks) {
        if ids != self.ids {
            self.log.local_put_unsynced(IDS_KEY, &ids);
            self.ids = ids;
        }
    }

    /// Retains whether authentication is on. A placement driver that is rolled back, or rebuilt
    /// from the stores after a total loss (an *adoption*), would otherwise start with it off.
    pub(super) fn record_auth(&mut self, required: Option<bool>) {
        if let Some(required) = required
            && self.auth_required.replace(required) != Some(required)
        {
            self.log.local_put_unsynced(AUTH_KEY, &required);
        }
    }

    /// Builds the request that returns the state to the placement driver.
    pub(super) fn restore_request(&self, store: StoreId) -> RestoreStateRequest {
        RestoreStateRequest {
            store,
            ids: self.ids,
            auth_required: self.auth_required == Some(true),
        }
    }
}
