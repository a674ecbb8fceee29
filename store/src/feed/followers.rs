//! Has the other replicas of a watched range remember what changes, so that any of them can go on when its leader is lost.
//!
//! The leader's store tells theirs: when somebody begins to watch, when the range has other members, and again and again, for a store may have
//! been started anew. That is one message for all the ranges that two stores share. It says for how long, so nobody has to take it back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::proto::feed::{Keep, MAX_KEPT};
use holdfast_common::proto::{self, method};
use holdfast_common::rpc::Lane;
use holdfast_common::types::ids::{RangeId, StoreId};
use tokio_util::sync::CancellationToken;

use super::WANTED;
use crate::host::Host;
use crate::replica::Replica;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_secs(5);

/// The ranges that a store is to remember the changes of, each with for how long, milliseconds.
type Ranges = Vec<(RangeId, u32)>;

/// Looks after what is remembered here, and elsewhere for the ranges that are led here, until `shutdown`.
pub(crate) async fn run(host: Arc<Host>, shutdown: CancellationToken) {
    let mut ticks = clock::every(INTERVAL);
    loop {
        let replicas = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            _ = ticks.tick() => host.replicas(),
            ranges = host.site.feeds.to_announce() => {
                ranges.into_iter().filter_map(|range| host.replica(range)).collect()
            }
        };
        let now = clock::now();
        for (store, ranges) in wanted(&host, &replicas, now) {
            for ranges in ranges.chunks(MAX_KEPT) {
                tell(&host, store, ranges.to_vec(), now);
            }
        }
    }
}

/// What each of the other stores is to remember. What nobody wants any more is forgotten here.
fn wanted(host: &Host, replicas: &[Arc<Replica>], now: Instant) -> BTreeMap<StoreId, Ranges> {
    let mut wanted: BTreeMap<_, Ranges> = BTreeMap::new();
    for replica in replicas {
        let left = replica.shared.feed().tend(now);
        let Some(left) = left.filter(|_| replica.leads()) else {
            continue;
        };
        let left_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        let descriptor = replica.descriptor();
        let members = descriptor.iter().flat_map(|range| &range.replicas);
        for member in members.filter(|member| member.store != host.site.store) {
            let ranges = wanted.entry(member.store).or_default();
            ranges.push((replica.range, left_ms));
        }
    }
    wanted
}

/// Lost, it is said again.
fn tell(host: &Host, store: StoreId, ranges: Ranges, now: Instant) {
    let Some(address) = host.site.addresses.get(store) else {
        return;
    };
    let peer = host.site.client.peer(&address, Lane::Fast);
    let body = proto::encode(&Keep { ranges });
    peer.call_with(method::STORE_KEEP, body, now + INTERVAL, drop);
}

impl Host {
    /// A range has other bounds or members: those who are new are to remember, too.
    pub(crate) fn keep_elsewhere(&self, range: RangeId) {
        let replica = self.replica(range);
        if replica.is_some_and(|replica| replica.shared.feed().is_kept()) {
            self.site.feeds.announce(range);
        }
    }

    /// Remembers what changes in the ranges that a leader's store names, as far as they have replicas here.
    pub(crate) fn keep(&self, request: &Keep) {
        let now = clock::now();
        for (range, left_ms) in request.ranges.iter().take(MAX_KEPT) {
            if let Some(replica) = self.replica(*range) {
                let left = Duration::from_millis(u64::from(*left_ms)).min(WANTED);
                replica.shared.feed().keep(&self.site.feeds, now + left);
            }
        }
    }
}
