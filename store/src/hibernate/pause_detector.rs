//! Whether what this store hears was said just now.
//!
//! While its process or its machine stands still, what others send waits in buffers, and is taken for news when it goes on. A message does not
//! say how old it is. So what was heard before a heartbeat interval has passed since then says nothing of the present.

use std::time::Duration;

use holdfast_common::env::clock::Instant;
use parking_lot::Mutex;

/// See the module. Pure but for a lock.
#[derive(Debug)]
pub(crate) struct Pulse {
    heartbeat: Duration,
    beats: Mutex<Beats>,
}

#[derive(Debug)]
struct Beats {
    last: Instant,
    /// What was heard earlier may be of any age.
    since: Instant,
}

impl Pulse {
    /// Of a process that begins: one beat a `heartbeat` interval.
    pub(crate) fn begin(now: Instant, heartbeat: Duration) -> Self {
        let beats = Beats {
            last: now,
            since: now,
        };
        Self {
            heartbeat,
            beats: Mutex::new(beats),
        }
    }

    /// The process goes on.
    pub(crate) fn beat(&self, now: Instant) {
        let mut beats = self.beats.lock();
        let last = std::mem::replace(&mut beats.last, now);
        if self.has_missed(last, now) {
            beats.since = now + self.heartbeat;
        }
    }

    /// Whether what was heard at `at` had just been sent, as far as can be told.
    pub(crate) fn vouches_for(&self, at: Instant) -> bool {
        let beats = self.beats.lock();
        // The process may have gone on this very moment, and not have beaten yet.
        at >= beats.since && !self.has_missed(beats.last, at)
    }

    fn has_missed(&self, last: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last) > 2 * self.heartbeat
    }
}

#[cfg(test)]
mod tests {
    use holdfast_common::env::clock;

    use super::*;

    #[test]
    fn what_is_heard_right_after_a_standstill_may_be_old() {
        let (begin, ms) = (clock::now(), Duration::from_millis);
        let pulse = Pulse::begin(begin, ms(100));
        pulse.beat(begin + ms(110));
        assert!(pulse.vouches_for(begin + ms(150)));

        let on = begin + ms(60_000);
        assert!(!pulse.vouches_for(on), "nobody has noticed yet");
        pulse.beat(on + ms(10));
        assert!(!pulse.vouches_for(on) && !pulse.vouches_for(on + ms(100)));
        pulse.beat(on + ms(110));
        assert!(pulse.vouches_for(on + ms(120)));
    }
}
