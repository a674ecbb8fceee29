//! What is asked of a replica whose timers may be stopped, and what comes of it: pure.
//!
//! Timers see to two things that a sleeper that is asked for something still needs now and then: that followers hear of the
//! last commit though nothing follows it, and that a leader whom nobody answers goes about it in another way. Both are found
//! by looking at what has changed between two looks.

use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// How long nothing must have been written before a leader's followers are told what is committed: until then the next entry may tell them. And
/// how long until they are told again, if one has not answered.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// How often they are told of one commit. Who hears none of that has to wait for the next entry.
const MOST_TELLINGS: u32 = 5;

/// For how long after anything was asked there may be something to look after.
const STIRS_FOR: Duration = Duration::from_secs(5);

/// What changes when anything is asked of a replica, or comes of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Trace {
    /// Requests that read from it, ever.
    pub reads: u64,
    /// Requests that wrote to it, ever.
    pub writes: u64,
    /// Index of its last entry.
    pub last_index: Option<u64>,
    /// Index of the last entry that it applied.
    pub applied: Option<u64>,
    /// How long ago it sent what a majority acknowledged last.
    pub acked: Option<Duration>,
    /// Whether a write or a read waits, or is in flight.
    pub waits: bool,
}

/// What a sleeping leader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Nothing.
    Nothing,
    /// A heartbeat, which says what is committed.
    Heartbeat,
    /// To wake: what waits does not get on.
    Timers,
}

/// What was seen of a replica so far.
#[derive(Debug)]
pub(crate) struct Activity {
    seen: Trace,
    /// When that was.
    noted: Instant,
    /// When anything was last seen to have changed.
    stirred: Instant,
    /// When a read was last seen.
    read: Option<Instant>,
    /// Since when something waits and nothing gets on.
    stuck: Option<Instant>,
    /// The last commit, until all followers are known to have heard of it.
    untold: Option<Untold>,
}

/// A commit that a follower may not know of.
#[derive(Debug)]
struct Untold {
    /// When it was seen: whatever is sent later says so.
    since: Instant,
    /// When the followers are told next.
    due: Instant,
    /// How often they were told.
    tellings: u32,
}

