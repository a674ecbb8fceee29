//! What changes while too many replicas of a store are awake ([ADR 20](../../../docs/adr/0020-active-replica-limit.md)).
//!
//! Timers cost processor time for each replica. With thousands running, heartbeats are late, followers campaign, every new leader stays awake
//! for its seconds and is replaced before they are over: nobody ever sleeps again, though what woke them is long past. So in a *crowd*
//!
//! - leaders sleep as soon as they may, and do not wait for followers to catch up;
//! - leaders that have to wake for a store that is back do so as others fall asleep;
//! - nobody campaigns by his timer: who has no leader, as after a start, stands [in turn](super::wake_queue);
//! - followers are patient with a leader that is silent while its store lives ([`bears`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

/// For how long a follower in a crowd bears the silence of a leader. It may lead no more, and nobody else know.
const PATIENCE: Duration = Duration::from_secs(10);

/// For how long there is a crowd after too many were last seen awake: until the rest sleep, too. Else just not too many would stay up for their seconds.
const LINGERS: Duration = Duration::from_secs(2);

/// So many leaders wake in each look however many are awake: those may never sleep.
const TRICKLE: usize = 16;

/// The replicas of a store that are awake.
#[derive(Debug)]
pub(crate) struct Crowd {
    /// So many are none yet.
    limit: usize,
    awake: Arc<AtomicUsize>,
    /// The last look that found too many.
    seen: Mutex<Option<Instant>>,
    /// Whether that was lately, as of the last look.
    lingers: AtomicBool,
}

/// A replica counts as awake for as long as it has this.
#[derive(Debug)]
pub(crate) struct Awake(Arc<AtomicUsize>);

impl Crowd {
    /// Nobody yet. More than `limit` are a crowd.
    pub(crate) fn of_more_than(limit: usize) -> Self {
        Self {
            limit,
            awake: Arc::default(),
            seen: Mutex::default(),
            lingers: AtomicBool::new(false),
        }
    }

    /// Counts one more.
    pub(crate) fn join(&self) -> Awake {
        self.awake.fetch_add(1, Ordering::Relaxed);
        Awake(self.awake.clone())
    }

    /// Whether too many are awake, or were lately.
    pub(crate) fn is_there(&self) -> bool {
        self.lingers.load(Ordering::Relaxed) || self.are_too_many()
    }

    /// Notes how it is. To be called regularly.
    pub(crate) fn look(&self, now: Instant) {
        let mut seen = self.seen.lock();
        if self.are_too_many() {
            *seen = Some(now);
        }
        let lingers = seen.is_some_and(|seen| now < seen + LINGERS);
        self.lingers.store(lingers, Ordering::Relaxed);
    }

    fn are_too_many(&self) -> bool {
        self.awake.load(Ordering::Relaxed) > self.limit
    }

    /// How many more leaders may wake now that could as well wait, while `leaders` are awake.
    pub(crate) fn room(&self, leaders: usize) -> usize {
        self.limit.saturating_sub(leaders).max(TRICKLE)
    }
}

impl Drop for Awake {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether a follower in a crowd stays by a leader that has been `silent` for so long. That one is late, most likely; and if its store is lost,
/// the heirs don't wait for this.
pub(crate) fn bears(silent: Duration) -> bool {
    silent < PATIENCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_crowd_while_more_than_so_many_are_awake() {
        let crowd = Crowd::of_more_than(2);
        let mut awake = vec![crowd.join(), crowd.join()];
        assert!(!crowd.is_there());
        awake.push(crowd.join());
        assert!(crowd.is_there());
        awake.swap_remove(0);
        assert!(!crowd.is_there());
    }

    #[test]
    fn a_crowd_that_was_seen_lingers_until_the_rest_have_had_time_to_fall_asleep() {
        let (crowd, begin) = (Crowd::of_more_than(0), holdfast_common::env::clock::now());
        let awake = crowd.join();
        crowd.look(begin);
        drop(awake);
        crowd.look(begin + LINGERS / 2);
        assert!(crowd.is_there());
        crowd.look(begin + LINGERS);
        assert!(!crowd.is_there());
    }

    #[test]
    fn a_follower_bears_silence_for_a_while() {
        assert!(bears(PATIENCE / 2));
        assert!(!bears(PATIENCE));
    }

    #[test]
    fn leaders_wake_as_others_fall_asleep_and_a_few_in_any_case() {
        let crowd = Crowd::of_more_than(256);
        let room = [0, 200, 256, 3_000].map(|leaders| crowd.room(leaders));
        assert_eq!(room, [256, 56, TRICKLE, TRICKLE]);
    }
}
