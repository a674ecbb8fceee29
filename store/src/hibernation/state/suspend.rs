//! Detects suspends of the machine, which would make a leader's lease unsafe.
//!
//! A leader serves reads while its followers have promised not to vote for another, and measures
//! that time on the monotonic clock. That clock stops during a suspend, so the lease would outlast
//! the promises. `CLOCK_BOOTTIME` continues. The *offset* between the two clocks therefore grows by
//! the length of each suspend.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use holdfast_common::env::clock::{self, Instant};
use rustix::time::{ClockId, clock_gettime};

/// Growth of the offset that is ignored, in microseconds. The margin of a lease covers it.
pub(crate) const TOLERANCE_US: i64 = 2_000;

/// Measures times that include no suspend. A measurement reads two clocks and takes no lock.
pub(crate) struct SuspendDetector {
    started: Instant,
    /// Lower bound of the boot time minus the time since `started`.
    offset_us: AtomicI64,
    /// Time since `started` at which the last suspend was detected.
    resumed_us: AtomicI64,
}

impl SuspendDetector {
    /// Starts detecting suspends.
    pub(crate) fn start() -> Self {
        Self {
            offset_us: AtomicI64::new(boot_us()),
            started: clock::now(),
            resumed_us: AtomicI64::new(-1),
        }
    }

    /// Returns the time since `since`, or `None` if the machine may have been suspended meanwhile.
    pub(crate) fn elapsed(&self, since: Instant) -> Option<Duration> {
        let micros = |at: Instant| (at - self.started).as_micros() as i64;
        // Measure again if the offset seems to have grown. After three tries, assume a suspend.
        for _ in 0..3 {
            let now = clock::now();
            let boot = boot_us();
            let known = self.offset_us.load(SeqCst);
            if boot - micros(now) <= known + TOLERANCE_US {
                return (micros(since) > self.resumed_us.load(SeqCst)).then(|| now - since);
            }

            // The offset seems to have grown, but the thread may only have been preempted between
            // the two clock reads. A later monotonic reading gives a lower bound for the offset, so
            // record a suspend only if that has grown too.
            let after = micros(clock::now());
            if boot - after > known + TOLERANCE_US / 2 {
                self.resumed_us.fetch_max(after, SeqCst);
                self.offset_us.fetch_max(boot - after, SeqCst);
            }
        }
        None
    }

    /// Behaves as if the machine had just been suspended for a minute.
    #[cfg(test)]
    pub(crate) fn simulate_suspend(&self) {
        self.offset_us.fetch_sub(60_000_000, SeqCst);
    }
}

/// Returns the time since boot, including suspends. It is constant on a simulated machine.
fn boot_us() -> i64 {
    #[cfg(feature = "simulation")]
    if holdfast_common::testing::simulation::wall_ms().is_some() {
        return 0;
    }
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec * 1_000_000 + time.tv_nsec / 1_000
}
