//! How soon each follower is sent entries.
//!
//! An entry is committed when a majority has it. Of two followers one is enough for that, and everything that the other is sent with each entry
//! (a message there and an answer back, a write to its log, some wake-ups on both ends) is work that nobody waits for. So a
//! follower that a majority does without, a *spare*, gets what has gathered, every now and then. EPaxos' "thrifty" mode
//! (Moraru et al., SOSP 2013) leaves such followers out altogether; here they are behind by a moment, and step in when the
//! majority is slow.

use std::task::Context;
use std::time::Duration;

use super::spares::{Duty, Spares};
use crate::clock::Instant;
use crate::ids::ReplicaId;

/// A spare rests no longer than it takes, at the latest rate, until so many entries or bytes have gathered: it is never far behind, and what it
/// lacks is in memory. More at a time would save hardly any more.
const ENOUGH: (usize, usize) = (128, 64 << 10);

/// An append of so many entries was filled to the brim, or nearly: the follower is behind, and is sent the next at once.
const MANY_ENTRIES: usize = 256;

/// How much longer commits may take than a spare's answers before it steps in: so many times, and so much.
const TOLERATED: (u32, Duration) = (4, Duration::from_millis(5));

/// How long a spare that steps in is sent everything at once: at first, and at most. Twice as long each time that it was soon in vain to stop.
const STEPS_IN_FOR: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(64)];

/// How old what is known of a follower's duty may be: it is not looked up for each entry.
const DUTY_KNOWN_FOR: Duration = Duration::from_millis(50);

/// An append with entries, as the pace of its stream depends on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// Entries in it.
    pub entries: usize,
    /// Index of the last.
    pub last: u64,
    /// Index of the last entry that the leader knows to be committed.
    pub commit: u64,
}

/// A time in which entries gather.
#[derive(Clone, Copy, Debug)]
struct Rest {
    /// The last entry sent before it, and when that was.
    after: u64,
    since: Instant,
    /// How long it is, unless something ends it.
    length: Duration,
}

/// When one follower is sent its next entries.
pub(super) struct Pace {
    spares: Spares,
    follower: ReplicaId,
    /// How long entries gather for a spare, and how long at first and after a silence.
    gather: Duration,
    gather_first: Duration,
    /// What it is to its leader, and when that was looked up.
    duty: Option<(Duty, Instant)>,
    /// Whether it has taken entries since it last failed, as far as this stream knows.
    serves: bool,
    /// Its latest rest, until what gathered in it is sent.
    rest: Option<Rest>,
    /// About how long entries take to be committed, and how long this follower takes to answer.
    commits: Duration,
    answers: Duration,
    /// Until when it is sent everything at once, and for how long it was to be.
    steps_in: Option<(Instant, Duration)>,
}

impl Pace {
    /// `gather`: how long entries may gather for a spare; zero for not at all.
    pub(super) fn new(spares: Spares, follower: ReplicaId, gather: Duration) -> Self {
        Self {
            spares,
            follower,
            gather,
            gather_first: gather,
            duty: None,
            serves: false,
            rest: None,
            commits: Duration::ZERO,
            answers: Duration::ZERO,
            steps_in: None,
        }
    }

    /// Has entries gather for less at first, and after each silence. Where many ranges begin to be written to at once, one time for all would
    /// have their spares sent everything at once, too, again and again, and whoever needs the same stores would wait for that.
    pub(super) fn at_first(self, gather: Duration) -> Self {
        Self {
            gather_first: gather.min(self.gather),
            ..self
        }
    }

    /// Notes an append of `bytes` with entries, sent at `now`. Says how long the next has to wait, if it has to: the follower rests from now on.
    pub(super) fn sent(&mut self, load: Load, bytes: usize, now: Instant) -> Option<Duration> {
        if self.duty(now) != Duty::Spare {
            self.rest = None;
            return None;
        }
        let mut gathered = None;
        if let Some(rest) = self.rest.take() {
            let since = now.saturating_duration_since(rest.since);
            gathered = (since < 2 * self.gather).then_some(since);
            if self.spares.were_called(rest.since) {
                self.step_in(now);
            } else {
                self.judge(load, rest, now);
            }
        }
        let is_behind = load.entries >= MANY_ENTRIES;
        if is_behind || self.has_stepped_in(now) || !self.spares.rest(self.follower, now) {
            return None;
        }
        let (most_entries, most_bytes) = ENOUGH;
        let filled = (load.entries as f64 / most_entries as f64).max(bytes as f64 / most_bytes as f64);
        let length = match gathered {
            Some(gathered) => self.gather.min(gathered.div_f64(filled)),
            None => self.gather_first.div_f64(filled.max(1.0)),
        };
        self.rest = Some(Rest {
            after: load.last,
            since: now,
            length,
        });
        Some(length)
    }

