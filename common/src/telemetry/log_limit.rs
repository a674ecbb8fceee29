//! A rate limit for the audit lines of rejected requests, which any client can cause. All other
//! lines are limited by [`log_repeats`](super::log_repeats).

use parking_lot::Mutex;

use crate::env::clock;

/// Allows a number of log lines in each second.
#[derive(Debug)]
pub struct LogLimit {
    lines_per_second: u64,
    /// The second of the latest line, and the number of lines in it.
    state: Mutex<(u64, u64)>,
}

impl LogLimit {
    /// Creates a limit.
    pub const fn new(lines_per_second: u64) -> Self {
        Self {
            lines_per_second,
            state: Mutex::new((0, 0)),
        }
    }

    /// Counts a line, and returns true if it may be logged.
    pub fn allows(&self) -> bool {
        self.allows_in(clock::wall_ms() / 1_000)
    }

    fn allows_in(&self, second: u64) -> bool {
        let mut state = self.state.lock();
        let count = if state.0 == second { state.1 + 1 } else { 1 };
        *state = (second, count);
        count <= self.lines_per_second
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_to_each_second() {
        let limit = LogLimit::new(3);
        assert_eq!((0..10).filter(|_| limit.allows_in(7)).count(), 3);
        assert!(limit.allows_in(8));
    }
}
