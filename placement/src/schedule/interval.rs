//! How long the schedulers rest between two looks. Pure.
//!
//! A look goes over every range, and nothing is applied meanwhile: so the more ranges there are, the rarer it is taken, and rarer still while it finds
//! nothing to do.

use std::time::Duration;

/// The shortest rest.
pub const SHORTEST: Duration = Duration::from_millis(200);

/// One part in how many of the time they may look.
const SHARE: u32 = 20;

/// The same in a calm cluster.
const CALM_SHARE: u32 = 500;

/// Calm alone makes no rest longer than this, which is how often stores report.
const LONGEST_CALM: Duration = Duration::from_secs(1);

/// The rest after a look that `took` so long. A cluster `is_calm` if no operator runs and none was proposed.
pub fn rest(took: Duration, is_calm: bool) -> Duration {
    let least = match is_calm {
        true => (took * CALM_SHARE).clamp(SHORTEST, LONGEST_CALM),
        false => SHORTEST,
    };
    least.max(took * SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calm_lengthens_the_rest_after_a_costly_look_up_to_a_second() {
        for (took_us, busy_ms, calm_ms) in [
            (100, 200, 200),
            (1_000, 200, 500),
            (20_000, 400, 1_000),
            (100_000, 2_000, 2_000),
        ] {
            let rest_ms = |is_calm| rest(Duration::from_micros(took_us), is_calm).as_millis();
            assert_eq!((rest_ms(false), rest_ms(true)), (busy_ms, calm_ms));
        }
    }
}