    /// Notes an answer to what was sent at `sent`.
    pub(super) fn answered(&mut self, sent: Instant) {
        // The others' answers are not asked about: that would be a look at the clock for each entry.
        if self.duty.is_some_and(|(duty, _)| duty == Duty::Spare) {
            self.answers = smooth(self.answers, sent.elapsed());
        }
    }

    /// What is sent at `now` should reach all followers soon, and what comes of it: none rests.
    pub(super) fn hurry(&self, now: Instant) {
        self.spares.hurry(now);
    }

    /// Whether the follower still rests, but for the time that it was given.
    pub(super) fn rests(&self, context: &Context<'_>) -> bool {
        self.spares.rests(self.follower, context)
    }

    /// That time is over.
    pub(super) fn rested(&self) {
        self.spares.awaken(self.follower);
    }

    /// Whether the majority needs this follower, and a spare could take its place.
    pub(super) fn is_covered(&self) -> bool {
        self.duty.is_some_and(|(duty, _)| duty == Duty::Covered)
    }

    /// Whether that it has taken entries once more is no news here.
    pub(super) fn is_settled(&self) -> bool {
        self.serves && self.duty.is_some_and(|(duty, _)| duty != Duty::Spare)
    }

    /// It fails, is late or has yet to catch up: has the spares stand in if that is up to them.
    pub(super) fn fails(&mut self, now: Instant) {
        if self.is_covered() {
            self.serves = false;
            self.spares.stand_in(self.follower, now);
        }
    }

    /// It has taken entries, and lacks none: the spares may rest again, if they stood in for it.
    pub(super) fn serves(&mut self) {
        if !std::mem::replace(&mut self.serves, true) {
            self.spares.serves(self.follower);
        }
    }

    fn duty(&mut self, now: Instant) -> Duty {
        match self.duty {
            _ if self.gather.is_zero() => Duty::Needed,
            Some((duty, looked)) if now.saturating_duration_since(looked) < DUTY_KNOWN_FOR => duty,
            _ => {
                let duty = self.spares.duty(self.follower);
                self.duty = Some((duty, now));
                duty
            }
        }
    }

    fn has_stepped_in(&self, now: Instant) -> bool {
        self.steps_in.is_some_and(|(until, _)| now < until)
    }

    /// Finds out whether entries take longer to be committed than they would with this follower's help: it steps in then. Of those that
    /// gathered in `rest` some are not committed yet, and by Little's law their share says how long each takes.
    fn judge(&mut self, load: Load, rest: Rest, now: Instant) {
        let gathered = now.saturating_duration_since(rest.since);
        if gathered > rest.length * 5 / 4 {
            // They came after it, and have not waited.
            return;
        }
        let entries = load.last.saturating_sub(rest.after).max(1);
        let under_way = load.last.saturating_sub(load.commit).min(entries);
        self.commits = smooth(self.commits, gathered.mul_f64(under_way as f64 / entries as f64));
        let (times, more) = TOLERATED;
        if self.commits > (times * self.answers + more).min(rest.length / 2) {
            self.step_in(now);
        }
    }

    fn step_in(&mut self, now: Instant) {
        let [first, longest] = STEPS_IN_FOR;
        let length = match self.steps_in {
            Some((until, length)) if now < until + length => longest.min(2 * length),
            _ => first,
        };
        self.steps_in = Some((now + length, length));
        self.commits = Duration::ZERO;
    }
}

/// A mean in which the latest counts for a quarter.
fn smooth(mean: Duration, latest: Duration) -> Duration {
    (mean * 3 + latest) / 4
}

#[cfg(test)]
#[path = "pace_test.rs"]
mod tests;
