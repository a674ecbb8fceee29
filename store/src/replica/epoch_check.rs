//! Checks that a replica's bounds are current, meaning that it has applied every split and merge of
//! its range.
//!
//! Each split or merge increments the bounds version. So if the leader serves a linearizable read
//! at this replica's version, the replica has missed none. A `StaleEpoch` response is equally
//! authoritative, because the leader sends it only with a valid lease or after ReadIndex.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{self, Consistency, GetRequest, GetResponse, TargetRange};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::client::Lane;
use holdfast_common::types::key::Key;

use super::Replica;

impl Replica {
    /// Checks if this replica has applied every split and merge that completed before the call.
    /// Returns `None` if that cannot be determined within `timeout`.
    pub(crate) async fn bounds_are_current(&self, timeout: Duration) -> Option<bool> {
        let descriptor = self.descriptor()?;
        let bounds = descriptor.epoch.bounds;
        if self.is_leader() {
            let confirmed = clock::timeout(timeout, self.read_index()).await;
            let current = self.descriptor().map(|current| current.epoch.bounds);
            return matches!(confirmed, Ok(Ok(()))).then_some(current == Some(bounds));
        }
        let range = self.range;
        // A follower reads any key of the range from the leader. The start key will do, unless it
        // is empty, which is not a valid key.
        let start = descriptor.span.start();
        let first = if start.is_empty() { &[0] } else { &start[..] };
        let request = GetRequest {
            target: TargetRange { range, bounds },
            consistency: Consistency::Linearizable,
            key: Key::new(first.to_vec()).ok()?,
            keys_only: false,
        };
        match self.get_from_leader(&request, timeout).await? {
            // The leader checks the bounds before it checks locks.
            Ok(_) | Err(kv::Error::Locked(_)) => Some(true),
            Err(kv::Error::StaleEpoch { .. }) => Some(false),
            Err(_) => None,
        }
    }

    /// Returns true if the leader, which must be another replica, can reach a quorum. The probe
    /// uses an impossible bounds version. The leader returns `StaleEpoch` for it even during a
    /// split or merge, but only with a valid lease or after ReadIndex.
    pub(crate) async fn leader_has_quorum(&self, timeout: Duration) -> bool {
        let Ok(key) = Key::new(vec![0]) else {
            return false;
        };
        let request = GetRequest {
            target: TargetRange {
                range: self.range,
                bounds: u64::MAX,
            },
            consistency: Consistency::Linearizable,
            key,
            keys_only: false,
        };
        let response = self.get_from_leader(&request, timeout).await;
        matches!(response, Some(Err(kv::Error::StaleEpoch { .. })))
    }

    /// Sends a read to the leader and returns its response.
    async fn get_from_leader(
        &self,
        request: &GetRequest,
        timeout: Duration,
    ) -> Option<Result<GetResponse, kv::Error>> {
        let leader = self.leader().filter(|leader| *leader != self.id)?;
        let address = self.ctx.addresses.get(self.store_of(leader)?)?;
        let deadline = clock::now() + timeout;
        let peer = self.ctx.client.peer(&address, Lane::Bulk);
        let response = peer
            .call(method::KV_GET, proto::encode(request), deadline)
            .await;
        Some(proto::timing::decode(&response.ok()?).ok()?.0)
    }
}
