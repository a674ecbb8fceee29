//! Wake queue: runs the [tasks](crate::hibernation::replica::wake) of the replicas that must wake
//! or campaign, in order of priority.
//!
//! A failed store may have led thousands of ranges, and electing new leaders for all of them takes
//! seconds. The same holds after a full cluster restart. So the [failure
//! detector](super::failure_detector) processes a limited number per pass, and a range that a
//! client is waiting for [skips the queue](crate::hibernation::replica::wake::expedite).
//!
//! The failure detector runs on a periodic *tick*, and a *pass* is one scan of all replicas during
//! a tick. A store is *overloaded* while too many of its replicas are active, that is, not
//! hibernated.
//!
//! All limits are per worker thread of the runtime, so they scale with the machine.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

use crate::hibernation::replica::wake::{execute, wake_task};
use crate::host::Host;
use crate::replica::Replica;

/// Maximum number of replicas processed per pass.
const MAX_WAKES_PER_PASS: usize = 128;

/// Maximum number of campaigns per tick. The elections that skip the queue for a client come on top
/// of these, and need CPU time too.
const MAX_CAMPAIGNS_PER_TICK: usize = 64;

/// The lowest limit of campaigns per tick, and the step by which it rises.
pub(super) const MIN_CAMPAIGNS_PER_TICK: usize = 4;

/// A tick that runs later than this shows that the store is short of CPU time.
const MAX_TICK_DELAY: Duration = Duration::from_millis(40);

/// Returns the next limit of campaigns per tick, by additive increase and multiplicative decrease.
///
/// If elections saturate the CPU, messages queue for longer than a lease lasts. No range can then
/// serve requests until the last election has ended.
pub(super) fn next_campaign_limit(
    limit: usize,
    is_overloaded: bool,
    tick_delay: Duration,
) -> usize {
    if !is_overloaded {
        MAX_CAMPAIGNS_PER_TICK
    } else if tick_delay > MAX_TICK_DELAY {
        (limit / 2).max(MIN_CAMPAIGNS_PER_TICK)
    } else {
        (limit + MIN_CAMPAIGNS_PER_TICK).min(MAX_CAMPAIGNS_PER_TICK)
    }
}

/// Wakes or starts campaigns on the most urgent replicas and returns their number.
pub(super) fn run_pass(host: &Host, campaign_limit: usize, now: Instant) -> usize {
    // Collect the tasks. On the way, turn each replica's election timer off if the store is
    // overloaded, and on again afterwards.
    let replicas = host.replicas();
    let mut tasks: Vec<_> = replicas
        .iter()
        .inspect(|replica| replica.update_campaign_gate(now))
        .filter_map(|replica| Some((replica, wake_task(replica, now)?)))
        .collect();

    // There are two budgets. A task that can wait only wakes a leader because a follower's store
    // has returned, and is limited by the number of leaders that are already active. All other
    // tasks count as campaigns.
    let is_active_leader =
        |replica: &&Arc<Replica>| !replica.is_hibernated() && replica.is_leader();
    let leaders = replicas.iter().filter(is_active_leader).count();
    let mut wake_budget = 0..host.ctx.hibernation.active_replicas.wake_budget(leaders);
    let threads = tokio::runtime::Handle::current().metrics().num_workers();
    let mut campaign_budget = 0..campaign_limit * threads;

    // Run the most urgent tasks that fit into their budgets.
    tasks.sort_by_cached_key(|(replica, tasks)| {
        // The system range goes first, because all writes depend on it.
        let key = tasks.sort_key(replica.range, replica.campaign_attempts());
        (!replica.is_system(), key)
    });
    tasks.retain(|(_, tasks)| {
        if tasks.can_wait() {
            wake_budget.next().is_some()
        } else {
            campaign_budget.next().is_some()
        }
    });
    tasks.truncate(MAX_WAKES_PER_PASS * threads);
    tasks
        .iter()
        .for_each(|(replica, tasks)| execute(replica, *tasks, now));
    tasks.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_ticks_slow_campaigns_only_under_overload() {
        let next = |is_overloaded, delay| {
            [4, 20, 64].map(|limit| next_campaign_limit(limit, is_overloaded, delay))
        };
        assert_eq!(next(true, 2 * MAX_TICK_DELAY), [4, 10, 32]);
        assert_eq!(next(true, Duration::ZERO), [8, 24, 64]);
        assert_eq!(next(false, 2 * MAX_TICK_DELAY), [64; 3]);
    }
}
