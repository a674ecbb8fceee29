//! Tracks the requests and progress of a replica whose timers may be stopped. Performs no I/O.
//!
//! A hibernated leader that serves requests still needs two things that timers normally provide.
//! Followers must learn the last commit index even if no entry follows, and a leader that gets no
//! responses must wake up to recover. Both cases are detected by comparing consecutive samples.

use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// Idle time after a write before the leader broadcasts its commit index. Until then, the next
/// entry may carry it. Also the retry interval if a follower does not respond.
const COMMIT_BROADCAST_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of broadcasts of one commit index. A follower that misses all of them has to wait
/// for the next entry.
const MAX_COMMIT_BROADCASTS: u32 = 5;

/// Time after its last request during which a replica counts as recently active.
const ACTIVE_WINDOW: Duration = Duration::from_secs(5);

/// Counters that change whenever a replica receives a request or makes progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActivitySample {
    /// Total number of reads.
    pub reads: u64,
    /// Total number of writes.
    pub writes: u64,
    /// Index of the last log entry.
    pub last_index: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Time since the leader sent the latest message that a quorum acknowledged.
    pub quorum_ack_age: Option<Duration>,
    /// True if a read or write is queued or in flight.
    pub has_pending: bool,
}

/// Action that a hibernated leader must take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderAction {
    /// No action.
    None,
    /// Send a heartbeat to broadcast the commit index.
    Heartbeat,
    /// Wake up, because pending requests make no progress.
    Wake,
}

/// Activity history of one replica.
#[derive(Debug)]
pub(crate) struct ActivityTracker {
    last_sample: ActivitySample,
    /// Time of the last sample.
    sampled_at: Instant,
    /// Time of the last sample that showed activity.
    last_active: Instant,
    /// Time since which requests have been pending without progress.
    stuck_since: Option<Instant>,
    /// The last commit, until all followers are known to have learned of it.
    unannounced: Option<UnannouncedCommit>,
}

/// A commit that some follower may not know of.
#[derive(Debug)]
struct UnannouncedCommit {
    /// Time at which the commit was observed. Any message sent later carries it.
    since: Instant,
    /// Time of the next broadcast.
    due: Instant,
    /// Number of broadcasts so far.
    broadcasts: u32,
}

