//! Write batching tests, on a paused clock that advances only when all tasks are idle.

use std::pin::pin;

use futures::future::join_all;
use futures::{FutureExt, join, poll};

use super::*;

const MAX_DELAY: Duration = Duration::from_millis(5);
const TICK: Duration = Duration::from_millis(1);

fn far_deadline() -> Instant {
    clock::now() + Duration::from_secs(10)
}

/// Returns a batcher that has seen a loaded window and is now in a batching trial.
async fn batcher_in_trial(max_delay: Duration) -> Arc<WriteBatcher> {
    let batcher = WriteBatcher::new(max_delay, Arc::new(RouterMetrics::register()));
    while batcher.state.lock().tuner.mode() == SendMode::Immediate {
        let _writes = join_all((0..16).map(|_| batcher.admit(far_deadline()))).await;
        clock::sleep(TICK).await;
    }
    batcher
}

#[tokio::test(start_paused = true)]
async fn batch_is_released_when_previous_completes() {
    let batcher = batcher_in_trial(MAX_DELAY).await;
    let start = clock::now();
    let (first, second) = join!(batcher.admit(far_deadline()), batcher.admit(far_deadline()));
    assert_eq!(clock::now(), start, "there was no previous batch");

    let mut third = pin!(batcher.admit(far_deadline()));
    assert!(poll!(&mut third).is_pending());
    drop(first);
    assert!(clock::timeout(TICK, &mut third).await.is_err());
    let mut fourth = pin!(batcher.admit(far_deadline()));
    assert!(poll!(&mut fourth).is_pending());
    drop(second);
    join!(third, fourth);
    assert_eq!(clock::now(), start + TICK);
}

#[tokio::test(start_paused = true)]
async fn stuck_write_delays_only_one_batch() {
    let batcher = batcher_in_trial(MAX_DELAY).await;
    let start = clock::now();
    let _stuck = batcher.admit(far_deadline()).await;
    for _ in 0..3 {
        batcher.admit(far_deadline()).await;
        assert_eq!(clock::now(), start + MAX_DELAY);
    }
}

#[tokio::test(start_paused = true)]
async fn batch_is_released_if_first_write_is_cancelled() {
    let batcher = batcher_in_trial(MAX_DELAY).await;
    let start = clock::now();
    let previous = batcher.admit(far_deadline()).await;
    let (mut first, mut second) = (
        batcher.admit(far_deadline()).boxed(),
        batcher.admit(far_deadline()).boxed(),
    );
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    drop((first, previous));
    second.await;
    batcher.admit(far_deadline()).await;
    assert_eq!(clock::now(), start);
}

#[tokio::test(start_paused = true)]
async fn write_near_deadline_is_not_batched() {
    let batcher = batcher_in_trial(MAX_DELAY).await;
    let _previous = batcher.admit(far_deadline()).await;
    assert!(
        batcher
            .admit(clock::now() + 2 * MAX_DELAY)
            .now_or_never()
            .is_some()
    );
    assert!(batcher.admit(far_deadline()).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn zero_max_delay_disables_batching() {
    let batcher = batcher_in_trial(Duration::ZERO).await;
    let _previous = batcher.admit(far_deadline()).await;
    assert!(batcher.admit(far_deadline()).now_or_never().is_some());
}
