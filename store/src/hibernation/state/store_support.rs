//! Lease support that this store gives to and receives from its peers.
//!
//! A hibernated leader sends no heartbeats, so it cannot renew the leader lease under which it
//! serves reads. Its store instead obtains support from each peer store, with one periodic message
//! for all ranges. `loops::store_support` sends those messages.
//!
//! A store's *support* is its promise that those of its followers that have *fortified* (opted in
//! for) a leader on the other store will not vote against that leader for one lease duration. The
//! support *epoch* changes whenever one of them withdraws. See `holdfast_raft::fortification`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use holdfast_common::proto::hibernation::MAX_REPLICAS;
use holdfast_common::types::ids::{RangeId, StoreId};
use holdfast_raft::fortification::Support;
use parking_lot::Mutex;

/// Time for which a store's support is still renewed after a read last relied on it.
const SUPPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of ranges that request fortification per heartbeat interval. The rest wait for
/// the next one.
const MAX_BATCH: usize = 512;

const _: () = assert!(MAX_BATCH <= MAX_REPLICAS, "a batch must fit in one message");

/// Lease support between this store and its peers.
#[derive(Debug, Default)]
pub(crate) struct StoreSupport {
    /// Support that this store gives to others.
    given: Mutex<HashMap<StoreId, Arc<Support>>>,
    /// Support that this store receives from others.
    received: Mutex<HashMap<StoreId, SupportState>>,
    /// Ranges whose local leaders are waiting to request fortification.
    pending: Mutex<Vec<RangeId>>,
}

/// Latest support response from a peer store.
#[derive(Debug)]
struct SupportState {
    epoch: u64,
    /// Send time of the request.
    requested_at: Instant,
    /// Last time a read relied on this support.
    last_used: Instant,
}

impl StoreSupport {
    /// Returns the time from which the latest support of `store` runs, if it is in `epoch`. Marks
    /// the support as in use, so that it is renewed.
    pub(crate) fn supported_since(
        &self,
        store: StoreId,
        epoch: u64,
        now: Instant,
    ) -> Option<Instant> {
        let mut received = self.received.lock();
        let state = received
            .get_mut(&store)
            .filter(|state| state.epoch == epoch)?;
        state.last_used = now;
        Some(state.requested_at)
    }

    /// Queues a fortification request for the hibernated leader of `range`, which serves reads but
    /// has no support. Call only once until the request is [taken](Self::take_pending).
    pub(crate) fn request_fortification(&self, range: RangeId) {
        self.pending.lock().push(range);
    }

    pub(crate) fn take_pending(&self) -> Vec<RangeId> {
        let mut pending = self.pending.lock();
        let count = pending.len().min(MAX_BATCH);
        pending.drain(..count).collect()
    }

    /// Returns the stores whose support is in use, and drops the others.
    pub(crate) fn in_use(&self, now: Instant) -> Vec<StoreId> {
        let mut received = self.received.lock();
        received.retain(|_, state| {
            now.saturating_duration_since(state.last_used) < SUPPORT_IDLE_TIMEOUT
        });
        received.keys().copied().collect()
    }

    /// Records the response of `store` to a request sent at `requested_at`. If responses are
    /// reordered, the latest request wins.
    pub(crate) fn record_response(&self, store: StoreId, epoch: u64, requested_at: Instant) {
        let mut received = self.received.lock();
        let state = received.entry(store).or_insert(SupportState {
            epoch,
            requested_at,
            last_used: requested_at,
        });
        if requested_at >= state.requested_at {
            (state.epoch, state.requested_at) = (epoch, requested_at);
        }
    }

    /// Returns the support that this store gives to `store`, and creates it on first use.
    pub(crate) fn given_to(&self, store: StoreId, lease: Duration) -> Arc<Support> {
        let mut given = self.given.lock();
        let support = given
            .entry(store)
            .or_insert_with(|| Arc::new(Support::new(lease)));
        support.clone()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const STORE: StoreId = StoreId(2);

    #[test]
    fn support_is_per_epoch_and_runs_from_request_time() {
        let supports = StoreSupport::default();
        let start = clock::now();
        let ms = |ms| start + Duration::from_millis(ms);
        assert_eq!(supports.supported_since(STORE, 7, start), None);
        supports.record_response(STORE, 7, ms(300));
        supports.record_response(STORE, 6, ms(150));
        assert_eq!(supports.supported_since(STORE, 7, ms(400)), Some(ms(300)));
        supports.record_response(STORE, 8, ms(450));
        assert_eq!(supports.supported_since(STORE, 7, ms(500)), None);
    }

    #[test]
    fn unused_support_is_not_renewed() {
        let supports = StoreSupport::default();
        let start = clock::now();
        supports.record_response(STORE, 7, start);
        supports.supported_since(STORE, 7, start + Duration::from_secs(5));
        assert_eq!(supports.in_use(start + SUPPORT_IDLE_TIMEOUT), [STORE]);
        assert!(
            supports
                .in_use(start + Duration::from_secs(5) + SUPPORT_IDLE_TIMEOUT)
                .is_empty()
        );
        assert_eq!(
            supports.supported_since(STORE, 7, start + SUPPORT_IDLE_TIMEOUT),
            None
        );
    }

    #[test]
    fn fortification_requests_are_batched_in_order() {
        let supports = StoreSupport::default();
        (0..=MAX_BATCH as u64).for_each(|range| supports.request_fortification(RangeId(range)));
        assert_eq!(supports.take_pending().len(), MAX_BATCH);
        assert_eq!(supports.take_pending(), [RangeId(MAX_BATCH as u64)]);
        assert!(supports.take_pending().is_empty());
    }
}
