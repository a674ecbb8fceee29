//! Makes the followers of a watched range buffer changes, so that any of them can serve watches
//! after a failover.
//!
//! The leader's store sends the request when a watch starts, when the membership changes, and
//! periodically, because a store may have restarted. One message covers all ranges that two stores
//! share. It carries a retention time, so it never has to be revoked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::{FeedRetainRequest, MAX_RETAIN_RANGES};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{RangeId, StoreId};
use tokio_util::sync::CancellationToken;

use crate::fsm::change_feed::RETENTION;
use crate::host::Host;
use crate::replica::Replica;

/// Interval between refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The ranges whose changes a store should buffer, each with a retention time in milliseconds.
type RangeRetentions = Vec<(RangeId, u32)>;

/// Maintains the local feeds, and the followers' feeds of the ranges that this store leads, until
/// `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut ticks = clock::every(REFRESH_INTERVAL);
    loop {
        let replicas = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            _ = ticks.tick() => host.replicas(),
            ranges = host.ctx.feeds.next_announcements() => {
                ranges.into_iter().filter_map(|range| host.replica(range)).collect()
            }
        };
        let now = clock::now();
        for (store, ranges) in retentions_by_store(&host, &replicas, now) {
            for ranges in ranges.chunks(MAX_RETAIN_RANGES) {
                send_retentions(&host, store, ranges.to_vec(), now);
            }
        }
    }
}

/// Returns the ranges that each other store should buffer. Also drops the local buffers that have
/// expired.
fn retentions_by_store(
    host: &Host,
    replicas: &[Arc<Replica>],
    now: Instant,
) -> BTreeMap<StoreId, RangeRetentions> {
    let mut by_store: BTreeMap<_, RangeRetentions> = BTreeMap::new();
    for replica in replicas {
        let remaining = replica.shared.feed().maintain(now);
        let Some(remaining) = remaining.filter(|_| replica.is_leader()) else {
            continue;
        };
        let remaining_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
        let descriptor = replica.descriptor();
        let members = descriptor.iter().flat_map(|range| &range.replicas);
        for member in members.filter(|member| member.store != host.ctx.store) {
            let ranges = by_store.entry(member.store).or_default();
            ranges.push((replica.range, remaining_ms));
        }
    }
    by_store
}

/// Best effort: the next refresh replaces a lost message.
fn send_retentions(host: &Host, store: StoreId, ranges: RangeRetentions, now: Instant) {
    let Some(address) = host.ctx.addresses.get(store) else {
        return;
    };
    let peer = host.ctx.client.peer(&address, Lane::Fast);
    let body = proto::encode(&FeedRetainRequest { ranges });
    peer.call_with(
        method::STORE_FEED_RETAIN,
        body,
        now + REFRESH_INTERVAL,
        drop,
    );
}

impl Host {
    /// Enables the feeds of the ranges in a leader's request that have a local replica.
    pub(crate) fn enable_feeds(&self, request: &FeedRetainRequest) {
        let now = clock::now();
        for (range, remaining_ms) in request.ranges.iter().take(MAX_RETAIN_RANGES) {
            if let Some(replica) = self.replica(*range) {
                let remaining = Duration::from_millis(u64::from(*remaining_ms)).min(RETENTION);
                replica
                    .shared
                    .feed()
                    .enable(&self.ctx.feeds, now + remaining);
            }
        }
    }
}
