//! Streams to followers that have failed, or lack much.

use super::super::super::catch_up::PLACE;
use super::*;

/// Entries of an append that takes a whole place.
const FULL: u64 = 256;

/// A stream to a follower that stands so, at a store with that window.
fn standing(footing: Footing, window: &Window) -> Bench {
    bench_on(Script {
        footing,
        window: window.clone(),
        ..Script::default()
    })
}

fn window() -> Window {
    Script::default().window
}

/// One that has sent what it may of three full appends; much is lacking after them, too.
fn far_behind(window: &Window) -> Bench {
    let mut bench = standing(Footing::Behind(None), window);
    (0..3).for_each(|n| bench.ask(append(n * FULL, (n + 1) * FULL, 9 * FULL)));
    assert_eq!(bench.acknowledged(), None);
    bench
}

/// All of a window but so many places is taken.
fn crowd(window: &Window, but: usize) -> Place {
    let taken = (WINDOW - but * PLACE) as u32;
    window.clone().try_acquire_many_owned(taken).expect("free")
}

impl Bench {
    fn footing(&mut self) -> Footing {
        *self.pipeline.line.footing()
    }

    fn appends(&self) -> usize {
        self.script.sent().len()
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_one_append_goes_ahead_alone() {
    let mut failed = bench();
    failed.ask(append(0, 1, 0));
    assert_eq!(failed.acknowledged(), None);
    failed.script.answer(0, Err(Failure::Stopped));
    assert!(matches!(failed.pipeline.next().await, Some(Err(_))));

    let mut bench = standing(failed.footing(), &window());
    assert!(bench.option.probes());
    (0..3).for_each(|n| bench.ask(append(n, n + 1, 3)));
    assert_eq!((bench.acknowledged(), bench.appends()), (None, 1));
    bench.script.answer(0, Ok(Appended::Success));
    assert_eq!((bench.acknowledged(), bench.acknowledged()), (Some(1), None));
    assert_eq!((bench.appends(), bench.option.probes()), (3, false));
}

#[tokio::test(start_paused = true)]
async fn those_that_lack_much_take_turns_and_others_do_not_wait() {
    let window = window();
    let _others = crowd(&window, 1);
    let (mut first, mut second) = (far_behind(&window), far_behind(&window));
    assert_eq!((first.appends(), second.appends()), (1, 0));
    let mut even = standing(Footing::Even, &window);
    even.ask(append(0, FULL, 0));
    assert_eq!((even.acknowledged(), even.appends()), (None, 1));

    // The first had asked for its next place before the second came.
    for (answered, appends) in [(0, (2, 0)), (1, (2, 1))] {
        first.script.answer(answered, Ok(Appended::Success));
        assert!(first.acknowledged().is_some());
        assert_eq!((first.acknowledged(), second.acknowledged()), (None, None));
        assert_eq!((first.appends(), second.appends()), appends);
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_seen_to_lack_much_waits_and_who_lacks_little_does_not() {
    for (commit, appends) in [(9 * FULL, 1), (FULL + 8, 2)] {
        let window = window();
        let _others = crowd(&window, 0);
        let mut bench = standing(Footing::Even, &window);
        bench.ask(append(0, FULL, commit));
        bench.ask(append(FULL, FULL + 8, commit));
        assert_eq!((bench.acknowledged(), bench.appends()), (None, appends));
    }
}

#[tokio::test(start_paused = true)]
async fn no_more_of_the_window_is_held_than_is_under_way() {
    let window = window();
    let mut small = standing(Footing::Behind(None), &window);
    small.ask(append(0, FULL / 4, FULL / 4));
    assert_eq!(small.acknowledged(), None);
    assert_eq!(window.available_permits(), WINDOW - PLACE / 4);
    small.script.answer(0, Ok(Appended::Success));
    assert_eq!(small.acknowledged(), Some(FULL / 4));
    assert_eq!(
        (small.footing(), window.available_permits()),
        (Footing::Even, WINDOW)
    );

    drop(far_behind(&window));
    assert_eq!(window.available_permits(), WINDOW);
}

#[tokio::test(start_paused = true)]
async fn a_place_is_kept_while_the_log_is_read_and_not_when_there_is_nothing_to_send() {
    let window = window();
    let mut bench = standing(Footing::Behind(None), &window);
    for (is_reading, free) in [(true, WINDOW - PLACE), (false, WINDOW)] {
        bench.option.set_reading(is_reading);
        assert_eq!((bench.acknowledged(), window.available_permits()), (None, free));
    }
    assert_eq!(bench.footing(), Footing::Even);
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_its_turn_does_not_hold_the_log_beyond_the_horizon() {
    let window = window();
    let _others = crowd(&window, 0);
    let mut bench = far_behind(&window);
    let horizon = bench.pipeline.horizon.clone();
    let ended = tokio::spawn(async move { bench.pipeline.next().await });
    clock::sleep(10 * PATIENT).await;
    assert!(!ended.is_finished());
    horizon.set(1);
    let ended = clock::timeout(100 * PATIENT, ended).await;
    assert!(matches!(ended, Ok(Ok(Some(Err(_))))));
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_is_contradicted_has_the_search_take_turns_and_a_new_leaders_first_append_does_not() {
    for (before, after) in [
        (Footing::Doubtful, Footing::Behind(id(7))),
        (Footing::Even, Footing::Even),
    ] {
        let mut bench = standing(before, &window());
        bench.ask(append(7, 8, 7));
        assert_eq!(bench.acknowledged(), None);
        bench.script.answer(0, Ok(Appended::Conflict));
        assert!(matches!(bench.pipeline.next().await, Some(Ok(Err(_)))));
        assert_eq!(bench.footing(), after);
    }
}
