//! Tests of flow control for followers that have failed or are far behind.

use super::super::super::catch_up::MAX_APPEND_WEIGHT;
use super::*;

/// Number of entries in an append of the maximum weight.
const FULL_APPEND_ENTRIES: u64 = 256;

/// Creates a stream to a follower with the given lag, on a store that uses `window`.
fn fixture_with_lag(lag: Lag, window: &Window) -> Fixture {
    fixture_with(
        MockTransport {
            lag,
            ..MockTransport::default()
        },
        window,
    )
}

/// Creates a stream that has sent as many of three full appends as it may. The follower is still
/// far behind after them.
fn far_behind(window: &Window) -> Fixture {
    let mut fixture = fixture_with_lag(Lag::Large(None), window);
    (0..3).for_each(|n| {
        fixture.submit(append(
            n * FULL_APPEND_ENTRIES,
            (n + 1) * FULL_APPEND_ENTRIES,
            9 * FULL_APPEND_ENTRIES,
        ))
    });
    assert_eq!(fixture.acknowledged(), None);
    fixture
}

/// Occupies the window, leaving capacity for `free_appends` full appends.
fn occupy_window(window: &Window, free_appends: usize) -> Permit {
    let bytes = (WINDOW_BYTES - free_appends * MAX_APPEND_WEIGHT) as u32;
    window
        .clone()
        .try_acquire_many_owned(bytes)
        .expect("window has capacity")
}

impl Fixture {
    fn lag(&mut self) -> Lag {
        *self.pipeline.transport.lag()
    }

    fn sent_count(&self) -> usize {
        self.transport.sent().len()
    }
}

#[tokio::test(start_paused = true)]
async fn stream_after_a_failure_waits_for_a_permit() {
    let mut failed = new_fixture();
    failed.submit(append(0, 1, 0));
    assert_eq!(failed.acknowledged(), None);
    failed.transport.respond(0, Err(SendFailure::Stopped));
    assert!(matches!(failed.pipeline.next().await, Some(Err(_))));

    let window = window();
    let others = occupy_window(&window, 0);
    let mut fixture = fixture_with_lag(failed.lag(), &window);
    (0..3).for_each(|n| fixture.submit(append(n, n + 1, 3)));
    assert_eq!((fixture.acknowledged(), fixture.sent_count()), (None, 0));
    drop(others);
    assert_eq!((fixture.acknowledged(), fixture.sent_count()), (None, 3));
}

#[tokio::test(start_paused = true)]
async fn lagging_followers_share_the_window_and_others_bypass_it() {
    let window = window();
    let _others = occupy_window(&window, 1);
    let (mut first, mut second) = (far_behind(&window), far_behind(&window));
    assert_eq!((first.sent_count(), second.sent_count()), (1, 0));
    let mut caught_up = fixture_with_lag(Lag::Small, &window);
    caught_up.submit(append(0, FULL_APPEND_ENTRIES, 0));
    assert_eq!(
        (caught_up.acknowledged(), caught_up.sent_count()),
        (None, 1)
    );

    // The first stream requested its next permit before the second stream started.
    for (index, appends) in [(0, (2, 0)), (1, (2, 1))] {
        first.transport.respond(index, Ok(AppendResponse::Success));
        assert!(first.acknowledged().is_some());
        assert_eq!((first.acknowledged(), second.acknowledged()), (None, None));
        assert_eq!((first.sent_count(), second.sent_count()), appends);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_enters_the_window_only_when_lag_is_large() {
    for (commit, appends) in [(9 * FULL_APPEND_ENTRIES, 1), (FULL_APPEND_ENTRIES + 8, 2)] {
        let window = window();
        let _others = occupy_window(&window, 0);
        let mut fixture = fixture_with_lag(Lag::Small, &window);
        fixture.submit(append(0, FULL_APPEND_ENTRIES, commit));
        fixture.submit(append(FULL_APPEND_ENTRIES, FULL_APPEND_ENTRIES + 8, commit));
        assert_eq!(
            (fixture.acknowledged(), fixture.sent_count()),
            (None, appends)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn permit_covers_only_the_bytes_in_flight() {
    let window = window();
    let mut small = fixture_with_lag(Lag::Large(None), &window);
    small.submit(append(0, FULL_APPEND_ENTRIES / 4, FULL_APPEND_ENTRIES / 4));
    assert_eq!(small.acknowledged(), None);
    assert_eq!(
        window.available_permits(),
        WINDOW_BYTES - MAX_APPEND_WEIGHT / 4
    );
    small.transport.respond(0, Ok(AppendResponse::Success));
    assert_eq!(small.acknowledged(), Some(FULL_APPEND_ENTRIES / 4));
    assert_eq!(
        (small.lag(), window.available_permits()),
        (Lag::Small, WINDOW_BYTES)
    );

    drop(far_behind(&window));
    assert_eq!(window.available_permits(), WINDOW_BYTES);
}

#[tokio::test(start_paused = true)]
async fn permit_is_held_during_disk_reads_and_released_when_idle() {
    let window = window();
    let mut fixture = fixture_with_lag(Lag::Large(None), &window);
    let disk_read = fixture.disk_reads.token();
    assert_eq!(
        (fixture.acknowledged(), window.available_permits()),
        (None, WINDOW_BYTES - MAX_APPEND_WEIGHT)
    );
    drop(disk_read);
    assert_eq!(
        (fixture.acknowledged(), window.available_permits()),
        (None, WINDOW_BYTES)
    );
    assert_eq!(fixture.lag(), Lag::Small);
}

#[tokio::test(start_paused = true)]
async fn waiting_stream_ends_when_the_purge_watermark_passes() {
    let window = window();
    let _others = occupy_window(&window, 0);
    let mut fixture = far_behind(&window);
    let watermark = fixture.pipeline.purge_watermark.clone();
    let task = tokio::spawn(async move { fixture.pipeline.next().await });
    clock::sleep(10 * MAX_DELAY).await;
    assert!(!task.is_finished());
    watermark.set(1);
    let task = clock::timeout(100 * MAX_DELAY, task).await;
    assert!(matches!(task, Ok(Ok(Some(Err(_))))));
}

#[tokio::test(start_paused = true)]
async fn conflict_enters_the_window_only_when_lag_is_large() {
    for (commit, expected_lag) in [
        (9 * FULL_APPEND_ENTRIES, Lag::Large(id(7))),
        (7, Lag::Small),
    ] {
        let mut fixture = new_fixture();
        fixture.submit(append(7, 8, commit));
        fixture.input.close_channel();
        assert_eq!(fixture.acknowledged(), None);
        fixture
            .transport
            .respond(0, Ok(AppendResponse::Conflict(None)));
        assert!(matches!(fixture.pipeline.next().await, Some(Ok(Err(_)))));
        assert_eq!(fixture.lag(), expected_lag);
    }
}
