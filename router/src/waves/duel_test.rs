use holdfast_common::clock;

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
