//! On a clock that stands still while anything can run.

use std::pin::pin;

use futures::future::join_all;
use futures::{FutureExt, join, poll};

use super::*;

const PATIENCE: Duration = Duration::from_millis(5);
const MOMENT: Duration = Duration::from_millis(1);

fn far() -> Instant {
    clock::now() + Duration::from_secs(10)
}

/// Waves after a crowded spell, upon which they are tried.
async fn on_trial(patience: Duration) -> Arc<Waves> {
    let waves = Waves::new(patience, Arc::new(Metrics::new()));
    while waves.state.lock().duel.way() == Way::AtOnce {
        let _crowd = join_all((0..16).map(|_| waves.leave(far()))).await;
        clock::sleep(MOMENT).await;
    }
    waves
}

#[tokio::test(start_paused = true)]
async fn writes_leave_together_when_the_last_before_them_is_over() {
    let waves = on_trial(PATIENCE).await;
    let begun = clock::now();
    let (first, second) = join!(waves.leave(far()), waves.leave(far()));
    assert_eq!(clock::now(), begun, "nothing was ahead of them");

    let mut third = pin!(waves.leave(far()));
    assert!(poll!(&mut third).is_pending());
    drop(first);
    assert!(clock::timeout(MOMENT, &mut third).await.is_err());
    let mut fourth = pin!(waves.leave(far()));
    assert!(poll!(&mut fourth).is_pending());
    drop(second);
    join!(third, fourth);
    assert_eq!(clock::now(), begun + MOMENT);
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_answer_holds_up_one_wave_and_not_for_long() {
    let waves = on_trial(PATIENCE).await;
    let begun = clock::now();
    let _stuck = waves.leave(far()).await;
    for _ in 0..3 {
        waves.leave(far()).await;
        assert_eq!(clock::now(), begun + PATIENCE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wave_leaves_although_who_began_it_has_given_up() {
    let waves = on_trial(PATIENCE).await;
    let begun = clock::now();
    let ahead = waves.leave(far()).await;
    let (mut first, mut second) = (waves.leave(far()).boxed(), waves.leave(far()).boxed());
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    drop((first, ahead));
    second.await;
    waves.leave(far()).await;
    assert_eq!(clock::now(), begun);
}

#[tokio::test(start_paused = true)]
async fn a_write_in_a_hurry_does_not_wait() {
    let waves = on_trial(PATIENCE).await;
    let _ahead = waves.leave(far()).await;
    assert!(waves.leave(clock::now() + 2 * PATIENCE).now_or_never().is_some());
    assert!(waves.leave(far()).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn without_patience_there_are_no_waves() {
    let waves = on_trial(Duration::ZERO).await;
    let _ahead = waves.leave(far()).await;
    assert!(waves.leave(far()).now_or_never().is_some());
}
