//! Keeps the leader leases of recently written hibernated ranges valid, so that their next write
//! takes one round trip.
//!
//! A hibernated leader sends no heartbeats, so its lease expires. Reads can rely on a promise
//! between stores instead (`store_support`), but openraft appends only under a lease from the
//! group's own messages. The next write would therefore first wait for a round of heartbeats.
//! Renewing every lease would undo the savings of hibernation, so the store renews only those of
//! the ranges that were written last.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use holdfast_common::env::clock;
use holdfast_common::types::ids::RangeId;
use holdfast_common::types::revision::Revision;

use crate::host::Host;

/// Interval between passes over all replicas, which choose the leaders.
const SELECT_INTERVAL: Duration = Duration::from_secs(1);

/// Number of passes for which a write counts as recent.
const RECENT_PASSES: usize = 60;

/// Renews leases until the future is dropped.
pub(super) async fn run(host: &Host) {
    let config = &host.ctx.hibernation;
    let mut ticks = clock::every(config.heartbeat_interval);
    let mut selector = Selector {
        always: config.renewed_leases,
        if_recent: config.recent_leases,
        newest_by_pass: VecDeque::new(),
    };
    loop {
        // Choose the leaders. That visits every replica, so it is done less often than renewals.
        let replicas = host.replicas();
        let leaders = replicas
            .iter()
            .filter(|replica| replica.is_leader() && !replica.is_system())
            .map(|replica| (replica.shared.read().last_revision, replica.range));
        let ranges = selector.select(leaders.collect());
        drop(replicas);

        // Renew their leases at each heartbeat interval until the next pass.
        let selected_at = clock::now();
        while selected_at.elapsed() < SELECT_INTERVAL {
            ticks.tick().await;
            for replica in ranges.iter().filter_map(|range| host.replica(*range)) {
                replica.keep_lease(clock::now());
            }
        }
    }
}

/// Chooses the leaders whose leases are renewed. Performs no I/O.
///
/// A light load on hundreds of ranges writes to each only every few seconds, so each write would
/// find an expired lease. An idle store must still be cheap, so it renews only a few.
struct Selector {
    /// Number of last written ranges that are chosen however old their writes are.
    always: usize,
    /// Maximum number of chosen ranges whose last write is recent.
    if_recent: usize,
    /// The highest revision that had been seen at each of the last passes, oldest first.
    newest_by_pass: VecDeque<Revision>,
}

impl Selector {
    /// Makes a pass over the store's leaders, each with the revision of its last write.
    fn select(&mut self, mut leaders: Vec<(Revision, RangeId)>) -> Vec<RangeId> {
        leaders.sort_unstable_by_key(|(revision, range)| (Reverse(*revision), *range));

        // A replica knows the revision of its last write, but not its time. So remember the highest
        // revision at each pass.
        let newest = leaders.first().map(|(revision, _)| *revision);
        if let Some(newest) = newest.max(self.newest_by_pass.back().copied()) {
            self.newest_by_pass.push_back(newest);
        }
        if self.newest_by_pass.len() > RECENT_PASSES {
            self.newest_by_pass.pop_front();
        }

        // A write is recent if its revision is above that of the oldest remembered pass.
        let old = self.newest_by_pass.front();
        let recent = leaders.partition_point(|(revision, _)| Some(revision) > old);
        leaders.truncate(recent.min(self.if_recent).max(self.always));
        leaders.into_iter().map(|(_, range)| range).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_ranges_are_renewed_until_they_have_been_idle() {
        let mut selector = Selector {
            always: 1,
            if_recent: 3,
            newest_by_pass: VecDeque::new(),
        };
        let mut select = |revisions: [u64; 4]| {
            let leaders = revisions.map(Revision).into_iter().zip((0..).map(RangeId));
            let ranges = selector.select(leaders.collect());
            Vec::from_iter(ranges.into_iter().map(|range| range.0))
        };
        assert_eq!(select([1, 2, 3, 4]), [3]);
        assert_eq!(select([6, 5, 3, 4]), [0, 1]);
        assert_eq!(select([6, 5, 7, 8]), [3, 2, 0]);

        let last = (0..RECENT_PASSES).map(|_| select([6, 5, 7, 8])).last();
        assert_eq!(last, Some(vec![3]));
    }
}
