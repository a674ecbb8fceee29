//! Wake queue: runs the [tasks](crate::replica::leadership::wake) of the replicas that must wake or
//! campaign, in order of priority.
//!
//! A failed store may have led thousands of ranges, and electing new leaders for all of them takes
//! seconds. The same holds after a full cluster restart. So the [failure
//! detector](super::failure_detector) processes a limited number per pass, and a range that a
//! client is waiting for [skips the queue](crate::replica::leadership::wake::expedite).

use std::sync::Arc;

use holdfast_common::env::clock::Instant;

use crate::host::Host;
use crate::replica::Replica;
use crate::replica::leadership::wake::{execute, wake_task};

/// Maximum number of replicas processed per pass.
const MAX_WAKES_PER_PASS: usize = 128;

/// Maximum number of those that have no leader. Elections expedited for clients are additional and
/// need time too.
const MAX_CAMPAIGNS_PER_PASS: usize = 64;

/// Wakes or starts campaigns on the most urgent replicas and returns their number.
pub(super) fn run_pass(host: &Host, now: Instant) -> usize {
    let replicas = host.replicas();
    let mut tasks: Vec<_> = replicas
        .iter()
        .inspect(|replica| replica.update_campaign_gate(now))
        .filter_map(|replica| Some((replica, wake_task(replica, now)?)))
        .collect();
    let is_active_leader =
        |replica: &&Arc<Replica>| !replica.is_hibernated() && replica.is_leader();
    let leaders = replicas.iter().filter(is_active_leader).count();
    let mut wake_budget = 0..host.ctx.hibernation.active_replicas.wake_budget(leaders);
    let mut campaign_budget = 0..MAX_CAMPAIGNS_PER_PASS;
    tasks.sort_by_cached_key(|(replica, tasks)| {
        // The system range goes first, because all writes depend on it.
        let key = tasks.sort_key(replica.range, replica.campaign_attempts());
        (!replica.is_system(), key)
    });
    tasks.retain(|(_, tasks)| match tasks.can_wait() {
        true => wake_budget.next().is_some(),
        false => campaign_budget.next().is_some(),
    });
    tasks.truncate(MAX_WAKES_PER_PASS);
    tasks
        .iter()
        .for_each(|(replica, tasks)| execute(replica, *tasks, now));
    tasks.len()
}
