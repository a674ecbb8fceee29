//! Whether a replica's bounds are those that its range has now: it has applied every split and merge.
//!
//! Each of them raises the version of the bounds. So a leader that answers a linearizable read under the version that this
//! replica has says that it has missed none. One that says that they are stale answers just as late: once it holds a lease, or a majority has
//! answered it.

use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::proto::kv::{self, Consistency, GetAnswer, GetRequest, Target};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::client::Lane;
use holdfast_common::types::key::Key;

use super::Replica;

impl Replica {
    /// Whether this replica has applied every split and merge of its range that was done before the call. None when that can't be learnt
    /// within `patience`.
    pub(crate) async fn bounds_are_current(&self, patience: Duration) -> Option<bool> {
        let held = self.descriptor()?;
        let bounds = held.epoch.bounds;
        if self.leads() {
            let confirmed = clock::timeout(patience, self.confirm()).await;
            let now = self.descriptor().map(|now| now.epoch.bounds);
            return matches!(confirmed, Ok(Ok(()))).then_some(now == Some(bounds));
        }
        let (range, start) = (self.range, held.span.start());
        let first = if start.is_empty() { &[0] } else { &start[..] };
        let request = GetRequest {
            target: Target { range, bounds },
            consistency: Consistency::Linearizable,
            key: Key::new(first.to_vec()).ok()?,
        };
        match self.ask_leader(&request, patience).await? {
            // Who finds the key held has looked at the bounds before.
            Ok(_) | Err(kv::Error::Locked(_)) => Some(true),
            Err(kv::Error::StaleEpoch { .. }) => Some(false),
            Err(_) => None,
        }
    }

    /// Whether a majority answers the range's leader, which is another replica. It is asked under bounds that no range has: in the middle
    /// of whatever, it says that they are stale, and only once it holds a lease, or a majority has answered it.
    pub(crate) async fn leader_has_majority(&self, patience: Duration) -> bool {
        let Ok(key) = Key::new(vec![0]) else {
            return false;
        };
        let request = GetRequest {
            target: Target {
                range: self.range,
                bounds: u64::MAX,
            },
            consistency: Consistency::Linearizable,
            key,
        };
        let answer = self.ask_leader(&request, patience).await;
        matches!(answer, Some(Err(kv::Error::StaleEpoch { .. })))
    }

    /// What the leader answers to a read.
    async fn ask_leader(
        &self,
        request: &GetRequest,
        patience: Duration,
    ) -> Option<Result<GetAnswer, kv::Error>> {
        let leader = self.leader().filter(|leader| *leader != self.id)?;
        let address = self.site.addresses.get(self.store_of(leader)?)?;
        let deadline = clock::now() + patience;
        let peer = self.site.client.peer(&address, Lane::Bulk);
        let answer = peer.call(method::KV_GET, proto::encode(request), deadline).await;
        proto::decode(&answer.ok()?).ok()
    }
}
