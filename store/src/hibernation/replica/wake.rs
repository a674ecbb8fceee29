//! Decides if one replica must wake or campaign, given current store liveness, and how urgently.
//!
//! The wake queue (`loops::wake_queue`) runs these tasks for all replicas of a store. A
//! range that a client is waiting for [skips the queue](expedite).
//!
//! A replica's *rank* is its place in the order in which the followers of a failed leader campaign.
//! Rank 0 goes first, and each further rank waits one more heartbeat interval.
//!
//! A hibernated replica has no Raft timers, so it learns of a failure from *store liveness*, which
//! pings the stores that some local replica *watches*. If a store has too many active replicas, it
//! is *overloaded* and disables their election timers too, so they also campaign from here. See
//! `docs/internals/hibernation.md`.

use holdfast_common::env::clock;
use holdfast_common::env::clock::Instant;
use holdfast_common::types::ids::RangeId;

use super::policy;
use crate::metrics::WakeCause;
use crate::replica::Replica;

/// A pending wake-up or campaign of one replica.
#[derive(Clone, Copy)]
pub(crate) struct WakeTask {
    rank: u32,
    /// Reason to wake a hibernated replica. `None` for an active replica that should campaign.
    cause: Option<WakeCause>,
    priority: WakePriority,
}

/// State of the range while the task waits, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WakePriority {
    /// The leader's store has failed.
    LeaderLost,
    /// This replica knows of no leader, though others may.
    Leaderless,
    /// The leader has long been silent, but its store is alive. It may have stepped down and be
    /// waiting in its own store's queue.
    LeaderSilent,
    /// The range is serving. This replica is its leader, and a follower's store has returned.
    Serving,
}

impl WakeTask {
    /// Returns true if the range serves requests even while the task is pending.
    pub(crate) fn can_wait(self) -> bool {
        self.priority == WakePriority::Serving
    }

    /// Returns the queue order. Replicas with failed `attempts`, perhaps for lack of a quorum,
    /// never delay a first attempt. Even and odd ranks go through the ranges in opposite
    /// directions, so that two stores don't campaign for the same ranges at the same time.
    pub(crate) fn sort_key(self, range: RangeId, attempts: u32) -> impl Ord + use<> {
        let range_order = if self.rank.is_multiple_of(2) {
            range.0
        } else {
            !range.0
        };
        (
            self.can_wait(),
            attempts,
            self.priority,
            self.rank,
            range_order,
        )
    }
}

/// Called when a client needs the leader and reached `replica` instead. If the range has no leader,
/// wakes the replica or starts its campaign ahead of the queue.
pub(crate) fn expedite(replica: &Replica) {
    let now = clock::now();
    if let Some(task) = wake_task(replica, now).filter(|task| !task.can_wait())
        && replica.try_expedite(task.rank, now)
    {
        execute(replica, task, now);
    }
}

/// Wakes the replica if it is hibernated, and campaigns if it needs a new leader. A replica that
/// has just restarted does not campaign: it may still be bound by a lease that it granted before
/// (its *vote embargo*).
pub(crate) fn execute(replica: &Replica, task: WakeTask, now: Instant) {
    task.cause.iter().for_each(|cause| replica.wake(*cause));
    if matches!(task.cause, None | Some(WakeCause::LeaderLost)) && !replica.in_vote_embargo(now) {
        replica.campaign();
    }
}

/// Returns the pending task of `replica`, if any. Also keeps the stores that it depends on watched.
pub(crate) fn wake_task(replica: &Replica, now: Instant) -> Option<WakeTask> {
    let hibernation = &replica.ctx.hibernation;
    let status = |store| hibernation.liveness.status(store, now);
    let Some(state) = replica.hibernate_state() else {
        return campaign_task(replica, now);
    };
    let depends_on = state.depends_on.iter().map(|(store, _)| *store);
    depends_on
        .chain(state.unreachable.iter().copied())
        .for_each(|store| hibernation.liveness.watch(store, now));
    // If a follower's store has stopped responding, a hibernated leader notes it as unreachable.
    // That follower may campaign when it returns, so the leader must wake then.
    if let Some(updated) = policy::without_suspected(&state, status) {
        replica.replace_hibernate_state(updated, &state);
    }
    let cause = policy::wake_cause(&state, status, hibernation.heartbeat_interval)?;
    Some(WakeTask {
        rank: state.rank,
        cause: Some(cause),
        priority: if state.is_leader {
            WakePriority::Serving
        } else {
            WakePriority::LeaderLost
        },
    })
}

/// Like [`wake_task`] for an active replica: returns a task if it should campaign.
fn campaign_task(replica: &Replica, now: Instant) -> Option<WakeTask> {
    let hibernation = &replica.ctx.hibernation;
    for store in replica.peer_stores() {
        hibernation.liveness.watch(store, now);
    }

    let is_overloaded = hibernation.active_replicas.is_overloaded();
    let (priority, rank) = match replica.leader_store_and_rank() {
        Some((store, rank)) => {
            // If the leader's store has failed, its followers campaign in rank order. That applies
            // only until openraft's own election timers take over, which under overload they never
            // do.
            let lost_for = hibernation
                .liveness
                .leader_lost_for(store, replica.leader_since(), now);
            let lost_for =
                lost_for.filter(|since| policy::in_fast_failover_window(*since, is_overloaded));
            if policy::should_campaign(lost_for, rank, hibernation.heartbeat_interval) {
                (WakePriority::LeaderLost, rank)
            } else {
                // A silent leader may have stepped down and be about to campaign again. It then has
                // rank 0, so its followers go one rank later.
                replica
                    .is_leader_silent_too_long(now)
                    .then_some((WakePriority::LeaderSilent, rank + 1))?
            }
        }
        None => {
            let leaderless_for = replica.leaderless_for(now)?;
            let lease = replica.ctx.lease_config.duration;
            policy::should_campaign_leaderless(leaderless_for, lease, is_overloaded)
                .then_some((WakePriority::Leaderless, 0))?
        }
    };

    (!replica.in_vote_embargo(now) && replica.can_campaign_again(now)).then_some(WakeTask {
        rank,
        cause: None,
        priority,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_attempts_come_first_and_ranks_alternate_direction() {
        use WakePriority::{LeaderLost, LeaderSilent, Leaderless, Serving};
        let ordered = [
            (LeaderLost, 1, 0, 0),
            (LeaderLost, 2, 0, 0),
            (LeaderLost, 2, 1, 0),
            (LeaderLost, 1, 1, 0),
            (Leaderless, 0, 0, 0),
            (LeaderSilent, 0, 1, 0),
            (LeaderLost, 0, 0, 1),
            (Serving, 0, 0, 0),
        ];
        let keys = ordered.map(|(priority, range, rank, attempts)| {
            let cause = None;
            WakeTask {
                rank,
                cause,
                priority,
            }
            .sort_key(RangeId(range), attempts)
        });
        assert!(keys.is_sorted_by(|one, next| one < next));
    }
}