impl Activity {
    /// Of a replica that begins.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            seen: Trace::default(),
            noted: now,
            stirred: now,
            read: None,
            stuck: None,
            untold: None,
        }
    }

    /// Notes what is seen now. To be called regularly.
    pub(crate) fn note(&mut self, trace: Trace, now: Instant) {
        let asked = |trace: &Trace| (trace.reads, trace.writes, trace.last_index, trace.applied);
        if asked(&self.seen) != asked(&trace) || trace.waits {
            self.stirred = now;
        }
        if (self.seen.last_index, self.seen.applied) != (trace.last_index, trace.applied) {
            self.untold = Some(Untold {
                since: now,
                due: now + TELL_AFTER,
                tellings: 0,
            });
        }
        if self.seen.reads != trace.reads {
            self.read = Some(now);
        }
        let since = now.saturating_duration_since(self.noted);
        let gets_on = self.seen.applied != trace.applied || trace.acked.is_some_and(|acked| acked < since);
        if gets_on || !trace.waits {
            self.stuck = None;
        } else {
            self.stuck.get_or_insert(now);
        }
        self.seen = trace;
        self.noted = now;
    }

    /// It is read from, which the next look might see too late.
    pub(crate) fn note_read(&mut self, now: Instant) {
        self.read = Some(now);
    }

    /// Whether there may be anything to look after.
    pub(crate) fn stirs(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.stirred) < STIRS_FOR
    }

    /// Whether it was read from within `time`.
    pub(crate) fn was_read_within(&self, time: Duration, now: Instant) -> bool {
        self.read
            .is_some_and(|read| now.saturating_duration_since(read) < time)
    }

    /// What it needs, sleeping as a leader. `patience`: for how long what waits may not get on. `all_heard`: whether each follower has
    /// acknowledged something that was sent after a given moment.
    ///
    /// Only that shows that they know of a commit: the leader may have fallen asleep before its timers told them, and a heartbeat may be lost.
    pub(crate) fn need(
        &mut self,
        patience: Duration,
        now: Instant,
        all_heard: impl FnOnce(Instant) -> bool,
    ) -> Need {
        if self
            .stuck
            .is_some_and(|since| now.saturating_duration_since(since) >= patience)
        {
            return Need::Timers;
        }
        let Some(untold) = self.untold.as_mut().filter(|untold| untold.due <= now) else {
            return Need::Nothing;
        };
        if untold.tellings == MOST_TELLINGS || all_heard(untold.since) {
            self.untold = None;
            return Need::Nothing;
        }
        untold.tellings += 1;
        untold.due = now + TELL_AFTER;
        Need::Heartbeat
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(450);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn written(index: u64) -> Trace {
        Trace {
            writes: index,
            last_index: Some(index),
            applied: Some(index),
            ..Trace::default()
        }
    }

    /// Followers that have all acknowledged what was sent at `sent`, and nothing later.
    fn heard(sent: Instant) -> impl Fn(Instant) -> bool {
        move |since| since < sent
    }

    #[test]
    fn followers_are_told_of_the_last_commit_once_no_write_follows_it() {
        let begin = clock::now();
        let mut activity = Activity::new(begin);
        activity.note(written(2), begin + ms(200));
        activity.note(written(3), begin + ms(900));
        let mut need = |at, sent| activity.need(PATIENCE, begin + ms(at), heard(begin + ms(sent)));
        assert_eq!(need(1_800, 850), Need::Nothing, "an entry may follow yet");
        assert_eq!(need(1_900, 850), Need::Heartbeat);
        assert_eq!(need(2_100, 850), Need::Nothing, "it is under way");
        assert_eq!(need(2_900, 1_900), Need::Nothing, "they have heard");
    }

    #[test]
    fn they_are_told_again_until_they_have_heard_but_not_for_ever() {
        let begin = clock::now();
        let mut activity = Activity::new(begin);
        activity.note(written(1), begin);
        let needs = (1..100).map(|second| activity.need(PATIENCE, begin + ms(second * 1_000), heard(begin)));
        let heartbeats = needs.filter(|need| *need == Need::Heartbeat).count();
        assert_eq!(heartbeats, MOST_TELLINGS as usize);
    }

    #[test]
    fn reads_neither_put_a_heartbeat_off_nor_ask_for_one() {
        let begin = clock::now();
        let mut activity = Activity::new(begin);
        activity.note(written(1), begin);
        let read = |reads| Trace { reads, ..written(1) };
        activity.note(read(9), begin + ms(900));
        assert!(activity.was_read_within(ms(300), begin + ms(1_100)));
        assert!(!activity.was_read_within(ms(300), begin + ms(1_200)));
        let need = activity.need(PATIENCE, begin + ms(1_000), heard(begin));
        assert_eq!(need, Need::Heartbeat);
        activity.note(read(10), begin + ms(2_000));
        let need = activity.need(PATIENCE, begin + ms(9_000), heard(begin + ms(1_000)));
        assert_eq!(need, Need::Nothing);
    }

    #[test]
    fn what_waits_and_does_not_get_on_needs_timers() {
        let begin = clock::now();
        let mut activity = Activity::new(begin);
        activity.note(written(1), begin);
        let waits = Trace {
            last_index: Some(2),
            waits: true,
            ..written(1)
        };
        activity.note(waits, begin + ms(200));
        activity.note(waits, begin + ms(400));
        assert_eq!(activity.need(PATIENCE, begin + ms(649), |_| true), Need::Nothing);
        assert_eq!(activity.need(PATIENCE, begin + ms(650), |_| true), Need::Timers);
        // A majority answers: the disk may be slow, but heartbeats would not help.
        let acked = |age| Trace {
            acked: Some(ms(age)),
            ..waits
        };
        activity.note(acked(100), begin + ms(650));
        assert_eq!(activity.need(PATIENCE, begin + ms(700), |_| true), Need::Nothing);
        activity.note(acked(250), begin + ms(800));
        assert_eq!(activity.need(PATIENCE, begin + ms(1_250), |_| true), Need::Timers);
        activity.note(written(2), begin + ms(1_300));
        assert_eq!(
            activity.need(PATIENCE, begin + ms(1_300), |_| true),
            Need::Nothing
        );
    }

    #[test]
    fn a_replica_stirs_for_some_time_after_it_was_asked_for_something_and_while_that_waits() {
        let begin = clock::now();
        let mut activity = Activity::new(begin);
        activity.note(written(1), begin + ms(1_000));
        assert!(activity.stirs(begin + ms(5_999)));
        assert!(!activity.stirs(begin + ms(6_000)));
        let waits = Trace {
            waits: true,
            ..written(1)
        };
        activity.note(waits, begin + ms(6_000));
        assert!(activity.stirs(begin + ms(6_001)));
    }
}
