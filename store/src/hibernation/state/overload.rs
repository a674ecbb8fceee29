//! Overload mode: prevents election storms while a store has too many active replicas ([ADR
//! 20](../../../../docs/adr/0020-active-replica-limit.md)).
//!
//! Every active replica's timers cost CPU. With thousands running, heartbeats arrive late,
//! followers campaign, and each new leader is replaced before it has been stable long enough to
//! hibernate. No range hibernates again, even after the original trigger is gone. So under
//! overload:
//!
//! - Leaders hibernate as soon as they can, without waiting for followers to catch up.
//! - Leaders that must wake for a returning store do so only as others hibernate.
//! - Election timers are disabled. Leaderless replicas, such as after a restart, campaign through
//!   the wake queue (`loops::wake_queue`).
//! - Followers tolerate a silent leader while its store is alive ([`tolerates_silence`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

/// Maximum time a follower tolerates a silent leader under overload. The leader may have stepped
/// down without any other replica knowing.
const MAX_LEADER_SILENCE: Duration = Duration::from_secs(10);

/// Time that overload mode lasts after the count was last over the limit, so that the remaining
/// replicas hibernate too. Otherwise a number just under the limit would stay active for the full
/// hibernation delay.
const OVERLOAD_COOLDOWN: Duration = Duration::from_secs(2);

/// Number of leaders that may wake in each scan of the wake queue, however many are active. The
/// active ones might never hibernate, and must not block the others forever.
const MIN_WAKES_PER_PASS: usize = 16;

/// Counts a store's active (not hibernated) replicas and detects overload.
#[derive(Debug)]
pub(crate) struct ActiveReplicas {
    /// Maximum number of active replicas without overload.
    limit: usize,
    count: Arc<AtomicUsize>,
    /// Last tick at which the count was over the limit.
    last_over_limit: Mutex<Option<Instant>>,
    /// True if the cooldown was still running at the last tick.
    in_cooldown: AtomicBool,
}

/// Guard that counts a replica as active until it is dropped.
#[derive(Debug)]
pub(crate) struct ActiveGuard(Arc<AtomicUsize>);

impl ActiveReplicas {
    /// Creates an empty counter. More than `limit` active replicas are an overload.
    pub(crate) fn with_limit(limit: usize) -> Self {
        Self {
            limit,
            count: Arc::default(),
            last_over_limit: Mutex::default(),
            in_cooldown: AtomicBool::new(false),
        }
    }

    /// Counts one more active replica.
    pub(crate) fn register(&self) -> ActiveGuard {
        self.count.fetch_add(1, Ordering::Relaxed);
        ActiveGuard(self.count.clone())
    }

    /// Returns true if too many replicas are active, or recently were.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.in_cooldown.load(Ordering::Relaxed) || self.is_over_limit()
    }

    /// Updates the cooldown. Call periodically.
    pub(crate) fn tick(&self, now: Instant) {
        let mut last_over_limit = self.last_over_limit.lock();
        if self.is_over_limit() {
            *last_over_limit = Some(now);
        }
        let in_cooldown = last_over_limit
            .is_some_and(|last_over_limit| now < last_over_limit + OVERLOAD_COOLDOWN);
        self.in_cooldown.store(in_cooldown, Ordering::Relaxed);
    }

    fn is_over_limit(&self) -> bool {
        self.count.load(Ordering::Relaxed) > self.limit
    }

    /// Returns how many leaders may wake now because a follower's store has returned, given the
    /// number of active `leaders`. Campaigns have a separate limit.
    pub(crate) fn wake_budget(&self, leaders: usize) -> usize {
        self.limit.saturating_sub(leaders).max(MIN_WAKES_PER_PASS)
    }
}

impl Drop for ActiveGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns true if, under overload, a follower keeps following a leader that has been silent for
/// `silence`. The leader is most likely just late. If its store has failed, fast failover does not
/// wait for this timeout.
pub(crate) fn tolerates_silence(silence: Duration) -> bool {
    silence < MAX_LEADER_SILENCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overloaded_while_over_limit() {
        let active = ActiveReplicas::with_limit(2);
        let mut guards = vec![active.register(), active.register()];
        assert!(!active.is_overloaded());
        guards.push(active.register());
        assert!(active.is_overloaded());
        guards.swap_remove(0);
        assert!(!active.is_overloaded());
    }

    #[test]
    fn overload_lasts_through_cooldown() {
        let active = ActiveReplicas::with_limit(0);
        let start = holdfast_common::env::clock::now();
        let guard = active.register();
        active.tick(start);
        drop(guard);
        active.tick(start + OVERLOAD_COOLDOWN / 2);
        assert!(active.is_overloaded());
        active.tick(start + OVERLOAD_COOLDOWN);
        assert!(!active.is_overloaded());
    }

    #[test]
    fn leader_silence_is_tolerated_for_a_while() {
        assert!(tolerates_silence(MAX_LEADER_SILENCE / 2));
        assert!(!tolerates_silence(MAX_LEADER_SILENCE));
    }

    #[test]
    fn wake_budget_shrinks_to_minimum() {
        let active = ActiveReplicas::with_limit(256);
        let wake_budget = [0, 200, 256, 3_000].map(|leaders| active.wake_budget(leaders));
        assert_eq!(
            wake_budget,
            [256, 56, MIN_WAKES_PER_PASS, MIN_WAKES_PER_PASS]
        );
    }
}
