//! The recent slow requests of all routers. Performs no I/O.

use std::collections::BTreeMap;

use holdfast_common::fair_share::eviction_victim;
use holdfast_common::proto;
use holdfast_common::proto::router::{MAX_SLOW_REQUESTS, SlowRequest};

/// Maximum number of entries.
const CAPACITY: usize = 512;

/// Maximum encoded size of an entry, in bytes. A router sends less than half of this.
const MAX_ENTRY_BYTES: usize = 8 << 10;

/// The slow requests reported to this leader.
#[derive(Default)]
pub(crate) struct SlowRequests {
    last_id: u64,
    /// Each request and the address of its router, by ID.
    entries: BTreeMap<u64, (String, SlowRequest)>,
}

impl SlowRequests {
    /// Adds the requests from one heartbeat of a router. If the log is full, evicts the oldest
    /// entry of the user that has the most, so that one user cannot displace the entries of the
    /// others.
    pub(crate) fn record(&mut self, router: &str, requests: Vec<SlowRequest>) {
        for request in requests.into_iter().take(MAX_SLOW_REQUESTS) {
            if proto::encoded_len(&request) > MAX_ENTRY_BYTES {
                continue;
            }
            self.last_id += 1;
            self.entries
                .insert(self.last_id, (router.to_owned(), request));
            let owners = self
                .entries
                .iter()
                .map(|(id, (_, request))| (request.owner, *id));
            if self.entries.len() > CAPACITY
                && let Some(victim) = eviction_victim(owners)
            {
                self.entries.remove(&victim);
            }
        }
    }

    /// Returns the ID, router and request of the entries up to the ID `from`, newest first.
    pub(crate) fn list(&self, from: u64) -> impl Iterator<Item = (u64, &str, &SlowRequest)> {
        let entries = self.entries.range(..=from).rev();
        entries.map(|(id, (router, request))| (*id, router.as_str(), request))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::types::principal::PrincipalId;

    use super::*;

    #[test]
    fn log_is_bounded_and_a_busy_tenant_evicts_only_its_own_entries() {
        let request = |tenant, key_bytes| SlowRequest {
            owner: PrincipalId::Tenant(tenant),
            key: vec![0; key_bytes],
            ..SlowRequest::default()
        };
        let mut log = SlowRequests::default();
        log.record("a", vec![request(1, MAX_ENTRY_BYTES), request(1, 1)]);
        for _ in 0..40 {
            log.record("b", vec![request(2, 1); 100]);
        }
        assert_eq!(log.last_id, 1 + 40 * MAX_SLOW_REQUESTS as u64);
        assert_eq!(log.list(u64::MAX).count(), CAPACITY);
        assert_eq!(log.list(100).next(), Some((1, "a", &request(1, 1))));
    }
}
