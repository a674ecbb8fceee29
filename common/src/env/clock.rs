//! The single source of time and randomness.
//!
//! All clock reads, timers and random numbers in Holdfast go through this module, so there is one
//! place to look when debugging timing. Timers use tokio's clock, which tests can pause.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use tokio::time::{
    Instant, Interval, MissedTickBehavior, Sleep, sleep, sleep_until, timeout, timeout_at,
};

/// Returns the current time on the monotonic clock.
pub fn now() -> Instant {
    Instant::now()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. It can jump backwards, so
/// never use it alone for ordering.
pub fn wall_ms() -> u64 {
    wall_us() / 1_000
}

/// Like [`wall_ms`], in microseconds.
pub fn wall_us() -> u64 {
    #[cfg(feature = "simulation")]
    if let Some(wall_ms) = crate::testing::simulation::wall_ms() {
        return wall_ms.saturating_mul(1_000);
    }
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |elapsed| {
            u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
        })
}

/// Returns a ticker that first fires after one `period` and skips missed ticks.
pub fn every(period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// Returns cryptographically secure random bytes.
pub fn random_secret<const N: usize>() -> [u8; N] {
    let mut secret = [0; N];
    rand::fill(&mut secret);
    secret
}

/// Returns a random nonzero ID.
pub fn random_id() -> u64 {
    rand::random_range(1..=u64::MAX >> 1)
}

/// Returns a random number in `0..bound`, or 0 if `bound` is 0.
pub fn random_below(bound: u64) -> u64 {
    rand::random_range(0..bound.max(1))
}

/// Returns a random duration between `base` and twice `base`, so that callers that failed together
/// do not retry together.
pub fn jittered(base: Duration) -> Duration {
    base + base.mul_f64(rand::random::<f64>())
}
