//! Whether writes are answered sooner in waves or without: found out by trying both. Pure.
//!
//! Time is cut into spells. Most go the way that has been faster; now and then one goes the other way, and is compared with the spell before
//! it. The more often such a trial confirms the choice, the longer it is until the next. Caches choose between two policies like that (Qureshi
//! et al., "Adaptive Insertion Policies", ISCA 2007), by sets where this goes by time.

use std::mem;
use std::time::Duration;

use holdfast_common::env::clock::Instant;

/// How long a spell is, at least: dozens of waves, for writers take a few to fall into step, or out of it.
const SPELL: Duration = Duration::from_millis(50);

/// Fewer writes in a spell are no load worth saving on, and too few to compare.
const LEAST_WRITES: u32 = 100;

/// Writes under way, on average, from which on a load has a verdict of its own. Fewer than the first have next to nothing to share.
const CROWDS: [u32; 6] = [8, 16, 32, 64, 128, 256];

/// Most spells between two trials: less than a hundredth of the time goes the slower way.
const MAX_REST: u32 = 128;

/// What a single trial can show, either way: it may have met a pause that has nothing to do with it.
const MAX_GAIN: f64 = 0.3;

/// What the latest trial counts for among all.
const WEIGHT: f64 = 0.125;

/// Unless waves gain this much, nobody is made to wait.
const LEAST_GAIN: f64 = 0.02;

/// How writes leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// Each when it comes.
    AtOnce,
    /// Together, when those before them are answered.
    InWaves,
}

impl Way {
    fn favoured_by(gain: f64) -> Self {
        if gain >= LEAST_GAIN {
            Self::InWaves
        } else {
            Self::AtOnce
        }
    }

    fn other(self) -> Self {
        match self {
            Self::AtOnce => Self::InWaves,
            Self::InWaves => Self::AtOnce,
        }
    }
}

/// A stretch of time in which writes go one way.
#[derive(Debug)]
struct Spell {
    way: Way,
    begun: Instant,
    writes: u32,
    /// What they took together, their waiting for a wave included.
    took: Duration,
    /// How long waves have waited in vain for those before them.
    held_up: Duration,
}

impl Spell {
    fn begin(way: Way, begun: Instant) -> Self {
        Self {
            way,
            begun,
            writes: 0,
            took: Duration::ZERO,
            held_up: Duration::ZERO,
        }
    }

    /// Which of the [`CROWDS`] was under way in it, if any.
    fn crowd(&self, length: Duration) -> Option<usize> {
        let crowd = CROWDS.iter().rposition(|writes| self.took >= length * *writes);
        crowd.filter(|_| self.writes >= LEAST_WRITES)
    }

    fn seconds_a_write(&self) -> f64 {
        self.took.as_secs_f64() / f64::from(self.writes)
    }
}

/// What trials have shown for loads of one size.
#[derive(Clone, Copy, Debug)]
struct Verdict {
    /// The share of its time that waves save a write; negative if they cost.
    gain: f64,
    /// Spells from the last trial to the next.
    rest: u32,
    /// Those of them that are over.
    rested: u32,
}

impl Verdict {
    const OPEN: Self = Self {
        gain: 0.0,
        rest: 1,
        rested: 0,
    };

    fn way(&self) -> Way {
        Way::favoured_by(self.gain)
    }

    /// Counts a spell, and tells whether a trial follows it.
    fn is_tried_next(&mut self) -> bool {
        self.rested += 1;
        let is_due = self.rested >= self.rest;
        if is_due {
            self.rested = 0;
        }
        is_due
    }

    fn learn(&mut self, gain: f64) {
        if Way::favoured_by(gain) == self.way() {
            self.rest_longer();
        } else {
            self.rest = self.rest.div_ceil(4);
        }
        self.gain += WEIGHT * (gain - self.gain);
    }

    fn rest_longer(&mut self) {
        self.rest = (self.rest * 2).min(MAX_REST);
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Duel {
    spell: Spell,
    /// During a trial, the spell that it is compared with.
    rival: Option<Spell>,
    verdicts: [Verdict; CROWDS.len()],
    /// Which of them was last gone by.
    crowd: usize,
}

impl Duel {
    /// Nothing is known, and nobody waits.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            spell: Spell::begin(Way::AtOnce, now),
            rival: None,
            verdicts: [Verdict::OPEN; CROWDS.len()],
            crowd: 0,
        }
    }

    /// How writes leave now.
    pub(super) fn way(&self) -> Way {
        self.spell.way
    }

    /// A wave has left without the last one's answers, after waiting so long for them.
    pub(super) fn held_up(&mut self, waited: Duration) {
        self.spell.held_up += waited;
    }

    /// A write that came at `came` is over.
    pub(super) fn ended(&mut self, came: Instant, now: Instant) {
        self.spell.writes = self.spell.writes.saturating_add(1);
        self.spell.took += now.saturating_duration_since(came);
        let length = now.saturating_duration_since(self.spell.begun);
        if length >= SPELL {
            let over = mem::replace(&mut self.spell, Spell::begin(Way::AtOnce, now));
            self.spell.way = self.way_after(over, length);
        }
    }

