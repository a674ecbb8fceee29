//! The interval between scheduling passes. Performs no I/O.
//!
//! Each scheduler visits every range and blocks command application meanwhile. The interval
//! therefore grows with the number of ranges, and grows further while there is nothing to schedule.

use std::time::Duration;

/// Minimum interval between two passes.
pub const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum interval between two passes. A pass's measured duration includes any pause of the
/// process, which must not suspend repairs and health checks for many times as long.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Up to [`MAX_INTERVAL`], the interval is at least this multiple of a pass's duration.
const BUSY_FACTOR: u32 = 20;

/// The corresponding multiple for an idle cluster.
const IDLE_FACTOR: u32 = 500;

/// Idleness alone never raises the interval above this, which is the store heartbeat interval.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the interval after a pass that took `pass_duration`. The cluster is idle if no operator
/// is running and none was proposed.
pub fn next_interval(pass_duration: Duration, is_idle: bool) -> Duration {
    let floor = if is_idle {
        (pass_duration * IDLE_FACTOR).clamp(MIN_INTERVAL, MAX_IDLE_INTERVAL)
    } else {
        MIN_INTERVAL
    };
    (pass_duration * BUSY_FACTOR).clamp(floor, MAX_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_grows_with_duration_and_idleness_up_to_a_limit() {
        for (pass_us, busy_ms, idle_ms) in [
            (100, 200, 200),
            (1_000, 200, 500),
            (20_000, 400, 1_000),
            (100_000, 2_000, 2_000),
            (10_000_000, 30_000, 30_000),
        ] {
            let interval_ms =
                |is_idle| next_interval(Duration::from_micros(pass_us), is_idle).as_millis();
            assert_eq!((interval_ms(false), interval_ms(true)), (busy_ms, idle_ms));
        }
    }
}