impl ActivityTracker {
    /// Creates a tracker for a replica that has just started.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last_sample: ActivitySample::default(),
            sampled_at: now,
            last_active: now,
            stuck_since: None,
            unannounced: None,
        }
    }

    /// Records a sample. Call periodically.
    pub(crate) fn record(&mut self, sample: ActivitySample, now: Instant) {
        let last = self.last_sample;
        let has_new_requests = (last.reads, last.writes) != (sample.reads, sample.writes);
        let has_new_entries =
            (last.last_index, last.applied) != (sample.last_index, sample.applied);
        if has_new_requests || has_new_entries || sample.has_pending {
            self.last_active = now;
        }

        if has_new_entries {
            self.unannounced = Some(UnannouncedCommit {
                since: now,
                due: now + COMMIT_BROADCAST_DELAY,
                broadcasts: 0,
            });
        }

        let interval = now.saturating_duration_since(self.sampled_at);
        let made_progress = last.applied != sample.applied
            || sample.quorum_ack_age.is_some_and(|age| age < interval);
        if made_progress || !sample.has_pending {
            self.stuck_since = None;
        } else {
            self.stuck_since.get_or_insert(now);
        }

        self.last_sample = sample;
        self.sampled_at = now;
    }

    /// Returns true if the replica was active recently and may still need periodic work.
    pub(crate) fn is_recently_active(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_active) < ACTIVE_WINDOW
    }

    /// Returns the action that this hibernated leader must take. `stuck_timeout` bounds how long
    /// pending requests may make no progress. `all_acked_since` returns true if every follower has
    /// acknowledged a message sent after the given time.
    ///
    /// Only such an acknowledgement proves that a follower knows of a commit: the leader may have
    /// hibernated before its next periodic heartbeat, and heartbeats can be lost.
    pub(crate) fn next_action(
        &mut self,
        stuck_timeout: Duration,
        now: Instant,
        all_acked_since: impl FnOnce(Instant) -> bool,
    ) -> LeaderAction {
        if self
            .stuck_since
            .is_some_and(|since| now.saturating_duration_since(since) >= stuck_timeout)
        {
            return LeaderAction::Wake;
        }
        let Some(unannounced) = self
            .unannounced
            .as_mut()
            .filter(|unannounced| unannounced.due <= now)
        else {
            return LeaderAction::None;
        };
        if unannounced.broadcasts == MAX_COMMIT_BROADCASTS || all_acked_since(unannounced.since) {
            self.unannounced = None;
            return LeaderAction::None;
        }
        unannounced.broadcasts += 1;
        unannounced.due = now + COMMIT_BROADCAST_DELAY;
        LeaderAction::Heartbeat
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const STUCK_TIMEOUT: Duration = Duration::from_millis(450);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn written(index: u64) -> ActivitySample {
        ActivitySample {
            writes: index,
            last_index: Some(index),
            applied: Some(index),
            ..ActivitySample::default()
        }
    }

    /// Simulates followers whose latest acknowledged message was sent at `sent`.
    fn acked_at(sent: Instant) -> impl Fn(Instant) -> bool {
        move |since| since < sent
    }

    #[test]
    fn commit_is_broadcast_when_no_write_follows() {
        let start = clock::now();
        let mut activity = ActivityTracker::new(start);
        activity.record(written(2), start + ms(200));
        activity.record(written(3), start + ms(900));
        let mut action = |at, sent| {
            activity.next_action(STUCK_TIMEOUT, start + ms(at), acked_at(start + ms(sent)))
        };
        assert_eq!(
            action(1_800, 850),
            LeaderAction::None,
            "another entry may still follow"
        );
        assert_eq!(action(1_900, 850), LeaderAction::Heartbeat);
        assert_eq!(
            action(2_100, 850),
            LeaderAction::None,
            "the heartbeat is in flight"
        );
        assert_eq!(
            action(2_900, 1_900),
            LeaderAction::None,
            "all followers acknowledged"
        );
    }

    #[test]
    fn commit_broadcast_retries_are_bounded() {
        let start = clock::now();
        let mut activity = ActivityTracker::new(start);
        activity.record(written(1), start);
        let actions = (1..100).map(|second| {
            activity.next_action(STUCK_TIMEOUT, start + ms(second * 1_000), acked_at(start))
        });
        let heartbeats = actions
            .filter(|action| *action == LeaderAction::Heartbeat)
            .count();
        assert_eq!(heartbeats, MAX_COMMIT_BROADCASTS as usize);
    }

    #[test]
    fn reads_neither_delay_nor_trigger_broadcast() {
        let start = clock::now();
        let mut activity = ActivityTracker::new(start);
        activity.record(written(1), start);
        let read = |reads| ActivitySample {
            reads,
            ..written(1)
        };
        activity.record(read(9), start + ms(900));
        let action = activity.next_action(STUCK_TIMEOUT, start + ms(1_000), acked_at(start));
        assert_eq!(action, LeaderAction::Heartbeat);
        activity.record(read(10), start + ms(2_000));
        let action = activity.next_action(
            STUCK_TIMEOUT,
            start + ms(9_000),
            acked_at(start + ms(1_000)),
        );
        assert_eq!(action, LeaderAction::None);
    }

    #[test]
    fn stuck_requests_wake_leader() {
        let start = clock::now();
        let mut activity = ActivityTracker::new(start);
        activity.record(written(1), start);
        let pending = ActivitySample {
            last_index: Some(2),
            has_pending: true,
            ..written(1)
        };
        activity.record(pending, start + ms(200));
        activity.record(pending, start + ms(400));
        assert_eq!(
            activity.next_action(STUCK_TIMEOUT, start + ms(649), |_| true),
            LeaderAction::None
        );
        assert_eq!(
            activity.next_action(STUCK_TIMEOUT, start + ms(650), |_| true),
            LeaderAction::Wake
        );
        // A quorum responds. The disk may be slow, but heartbeats would not help.
        let acked = |age| ActivitySample {
            quorum_ack_age: Some(ms(age)),
            ..pending
        };
        activity.record(acked(100), start + ms(650));
        assert_eq!(
            activity.next_action(STUCK_TIMEOUT, start + ms(700), |_| true),
            LeaderAction::None
        );
        activity.record(acked(250), start + ms(800));
        assert_eq!(
            activity.next_action(STUCK_TIMEOUT, start + ms(1_250), |_| true),
            LeaderAction::Wake
        );
        activity.record(written(2), start + ms(1_300));
        assert_eq!(
            activity.next_action(STUCK_TIMEOUT, start + ms(1_300), |_| true),
            LeaderAction::None
        );
    }

    #[test]
    fn replica_is_active_after_request_and_while_pending() {
        let start = clock::now();
        let mut activity = ActivityTracker::new(start);
        activity.record(written(1), start + ms(1_000));
        assert!(activity.is_recently_active(start + ms(5_999)));
        assert!(!activity.is_recently_active(start + ms(6_000)));
        let pending = ActivitySample {
            has_pending: true,
            ..written(1)
        };
        activity.record(pending, start + ms(6_000));
        assert!(activity.is_recently_active(start + ms(6_001)));
    }
}