    fn way_after(&mut self, spell: Spell, length: Duration) -> Way {
        let verdict = &mut self.verdicts[self.crowd];
        match (self.rival.take(), spell.crowd(length)) {
            // A store is slow or far, and writes to all others wait for it. No need to compare, and its own writes would drown the difference.
            _ if spell.held_up > length / 2 => verdict.learn(-MAX_GAIN),
            (Some(rival), Some(_)) => verdict.learn(gain_of_waves(&spell, &rival)),
            // The trial has thinned the crowd out, or met its end.
            (Some(_), None) => verdict.rest_longer(),
            (None, None) => return Way::AtOnce,
            (None, Some(crowd)) => {
                self.crowd = crowd;
                if self.verdicts[crowd].is_tried_next() {
                    return self.rival.insert(spell).way.other();
                }
            }
        }
        self.verdicts[self.crowd].way()
    }
}

/// What two crowded spells show, one of each way.
fn gain_of_waves(one: &Spell, other: &Spell) -> f64 {
    let (with, without) = match one.way {
        Way::InWaves => (one.seconds_a_write(), other.seconds_a_write()),
        Way::AtOnce => (other.seconds_a_write(), one.seconds_a_write()),
    };
    ((without - with) / without.max(with)).clamp(-MAX_GAIN, MAX_GAIN)
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    /// Writers that each come back when they are answered.
    struct Load {
        duel: Duel,
        now: Instant,
        writers: u32,
    }

    impl Load {
        fn of(writers: u32) -> Self {
            let now = clock::now();
            Self {
                duel: Duel::new(now),
                now,
                writers,
            }
        }

        /// One spell in which a write takes so many microseconds. Tells which way it went.
        fn spell(&mut self, at_once: u64, in_waves: u64) -> Way {
            let (way, begun) = (self.duel.way(), self.duel.spell.begun);
            let takes = Duration::from_micros(if way == Way::AtOnce { at_once } else { in_waves });
            while self.duel.spell.begun == begun {
                self.now += takes / self.writers;
                self.duel.ended(self.now - takes, self.now);
            }
            way
        }

        /// How many of so many spells went in waves.
        fn in_waves(&mut self, spells: u32, at_once: u64, in_waves: u64) -> usize {
            (0..spells)
                .filter(|_| self.spell(at_once, in_waves) == Way::InWaves)
                .count()
        }
    }

    #[test]
    fn waves_that_gain_are_kept_and_seldom_tried_without() {
        let mut load = Load::of(50);
        assert!(load.in_waves(20, 2_000, 1_600) >= 15);
        load.in_waves(MAX_REST, 2_000, 1_600);
        assert!((991..1_000).contains(&load.in_waves(1_000, 2_000, 1_600)));
    }

    #[test]
    fn waves_that_cost_or_gain_nothing_are_seldom_tried() {
        for in_waves in [4_000, 2_000] {
            let mut load = Load::of(50);
            load.in_waves(MAX_REST, 2_000, in_waves);
            assert!((1..10).contains(&load.in_waves(1_000, 2_000, in_waves)));
        }
    }

    #[test]
    fn few_writers_and_slow_ones_never_wait() {
        assert_eq!(Load::of(4).in_waves(100, 400, 200), 0);
        assert_eq!(Load::of(50).in_waves(100, 40_000, 20_000), 0);

        let mut load = Load::of(50);
        load.in_waves(100, 2_000, 1_600);
        load.writers = 1;
        load.spell(400, 200);
        assert_eq!(load.in_waves(100, 400, 200), 0);
    }

    #[test]
    fn a_long_habit_ends_when_the_other_way_becomes_faster() {
        let mut load = Load::of(50);
        load.in_waves(2_000, 2_000, 1_400);
        load.in_waves(2 * MAX_REST, 2_000, 2_800);
        assert!(load.in_waves(2_000, 2_000, 2_800) < 20);
        load.in_waves(2 * MAX_REST, 2_000, 1_400);
        assert!(load.in_waves(100, 2_000, 1_400) > 95);
    }

    #[test]
    fn one_trial_that_meets_a_pause_changes_nothing() {
        let mut load = Load::of(50);
        load.in_waves(1_000, 2_000, 1_700);
        while load.duel.rival.is_none() {
            load.spell(2_000, 20_000);
        }
        assert_eq!(load.spell(2_000, 1_700), Way::AtOnce);
        assert_eq!(load.duel.way(), Way::InWaves);
    }

    #[test]
    fn waves_that_wait_in_vain_end_without_a_trial() {
        let mut load = Load::of(50);
        load.in_waves(2_000, 2_000, 1_000);
        let in_waves = (0..MAX_REST).take_while(|_| {
            load.duel.held_up(SPELL);
            load.spell(2_000, 1_000) == Way::InWaves
        });
        assert!((1..=6).contains(&in_waves.count()));
    }

    #[test]
    fn a_trial_that_leaves_too_few_writes_to_compare_is_seldom_repeated() {
        let mut load = Load::of(12);
        load.in_waves(MAX_REST, 5_000, 10_000);
        assert!(load.in_waves(1_000, 5_000, 10_000) < 10);
    }

    #[test]
    fn what_holds_for_a_large_crowd_is_not_taken_for_a_small_one() {
        let mut load = Load::of(200);
        load.in_waves(2_000, 2_000, 4_000);
        load.writers = 50;
        assert!(load.in_waves(20, 2_000, 1_600) >= 15);
        load.writers = 200;
        assert!(load.in_waves(20, 2_000, 4_000) <= 3);
    }
}
