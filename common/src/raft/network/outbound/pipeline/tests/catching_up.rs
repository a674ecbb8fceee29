//! Streams to followers that have failed, or lack much.

use super::super::super::catch_up::MAX_APPEND_WEIGHT;
use super::*;

/// Entries of an append that takes a whole place.
const FULL: u64 = 256;

/// A stream to a follower that stands so, at a store with that window.
fn standing(lag: Lag, window: &Window) -> Bench {
    bench_on(
        Script {
            lag,
            ..Script::default()
        },
        window,
    )
}

/// One that has sent what it may of three full appends; much is lacking after them, too.
fn far_behind(window: &Window) -> Bench {
    let mut bench = standing(Lag::Large(None), window);
    (0..3).for_each(|n| bench.ask(append(n * FULL, (n + 1) * FULL, 9 * FULL)));
    assert_eq!(bench.acknowledged(), None);
    bench
}

/// All of a window but so many places is taken.
fn crowd(window: &Window, but: usize) -> Permit {
    let taken = (WINDOW_BYTES - but * MAX_APPEND_WEIGHT) as u32;
    window.clone().try_acquire_many_owned(taken).expect("free")
}

impl Bench {
    fn lag(&mut self) -> Lag {
        *self.pipeline.transport.lag()
    }

    fn appends(&self) -> usize {
        self.script.sent().len()
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_the_next_stream_waits_for_a_permit() {
    let mut failed = bench();
    failed.ask(append(0, 1, 0));
    assert_eq!(failed.acknowledged(), None);
    failed.script.answer(0, Err(Failure::Stopped));
    assert!(matches!(failed.pipeline.next().await, Some(Err(_))));

    let window = window();
    let others = crowd(&window, 0);
    let mut bench = standing(failed.lag(), &window);
    (0..3).for_each(|n| bench.ask(append(n, n + 1, 3)));
    assert_eq!((bench.acknowledged(), bench.appends()), (None, 0));
    drop(others);
    assert_eq!((bench.acknowledged(), bench.appends()), (None, 3));
}

#[tokio::test(start_paused = true)]
async fn those_that_lack_much_take_turns_and_others_do_not_wait() {
    let window = window();
    let _others = crowd(&window, 1);
    let (mut first, mut second) = (far_behind(&window), far_behind(&window));
    assert_eq!((first.appends(), second.appends()), (1, 0));
    let mut even = standing(Lag::Small, &window);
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
        let mut bench = standing(Lag::Small, &window);
        bench.ask(append(0, FULL, commit));
        bench.ask(append(FULL, FULL + 8, commit));
        assert_eq!((bench.acknowledged(), bench.appends()), (None, appends));
    }
}

#[tokio::test(start_paused = true)]
async fn no_more_of_the_window_is_held_than_is_under_way() {
    let window = window();
    let mut small = standing(Lag::Large(None), &window);
    small.ask(append(0, FULL / 4, FULL / 4));
    assert_eq!(small.acknowledged(), None);
    assert_eq!(window.available_permits(), WINDOW_BYTES - MAX_APPEND_WEIGHT / 4);
    small.script.answer(0, Ok(Appended::Success));
    assert_eq!(small.acknowledged(), Some(FULL / 4));
    assert_eq!(
        (small.lag(), window.available_permits()),
        (Lag::Small, WINDOW_BYTES)
    );

    drop(far_behind(&window));
    assert_eq!(window.available_permits(), WINDOW_BYTES);
}

#[tokio::test(start_paused = true)]
async fn a_place_is_kept_while_the_log_is_read_and_not_when_there_is_nothing_to_send() {
    let window = window();
    let mut bench = standing(Lag::Large(None), &window);
    let reading = bench.disk_reads.token();
    assert_eq!(
        (bench.acknowledged(), window.available_permits()),
        (None, WINDOW_BYTES - MAX_APPEND_WEIGHT)
    );
    drop(reading);
    assert_eq!(
        (bench.acknowledged(), window.available_permits()),
        (None, WINDOW_BYTES)
    );
    assert_eq!(bench.lag(), Lag::Small);
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_its_turn_does_not_hold_the_log_beyond_the_horizon() {
    let window = window();
    let _others = crowd(&window, 0);
    let mut bench = far_behind(&window);
    let horizon = bench.pipeline.horizon.clone();
    let ended = tokio::spawn(async move { bench.pipeline.next().await });
    clock::sleep(10 * MAX_DELAY).await;
    assert!(!ended.is_finished());
    horizon.set(1);
    let ended = clock::timeout(100 * MAX_DELAY, ended).await;
    assert!(matches!(ended, Ok(Ok(Some(Err(_))))));
}

#[tokio::test(start_paused = true)]
async fn a_conflict_enters_the_window_only_if_the_follower_lags_far() {
    for (commit, after) in [(9 * FULL, Lag::Large(id(7))), (7, Lag::Small)] {
        let mut bench = bench();
        bench.ask(append(7, 8, commit));
        bench.input.close_channel();
        assert_eq!(bench.acknowledged(), None);
        bench.script.answer(0, Ok(Appended::Conflict(None)));
        assert!(matches!(bench.pipeline.next().await, Some(Ok(Err(_)))));
        assert_eq!(bench.lag(), after);
    }
}
