//! Keeps the leases of a few hibernated leaders valid, so that their next write takes one round
//! trip. openraft appends only under a lease from the group's own messages, which store support
//! cannot replace.

use std::cmp::Reverse;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;

use crate::host::Host;

/// Interval between passes over all replicas, which choose the leaders.
const SELECT_INTERVAL: Duration = Duration::from_secs(1);

/// Renews leases until the future is dropped.
pub(super) async fn run(host: &Host) {
    let mut ticks = clock::every(host.ctx.hibernation.heartbeat_interval);
    loop {
        let ranges = last_written(host);
        let selected_at = clock::now();
        while selected_at.elapsed() < SELECT_INTERVAL {
            ticks.tick().await;
            for replica in ranges.iter().filter_map(|range| host.replica(*range)) {
                replica.keep_lease(clock::now());
            }
        }
    }
}

/// Returns the most recently written ranges that this store leads.
fn last_written(host: &Host) -> Vec<RangeId> {
    let mut leaders: Vec<_> = host
        .replicas()
        .iter()
        .filter(|replica| replica.is_leader() && !replica.is_system())
        .map(|replica| (Reverse(replica.shared.read().last_revision), replica.range))
        .collect();
    leaders.sort_unstable();
    leaders.truncate(host.ctx.hibernation.renewed_leases);
    leaders.into_iter().map(|(_, range)| range).collect()
}
